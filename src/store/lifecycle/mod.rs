//! The replicas of a store, and the states of each:
//!
//! ```text
//!  created ──▶ Creating ──▶ Serving ◀────▶ Installing
//!                  │         │     │           │
//!                  │         │     ▼           │
//!                  └─────────│▶ Quarantined ◀──┘
//!                            ▼     ▼
//!                           destroyed
//! ```
//!
//! - Creation ([`super::change::create`]): `create_first` or `message_for_absent_replica` orders a replica, and
//!   `write_creations` writes it. A split (`split_off`) and a recovery (`replace_by_successors`) write theirs over rows
//!   that are here. In the next turn `open_created` opens it.
//! - Snapshot: `work_on_receiving` stages the chunks ([`super::snapshot::receive`]). With the last one `begin_to_install`
//!   checks the rows, `work_on_installing` moves them to their place in slices and then gives raft the snapshot, and
//!   `end_installing` ends it when raft has taken it ([`super::snapshot::install`]).
//! - Quarantine ([`super::change::quarantine`]): a damaged replica does nothing until it is destroyed or the store restarts.
//! - Destruction ([`super::change::destroy`]), while a replica serves or is quarantined: `hear_removal`, `applied_removal`,
//!   `message_for_other_replica` or `message_for_quarantined` marks it. `destroy_replicas` writes its tombstone, and
//!   sweeps its rows in slices ([`super::keyspace::garbage`]). A split or a recovery replaces a replica without data at once.
//! - Start: `Store::open` opens the replicas that it finds on the disk, or quarantines them.
//!
//! Invariant: a shard has one replica on a store, in one state.

use std::collections::{BTreeMap, BTreeSet};

use super::snapshot::install::Installing;
use crate::{
    raft::Group,
    shard::KvMachine,
    types::{Epoch, Peer, ReplicaId, Shard, ShardId},
};

/// Term, epoch and learners that have caught up, as Prophet heard them last. A change is reported at the next tick.
pub(super) type Announced = (u64, Epoch, Vec<ReplicaId>);

/// A replica on this store.
pub(super) enum Replica {
    /// The batch under way writes it. It is opened once that batch is durable.
    Creating(Creating),
    /// It takes part in its raft group. Without data it waits for its first snapshot.
    Serving(Box<Serving>),
    /// A snapshot replaces its data. It takes part in nothing meanwhile.
    Installing(Box<Serving>, Installing),
    /// It is damaged, or contradicted itself. It does nothing until it is destroyed or the store restarts.
    Quarantined(Quarantined),
}

/// A replica that is being written.
pub(super) struct Creating {
    /// Its shard; `None` where it will wait for its first snapshot.
    pub shard: Option<Shard>,
    /// Whether it is to lead when it is opened, and how.
    pub first_leader: Option<FirstLeader>,
}

/// How the first leader of a new shard comes to lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FirstLeader {
    /// This store proposed the split: it leads without an election, see [`Group::lead_first_term`].
    Inherit,
    /// The parent leads here: the replica campaigns without waiting for a time-out.
    Campaign,
}

/// An open replica, with its group.
pub(super) struct Serving {
    pub group: Group<KvMachine>,
    /// On a leader: the shard's last heartbeat to Prophet.
    pub announced: Option<Announced>,
}

/// A replica that is out of service.
pub(super) struct Quarantined {
    /// The reason.
    pub why: String,
    /// Zero if the row cannot be read.
    pub replica: ReplicaId,
    /// The `conf_ver` of the membership that first counted on it. Only a removal with a higher one counts.
    pub first_conf_ver: u64,
    /// The replicas of its shard, as far as they are known.
    pub peers: Vec<Peer>,
    /// The number of its staged rows, if an installation was interrupted.
    pub stage: Option<u64>,
}

/// All replicas of a store.
#[derive(Default)]
pub(super) struct Replicas {
    by_shard: BTreeMap<ShardId, Replica>,
    /// The replicas in rare states, so that no turn searches through all others.
    creating: BTreeSet<ShardId>,
    installing: BTreeSet<ShardId>,
    quarantined: BTreeSet<ShardId>,
}

/// Transitions.
impl Replicas {
    fn rare(&mut self, replica: &Replica) -> Option<&mut BTreeSet<ShardId>> {
        match replica {
            Replica::Creating(_) => Some(&mut self.creating),
            Replica::Serving(_) => None,
            Replica::Installing(..) => Some(&mut self.installing),
            Replica::Quarantined(_) => Some(&mut self.quarantined),
        }
    }

    fn put(&mut self, shard: ShardId, replica: Replica) {
        self.rare(&replica).map(|rare| rare.insert(shard));
        let before = self.by_shard.insert(shard, replica);
        assert!(before.is_none(), "{shard} has two replicas on this store");
    }

    /// There is no replica of `shard` any more. Gives the one that was there.
    pub fn remove(&mut self, shard: ShardId) -> Option<Replica> {
        let replica = self.by_shard.remove(&shard)?;
        self.rare(&replica).map(|rare| rare.remove(&shard));
        Some(replica)
    }

