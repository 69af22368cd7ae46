//! The events of a run, for the report of a failure. During the run it is not known which ones will matter, so all are
//! kept up to a limit, and [`super::story`] chooses among them at the end.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use matrixkv::types::{DiskEvent, KeyRange, ReplicaId, Shard, ShardId, TraceEvent};

use crate::show::Homes;

/// Events that are kept, the last ones: those of some ten busy minutes.
const KEPT_MAX: usize = 50_000;

/// All that happened so far.
#[derive(Default)]
pub struct Events {
    pub(super) kept: VecDeque<(Duration, What)>,
    pub(super) faults: Vec<Fault>,
    /// Which shard has had which keys, and since when.
    ranges: Vec<(Duration, ShardId, KeyRange)>,
    versions: BTreeMap<ShardId, u64>,
    pub(super) homes: Homes,
    /// The versions that operations read or named, in words, by process and by the time of the request.
    pub(super) tags: BTreeMap<(u64, Duration), String>,
}

/// An event.
#[allow(clippy::large_enum_variant, reason = "nearly all are facts")]
pub(super) enum What {
    /// A node reported a fact.
    Fact(usize, TraceEvent),
    /// Something else, in words.
    World(String),
}

/// A fault that happened.
pub(super) struct Fault {
    pub(super) at: Duration,
    pub(super) until: Duration,
    pub(super) text: String,
}

impl Events {
    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, at: Duration, fact: &TraceEvent) {
        match fact {
            TraceEvent::DescriptorChanged { replica, shard, .. } => self.learn(node, at, *replica, [shard]),
            TraceEvent::Split { replica, left, right, .. } => self.learn(node, at, *replica, [left, right]),
            TraceEvent::Merged { replica, left, .. } => self.learn(node, at, *replica, [left]),
            _ => {}
        }
        if is_kept(fact) {
            self.keep(at, What::Fact(node, fact.clone()));
        }
    }

    /// Something happened to the world.
    pub(super) fn world(&mut self, at: Duration, text: String) {
        self.keep(at, What::World(text));
    }

    /// A fault happened, and lasts for so long.
    pub(super) fn fault(&mut self, at: Duration, lasts: Duration, text: String) {
        self.faults.push(Fault { at, until: at + lasts, text });
    }

    /// No fault acts any more.
    pub(super) fn healed(&mut self, at: Duration) {
        self.faults.iter_mut().for_each(|fault| fault.until = fault.until.min(at));
        self.world(at, "all faults are healed".into());
    }

    /// The shard that had `key` at that time.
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

    /// A replica's descriptor says on which store it is, and so whose store that is.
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

/// Applied entries and the like are too many, and explain nothing.
fn is_kept(fact: &TraceEvent) -> bool {
    !fact.is_per_request()
        && !matches!(
            fact,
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
                | TraceEvent::Disk(DiskEvent::Committed { .. })
        )
}
