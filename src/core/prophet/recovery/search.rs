//! The state that one round of a recovery hands to the next.

use crate::{
    types::{Instant, KeyRange, Shard, ShardId},
    wire::Recovery,
};

/// One round of the search for shards without a majority.
#[derive(Default)]
pub(in crate::prophet) struct Search {
    /// Only later reports count.
    pub since: Instant,
    /// Shards that may have data on a store that has not said so.
    pub sought: Vec<ShardId>,
    /// The gaps of the last plan.
    pub gaps: Vec<KeyRange>,
    /// The shards of the orders that were open when the round began.
    pub ordered: Vec<Shard>,
    /// The orders that no store gets in this round.
    pub withheld: Vec<Withheld>,
}

/// An order with keys of a shard that was split off, and whose leader has reported only after the plan.
pub(in crate::prophet) struct Withheld {
    pub order: Recovery,
    /// The shards of the order, each up to the first key of such a shard.
    pub cut: Vec<Shard>,
}
