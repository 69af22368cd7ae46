//! The replicas of a store, with the state that each owns. Only the parent module can add or remove a replica, or
//! change its lifecycle state.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Index, IndexMut},
};

use serde::{Deserialize, Serialize};
use strum::EnumCount;

use crate::{
    raft::{Group, RejectionReason},
    shard::{KvMachine, ShardStats},
    store::{
        by_shard::ShardMap,
        history::{AppendedChanges, ChangeHistories},
        requests::lock_queues::ShardLockQueues,
        shard_route_of,
        ttl::state::ShardTtlState,
    },
    types::{Epoch, Instant, KeyRange, Peer, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{RaftMessage, Refusal, RefusalCause, SnapshotId},
};

/// The state of a shard as its leader last reported it to Prophet.
pub struct LastShardHeartbeat {
    /// The reported term, epoch and caught-up replicas. If the shard's current state differs, the next tick sends a
    /// heartbeat.
    pub reported_raft_state: (u64, Epoch, Vec<ReplicaId>),
    /// Whether the shard's raft group was quiesced when its leader sent this heartbeat to Prophet. If so, the heartbeat
    /// stays valid until the group wakes.
    pub is_quiesced: bool,
}

/// A store's replica of one shard, with all in-memory state that belongs to that shard alone.
///
/// When `state` changes, the other fields keep their values. They are dropped when the replica is destroyed or
/// quarantined.
pub struct Replica {
    pub shard: ShardId,
    state: ReplicaState,
    pub ttl: ShardTtlState,
    pub change_histories: ChangeHistories,
    /// The known locks and the requests that wait for them. Only a leader has any.
    pub locks: Option<ShardLockQueues>,
    /// The shard's stats at the time when a split failed because the shard has only one key. No further split by size
    /// is tried until the stats change.
    pub stats_when_unsplittable: Option<ShardStats>,
    /// How long the shard has been unchanged, which decides when it may be merged. `None` if the shard is too large to
    /// merge, or its size has not been checked yet.
    pub idle_period: Option<ShardIdlePeriod>,
    /// The highest epoch version seen in each member's messages, which shows whether that member has applied the
    /// shard's last merge. Only a leader tracks this, and only until it has confirmed that all members have applied the
    /// merge.
    pub member_epoch_versions: Option<BTreeMap<ReplicaId, u64>>,
    /// The highest epoch version seen in any peer's message while this replica had data. If that is above the
    /// replica's own version, the replica has missed a split or a merge.
    pub highest_peer_epoch_version: u64,
}

/// The period for which a shard's stats have not changed.
#[derive(Clone, Copy)]
pub struct ShardIdlePeriod {
    /// The shard's stats when they were last checked. A merge resets this to `None`, so that the change in stats from
    /// the absorbed rows does not count as activity.
    pub last_seen_stats: Option<ShardStats>,
    pub idle_since: Instant,
}

/// The lifecycle state of a replica.
#[derive(strum::EnumDiscriminants)]
#[strum_discriminants(name(StateKind), derive(EnumCount))]
pub enum ReplicaState {
    /// The current batch is writing the replica. It is opened in the next ready cycle, once that batch is committed.
    Creating(Box<ReplicaBeingCreated>),
    /// The replica has no data yet. It can vote, and waits for its first snapshot.
    AwaitingSnapshot(Box<OpenReplica>),
    /// The replica has data, and participates in its raft group.
    Serving(Box<OpenReplica>),
    /// A snapshot is replacing the replica's data. The replica handles no ticks, messages or requests meanwhile.
    Installing(Box<OpenReplica>, Box<SnapshotInstallRecord>),
    /// The replica is corrupt, or failed an assertion. It does nothing until it is destroyed or the store restarts.
    Quarantined(Box<QuarantinedReplica>),
    /// The replica was removed from its shard. It stays active until the end of a ready cycle, and is then destroyed.
    /// The key range, if any, is the part of its data that is known to have another copy and may be deleted.
    Removing(Box<OpenReplica>, Option<Box<KeyRange>>),
}

/// The state of a replica while the write batch that creates it is not committed yet.
#[derive(Default)]
pub struct ReplicaBeingCreated {
    /// The shard descriptor, or `None` if the replica starts without data and waits for a snapshot.
    pub shard: Option<Shard>,
    /// How the replica becomes leader when it is opened, or `None` if it starts as a follower.
    pub initial_leadership: Option<InitialLeadershipMode>,
}

/// How a replica that a split created becomes the first leader of its new shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialLeadershipMode {
    /// Lead without an election, because this store proposed the split. See [`Group::lead_first_term`].
    WithoutElection,
    /// Campaign without waiting for an election timeout, because this store leads the shard from which the new shard
    /// was split off.
    Campaign,
}

