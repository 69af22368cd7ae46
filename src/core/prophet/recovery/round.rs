//! The state that one round of shard recovery passes to the next.

use crate::{
    types::{Instant, KeyRange, Shard, ShardId},
    wire::Recovery,
};

/// One round of the search for shards that have lost their quorum. Prophet collects heartbeats during the round, and
/// plans recoveries at its end.
#[derive(Default)]
pub(in crate::prophet) struct RecoveryRound {
    /// When the round began. Only heartbeats received since then count.
    pub started_at: Instant,
    /// Shards that the stores are asked about in this round, because a store may have unreported data for them.
    pub queried_shards: Vec<ShardId>,
    /// Key ranges that had no known shard in the previous round's plan.
    pub gaps: Vec<KeyRange>,
    /// The target shards of the recovery orders that were pending when the round began.
    pub pending_targets: Vec<Shard>,
    /// Recovery orders that are not sent in this round, because they cover the keys of a shard that has a leader.
    pub withheld: Vec<WithheldOrder>,
}

/// A recovery order that is held back because it covers the keys of a split-off shard, whose leader reported only after
/// the order was planned.
pub(in crate::prophet) struct WithheldOrder {
    pub order: Recovery,
    /// The order's target shards, each trimmed to end where a split-off shard begins.
    pub trimmed_shards: Vec<Shard>,
}
