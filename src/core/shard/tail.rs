//! The optional part of a state machine, which only merges, pinned boundaries and range deletions create. Without it,
//! the machine's row has the same encoding as in older releases.

use serde::{Deserialize, Serialize};

use crate::types::{KeyRange, ShardId};

/// The state of a shard's merges, pinned boundary and range tombstones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tail {
    /// Whether the shard waits to be merged into its left neighbour.
    pub is_frozen: bool,
    /// Whether a member may not have applied the last merge yet.
    pub is_grown: bool,
    /// Whether an administrator created the boundary at the shard's start key.
    pub is_pinned: bool,
    /// The id of the last known right neighbour, or zero if none is known.
    pub next: ShardId,
    /// The range tombstones whose rows are not swept yet.
    pub deleted: Vec<Deleted>,
}

/// A range tombstone, which hides all values in `range` with versions up to `revision`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deleted {
    pub range: KeyRange,
    pub revision: u64,
}

impl Deleted {
    pub fn within(&self, range: &KeyRange) -> Option<Deleted> {
        Some(Deleted { range: self.range.shared_with(range)?, revision: self.revision })
    }
}

impl Tail {
    /// Returns the state that a shard covering only `range` inherits: the overlapping range tombstones, but no merge or
    /// boundary state.
    pub fn for_part(&self, range: &KeyRange) -> Tail {
        Tail { deleted: self.deleted.iter().filter_map(|deleted| deleted.within(range)).collect(), ..Tail::default() }
    }
}