/// A replica whose raft group is loaded in memory.
pub struct OpenReplica {
    pub group: Group<KvMachine>,
    /// The shard's state as this replica last reported it in a heartbeat to Prophet. Only set on a leader.
    pub last_heartbeat: Option<LastShardHeartbeat>,
}

/// The persisted record of a snapshot installation in progress, from which it resumes after a crash.
#[derive(Clone, Serialize, Deserialize)]
pub struct SnapshotInstallRecord {
    /// The raft snapshot message. It is passed to raft once all of the snapshot's rows have been moved into the data
    /// table.
    pub snapshot_message: RaftMessage,
    pub id: SnapshotId,
    /// The id under which the snapshot's rows are stored in the staging table.
    pub snapshot_staging_id: u64,
    /// Whether all old rows of the replica have been deleted.
    pub has_deleted_old_rows: bool,
    /// The key ranges that still have to be cleared: the replica's old range, and the snapshot's range.
    #[serde(skip)]
    pub ranges_to_clear: Vec<KeyRange>,
    /// The key of the next row to move from the staging table to the data table. `None` starts at the first remaining
    /// one.
    #[serde(skip)]
    pub next_key_to_move: Option<Vec<u8>>,
}

/// A replica that was taken out of service because of corruption or a failed assertion.
pub struct QuarantinedReplica {
    /// The reason for the quarantine, for logs and status reports.
    pub reason: String,
    /// The replica id, or zero if the replica's metadata is unreadable.
    pub replica: ReplicaId,
    /// The `conf_ver` of the first membership known to include the replica. A removal is honoured only if it has a
    /// higher one.
    pub conf_ver_at_creation: u64,
    /// The epoch version of the replica's key range, or zero if unknown.
    pub epoch_version: u64,
    /// The members of the shard, or empty if they are unknown.
    pub peers: Vec<Peer>,
    /// If the quarantine interrupted the installation of a raft snapshot, the id under which that snapshot's rows are
    /// stored in the staging table.
    pub snapshot_staging_id: Option<u64>,
    /// Whether the replica was removed from its shard. If so, the next ready cycle destroys it.
    pub is_removed: bool,
}

impl ReplicaState {
    fn group(&self) -> Option<&Group<KvMachine>> {
        match self {
            Self::AwaitingSnapshot(open)
            | Self::Serving(open)
            | Self::Installing(open, _)
            | Self::Removing(open, _) => Some(&open.group),
            Self::Creating(_) | Self::Quarantined(_) => None,
        }
    }

    fn active_mut(&mut self) -> Option<&mut OpenReplica> {
        match self {
            Self::AwaitingSnapshot(open) | Self::Serving(open) | Self::Removing(open, _) => Some(open),
            Self::Creating(_) | Self::Installing(..) | Self::Quarantined(_) => None,
        }
    }
}

impl Replica {
    pub fn new(shard: ShardId, state: ReplicaState) -> Replica {
        Replica {
            shard,
            state,
            ttl: ShardTtlState::default(),
            change_histories: ChangeHistories::default(),
            locks: None,
            stats_when_unsplittable: None,
            idle_period: None,
            member_epoch_versions: None,
            highest_peer_epoch_version: 0,
        }
    }

