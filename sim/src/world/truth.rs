//! The simulator's knowledge of the cluster's administration: the decisions that were acknowledged, and the procedure
//! that an administrator is in the midst of. Answers to administrators are judged by it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::MutexGuard,
    time::Duration,
};

use bytes::Bytes;
use madsim::task::NodeId;
use matrixkv::types::{DiskFact, Fact, ReplicaId, ShardId};

use super::{World, tap::Tapped};
use crate::{
    check::{
        Invariant, beginning::Beginning, folders::Folders, progress::Progress, rivals::Rivals, settings::Settings,
    },
    knobs::{Knobs, LastingFault, Place},
};

/// A decision of Prophet is reported within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(5);

/// The knowledge.
pub struct Truth {
    /// The leaders of Prophet.
    pub rivals: Rivals,
    /// The founding of the cluster, and its upgrade.
    pub beginning: Beginning,
    /// The progress of all replicas.
    pub progress: Progress,
    /// What the nodes have saved about each other's folders.
    pub folders: Folders,
    /// Whether an old copy and one node that knows better are all that runs. No shard can elect a leader then.
    pub has_only_copy_and_witness: bool,
    /// Whether a bit has flipped in a long value.
    pub has_rot: bool,
    /// The settings of the cluster.
    pub settings: Settings,
    /// The nodes that are to be members of Prophet.
    pub members: BTreeSet<usize>,
    /// The members that a recovery has dropped during an upgrade. They join again only if the
    /// cluster had the version for that.
    pub dropped_members: BTreeSet<usize>,
    /// The replica of Prophet's group that each node has opened last.
    pub member_replicas: BTreeMap<usize, ReplicaId>,
    /// The stores whose removal was acknowledged, each with the time.
    pub removed_stores: Vec<(u64, Duration)>,
    /// The step at which an administrator's procedure stands. It goes on after the healing, and the cluster has not
    /// converged before its end.
    pub procedure: Option<String>,
    /// Whether the loss of a majority has been prepared.
    pub has_disaster: bool,
    /// The node that has kept its lost files as set aside.
    pub has_files_aside: Option<usize>,
    /// The splits, snapshots and recoveries that gave replicas their rows in a run with a disaster, with time and node.
    pub row_sources: Vec<(Duration, usize, Fact)>,
    /// Since when the cluster is fully replicated and without faults, if it is.
    pub settled_since: Option<Duration>,
    /// The key whose row a replica has changed last.
    pub last_written: Option<Bytes>,
    /// Until when clients begin no request.
    pub clients_wait_until: Duration,
    /// The node of a side cluster that runs, or has run, on each machine.
    pub(crate) side_nodes: BTreeMap<NodeId, usize>,
    /// The raft messages of all nodes.
    pub(crate) tapped: Tapped,
}

impl Truth {
    pub(super) fn new(knobs: &Knobs) -> Self {
        Truth {
            rivals: Rivals::default(),
            beginning: Beginning::default(),
            folders: Folders::default(),
            has_only_copy_and_witness: false,
            has_rot: false,
            progress: Progress::default(),
            settings: Settings::new(&knobs.config(0, &Place::simulated).cluster),
            members: (0..knobs.prophet_nodes).collect(),
            dropped_members: BTreeSet::new(),
            member_replicas: BTreeMap::new(),
            removed_stores: Vec::new(),
            procedure: None,
            has_disaster: false,
            has_files_aside: None,
            row_sources: Vec::new(),
            settled_since: None,
            last_written: None,
            clients_wait_until: Duration::ZERO,
            side_nodes: BTreeMap::new(),
            tapped: Tapped::new(knobs.seed),
        }
    }

    /// `node` opens this `replica` of Prophet's group.
    fn opens_member(&mut self, node: usize, replica: ReplicaId) {
        let is_new = self.member_replicas.insert(node, replica) != Some(replica);
        if is_new && self.dropped_members.remove(&node) {
            self.members.insert(node);
        }
    }

    /// An answer of Prophet to a request that began at `began` has all decisions that were acknowledged by this time.
    pub fn known_by(&self, began: Duration) -> Duration {
        if self.rivals.is_current_since(began) { began } else { Duration::ZERO }
    }

    /// Whether the cluster has been fully replicated and without faults since `at`.
    pub fn is_settled_since(&self, at: Duration) -> bool {
        self.settled_since.is_some_and(|since| since <= at)
    }
}

impl World {
    /// The simulator's knowledge.
    pub fn truth(&self) -> MutexGuard<'_, Truth> {
        self.0.truth.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The lowest `max-replicas` that the cluster may have now.
    pub fn fewest_replicas(&self) -> usize {
        let fewest = self.truth().settings.numbers("max-replicas", self.now()).min();
        fewest.map_or(self.knobs().replicas, |fewest| fewest as usize)
    }

    /// An answer to an administrator, or the effect of a command, is wrong.
    pub fn misleads(&self, message: String) {
        self.record().violation(Invariant::Administration, self.now(), message);
    }

    pub(super) fn learn(&self, node: usize, fact: &Fact) {
        let (now, mut truth) = (self.now(), self.truth());
        truth.rivals.fact(node, now, fact);
        if truth.has_disaster
            && matches!(
                fact,
                Fact::Split { .. } | Fact::Installed { .. } | Fact::RemnantKept { .. } | Fact::Recovers { .. }
            )
        {
            truth.row_sources.push((now, node, fact.clone()));
        }
        // An administrator may delete a lost value, and only one fault destroys all copies.
        if let Fact::Disk(DiskFact::ValueLost(key)) = fact
            && !matches!(self.knobs().lasting_fault, Some(LastingFault::LostValues { .. }))
        {
            let message = format!("node{node} takes the value of \"{key}\" for lost, and another disk has it");
            self.record().violation(Invariant::Recovery, now, message);
        }
        truth.progress.fact(node, fact);
        truth.folders.fact(node, fact);
        if let Fact::Wrote { change, .. } = fact {
            truth.last_written = Some(change.key.clone());
        }
        if let Fact::Opened { shard: ShardId::METADATA, replica, .. } = fact {
            truth.opens_member(node, *replica);
        }
        // Prophet may have a single member.
        if let Fact::BecameLeader { shard, .. } = fact
            && truth.has_only_copy_and_witness
            && *shard != ShardId::METADATA
        {
            let message =
                format!("node{node} leads {shard}, and only the vote of an old copy can have made a majority");
            self.record().violation(Invariant::Election, now, message);
        }
        let Truth { beginning, settings, .. } = &mut *truth;
        let replicas = || settings.numbers("max-replicas", Duration::ZERO).min().map_or(1, |fewest| fewest as usize);
        if let Some((invariant, message)) = beginning.fact(self.knobs(), node, fact, replicas) {
            self.record().violation(invariant, now, message);
        }
        if !matches!(fact, Fact::Decision(_) | Fact::HeldDown { .. }) {
            return;
        }
        let known_by = truth.known_by(now.saturating_sub(REPORTED_WITHIN));
        if let Some(message) = truth.settings.judge_decision(fact, known_by) {
            self.record().violation(Invariant::Converged, now, format!("node{node}: {message}"));
        }
    }
}
