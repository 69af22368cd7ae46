//! The replicas of a store and their lifecycle states. Only the parent module can change a replica's state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use strum::EnumCount;

use crate::{
    raft::{Group, Refused},
    shard::KvMachine,
    store::{by_shard::ByShard, route},
    types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{RaftMessage, Refusal, RefusalCause, SnapshotId},
};

/// The state of a shard as its leader last reported it to Prophet.
pub struct LastHeartbeat {
    /// The term, the epoch, and the replicas that have caught up. Any change triggers a heartbeat at the next tick.
    pub summary: (u64, Epoch, Vec<ReplicaId>),
    /// Whether the shard was quiesced when it was reported. If so, the report stays valid until the shard wakes.
    pub is_quiesced: bool,
}

/// A replica on this store, in one of its lifecycle states.
#[derive(strum::EnumDiscriminants)]
#[strum_discriminants(name(State), derive(EnumCount))]
pub enum Replica {
    /// The current batch is writing the replica. It is opened once that batch is durable.
    Creating(Box<Creating>),
    /// The replica has no data yet. It can vote, and waits for its first snapshot.
    AwaitingSnapshot(Box<OpenReplica>),
    /// The replica has data, and participates in its raft group.
    Serving(Box<OpenReplica>),
    /// A snapshot is replacing the replica's data. The replica handles no ticks, messages or requests meanwhile.
    Installing(Box<OpenReplica>, Box<Installing>),
    /// The replica is corrupt, or failed an assertion. It does nothing until it is destroyed or the store restarts.
    Quarantined(Box<Quarantined>),
    /// The replica was removed from its shard. It stays active until the end of a turn, and is then destroyed. The
    /// range holds the keys that are known to have another copy.
    Removing(Box<OpenReplica>, Option<Box<KeyRange>>),
}

/// A replica that the current batch is creating.
pub struct Creating {
    /// The shard descriptor, or `None` if the replica starts without data and waits for a snapshot.
    pub shard: Option<Shard>,
    /// How the replica becomes leader when it is opened, or `None` if it starts as a follower.
    pub first_leader: Option<FirstLeader>,
}

/// How a replica that a split created becomes the first leader of its new shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstLeader {
    /// Lead without an election, because this store proposed the split. See [`Group::lead_first_term`].
    Inherit,
    /// Campaign without waiting for an election timeout, because this store leads the parent shard.
    Campaign,
}

/// A replica whose raft group is loaded in memory.
pub struct OpenReplica {
    pub group: Group<KvMachine>,
    /// The state in the shard's last heartbeat to Prophet. Only set on a leader.
    pub last_heartbeat: Option<LastHeartbeat>,
}

/// The persisted record of a snapshot installation in progress, from which it resumes after a crash.
#[derive(Clone, Serialize, Deserialize)]
pub struct Installing {
    /// The raft snapshot message, which is passed to raft once all rows are in place.
    pub header: RaftMessage,
    pub id: SnapshotId,
    /// The id under which the snapshot's rows are stored in the staging table.
    pub stage_id: u64,
    /// Whether all old rows of the replica have been deleted.
    pub is_cleared: bool,
    /// The key ranges that still have to be cleared: the replica's old range, and the snapshot's range.
    #[serde(skip)]
    pub to_clear: Vec<KeyRange>,
    /// The key of the next row to move from the staging table to the data table. `None` starts at the first remaining
    /// one.
    #[serde(skip)]
    pub next_key: Option<Vec<u8>>,
}

/// A replica that was taken out of service because of corruption or a failed assertion.
pub struct Quarantined {
    /// The reason for the quarantine, for logs and status reports.
    pub reason: String,
    /// The replica id, or zero if the replica's metadata is unreadable.
    pub replica: ReplicaId,
    /// The `conf_ver` of the first membership known to include the replica. A removal is honoured only if it has a
    /// higher one.
    pub first_conf_ver: u64,
    /// The epoch version of the replica's key range, or zero if unknown.
    pub version: u64,
    /// The members of the shard, or empty if they are unknown.
    pub peers: Vec<Peer>,
    /// The staging id of the snapshot's rows, if the quarantine interrupted an installation.
    pub stage_id: Option<u64>,
    /// Whether the replica was removed from its shard. If so, the next turn destroys it.
    pub is_removed: bool,
}

