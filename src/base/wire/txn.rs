//! The requests of transactions to shards. See src/service/txn/README.md.
//!
//! The keys of a request ascend, and it goes to the shard of the first one. A shard takes as many as it has, or as fit
//! into one command, and says how many. So no sender needs exact routes.

use std::{fmt, ops::Range, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Change, Found, Judged, KEYS_MAX, KeyUse, Program, Ran, Remember, Replay, Slot, Step, WriteId, shared};
use crate::types::{ClusterVersion, Incarnation, ShardId, StoreId};

/// Steps of a program that may copy a value before it counts as multiplying them.
const COPIES_MAX: usize = 4;

/// One try of a transaction, and the node that coordinates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// Grows with each try of that node.
    pub number: u64,
    /// The node's store.
    pub store: StoreId,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}.{:x}", self.store.0, self.incarnation.0, self.number)
    }
}

/// The transaction that owns the lock on a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockOwner {
    /// Its id.
    pub id: TxnId,
    /// The key of the transaction's primary lock, a private row that decides between commit and abort.
    #[serde(deserialize_with = "shared::bytes")]
    pub primary: Bytes,
}

/// A key as a transaction finds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// `None` where it is missing.
    pub found: Option<Found>,
    /// The Unix time in milliseconds at which the key's TTL ends, if a client has named one.
    pub unix_end: Option<u64>,
    /// The revision of the key's shard. Where the key is locked for a write, the version that the write gives it.
    pub revision: u64,
    /// The key was not removed after this revision.
    pub removed: u64,
    /// Whether a transaction may have written the key without that showing yet, or the key's TTL is over. Never
    /// set for the owner of the key's lock.
    pub is_in_doubt: bool,
    /// The Unix time in milliseconds by the shard's clock, in the answer to [`TxnOp::LookWithTime`] or [`TxnOp::Lock`]
    /// since [`ClusterVersion::SAFE_DEFAULTS`]. A reply carries it once for all keys, and no log has it.
    #[serde(skip)]
    pub unix_time: Option<u64>,
}

impl Seen {
    /// The bytes of its value.
    pub fn bytes(&self) -> usize {
        self.found.as_ref().map_or(0, |found| found.value.len())
    }

    /// The slot of a key that was found like this.
    pub fn slot(&self, key: &Bytes) -> Slot {
        Slot { key: key.clone(), found: self.found.clone(), next_version: self.revision, change: None }
    }

    /// Whether the key was not written since `earlier`. A missing key may be called changed without cause, after
    /// many removals in its shard, a split, or the start of its leader's node.
    pub fn is_unchanged_since(&self, earlier: &Seen) -> bool {
        match (&earlier.found, &self.found) {
            (Some(earlier), Some(found)) => earlier.version == found.version,
            (None, None) => self.removed <= earlier.revision,
            _ => false,
        }
    }
}

/// The effect of a committed transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Effect {
    /// The version that the lock has reserved.
    pub version: u64,
    /// The change of the value, if there is one.
    pub change: Option<Change>,
    /// The memory of the transaction, for its retries.
    pub remember: Remember,
}

impl Effect {
    /// A change that leaves no memory for retries.
    pub fn of(version: u64, change: Change) -> Effect {
        Effect { version, change: Some(change), remember: Remember::Nothing }
    }

    /// The bytes of its value and its results.
    pub fn bytes(&self) -> usize {
        self.change.as_ref().map_or(0, Change::bytes) + self.remember.replay().map_or(0, Replay::bytes)
    }
}

/// Keys to release, each after its effect if it has one.
pub type Settlements = Vec<(Bytes, Option<Effect>)>;

/// The request to lock keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    /// The transaction.
    pub owner: LockOwner,
    /// The keys, and the primary lock if it is among them.
    #[serde(deserialize_with = "shared::keys")]
    pub keys: Vec<(Bytes, KeyUse)>,
    /// What the request does if a key is locked already. If set, it locks the keys before that key, or waits if there
    /// are none. Otherwise it locks nothing.
    pub waits: bool,
    /// An id to look up, and the key that would remember it.
    pub write_id: Option<(Bytes, WriteId)>,
    /// Whether the transaction may write a value. A nearly full disk refuses it then.
    pub may_grow: bool,
}

