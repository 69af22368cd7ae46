//! What faults and administrators do to a cluster on purpose. They say so here, and the checks read it, so that no fault
//! knows a check.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::types::{ClusterVersion, ShardId, TraceEvent};

use crate::check::{
    register::{Fate, Register},
    settings::Settings,
};

const BAD_STAGED_VALUE: &str = "the staged value of";

/// What the model knows of the cluster's history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Past {
    /// It has heard all facts since the founding.
    #[default]
    Known,
    /// The cluster began with data. Their keys are judged from their next change on.
    Unknown,
    /// The same, and the folders are of different moments, so their descriptors may contradict each other.
    Skewed,
    /// The same, and the folders have run apart since, so their logs may differ at one index. The checks follow the facts,
    /// but only clients judge until the skew has ended.
    Diverged,
    /// Nodes have forgotten their votes and acknowledgements, so no promise of raft holds. Only clients judge.
    Forked,
}

/// The intents. The default demands nothing.
#[derive(Clone, Default)]
pub struct Intents {
    /// See [`Past`].
    pub past: Past,
    /// The number of voters below which no shard is to fall again.
    pub voters: usize,
    /// The shards of which a replica may go before its successor has come, and what was split off them.
    pub may_shrink: BTreeSet<ShardId>,
    /// The nodes that are to be members of Prophet.
    pub members: BTreeSet<usize>,
    /// The stores whose removal was acknowledged, each with the time.
    pub removed_stores: Vec<(u64, Duration)>,
    /// The settings of the cluster.
    pub settings: Settings,
    /// The boundaries that administrators have made or removed.
    pub boundaries: Boundaries,
    /// The damage that faults have done.
    pub damage: Damage,
    /// The number of nodes in the key `peers`, if the nodes have that key.
    pub peers: Option<usize>,
    /// Whether nodes without that key take no write until the shards have `max-replicas` voters.
    pub waits_for_replicas: bool,
    /// The newest version that each node's build knows, once it has been started.
    pub builds: BTreeMap<usize, ClusterVersion>,
    /// Whether the nodes hold an upgrade that no administrator has finished.
    pub holds_upgrade: bool,
    /// The longest pause for a cut in a calm cluster, if the run has such a bound.
    pub pause_max: Option<Duration>,
    /// Whether an old copy and one node that knows better are all that runs. No shard can elect a leader then.
    pub has_only_copy_and_witness: bool,
    /// Since when the cluster is fully replicated and without faults, if it is.
    pub settled_since: Option<Duration>,
}

/// Damage on purpose.
#[derive(Clone, Default)]
pub struct Damage {
    /// The replicas that are damaged and not destroyed yet, by node.
    pub replicas: BTreeSet<(usize, ShardId)>,
    /// The node with a damaged value in an arriving snapshot. If that is staged, its replica is replaced too.
    pub arriving: Option<usize>,
    /// Whether a bit has flipped in a long value.
    pub has_rot: bool,
    /// Whether a fault destroys all copies of some values.
    pub destroys_values: bool,
    /// The keys whose rows no replica can read any more.
    pub lost_keys: BTreeSet<Vec<u8>>,
    /// The node that has kept its lost files as set aside.
    pub files_aside: Option<usize>,
}

/// For each key that an administrator has named: whether a shard must begin there.
#[derive(Clone, Default)]
pub struct Boundaries(BTreeMap<Vec<u8>, Register<bool>>);

impl Intents {
    pub(super) fn fact(&mut self, node: usize, fact: &TraceEvent) {
        match fact {
            TraceEvent::Quarantined { shard, reason, .. } => {
                // The replica may have to go before its own store can take the next one.
                self.may_shrink.insert(*shard);
                let is_staged = reason.contains(BAD_STAGED_VALUE) && self.damage.arriving == Some(node);
                if is_staged {
                    self.damage.replicas.insert((node, *shard));
                }
            }
            TraceEvent::Split { left, right, .. } if self.may_shrink.contains(&left.id) => {
                self.may_shrink.insert(right.id);
            }
            TraceEvent::ReplicaDestroyed { shard, .. } => _ = self.damage.replicas.remove(&(node, *shard)),
            _ => {}
        }
    }
}

impl Damage {
    /// The replica of `shard` on `node` is to be damaged. False if another one is damaged and not replaced yet, since a
    /// shard needs its other replicas.
    pub fn add_replica(&mut self, node: usize, shard: ShardId) -> bool {
        self.replicas.is_empty() && self.replicas.insert((node, shard))
    }
}

impl Boundaries {
    /// An administrator is about to ask for a split at `key`, or else for a merge there. Gives the command's number.
    pub fn begin(&mut self, key: &str, is_split: bool, now: Duration) -> usize {
        self.0.entry(key.into()).or_insert_with(|| Register::new(false)).begin(is_split, now)
    }

    /// That command is acknowledged.
    pub fn done(&mut self, key: &str, command: usize, now: Duration) {
        self.0.get_mut(key.as_bytes()).expect("the command has begun").end(command, Fate::Done(now));
    }

    /// Whether the last command on `key` may have been a split, or a merge.
    pub fn may_be(&self, key: &[u8], is_pinned: bool) -> bool {
        let possible = |register: &Register<bool>| register.since(Duration::MAX).any(|pinned| *pinned == is_pinned);
        self.0.get(key).map_or(!is_pinned, possible)
    }
}
