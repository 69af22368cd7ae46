//! The replicas of a store, each in one state. Only the parent module can change a state.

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

/// A shard as Prophet heard of it last.
pub struct Announced {
    /// Term, epoch and the replicas that have caught up. A change is reported at the next tick.
    pub news: (u64, Epoch, Vec<ReplicaId>),
    /// Whether the shard was quiet, so that nothing changes before it wakes.
    pub is_quiet: bool,
}

/// A replica on this store.
#[derive(strum::EnumDiscriminants)]
#[strum_discriminants(name(State), derive(EnumCount))]
pub enum Replica {
    /// The batch under way writes it. It is opened once that batch is durable.
    Creating(Box<Creating>),
    /// It has no data yet. It votes, and receives its first snapshot.
    AwaitingSnapshot(Box<Open>),
    /// It has data, and takes part in its raft group.
    Serving(Box<Open>),
    /// A snapshot replaces its data. It takes part in nothing meanwhile.
    Installing(Box<Open>, Box<Installing>),
    /// It is damaged, or contradicted itself. It does nothing until it is destroyed or the store restarts.
    Quarantined(Box<Quarantined>),
    /// It was removed from its shard. It takes part until a turn ends, and is destroyed then. The range has the keys
    /// of which another copy is known.
    Removing(Box<Open>, Option<Box<KeyRange>>),
}

/// A replica that is being written.
pub struct Creating {
    /// Its shard; `None` where it will wait for its first snapshot.
    pub shard: Option<Shard>,
    /// Whether it is to lead when it is opened, and how.
    pub first_leader: Option<FirstLeader>,
}

/// How the first leader of a new shard comes to lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstLeader {
    /// This store proposed the split: it leads without an election, see [`Group::lead_first_term`].
    Inherit,
    /// The parent leads here: the replica campaigns without waiting for a time-out.
    Campaign,
}

/// An open replica, with its group.
pub struct Open {
    pub group: Group<KvMachine>,
    /// On a leader: the shard's last heartbeat to Prophet.
    pub announced: Option<Announced>,
}

/// A snapshot that is being installed, as it is on disk.
#[derive(Clone, Serialize, Deserialize)]
pub struct Installing {
    pub head: RaftMessage,
    pub id: SnapshotId,
    /// The number under which the new rows were staged.
    pub stage: u64,
    /// Whether all old rows are gone.
    pub is_cleared: bool,
    /// Ranges still to be cleared: of the old rows, and of the new ones.
    #[serde(skip)]
    pub to_clear: Vec<KeyRange>,
    /// The first staged row that is still to be moved, if it is known.
    #[serde(skip)]
    pub next: Option<Vec<u8>>,
}

/// A replica that is out of service.
pub struct Quarantined {
    /// The reason.
    pub why: String,
    /// Zero if the row cannot be read.
    pub replica: ReplicaId,
    /// The `conf_ver` of the first membership known to include it. Only a removal with a higher one counts.
    pub first_conf_ver: u64,
    /// The version of its range; zero if that is not known.
    pub version: u64,
    /// The replicas of its shard, as far as they are known.
    pub peers: Vec<Peer>,
    /// The number of its staged rows, if an installation was interrupted.
    pub stage: Option<u64>,
    /// Whether it was removed from its shard. Then the next turn destroys it.
    pub is_removed: bool,
}

impl Replica {
    /// Its group, if it is open.
    pub fn group(&self) -> Option<&Group<KvMachine>> {
        match self {
            Self::AwaitingSnapshot(open)
            | Self::Serving(open)
            | Self::Installing(open, _)
            | Self::Removing(open, _) => Some(&open.group),
            Self::Creating(_) | Self::Quarantined(_) => None,
        }
    }

    fn active_mut(&mut self) -> Option<&mut Open> {
        match self {
            Self::AwaitingSnapshot(open) | Self::Serving(open) | Self::Removing(open, _) => Some(open),
            Self::Creating(_) | Self::Installing(..) | Self::Quarantined(_) => None,
        }
    }
}