    pub fn state(&self) -> &ReplicaState {
        &self.state
    }

    /// Returns the replica id, or zero if the replica is being created or its metadata is unreadable.
    pub fn id(&self) -> ReplicaId {
        match &self.state {
            ReplicaState::Quarantined(quarantined) => quarantined.replica,
            state => state.group().map_or(ReplicaId::NONE, Group::replica),
        }
    }

    /// Returns the replica's raft group, or `None` if the replica is being created or is quarantined.
    pub fn group(&self) -> Option<&Group<KvMachine>> {
        self.state.group()
    }

    /// Returns the replica's raft group, unless it has none or is installing a snapshot.
    pub fn active_group(&self) -> Option<&Group<KvMachine>> {
        self.group().filter(|_| !matches!(self.state, ReplicaState::Installing(..)))
    }

    pub fn active_mut(&mut self) -> Option<&mut Group<KvMachine>> {
        Some(&mut self.state.active_mut()?.group)
    }

    /// Borrows the TTL state mutably together with the raft group, which [`Self::group`] would not allow.
    pub fn ttl_and_group(&mut self) -> (&mut ShardTtlState, Option<&Group<KvMachine>>) {
        (&mut self.ttl, self.state.group())
    }

    /// Returns the replica's state machine, if the replica is open and has data.
    pub fn machine(&self) -> Option<&KvMachine> {
        self.group()?.machine()
    }

    /// Returns the replica's state machine, if the replica is active and leads its shard.
    pub fn machine_if_leader(&self) -> Option<&KvMachine> {
        self.active_group().filter(|group| group.is_leader()).and_then(Group::machine)
    }

    /// Returns whether the replica's raft group is the leader of its shard.
    pub fn is_leader(&self) -> bool {
        self.group().is_some_and(Group::is_leader)
    }

    /// Moves the key changes that the state machine applied in this ready cycle into the change histories for watches
    /// and backups. Returns `None` if there were none.
    pub fn move_changes_to_histories(&mut self) -> Option<AppendedChanges> {
        let changes = self.state.active_mut()?.group.machine_mut()?.take_watch_events();
        (changes.len() > 0).then(|| self.change_histories.append(self.shard, changes))
    }

    /// Converts the error with which the raft group rejected a request into the error for the client.
    pub fn to_refusal(&self, refused: RejectionReason) -> Refusal {
        match self.group().and_then(shard_route_of) {
            Some(local_route) => refusal_from_raft_rejection(refused, local_route),
            None => RefusalCause::NoSuchShard(self.shard).into(),
        }
    }
}

/// All replicas of a store. A replica is *open* if it has a raft group, and *active* if that group receives ticks and
/// messages.
#[derive(Default)]
pub struct Replicas {
    by_shard: ShardMap<Box<Replica>>,
    /// The shards in each replica state. This index saves a ready cycle from scanning all replicas.
    by_state: [BTreeSet<ShardId>; StateKind::COUNT],
}

/// Returns the replica of a shard, and panics if the store has none.
impl Index<ShardId> for Replicas {
    type Output = Replica;

    #[inline]
    fn index(&self, shard: ShardId) -> &Replica {
        self.get(shard).unwrap_or_else(|| panic!("{shard} has no replica on this store"))
    }
}

impl IndexMut<ShardId> for Replicas {
    #[inline]
    fn index_mut(&mut self, shard: ShardId) -> &mut Replica {
        self.get_mut(shard).unwrap_or_else(|| panic!("{shard} has no replica on this store"))
    }
}

impl Replicas {
    /// Adds a new replica of `shard`.
    pub(super) fn insert(&mut self, shard: ShardId, state: ReplicaState) {
        self.by_state[StateKind::from(&state) as usize].insert(shard);
        let before = self.by_shard.insert(shard, Box::new(Replica::new(shard, state)));
        assert!(before.is_none(), "{shard} has two replicas on this store");
    }

