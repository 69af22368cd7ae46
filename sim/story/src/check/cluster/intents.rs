//! What faults and administrators do to a cluster on purpose. They record it here and the checks read it, so that no
//! fault depends on a check.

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
    /// The model has seen every trace event since the cluster was founded.
    #[default]
    Known,
    /// The cluster started with existing data. Each existing key is checked from its next change on.
    Unknown,
    /// As `Unknown`, and the data directories date from different times, so their descriptors may contradict each
    /// other.
    Skewed,
    /// As `Skewed`, and the data directories have diverged since, so their logs may differ at the same index. The
    /// checks follow the trace events, but only the clients report violations until the skew has ended.
    Diverged,
    /// Nodes have forgotten votes and acknowledgements, so none of Raft's guarantees hold. Only the clients report
    /// violations.
    Forked,
}

/// What the faults and administrators of a run intend. The default requires nothing of the cluster.
#[derive(Clone, Default)]
pub struct Intents {
    /// See [`Past`].
    pub past: Past,
    /// The target number of voters. A shard that has reached it must not fall below it.
    pub voters: usize,
    /// The shards that may lose a replica before its replacement is added, and the shards split off from them.
    pub may_shrink: BTreeSet<ShardId>,
    /// The nodes that should be members of Prophet.
    pub members: BTreeSet<usize>,
    /// The stores whose removal was acknowledged, each with the time.
    pub removed_stores: Vec<(u64, Duration)>,
    /// The settings of the cluster.
    pub settings: Settings,
    /// The boundaries that administrators have made or removed.
    pub boundaries: Boundaries,
    /// The corruption that faults have caused.
    pub damage: Damage,
    /// The number of nodes in the configuration key `peers`, if it is set.
    pub peers: Option<usize>,
    /// Whether nodes without `peers` accept no write until the shards have `max-replicas` voters.
    pub waits_for_replicas: bool,
    /// The newest version that each node's build supports. A node has an entry once it has been started.
    pub builds: BTreeMap<usize, ClusterVersion>,
    /// Whether the nodes hold back an upgrade that no administrator has finished yet.
    pub holds_upgrade: bool,
    /// The longest write pause for a consistent snapshot in a calm cluster, if the run has such a bound.
    pub pause_max: Option<Duration>,
    /// Whether only two nodes run: one with an old copy of its data directory, and one that knows the copy is stale. No
    /// shard may elect a leader then.
    pub has_only_copy_and_witness: bool,
    /// Since when the cluster has been fully replicated and free of faults, if it is now.
    pub settled_since: Option<Duration>,
}

/// Corruption that faults have caused on purpose.
#[derive(Clone, Default)]
pub struct Damage {
    /// The corrupted replicas that are not destroyed yet, by node and shard.
    pub replicas: BTreeSet<(usize, ShardId)>,
    /// The node whose incoming snapshot has a corrupt value. If that value is staged, the node's replica is replaced
    /// too.
    pub arriving: Option<usize>,
    /// Whether a bit has flipped in a long value.
    pub has_rot: bool,
    /// Whether a fault destroys all copies of some values.
    pub destroys_values: bool,
    /// The keys whose rows no replica can read any more.
    pub lost_keys: BTreeSet<Vec<u8>>,
    /// The node that has quarantined its lost files, and so still has them on disk.
    pub files_aside: Option<usize>,
}

/// For each key that an administrator has named: whether a shard must begin there.
#[derive(Clone, Default)]
pub struct Boundaries(BTreeMap<Vec<u8>, Register<bool>>);

impl Intents {
    pub(super) fn on_event(&mut self, node: usize, event: &TraceEvent) {
        match event {
            TraceEvent::Quarantined { shard, reason, .. } => {
                // The replica may have to be removed before its store can take the replacement.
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
    /// Records that the replica of `shard` on `node` is about to be corrupted. Returns false if another corrupted
    /// replica has not been replaced yet, since a shard needs its other replicas.
    pub fn add_replica(&mut self, node: usize, shard: ShardId) -> bool {
        self.replicas.is_empty() && self.replicas.insert((node, shard))
    }
}

impl Boundaries {
    /// Records that an administrator is about to request a split or a merge at `key`. Returns the command's number.
    pub fn begin(&mut self, key: &str, is_split: bool, now: Duration) -> usize {
        self.0.entry(key.into()).or_insert_with(|| Register::new(false)).begin(is_split, now)
    }

    /// Records that the command with this number was acknowledged.
    pub fn done(&mut self, key: &str, command: usize, now: Duration) {
        self.0.get_mut(key.as_bytes()).expect("the command has begun").end(command, Fate::Done(now));
    }

    /// Returns whether the last command on `key` may have been a split (if `is_pinned`) or a merge (otherwise). A key
    /// without commands counts as merged.
    pub fn may_be(&self, key: &[u8], is_pinned: bool) -> bool {
        let possible = |register: &Register<bool>| register.since(Duration::MAX).any(|pinned| *pinned == is_pinned);
        self.0.get(key).map_or(!is_pinned, possible)
    }
}