    /// The batch under way writes a replica.
    pub fn create(&mut self, shard: ShardId, creating: Creating) {
        self.put(shard, Replica::Creating(creating));
    }

    /// Takes out the replicas that the last batch has written.
    pub fn take_created(&mut self) -> Vec<(ShardId, Creating)> {
        let created: Vec<_> = self.creating.iter().copied().collect();
        let take = |shard| match self.remove(shard) {
            Some(Replica::Creating(creating)) => (shard, creating),
            _ => unreachable!("{shard} is listed as being created"),
        };
        created.into_iter().map(take).collect()
    }

    /// A replica was opened from disk.
    pub fn serve(&mut self, shard: ShardId, group: Group<KvMachine>) {
        self.put(shard, Replica::Serving(Box::new(Serving { group, announced: None })));
    }

    /// A snapshot begins to replace the data of a serving replica.
    pub fn begin_install(&mut self, shard: ShardId, installing: Installing) {
        match self.remove(shard) {
            Some(Replica::Serving(serving)) => self.put(shard, Replica::Installing(serving, installing)),
            _ => panic!("{shard}: a snapshot is installed on a replica that does not serve"),
        }
    }

    /// All rows of a snapshot are in place: its group can take raft's message of the snapshot.
    pub fn serve_again(&mut self, shard: ShardId) -> Installing {
        let Some(Replica::Installing(serving, installing)) = self.remove(shard) else {
            panic!("{shard}: no snapshot is being installed");
        };
        self.put(shard, Replica::Serving(serving));
        installing
    }

    /// The replica of `shard`, if there is one, goes out of service.
    pub fn quarantine(&mut self, shard: ShardId, quarantined: Quarantined) {
        self.remove(shard);
        self.put(shard, Replica::Quarantined(quarantined));
    }
}

/// Questions.
impl Replicas {
    /// The replica of `shard`, in whatever state.
    pub fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.by_shard.get(&shard)
    }

    /// The group of an open replica, one whose data are being replaced included.
    pub fn group(&self, shard: ShardId) -> Option<&Group<KvMachine>> {
        self.get(shard)?.group()
    }

    pub fn group_mut(&mut self, shard: ShardId) -> Option<&mut Group<KvMachine>> {
        match self.by_shard.get_mut(&shard)? {
            Replica::Serving(serving) | Replica::Installing(serving, _) => Some(&mut serving.group),
            Replica::Creating(_) | Replica::Quarantined(_) => None,
        }
    }

    /// The groups of all open replicas.
    pub fn groups(&self) -> impl Iterator<Item = (ShardId, &Group<KvMachine>)> {
        self.by_shard.iter().filter_map(|(shard, replica)| Some((*shard, replica.group()?)))
    }

    /// How many replicas are open.
    pub fn open_count(&self) -> usize {
        self.by_shard.len() - self.creating.len() - self.quarantined.len()
    }

    /// A replica that takes part in its group.
    pub fn serving_mut(&mut self, shard: ShardId) -> Option<&mut Serving> {
        match self.by_shard.get_mut(&shard)? {
            Replica::Serving(serving) => Some(serving),
            _ => None,
        }
    }

    /// All replicas that take part in their groups.
    pub fn all_serving(&mut self) -> impl Iterator<Item = (ShardId, &mut Serving)> {
        self.by_shard.iter_mut().filter_map(|(shard, replica)| match replica {
            Replica::Serving(serving) => Some((*shard, &mut **serving)),
            _ => None,
        })
    }

    /// Whether every replica takes part in its group.
    pub fn are_all_serving(&self) -> bool {
        self.creating.is_empty() && self.installing.is_empty() && self.quarantined.is_empty()
    }

    /// How many replicas the batch under way writes.
    pub fn creating_count(&self) -> usize {
        self.creating.len()
    }

    pub fn is_installing(&self, shard: ShardId) -> bool {
        self.installing.contains(&shard)
    }

    /// The replicas whose data are being replaced.
    pub fn installing(&self) -> &BTreeSet<ShardId> {
        &self.installing
    }

    pub fn installing_mut(&mut self, shard: ShardId) -> Option<&mut Installing> {
        match self.by_shard.get_mut(&shard)? {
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
        match self.by_shard.get_mut(&shard)? {
            Replica::Quarantined(quarantined) => Some(quarantined),
            _ => None,
        }
    }

    /// All replicas out of service, ascending by shard.
    pub fn all_quarantined(&self) -> impl ExactSizeIterator<Item = (ShardId, &Quarantined)> {
        let get = |shard: &ShardId| (*shard, self.quarantined(*shard).expect("it is listed as quarantined"));
        self.quarantined.iter().map(get)
    }
}

impl Replica {
    fn group(&self) -> Option<&Group<KvMachine>> {
        match self {
            Replica::Serving(serving) | Replica::Installing(serving, _) => Some(&serving.group),
            Replica::Creating(_) | Replica::Quarantined(_) => None,
        }
    }
}