    /// Removes the replica of `shard`. The caller must pass it to `Store::retire`.
    pub(super) fn remove(&mut self, shard: ShardId) -> Replica {
        let replica = self.by_shard.remove(shard).unwrap_or_else(|| panic!("{shard} has no replica on this store"));
        self.by_state[StateKind::from(&replica.state) as usize].remove(&shard);
        *replica
    }

    /// Changes the state of the replica of `shard`, and returns the previous state. Its other fields are kept.
    pub(super) fn set_state(&mut self, shard: ShardId, state: ReplicaState) -> ReplicaState {
        let kind = StateKind::from(&state);
        let before = std::mem::replace(&mut self[shard].state, state);
        self.by_state[StateKind::from(&before) as usize].remove(&shard);
        self.by_state[kind as usize].insert(shard);
        before
    }

    /// Takes the state out of the replica of `shard`, so that the caller can move its raft group into a new state. A
    /// placeholder `Creating` state is left behind until the caller [sets](Self::set_state) the new one.
    pub(super) fn take_state(&mut self, shard: ShardId) -> ReplicaState {
        self.set_state(shard, ReplicaState::Creating(Box::default()))
    }

    /// Changes the lifecycle state of the active replica of `shard`. `next` receives the open replica, including its
    /// raft group, and returns the new state.
    pub(super) fn transition_active_replica(
        &mut self,
        shard: ShardId,
        next: impl FnOnce(Box<OpenReplica>) -> ReplicaState,
    ) {
        let open = match self.take_state(shard) {
            ReplicaState::AwaitingSnapshot(open) | ReplicaState::Serving(open) | ReplicaState::Removing(open, _) => {
                open
            }
            other => panic!("{shard}: its replica is {:?}, and should be active", StateKind::from(other)),
        };
        self.set_state(shard, next(open));
    }