/// All replicas of a store. A replica is *open* if it has a group, and *active* if that group takes ticks and messages.
#[derive(Default)]
pub struct Replicas {
    by_shard: ByShard<Replica>,
    /// An index, so that no turn searches through all replicas.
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

    pub(super) fn take_active(&mut self, shard: ShardId) -> Box<Open> {
        match self.take(shard) {
            Some(Replica::AwaitingSnapshot(open) | Replica::Serving(open) | Replica::Removing(open, _)) => open,
            other => panic!("{shard}: its replica is {:?}, and should be active", other.map(State::from)),
        }
    }

    /// The replica of `shard`, in any state.
    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.by_shard.get(shard)
    }

    /// The shards whose replica is in this state.
    pub fn in_state(&self, state: State) -> &BTreeSet<ShardId> {
        &self.by_state[state as usize]
    }

    /// Whether a replica waits for a snapshot, or installs one.
    pub fn awaits_data(&self) -> bool {
        [State::AwaitingSnapshot, State::Installing].into_iter().any(|state| !self.in_state(state).is_empty())
    }

    pub fn is(&self, shard: ShardId, state: State) -> bool {
        self.in_state(state).contains(&shard)
    }

    /// The number of replicas that are on disk.
    pub fn durable_count(&self) -> usize {
        self.by_shard.len() - self.in_state(State::Creating).len()
    }

    /// The group of an open replica.
    pub fn group(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.get(shard)?.group()
    }

    pub fn group_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        match self.by_shard.get_mut(shard)? {
            Replica::Installing(open, _) => Some(&mut open.group),
            other => Some(&mut other.active_mut()?.group),
        }
    }

    /// The groups of all open replicas.
    pub fn groups(&self) -> impl Iterator<Item = (ShardId, &Group<KvMachine>)> {
        self.by_shard.iter().filter_map(|(shard, replica)| Some((shard, replica.group()?)))
    }

    /// The descriptor of `shard`, if its replica is open and has data.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Shard> {
        Some(self.group(shard)?.machine()?.shard())
    }

    /// The group of an active replica.
    pub fn active(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.group(shard).filter(|_| !self.is(shard, State::Installing))
    }

    pub fn active_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        Some(&mut self.by_shard.get_mut(shard)?.active_mut()?.group)
    }

    pub fn all_active(&mut self) -> impl Iterator<Item = (ShardId, &mut Open)> {
        self.by_shard.iter_mut().filter_map(|(shard, replica)| Some((shard, replica.active_mut()?)))
    }

    pub fn are_all_active(&self) -> bool {
        [State::Creating, State::Installing, State::Quarantined].iter().all(|state| self.in_state(*state).is_empty())
    }

    /// The shards whose replica the next turn destroys.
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

    /// All replicas out of service, ascending by shard.
    pub fn all_quarantined(&self) -> impl ExactSizeIterator<Item = (ShardId, &Quarantined)> {
        let get = |shard: &ShardId| (*shard, self.quarantined(*shard).expect("it is listed as quarantined"));
        self.in_state(State::Quarantined).iter().map(get)
    }

    /// The machine of a shard that this store leads.
    pub fn led_machine(&self, shard: ShardId) -> Option<&KvMachine> {
        self.active(shard).filter(|group| group.leads()).and_then(Group::machine)
    }

    /// The route of `shard` as `store`, this one, knows it. The batch under way may still be creating the replica.
    pub fn route(&self, shard: ShardId, store: StoreId) -> Option<ShardRoute> {
        let created = || {
            let Some(Replica::Creating(creating)) = self.get(shard) else { return None };
            let shard = creating.shard.clone()?;
            let leader = creating.first_leader.and_then(|_| shard.peer_on(store).copied());
            Some(ShardRoute { shard, leader, term: 0 })
        };
        self.group(shard).and_then(route).or_else(created)
    }

    /// The answer to a request that the group of `shard` has refused.
    pub fn refusal_of(&self, shard: ShardId, refused: Refused) -> Refusal {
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
        Refused::Transferring | Refused::ChangePending | Refused::IsLeader | Refused::NeededVoter => {
            Refusal::unavailable(refused.to_string())
        }
        Refused::TooLarge => Refusal::invalid(format!("the request is {refused}")),
    }
}
