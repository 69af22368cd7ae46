//! The clocks by which shards count TTLs: when they may have stood still, and how far they ran ahead.

use std::time::Duration;

use matrixkv::types::{KeyRange, ShardId, TraceEvent};

use super::shards::Shards;
use crate::check::model::FastClocks;

/// The clocks of all shards.
#[derive(Clone, Default)]
pub struct Clocks {
    /// When a replica won an election or proposed a split, and when a merge began or was applied, each with its keys.
    /// Prophet's group has none.
    pub(super) stops: Vec<(Duration, Option<KeyRange>)>,
    /// The most by which the time of a shard was ahead of the simulator's, and that shard.
    lead: (Duration, ShardId),
}

impl Clocks {
    /// A shard that has counted more time than has passed since the run began, although these clocks run ahead, in
    /// words. Its keys would expire early.
    pub fn hasty_shard(&self, clocks: &FastClocks) -> Option<String> {
        let (lead, shard) = self.lead;
        let is_hasty = lead > clocks.gain(Duration::ZERO, Duration::MAX);
        is_hasty.then(|| format!("the time of {shard} has run {lead:?} ahead of the true one"))
    }

    /// `shards` does not have `fact` yet, so that only the first report of a merge counts.
    pub(super) fn fact(&mut self, at: Duration, fact: &TraceEvent, shards: &Shards) {
        match fact {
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
