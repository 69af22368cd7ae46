//! Transactions, as the node of their client coordinates them. src/service/txn/README.md has the protocol.
//!
//! [`strategy`] chooses how a program commits, and [`run`] follows it: [`gather`] locks and reads the keys, [`commit`]
//! sends the command that decides, and [`settle`] writes the secondary keys afterwards. [`resolve`] ends the
//! transactions that other nodes have abandoned. [`once`] has single tries without these fallbacks.
//!
//! Nothing here checks rights: [`crate::front`] does that for all keys before one is locked.

mod active;
mod commit;
mod gather;
mod hot_keys;
mod locks;
mod once;
mod overdue;
mod resolve;
mod run;
mod settle;
mod stalls;
mod strategy;

use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::{
    budget::Pool,
    config::Limits,
    env::Env,
    error::Error,
    metrics::Metrics,
    mutex::lock,
    router::Router,
    types::{Incarnation, Instant},
    wire::{KeyUse, Program, TxnOp, WriteId},
};

use self::{
    active::ActiveTries,
    hot_keys::HotKeys,
    overdue::OverdueLocks,
    settle::Settler,
    stalls::Stalls,
    strategy::{Situation, Strategy},
};
pub(crate) use self::{gather::Looked, locks::Locks, strategy::Length};

/// The transactions of a node. A node has exactly one, since it issues their ids.
pub(crate) struct Transactions<E: Env> {
    router: Router<E>,
    /// Shared with the settler, which ends the tries.
    active: Arc<Mutex<ActiveTries>>,
    settler: Arc<Settler<E>>,
    overdue: Mutex<OverdueLocks>,
    hot_keys: Mutex<HotKeys>,
    stalls: Stalls<E>,
    limits: Limits,
    /// The values that a transaction has read count here.
    answers: Pool,
    metrics: Arc<Metrics>,
}

/// A program with its strategy.
pub(crate) struct Prepared {
    /// The program as the command of one shard.
    op: Arc<TxnOp>,
    id: Option<WriteId>,
    strategy: Strategy,
    /// See [`Length`].
    commit_bytes_max: u64,
    /// Whether a disk takes it although only its reserve is left, as it takes a deletion.
    uses_reserve: bool,
    /// The moment from which the program's TTLs with named ends count.
    prepared_at: Instant,
}

impl Prepared {
    pub fn program(&self) -> &Program {
        self.op.program().expect("it was made of one")
    }

    /// The same program, for a disk of which only the reserve is left. It must be short, or lead to free space.
    fn in_reserve(&self) -> Prepared {
        // A shard judges a program by its steps, but a lock by what its coordinator says.
        Prepared { op: self.op.clone(), strategy: Strategy::LockAll, uses_reserve: true, ..*self }
    }

    /// Its keys, with repetitions.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.op.keys()
    }
}

impl<E: Env> Transactions<E> {
    pub fn new(router: Router<E>, limits: &Limits, answers: Pool, metrics: Arc<Metrics>) -> Transactions<E> {
        let active = Arc::<Mutex<ActiveTries>>::default();
        Transactions {
            settler: Arc::new(Settler::new(router.clone(), active.clone())),
            stalls: Stalls::new(router.clone()),
            overdue: Mutex::default(),
            hot_keys: Mutex::default(),
            limits: limits.clone(),
            router,
            active,
            answers,
            metrics,
        }
    }

    /// This is the incarnation of the node, which the ids of its transactions have.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        lock(&self.active).incarnation = incarnation;
    }

    /// Chooses the strategy of a program, if `check` accepts it and its ascending keys.
    pub fn prepare(
        &self,
        program: Program,
        id: Option<WriteId>,
        length: Length,
        check: impl FnOnce(&Program, &[(&Bytes, KeyUse)]) -> Result<(), Error>,
    ) -> Result<Prepared, Error> {
        let commit_bytes_max = length.bytes_max(self.router.entry_bytes_max());
        let strategy = {
            let uses = program.sorted_uses();
            check(&program, &uses)?;
            let ends = uses.first().zip(uses.last());
            let committing_shard = || {
                let shards = self.router.by_shard(&uses);
                let may_be_any = !matches!(length, Length::Long);
                match &shards[..] {
                    [] | [_] => None,
                    _ if may_be_any => Some(lock(&self.hot_keys).choose(&uses, &shards)),
                    [first, ..] => Some(first.clone()),
                }
            };
            let situation = Situation {
                has_id: id.is_some(),
                is_one_shard: ends.is_some_and(|((first, _), (last, _))| self.router.is_one_shard(first, last)),
                committing_shard,
                commit_bytes_max,
            };
            Strategy::choose(&program, &uses, situation)
        };
        let in_one_shard = id.map(|id| id.keeping_results(true));
        Ok(Prepared {
            op: Arc::new(TxnOp::Run(program, in_one_shard)),
            id,
            strategy,
            commit_bytes_max,
            uses_reserve: false,
            prepared_at: self.router.env().now(),
        })
    }

    /// The number of tries that this node coordinates, settles or resolves.
    pub fn unfinished(&self) -> usize {
        lock(&self.active).count() + self.settler.queued() + lock(&self.overdue).claimed()
    }

    /// The deadline of a transaction that begins now.
    pub fn deadline(&self) -> Instant {
        self.router.env().now() + self.limits.request_deadline
    }

    /// Refuses a value of so many bytes if it is too long.
    pub fn check_value(&self, bytes: usize) -> Result<(), Error> {
        Program::check_value(bytes, self.limits.value_bytes_max).map_err(Error::invalid)
    }

    /// Refuses so many bytes of keys and values if no raft entry takes them.
    pub fn check_writes(&self, bytes: usize) -> Result<(), Error> {
        let max = self.router.entry_bytes_max();
        let why =
            || format!("a transaction has {bytes} bytes of keys and values; {max} are valid (raft.max-entry-bytes)");
        if bytes as u64 > max { Err(Error::invalid(why())) } else { Ok(()) }
    }
}

/// The error of a step whose answer does not fit it.
fn unexpected() -> Error {
    Error::unexpected_reply("a transaction").may_have_happened()
}