impl Replica {
    /// Returns the replica's raft group, or `None` if the replica is being created or is quarantined.
    pub fn group(&self) -> Option<&Group<KvMachine>> {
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

/// All replicas of a store. A replica is *open* if it has a raft group, and *active* if that group receives ticks and
/// messages.
#[derive(Default)]
pub struct Replicas {
    by_shard: ByShard<Replica>,
    /// The shards in each replica state. This index saves a turn from scanning all replicas.
    by_state: [BTreeSet<ShardId>; State::COUNT],
}

impl Replicas {
    pub(super) fn put(&mut self, shard: ShardId, replica: Replica) {
        self.by_state[State::from(&replica) as usize].insert(shard);
        let before = self.by_shard.insert(shard, replica);
        assert!(before.is_none(), "{shard} has two replicas on this store");
    }

    pub(super) fn take(&mut self, shard: ShardId) -> Option<Replica> {
        let replica = self.by_shard.remove(shard)?;
        self.by_state[State::from(&replica) as usize].remove(&shard);
        Some(replica)
    }

    pub(super) fn take_active(&mut self, shard: ShardId) -> Box<OpenReplica> {
        match self.take(shard) {
            Some(Replica::AwaitingSnapshot(open) | Replica::Serving(open) | Replica::Removing(open, _)) => open,
            other => panic!("{shard}: its replica is {:?}, and should be active", other.map(State::from)),
        }
    }

    /// Returns the replica of `shard`, whatever its state.
    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.by_shard.get(shard)
    }

    /// Returns the shards whose replica is in `state`.
    pub fn in_state(&self, state: State) -> &BTreeSet<ShardId> {
        &self.by_state[state as usize]
    }

    /// Returns whether any replica is waiting for its first snapshot, or is installing a snapshot.
    pub fn awaits_data(&self) -> bool {
        [State::AwaitingSnapshot, State::Installing].into_iter().any(|state| !self.in_state(state).is_empty())
    }

    pub fn is_in_state(&self, shard: ShardId, state: State) -> bool {
        self.in_state(state).contains(&shard)
    }

    /// Returns the number of persisted replicas, which excludes those that the current batch is creating.
    pub fn durable_count(&self) -> usize {
        self.by_shard.len() - self.in_state(State::Creating).len()
    }

    /// Returns the raft group of `shard`, if its replica is open.
    pub fn group(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.get(shard)?.group()
    }

    pub fn group_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        match self.by_shard.get_mut(shard)? {
            Replica::Installing(open, _) => Some(&mut open.group),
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
        self.group(shard).filter(|_| !self.is_in_state(shard, State::Installing))
    }

    pub fn active_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        Some(&mut self.by_shard.get_mut(shard)?.active_mut()?.group)
    }

    pub fn all_active(&mut self) -> impl Iterator<Item = (ShardId, &mut OpenReplica)> {
        self.by_shard.iter_mut().filter_map(|(shard, replica)| Some((shard, replica.active_mut()?)))
    }

    pub fn are_all_active(&self) -> bool {
        [State::Creating, State::Installing, State::Quarantined].iter().all(|state| self.in_state(*state).is_empty())
    }

    /// Returns the shards whose replica is marked as removed, and will be destroyed by the next turn.
    pub fn removed(&self) -> impl Iterator<Item = ShardId> {
        let quarantined = self.all_quarantined().filter(|(_, quarantined)| quarantined.is_removed);
        self.in_state(State::Removing).iter().copied().chain(quarantined.map(|(shard, _)| shard))
    }

    pub fn installing_mut(&mut self, shard: ShardId) -> Option<&mut Installing> {
        match self.by_shard.get_mut(shard)? {
            Replica::Installing(_, installing) => Some(installing),
            _ => None,
        }
    }

    pub fn quarantined(&self, shard: ShardId) -> Option<&Quarantined> {
        match self.get(shard)? {
            Replica::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    pub fn quarantined_mut(&mut self, shard: ShardId) -> Option<&mut Quarantined> {
        match self.by_shard.get_mut(shard)? {
            Replica::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    /// Returns all quarantined replicas, ordered by shard id.
    pub fn all_quarantined(&self) -> impl ExactSizeIterator<Item = (ShardId, &Quarantined)> {
        let get = |shard: &ShardId| (*shard, self.quarantined(*shard).expect("it is listed as quarantined"));
        self.in_state(State::Quarantined).iter().map(get)
    }

    /// Returns the state machine of `shard`, if this store is its leader.
    pub fn machine_if_leader(&self, shard: ShardId) -> Option<&KvMachine> {
        self.active(shard).filter(|group| group.is_leader()).and_then(Group::machine)
    }

    /// Returns the locally known route of `shard`, even if the current batch is still creating its replica. `store` is
    /// the id of this store.
    pub fn route(&self, shard: ShardId, store: StoreId) -> Option<ShardRoute> {
        let created = || {
            let Some(Replica::Creating(creating)) = self.get(shard) else { return None };
            let shard = creating.shard.clone()?;
            let leader = creating.first_leader.and_then(|_| shard.peer_on(store).copied());
            Some(ShardRoute { shard, leader, term: 0 })
        };
        self.group(shard).and_then(route).or_else(created)
    }

    /// Converts the error with which the raft group of `shard` rejected a request into the error for the client.
    pub fn to_refusal(&self, shard: ShardId, refused: Refused) -> Refusal {
        match self.group(shard).and_then(route) {
            Some(here) => refusal(refused, here),
            None => RefusalCause::NoSuchShard(shard).into(),
        }
    }
}

fn refusal(refused: Refused, here: ShardRoute) -> Refusal {
    match refused {
        Refused::NotLeader => RefusalCause::NotLeader(Box::new(here)).into(),
        Refused::Overloaded => Refusal::overloaded(refused.to_string()),
        Refused::Transferring | Refused::ChangePending | Refused::RemovesLeader | Refused::WouldLoseQuorum => {
            Refusal::unavailable(refused.to_string())
        }
        Refused::TooLarge => Refusal::invalid(format!("the request is {refused}")),
    }
}