/// A request of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// Evaluate a program, if the shard has all its keys. With an id, its copies change nothing.
    Run(Program, Option<WriteId>),
    /// Read keys at one moment. The flag asks for the value.
    Look(Vec<(Bytes, bool)>),
    /// Lock keys, and read them.
    Lock(Take),
    /// Commit: the primary lock keeps all effects, and the keys of its shard are settled.
    Decide(LockOwner, #[serde(deserialize_with = "shared::keys")] Settlements),
    /// Write and release keys.
    Settle(TxnId, #[serde(deserialize_with = "shared::keys")] Settlements),
    /// Abort, unless the transaction is committed.
    Resolve(LockOwner),
    /// Release the primary locks of transactions whose writes are all settled.
    Forget(#[serde(deserialize_with = "shared::keys")] Vec<(Bytes, TxnId)>),
    /// Take the primary lock, lock some adjacent keys of a program, evaluate it, and decide, all in one command. The
    /// transaction has locked the other keys already, and sends what it found in them. A retry would evaluate the
    /// program again, so the command is sent only once.
    Commit(LockOwner, Program, #[serde(deserialize_with = "shared::keys")] Vec<(Bytes, Seen)>),
    /// As [`TxnOp::Settle`], for several transactions. Two of them may name the same key.
    SettleMany(#[serde(deserialize_with = "shared::keys")] Vec<(Bytes, (TxnId, Option<Effect>))>),
    /// As [`TxnOp::Resolve`], and tell whether a [`TxnOp::Decide`] or a [swap](TxnOp::is_swap) has committed, also if
    /// its primary lock is gone. The commit would have left the shard at this revision or a later one.
    Inquire(LockOwner, u64),
    /// If the conditions of a program hold, run its steps one after the other, each as a write of its own. It ends
    /// before a step that fails, unless that is the first one. The answer has the results of the steps that are done.
    /// Conditions need [`ClusterVersion::SAFE_DEFAULTS`], and there is no other branch.
    RunSteps(Program),
    /// As [`TxnOp::Look`], with [`Seen::unix_time`]. Only the leader answers it.
    LookWithTime(Vec<(Bytes, bool)>),
}

impl TxnOp {
    /// The first version of a cluster whose nodes know it, from [`ClusterVersion::OLDEST`] on.
    pub fn since(&self) -> ClusterVersion {
        match self {
            TxnOp::LookWithTime(_) => ClusterVersion::SAFE_DEFAULTS,
            TxnOp::RunSteps(program) if !program.conditions.is_empty() => ClusterVersion::SAFE_DEFAULTS,
            TxnOp::Decide(_, keys) if keys.len() > KEYS_MAX + 1 => ClusterVersion::SAFE_DEFAULTS,
            // A transaction decides and settles only with an id that it has locked its keys with.
            TxnOp::Run(_, Some(id)) | TxnOp::Lock(Take { write_id: Some((_, id)), .. }) if id.has_name() => {
                ClusterVersion::SAFE_DEFAULTS
            }
            _ => ClusterVersion::OLDEST,
        }
    }

    /// Whether this is a [`TxnOp::Commit`] without earlier locks. Such a swap counts as committed if its conditions
    /// hold.
    pub fn is_swap(&self) -> bool {
        matches!(self, TxnOp::Commit(.., locked) if locked.is_empty())
    }

    /// The program that its shard evaluates.
    pub fn program(&self) -> Option<&Program> {
        match self {
            TxnOp::Run(program, _) | TxnOp::RunSteps(program) | TxnOp::Commit(_, program, _) => Some(program),
            _ => None,
        }
    }

    /// The key whose shard gets it.
    pub fn key(&self) -> &[u8] {
        let first = match self {
            TxnOp::Decide(owner, _) | TxnOp::Resolve(owner) | TxnOp::Inquire(owner, _) | TxnOp::Commit(owner, ..) => {
                Some(&owner.primary)
            }
            TxnOp::Run(program, _) | TxnOp::RunSteps(program) => program.named_keys().min(),
            _ => self.listed_key(0),
        };
        first.map_or(&[], |key| key)
    }

    fn listed_key(&self, place: usize) -> Option<&Bytes> {
        match self {
            TxnOp::Look(keys) | TxnOp::LookWithTime(keys) => keys.get(place).map(|(key, _)| key),
            TxnOp::Lock(take) => take.keys.get(place).map(|(key, _)| key),
            TxnOp::Decide(_, keys) | TxnOp::Settle(_, keys) => keys.get(place).map(|(key, _)| key),
            TxnOp::SettleMany(keys) => keys.get(place).map(|(key, _)| key),
            TxnOp::Forget(primaries) => primaries.get(place).map(|(key, _)| key),
            TxnOp::Run(..) | TxnOp::RunSteps(_) | TxnOp::Resolve(_) | TxnOp::Inquire(..) | TxnOp::Commit(..) => None,
        }
    }

    /// The keys that the request names, without those of its [`LockOwner`] and those that a commit has found.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let locked = if let TxnOp::Commit(.., locked) = self { &locked[..] } else { &[] };
        let named = self.program().into_iter().flat_map(Program::named_keys);
        let named = named.filter(move |key| locked.binary_search_by_key(key, |(locked, _)| locked).is_err());
        (0..).map_while(|place| self.listed_key(place)).chain(named)
    }

    /// The bytes of its keys and values.
    pub fn bytes(&self) -> usize {
        let values = match self {
            TxnOp::Run(program, _) | TxnOp::RunSteps(program) => return program.bytes(),
            TxnOp::Commit(_, program, locked) => {
                return program.bytes() + locked.iter().map(|(key, seen)| key.len() + seen.bytes()).sum::<usize>();
            }
            TxnOp::Decide(_, keys) | TxnOp::Settle(_, keys) => {
                keys.iter().filter_map(|(_, effect)| effect.as_ref()).map(Effect::bytes).sum()
            }
            TxnOp::SettleMany(keys) => {
                keys.iter().filter_map(|(_, (_, effect))| effect.as_ref()).map(Effect::bytes).sum()
            }
            _ => 0,
        };
        values + self.keys().map(Bytes::len).sum::<usize>()
    }

    /// Whether it may make or return many more bytes than it and its rows have.
    pub fn may_multiply(&self) -> bool {
        match self {
            TxnOp::Run(program, _) | TxnOp::Commit(_, program, _) => {
                program.steps().filter_map(Step::copied_key).nth(COPIES_MAX).is_some()
            }
            TxnOp::Resolve(_) => true,
            _ => false,
        }
    }

    /// Whether it ends a transaction.
    pub fn is_ending(&self) -> bool {
        matches!(
            self,
            TxnOp::Decide(..)
                | TxnOp::Settle(..)
                | TxnOp::SettleMany(_)
                | TxnOp::Resolve(_)
                | TxnOp::Forget(_)
                | TxnOp::Inquire(..)
        )
    }

    /// Whether it begins a transaction that may add bytes. A nearly full disk takes all others, so that keys can be
    /// removed and none stays locked.
    pub fn may_grow(&self) -> bool {
        match self {
            TxnOp::Run(program, id) => id.is_some_and(WriteId::is_kept_in_row) || !program.only_removes(),
            TxnOp::Lock(take) => take.may_grow,
            TxnOp::RunSteps(program) | TxnOp::Commit(_, program, _) => !program.only_removes(),
            _ => false,
        }
    }
}

/// The result of a [`TxnOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnAnswer {
    /// The program is evaluated.
    Ran(Ran),
    /// What the first keys of the request contain. A [`TxnOp::Lock`] has locked these keys.
    Seen(Vec<Seen>),
    /// An earlier request with this id is remembered. Nothing is locked.
    Remembered(Judged),
    /// Nothing happened, because another transaction has locked a key.
    Conflict,
    /// Nothing happened, because the keys do not fit into one command of this shard.
    Spans,
    /// Nothing happened, because primary locks up to this number are refused.
    Fenced(u64),
    /// The transaction is committed.
    Decided {
        /// The places of the keys that are settled.
        settled: Range<usize>,
        /// Whether the primary lock stays until the other keys are settled.
        has_primary: bool,
    },
    /// So many of the first keys are settled.
    Settled(usize),
    /// The transaction is committed, and these keys may lack their effects.
    Committed(Settlements),
    /// There is no primary lock, and there will be no new one: the transaction is aborted, or it is over.
    NoPrimaryLock,
    /// The program is evaluated and committed, and the keys that were locked before are to be settled. If one of them
    /// has an effect, there is a primary lock.
    Concluded(Ran, Settlements),
    /// Whether the transaction has committed; `None` if the leader does not remember. It cannot commit any more.
    Outcome(Option<bool>),
    /// As [`TxnAnswer::Remembered`]: whether the conditions of the earlier request held, and its results.
    Replayed(bool, Replay),
}

impl TxnAnswer {
    /// Gives the keys that it has seen the Unix time of their shard.
    pub fn set_unix_time(&mut self, unix_time: u64) {
        if let TxnAnswer::Seen(keys) = self {
            for seen in keys {
                seen.unix_time = Some(unix_time);
            }
        }
    }
}

/// Keys of one shard that a transaction has kept locked for longer than it should need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongLock {
    /// The transaction.
    pub id: TxnId,
    /// The shard.
    pub shard: ShardId,
    /// The time for which the shard's leader has known of it.
    pub age: Duration,
}