    /// Returns the replica of `shard`, whatever its state.
    #[inline]
    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.by_shard.get(shard).map(Box::as_ref)
    }

    #[inline]
    pub fn get_mut(&mut self, shard: ShardId) -> Option<&mut Replica> {
        self.by_shard.get_mut(shard).map(Box::as_mut)
    }

    /// Returns the lifecycle state of the replica of `shard`.
    pub fn state(&self, shard: ShardId) -> Option<&ReplicaState> {
        self.get(shard).map(Replica::state)
    }

    /// Returns all replicas, ordered by shard id. A store has thousands, so an ordinary ready cycle must not call this.
    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.by_shard.iter().map(|(_, replica)| replica.as_ref())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.by_shard.iter_mut().map(|(_, replica)| replica.as_mut())
    }

    /// Returns the shards whose replica is in `state`.
    pub fn in_state(&self, state: StateKind) -> &BTreeSet<ShardId> {
        &self.by_state[state as usize]
    }

    /// Returns whether any replica is waiting for its first snapshot, or is installing a snapshot.
    pub fn awaits_data(&self) -> bool {
        [StateKind::AwaitingSnapshot, StateKind::Installing].into_iter().any(|state| !self.in_state(state).is_empty())
    }

    pub fn is_in_state(&self, shard: ShardId, state: StateKind) -> bool {
        self.in_state(state).contains(&shard)
    }

    /// Returns the number of persisted replicas, which excludes those that the current batch is creating.
    pub fn persisted_replica_count(&self) -> usize {
        self.by_shard.len() - self.in_state(StateKind::Creating).len()
    }

    /// Returns the raft group of `shard`, if its replica is open.
    pub fn group(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.get(shard)?.group()
    }

    pub fn group_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        match &mut self.get_mut(shard)?.state {
            ReplicaState::Installing(open, _) => Some(&mut open.group),
            other => Some(&mut other.active_mut()?.group),
        }
    }

    /// Returns the raft groups of all open replicas.
    pub fn groups(&self) -> impl Iterator<Item = (ShardId, &Group<KvMachine>)> {
        self.by_shard.iter().filter_map(|(shard, replica)| Some((shard, replica.group()?)))
    }

    /// Returns the descriptor of `shard`, if its replica is open and has data.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Shard> {
        Some(self.group(shard)?.machine()?.shard())
    }

    /// Returns the raft group of `shard`, if its replica is open and is not installing a snapshot.
    pub fn active(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.get(shard)?.active_group()
    }

    pub fn all_active(&mut self) -> impl Iterator<Item = (ShardId, &mut OpenReplica)> {
        self.by_shard.iter_mut().filter_map(|(shard, replica)| Some((shard, replica.state.active_mut()?)))
    }

    pub fn are_all_active(&self) -> bool {
        [StateKind::Creating, StateKind::Installing, StateKind::Quarantined]
            .iter()
            .all(|state| self.in_state(*state).is_empty())
    }

    /// Returns the shards whose replica is marked as removed, and will be destroyed by the next ready cycle.
    pub fn removed(&self) -> impl Iterator<Item = ShardId> {
        let quarantined = self.all_quarantined().filter(|(_, quarantined)| quarantined.is_removed);
        self.in_state(StateKind::Removing).iter().copied().chain(quarantined.map(|(shard, _)| shard))
    }

    pub fn installing_mut(&mut self, shard: ShardId) -> Option<&mut SnapshotInstallRecord> {
        match &mut self.get_mut(shard)?.state {
            ReplicaState::Installing(_, installing) => Some(installing),
            _ => None,
        }
    }

    pub fn quarantined(&self, shard: ShardId) -> Option<&QuarantinedReplica> {
        match self.state(shard)? {
            ReplicaState::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    pub fn quarantined_mut(&mut self, shard: ShardId) -> Option<&mut QuarantinedReplica> {
        match &mut self.get_mut(shard)?.state {
            ReplicaState::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    /// Returns all quarantined replicas, ordered by shard id.
    pub fn all_quarantined(&self) -> impl ExactSizeIterator<Item = (ShardId, &QuarantinedReplica)> {
        let get = |shard: &ShardId| (*shard, self.quarantined(*shard).expect("it is listed as quarantined"));
        self.in_state(StateKind::Quarantined).iter().map(get)
    }

    /// Returns the state machine of `shard`, if this store is its leader.
    pub fn machine_if_leader(&self, shard: ShardId) -> Option<&KvMachine> {
        self.get(shard)?.machine_if_leader()
    }

    /// Returns the locally known route of `shard`, even if the current batch is still creating its replica. `store` is
    /// the id of this store.
    pub fn route(&self, shard: ShardId, store: StoreId) -> Option<ShardRoute> {
        let created = || {
            let Some(ReplicaState::Creating(creating)) = self.state(shard) else { return None };
            let shard = creating.shard.clone()?;
            let leader = creating.initial_leadership.and_then(|_| shard.peer_on(store).copied());
            Some(ShardRoute { shard, leader, term: 0 })
        };
        self.group(shard).and_then(shard_route_of).or_else(created)
    }

    /// Converts the error with which the raft group of `shard` rejected a request into the error for the client.
    pub fn to_refusal(&self, shard: ShardId, refused: RejectionReason) -> Refusal {
        match self.get(shard) {
            Some(replica) => replica.to_refusal(refused),
            None => RefusalCause::NoSuchShard(shard).into(),
        }
    }
}

fn refusal_from_raft_rejection(refused: RejectionReason, local_route: ShardRoute) -> Refusal {
    match refused {
        RejectionReason::NotLeader => RefusalCause::NotLeader(Box::new(local_route)).into(),
        RejectionReason::Overloaded => Refusal::overloaded(refused.to_string()),
        RejectionReason::TransferringLeadership
        | RejectionReason::ChangePending
        | RejectionReason::LeaderRemovesItself
        | RejectionReason::WouldLoseQuorum => Refusal::unavailable(refused.to_string()),
        RejectionReason::TooLarge => Refusal::invalid(format!("the request is {refused}")),
    }
}
