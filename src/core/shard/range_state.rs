//! The optional part of a shard's state machine. It exists only once the shard has had a merge, a range deletion, or a
//! start key that is pinned against automatic merges. While it is absent, the state machine is stored in the same
//! encoding as in older releases.

use serde::{Deserialize, Serialize};

use crate::types::{KeyRange, ShardId};

/// A shard's merge state and range tombstones, and whether its start key is pinned against automatic merges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MergeAndTombstoneState {
    /// Whether the shard waits to be merged into its left neighbour.
    pub is_frozen: bool,
    /// Whether some replica of the shard may not have applied the shard's last merge yet.
    pub has_unconfirmed_merge: bool,
    /// Whether an administrator created the boundary at the shard's start key.
    pub is_start_boundary_pinned: bool,
    /// The id of the last known right neighbour, or zero if none is known.
    pub right_neighbour: ShardId,
    /// The range tombstones whose rows are not physically removed yet.
    pub tombstones: Vec<RangeTombstone>,
}

/// A range tombstone, which hides all values in `range` with versions up to `revision`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RangeTombstone {
    pub range: KeyRange,
    pub revision: u64,
}

impl RangeTombstone {
    pub fn clamp_to(&self, range: &KeyRange) -> Option<RangeTombstone> {
        Some(RangeTombstone { range: self.range.intersection(range)?, revision: self.revision })
    }
}

impl MergeAndTombstoneState {
    /// Returns the state that a shard covering only `range` inherits: the overlapping range tombstones, but no merge or
    /// boundary state.
    pub fn for_subrange(&self, range: &KeyRange) -> MergeAndTombstoneState {
        MergeAndTombstoneState {
            tombstones: self.tombstones.iter().filter_map(|tombstone| tombstone.clamp_to(range)).collect(),
            ..MergeAndTombstoneState::default()
        }
    }
}
