//! The state that one round of shard recovery passes to the next.

use crate::{
    types::{Instant, KeyRange, Shard, ShardId},
    wire::ShardRecoveryCommand,
};

/// One round of the search for shards that have lost their quorum. Prophet collects heartbeats during the round, and
/// plans recoveries at its end.
#[derive(Default)]
pub(in crate::prophet) struct RecoveryRound {
    /// When this round began. Only heartbeats received since then are used to plan recoveries.
    pub started_at: Instant,
    /// The shards for which Prophet asks the stores, in this round, whether they have any data. A store may hold data
    /// for them that it has not reported.
    pub queried_shards: Vec<ShardId>,
    /// Key ranges that no known shard covered at the end of the previous round. A range is treated as lost only if two
    /// consecutive rounds find it uncovered.
    pub gaps: Vec<KeyRange>,
    /// The shards that stores had been told to recreate after a quorum loss, and that no leader had reported yet, when
    /// this round began.
    pub pending_targets: Vec<Shard>,
    /// Recoveries that are not sent to their stores in this round, because the shards that they would recreate overlap
    /// a shard that has a leader.
    pub withheld: Vec<WithheldRecovery>,
}

/// A planned recovery from quorum loss that Prophet does not send to its store, because it overlaps a live shard. The
/// plan is based on a descriptor from before a split, so it includes the keys of the shard that was split off, and that
/// shard's leader has since sent a heartbeat.
pub(in crate::prophet) struct WithheldRecovery {
    pub command: ShardRecoveryCommand,
    /// The shards that the recovery would recreate, with their ranges shortened to exclude the live shards that have
    /// since split off from them.
    pub trimmed_shards: Vec<Shard>,
}
