//! Tracks the clocks by which shards count TTLs: when they may have stopped, and how far they ran ahead.

use std::time::Duration;

use matrixkv::types::{KeyRange, ShardId, TraceEvent};

use super::shards::Shards;
use crate::check::model::FastClocks;

/// The clocks of all shards.
#[derive(Clone, Default)]
pub struct Clocks {
    /// The time and key range of each event that may stop a clock: a won election, a proposed split, and the start and
    /// the application of a merge. Prophet's group has no key range.
    pub(super) stops: Vec<(Duration, Option<KeyRange>)>,
    /// The furthest that any shard's clock has been ahead of simulated time, and that shard.
    lead: (Duration, ShardId),
}

impl Clocks {
    /// Describes a shard whose clock is further ahead of simulated time than the fast `clocks` can explain, if any. Its
    /// keys would expire early.
    pub fn hasty_shard(&self, clocks: &FastClocks) -> Option<String> {
        let (lead, shard) = self.lead;
        let is_hasty = lead > clocks.gain(Duration::ZERO, Duration::MAX);
        is_hasty.then(|| format!("the time of {shard} has run {lead:?} ahead of the true one"))
    }

    /// Records a trace event. `shards` must not include `fact` yet, so that only the first report of a merge counts.
    pub(super) fn on_event(&mut self, at: Duration, event: &TraceEvent, shards: &Shards) {
        match event {
            TraceEvent::BecameLeader { shard, .. } | TraceEvent::SplitProposed { shard } => {
                self.stops.push((at, shards.newest(*shard).map(|shard| shard.range.clone())));
            }
            TraceEvent::ShardFrozen { shard, .. }
                if shards.newest(shard.id).is_some() && !shards.is_frozen(shard.id) =>
            {
                self.stops.push((at, Some(shard.range.clone())));
            }
            TraceEvent::Merged { left, right, .. } if shards.newest(right.id).is_some() => {
                self.stops.push((at, Some(left.range.clone())));
            }
            TraceEvent::RowChanged { shard, change, .. } => {
                self.lead = self.lead.max((Duration::from_millis(change.shard_time_millis).saturating_sub(at), *shard));
            }
            _ => {}
        }
    }
}
