//! The events of a run, for the report of a failure. Which events matter is not known until the run ends, so all are
//! kept up to a limit, and [`super::story`] then selects among them.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use matrixkv::types::{DiskEvent, KeyRange, ReplicaId, Shard, ShardId, TraceEvent};

use crate::show::Homes;

/// The number of most recent events that are kept. It covers about ten busy minutes.
const KEPT_MAX: usize = 50_000;

/// The events and faults so far.
#[derive(Default)]
pub struct Events {
    pub(super) kept: VecDeque<(Duration, What)>,
    pub(super) faults: Vec<Fault>,
    /// Each key range that a shard has had, and since when.
    ranges: Vec<(Duration, ShardId, KeyRange)>,
    versions: BTreeMap<ShardId, u64>,
    pub(super) homes: Homes,
    /// Descriptions of the versions that operations read or named, by process and request time.
    pub(super) tags: BTreeMap<(u64, Duration), String>,
}

/// An event.
#[allow(clippy::large_enum_variant, reason = "nearly all are trace events")]
pub(super) enum What {
    /// A node reported a trace event.
    Node(usize, TraceEvent),
    /// The description of an event in the simulated world.
    World(String),
}

/// A fault that happened.
pub(super) struct Fault {
    pub(super) at: Duration,
    pub(super) until: Duration,
    pub(super) text: String,
}

impl Events {
    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        match event {
            TraceEvent::DescriptorChanged { replica, shard, .. } => self.learn(node, at, *replica, [shard]),
            TraceEvent::Split { replica, left, right, .. } => self.learn(node, at, *replica, [left, right]),
            TraceEvent::Merged { replica, left, .. } => self.learn(node, at, *replica, [left]),
            _ => {}
        }
        if is_kept(event) {
            self.keep(at, What::Node(node, event.clone()));
        }
    }

    /// Records an event in the simulated world.
    pub(super) fn world(&mut self, at: Duration, text: String) {
        self.keep(at, What::World(text));
    }

    /// Records a fault that starts at `at` and has the duration `lasts`.
    pub(super) fn fault(&mut self, at: Duration, lasts: Duration, text: String) {
        self.faults.push(Fault { at, until: at + lasts, text });
    }

    /// Records that all faults are healed.
    pub(super) fn healed(&mut self, at: Duration) {
        self.faults.iter_mut().for_each(|fault| fault.until = fault.until.min(at));
        self.world(at, "all faults are healed".into());
    }

    /// Returns the shard that owned `key` at time `at`.
    pub(super) fn holder(&self, key: &[u8], at: Duration) -> Option<ShardId> {
        let known = self.ranges.iter().take_while(|(since, ..)| *since <= at);
        known.fold(None, |holder, (_, shard, range)| match range.contains(key) {
            true => Some(*shard),
            false => holder.filter(|holder| holder != shard),
        })
    }

    fn keep(&mut self, at: Duration, what: What) {
        if self.kept.len() == KEPT_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back((at, what));
    }

    /// Records the key ranges of `shards`, and that the store of `replica` belongs to `node`.
    fn learn<const N: usize>(&mut self, node: usize, at: Duration, replica: ReplicaId, shards: [&Shard; N]) {
        for shard in shards {
            self.homes.extend(shard.peer(replica).map(|peer| (peer.store, node)));
            let known = self.versions.entry(shard.id).or_default();
            if *known < shard.epoch.version {
                *known = shard.epoch.version;
                self.ranges.push((at, shard.id, shard.range.clone()));
            }
        }
    }
}

/// Returns whether reports may show `fact`. The other events are too frequent, or explain nothing.
fn is_kept(event: &TraceEvent) -> bool {
    !event.is_per_request()
        && !matches!(
            event,
            TraceEvent::EntryApplied { .. }
                | TraceEvent::ChunkStaged { .. }
                | TraceEvent::VoteAboutToPersist { .. }
                | TraceEvent::SplitProposed { .. }
                | TraceEvent::StoreDownProposed { .. }
                | TraceEvent::OperatorEnded { .. }
                | TraceEvent::StaleMessage { .. }
                | TraceEvent::Quiesced { .. }
                | TraceEvent::WritesResumed { .. }
                | TraceEvent::PendingWorkCounts { .. }
                | TraceEvent::ClusterVersionRequired { .. }
                | TraceEvent::FencingStatePersisted { .. }
                | TraceEvent::UserListSent { .. }
                | TraceEvent::AdminCommandAcknowledged { .. }
                | TraceEvent::PolicyPersisted { .. }
                | TraceEvent::Disk(DiskEvent::Committed { .. })
        )
}
