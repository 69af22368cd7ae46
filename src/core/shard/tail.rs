//! The part of a machine that only merges, pinned boundaries and range deletions create. Without it the row of a
//! machine is that of older builds, so these apply the older commands alike.

use serde::{Deserialize, Serialize};

use crate::types::{KeyRange, ShardId};

/// The state of merges, pinned boundaries and deleted ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tail {
    /// Whether the shard waits to be merged into its left neighbour.
    pub is_frozen: bool,
    /// Whether a member may not have applied the last merge yet.
    pub is_grown: bool,
    /// Whether an administrator has made the boundary at the shard's first key.
    pub is_pinned: bool,
    /// The last shard that is known to begin at its end; zero if there is none.
    pub next: ShardId,
    /// Deleted ranges whose rows are not swept yet.
    pub deleted: Vec<Deleted>,
}

/// Keys whose values are deleted up to a version.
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
    /// The tail of a shard that goes on with these keys, and knows nothing of its boundaries.
    pub fn for_part(&self, range: &KeyRange) -> Tail {
        Tail { deleted: self.deleted.iter().filter_map(|deleted| deleted.within(range)).collect(), ..Tail::default() }
    }
}
