//! All replicas of a node, as one value. [`Store::step`] takes an input, [`Store::ready`] fills one batch for all
//! shards that have work, [`Store::advance`] confirms that the batch is committed.
//!
//! Locks, cuts, exports, watches, TTLs, snapshots, splits and merges are types of their own: see [`feature`]. The
//! `drive.rs` of a folder connects its features to the raft groups and to each other.
//!
//! Invariants:
//! - a shard has one replica on a store ([`lifecycle`]), and each key has one owner ([`keyspace`])
//!   (asserted in `keyspace/mod.rs`);
//! - a message is for one replica id: another replica of the same shard does not process it, but may learn from it that
//!   it was removed (asserted in `store/turn.rs`);
//! - each admitted request gets one answer, at the latest when role or term of its replica changes
//!   (asserted in `store/invariants.rs`, asserted in `driver/mailbox.rs`).

mod activity;
mod budget;
mod by_shard;
mod change;
mod confirm;
mod contained;
mod copying;
mod damage;
mod disk_space;
mod feature;
mod features;
mod full_peers;
mod heartbeat;
mod history;
mod inspect;
mod invariants;
mod io;
mod keyspace;
mod lifecycle;
mod log_budget;
mod peer_stores;
mod pinned_view;
mod readers;
mod requests;
mod scrub;
mod snapshot;
mod status;
mod stored_locks;
mod ticket;
mod tokens;
mod ttl;
mod turn;

use std::collections::{BTreeMap, BTreeSet};

pub use inspect::{
    Inspection, inspect,
    rehearse::{Rehearsed, rehearse},
    rescue::{Rescued, RescuedTtl, rescue, rescue_with},
};
pub use io::{
    Damaged, DetachedScan, Input, Overdue, Send, StatusChange, StoreConfig, StoreReady, StoreStats, StoreStatus,
};
pub use keyspace::remnants::stored_remnants;
pub use readers::job::{Lane, ReadJob, ReadResult};
pub use requests::scans::ScanResult;
pub use scrub::{Scrub, Scrubbed, StoredReplica, arriving_ranges, stored_replicas};
pub use stored_locks::stored_locks;
pub use ticket::Ticket;

use self::{
    change::{early, recover::Recoveries},
    contained::contained,
    copying::Copying,
    features::Features,
    keyspace::KeySpace,
    lifecycle::replica::{Replicas, State},
    readers::Readers,
    requests::{throttle::Throttle, waiting::WaitingRequests},
    snapshot::receive::Receivings,
    tokens::{Proposer, Tokens},
    turn::Turns,
};
use crate::{
    engine::{EngineError, Table, View},
    invariant::invariant,
    raft::{Fork, Group, GroupRow, Refused},
    shard::{Command, KvMachine},
    types::{ClusterVersion, Fact, Incarnation, Instant, ReplicaId, Rng, ShardId, ShardRoute, Stale, StoreId},
};

/// All replicas of a node.
pub struct Store {
    id: StoreId,
    incarnation: Incarnation,
    config: StoreConfig,
    rng: Rng,
    replicas: Replicas,
    keys: KeySpace,
    features: Features,
    throttle: Throttle,
    /// By shard: the lowest replica id that may still be created here.
    tombstones: BTreeMap<ShardId, ReplicaId>,
    /// Whether a range deletion or a sweep was applied in this turn.
    is_sweep_due: bool,
    /// Replicas whose leader may have to finish a merge or a deletion.
    unsettled: BTreeSet<ShardId>,
    recoveries: Recoveries,
    /// The first forked log among the replicas.
    fork: Option<Fork>,
    /// Orders for replicas, which the next turn writes.
    creations: Vec<lifecycle::PendingCreation>,
    early_messages: early::EarlyMessages,
    /// Shards whose group may have work.
    dirty: BTreeSet<ShardId>,
    turns: Turns,
    confirmations: confirm::Confirmations,
    copying: Copying,
    /// See [`Store::omit_proofs`].
    has_observer: bool,
    readers: Readers,
    waiting: WaitingRequests,
    tokens: Tokens,
    /// The newest version of the cluster that a request has needed.
    newest_used: ClusterVersion,
    /// The version of the cluster, see [`Store::learn_version`].
    cluster_version: ClusterVersion,
    /// Bytes that reads have found in this turn.
    answered_bytes: u64,
    /// Messages and facts since the last turn, in the order in which they arose.
    out: StoreReady,
    now: Instant,
    due: heartbeat::Due,
    disk_space: disk_space::DiskSpace,
    damage: damage::Damage,
    status: status::Reported,
    peers: peer_stores::PeerStores,
    full_peers: full_peers::FullPeers,
    windows: crate::raft::Windows,
}

impl Store {
    /// Opens all replicas in `view`.
    pub fn open(
        id: StoreId,
        incarnation: Incarnation,
        config: StoreConfig,
        mut rng: Rng,
        view: &View,
    ) -> Result<Store, EngineError> {
        assert!(!id.is_none(), "a store is opened under its id");
        let mut store = Store {
            id,
            incarnation,
            config,
            rng: rng.fork(),
            replicas: Replicas::default(),
            keys: KeySpace::open(view)?,
            features: Features::default(),
            throttle: Throttle::default(),
            tombstones: BTreeMap::new(),
            is_sweep_due: false,
            unsettled: BTreeSet::new(),
            recoveries: Recoveries::default(),
            fork: None,
            creations: Vec::new(),
            early_messages: early::EarlyMessages::default(),
            dirty: BTreeSet::new(),
            turns: Turns::default(),
            confirmations: confirm::Confirmations::default(),
            copying: Copying::default(),
            has_observer: true,
            readers: Readers::default(),
            waiting: WaitingRequests::default(),
            tokens: Tokens::default(),
            newest_used: ClusterVersion::OLDEST,
            cluster_version: ClusterVersion::OLDEST,
            answered_bytes: 0,
            out: StoreReady::default(),
            now: Instant::default(),
            due: heartbeat::Due::default(),
            disk_space: disk_space::DiskSpace::default(),
            damage: damage::Damage::default(),
            status: status::Reported::default(),
            peers: peer_stores::PeerStores::default(),
            full_peers: full_peers::FullPeers::default(),
            windows: Default::default(),
        };
        store.keys.garbage.renew_sparing(store.config.group.election_ticks as u64);
        store.read_tombstones(view)?;
        for row in view.scan(Table::Group, &[], &[])? {
            let (key, _) = row?;
            let id = key.as_slice().try_into().map(u64::from_be_bytes);
            let id = id.map_err(|_| EngineError::Damaged("a group's key is not eight bytes".into()))?;
            store.open_replica(ShardId(id), view)?;
        }
        let installing = store.read_installing(view)?;
        store.features.receiving = Receivings::open(view, &installing)?;
        Ok(store)
    }

    /// This store.
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// The forked log of a replica, if one was found. The node must exit, since others may have forked unnoticed.
    pub fn fork(&self) -> Option<Fork> {
        self.fork
    }

    /// The cluster has had this version. It never falls, though a new leader of Prophet may name an older one.
    pub fn learn_version(&mut self, version: ClusterVersion) {
        self.cluster_version = self.cluster_version.max(version);
    }

    /// No simulator checks the facts of this store, so it need not report those of each request.
    pub fn omit_proofs(&mut self) {
        self.has_observer = false;
    }

    fn note_stale(&mut self, shard: ShardId, what: Stale) {
        self.out.facts.push(Fact::Stale { shard, what });
    }

    /// Runs `work` on the group of `shard`. `None` if there is none, or if it failed and is quarantined now.
    fn with_group<T>(&mut self, shard: ShardId, work: impl FnOnce(&mut Group<KvMachine>) -> T) -> Option<T> {
        let group = self.replicas.group_mut(shard)?;
        match contained(|| work(group)) {
            Ok(done) => Some(done),
            Err(why) => {
                self.quarantine(shard, why);
                None
            }
        }
    }

    /// Makes the replica of `shard` a witness, which votes and applies nothing. To be called before the first turn.
    pub fn make_witness(&mut self, shard: ShardId) {
        self.with_group(shard, Group::become_witness);
    }

    /// Runs `work` on each active group, and quarantines those that fail. `work` returns whether the group needs a
    /// turn.
    fn with_each_active_group(&mut self, mut work: impl FnMut(&mut Group<KvMachine>) -> bool) {
        let mut broken = Vec::new();
        for (shard, open) in self.replicas.all_active() {
            match contained(|| work(&mut open.group)) {
                Ok(true) => {
                    self.dirty.insert(shard);
                    self.status.touch(shard);
                }
                Ok(false) => {}
                Err(why) => broken.push((shard, why)),
            }
        }
        self.quarantine_all(broken);
    }

    /// Proposes a command of the store's own. Gives the token of its outcome; `None` if it is refused.
    fn propose(&mut self, shard: ShardId, command: &Command, proposer: Proposer) -> Option<u64> {
        self.try_propose(shard, command, proposer).ok()
    }

    /// As [`Self::propose`], with the reason for a refusal.
    fn try_propose(&mut self, shard: ShardId, command: &Command, proposer: Proposer) -> Result<u64, Refused> {
        let token = self.tokens.issue();
        let proposed = self.with_group(shard, |group| group.propose(token, command));
        self.touch(shard);
        proposed.unwrap_or(Err(Refused::NotLeader))?;
        self.tokens.assign(token, shard, proposer);
        Ok(token)
    }

    fn touch(&mut self, shard: ShardId) {
        self.dirty.insert(shard);
        self.status.touch(shard);
    }

    /// The status of all replicas, for the router and for administrators.
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            store: self.id,
            routes: self.replicas.groups().filter_map(|(_, group)| route(group)).collect(),
            quarantined: self.replicas.quarantine_reasons(),
        }
    }

    /// Compares each replica's sums with its rows, and gives the shards where they differ. For tests and the simulator.
    pub fn recount(&self, view: &View) -> Result<Vec<ShardId>, EngineError> {
        let mut wrong = Vec::new();
        for (id, group) in self.replicas.groups().filter(|(id, _)| !self.replicas.is(*id, State::Installing)) {
            // The machine in memory may be ahead of the view, so its row is read from the same view as the rows.
            let Some(row) = GroupRow::read(view, id)?.filter(GroupRow::is_initialised) else { continue };
            let machine = KvMachine::decode(&row.machine)?;
            invariant!(machine.shard().id == id, "{id} has the row of another shard");
            if group.machine().is_some() && !machine.is_counted_right(view)? {
                wrong.push(id);
            }
        }
        Ok(wrong)
    }
}

/// The shard's route as this replica knows it.
fn route(group: &Group<KvMachine>) -> Option<ShardRoute> {
    let shard = group.machine()?.shard().clone();
    let (leader, term) = group.routed_leadership();
    let leader = shard.peer(leader).copied();
    Some(ShardRoute { shard, leader, term })
}
