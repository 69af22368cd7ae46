//! Operations on a range of keys, or on the boundary between two shards.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{FoundValue, RevisionSpan};
use crate::types::KeyRange;

/// An operation on a key range or a shard boundary, routed to the shard that contains its first key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeOp {
    /// Reads a page like a scan, and also returns the revision from which a watch can continue. With a row limit of
    /// zero, the page is empty and extends to the end of the shard.
    ListForWatch {
        /// The key range to list.
        range: KeyRange,
        /// Maximum number of rows to return.
        rows_max: u32,
        /// Approximate limit on the total size of the returned keys and values, in bytes.
        bytes_max: u32,
    },
    /// Deletes the keys of a range with a single command, up to the end of this shard or the first locked key.
    Delete(KeyRange),
    /// Merges the shard that starts at this key into its left neighbour.
    MergeIntoLeftNeighbour(Bytes),
    /// Makes the left shard of a merge take over the keys of its frozen right neighbour.
    AbsorbRightNeighbour {
        /// A key to the left of the frozen shard. It serves only to route the request to the left shard.
        via: Bytes,
        /// The frozen shard to absorb.
        right: FrozenShard,
        /// If true, the request merges nothing, and only asks whether all replicas of the absorbing (left) shard have
        /// applied the merge. The field `right` then contains no rows.
        confirm_only: bool,
    },
    /// Makes all future key versions in a shard belong to this generation (the high bits of a version) or a later one.
    /// The response contains the start of the next shard. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    RaiseKeyVersionGeneration {
        /// Any key in the shard, by which the request is routed.
        key: Bytes,
        /// The minimum generation of the shard's future key versions, as in
        /// [`crate::config::ClusterSettings::first_generation`].
        generation: u64,
    },
    /// Checks, as a linearizable read, whether the keys of a [scanned page](RangeReply::ScanPageWithRevision) are
    /// unchanged since the page's revision. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    CheckUnchanged(RevisionSpan),
}

/// A shard that accepts no more writes because it is being merged, with all the state that its left neighbour needs to
/// absorb it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrozenShard {
    /// The encoded row of the shard's state machine.
    pub encoded_state_machine: Bytes,
    /// The shard's keys and stored rows, in ascending key order.
    pub rows: Vec<(Bytes, Bytes)>,
}

impl FrozenShard {
    /// Maximum total size of a shard's rows for the shard to be merged, in bytes.
    pub const MERGEABLE_BYTES_MAX: u64 = 256 << 10;

    /// Returns the total size in bytes of `encoded_state_machine` and of `rows`, including their keys.
    pub fn bytes(&self) -> usize {
        self.encoded_state_machine.len() + self.rows.iter().map(|(key, row)| key.len() + row.len()).sum::<usize>()
    }
}

impl RangeOp {
    /// The highest generation (the high bits of a key's version) that a restore from a backup may set. Each recovery
    /// from quorum loss increments the generation. Even from this limit, versions fit in 63 bits for about 2^18 more
    /// recoveries.
    pub const KEY_VERSION_GENERATION_MAX: u64 = 1 << 18;

    /// Returns the key by which the operation is routed.
    pub fn routing_key(&self) -> &[u8] {
        match self {
            RangeOp::ListForWatch { range, .. }
            | RangeOp::Delete(range)
            | RangeOp::CheckUnchanged(RevisionSpan { range, .. }) => &range.start,
            RangeOp::MergeIntoLeftNeighbour(key)
            | RangeOp::AbsorbRightNeighbour { via: key, .. }
            | RangeOp::RaiseKeyVersionGeneration { key, .. } => key,
        }
    }

    /// Returns the name of the operation, for metrics and logs.
    pub fn name(&self) -> &'static str {
        match self {
            RangeOp::ListForWatch { .. } => "list",
            RangeOp::Delete(_) => "delete_range",
            RangeOp::MergeIntoLeftNeighbour(_) | RangeOp::AbsorbRightNeighbour { .. } => "merge",
            RangeOp::RaiseKeyVersionGeneration { .. } => "raise_generation",
            RangeOp::CheckUnchanged(_) => "scan",
        }
    }

    /// Returns whether the operation is read-only.
    pub fn is_read(&self) -> bool {
        matches!(self, RangeOp::ListForWatch { .. } | RangeOp::CheckUnchanged(_))
    }

    /// Returns the total size of the operation's keys and rows, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            RangeOp::ListForWatch { range, .. }
            | RangeOp::Delete(range)
            | RangeOp::CheckUnchanged(RevisionSpan { range, .. }) => range.start.len() + range.end.len(),
            RangeOp::MergeIntoLeftNeighbour(key) | RangeOp::RaiseKeyVersionGeneration { key, .. } => key.len(),
            RangeOp::AbsorbRightNeighbour { via, right, .. } => via.len() + right.bytes(),
        }
    }
}

/// The result of a [`RangeOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeReply {
    /// One page of the rows in a key range. It contains all keys before `next`, or up to the end of the range if `next`
    /// is `None`.
    ListedRows {
        /// The rows, in ascending key order.
        rows: Vec<(Bytes, FoundValue)>,
        /// The start key of the next page, or `None` at the end of the range.
        next: Option<Bytes>,
        /// The revision at which the rows were read.
        revision: u64,
    },
    /// The request is complete: the whole range has been deleted, or the shards have been merged.
    Done,
    /// The sender must repeat the request at this key, which lies in a later shard.
    /// - For a range deletion, the keys before this key have been deleted.
    /// - For a merge, the responding shard is not adjacent to the frozen shard that is to be absorbed. That shard's
    ///   left neighbour is at this key or further right.
    /// - For a descending scan, the range extends into later shards, which have to be read first.
    ContinueAt(Bytes),
    /// The keys before this key have been deleted, but this key is locked. The sender must delete it separately, which
    /// waits for the lock, and then resume the range deletion after it.
    Locked(Bytes),
    /// The left shard has taken over the keys of the right shard in a merge, but some replica of the left shard may not
    /// have the right shard's rows yet.
    MergeUnconfirmed,
    /// A page of a scan, with its revision. A scan over several pages uses the revision to verify that the page has not
    /// changed while the others were read. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ScanPageWithRevision {
        /// The keys and values, in scan order.
        rows: Vec<(Bytes, Bytes)>,
        /// The position of the next page, or `None` at the end of the range.
        next: Option<Bytes>,
        /// The revision at which the rows were read. `None` if the page consists of one key that was read despite a
        /// lock: the locking transaction may already have committed a newer value at that revision.
        revision: Option<u64>,
        /// Whether the page ends just before a locked key, which the next page will wait for.
        ends_at_lock: bool,
    },
    /// Response to [`RangeOp::CheckUnchanged`]. Requires [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ChangeCheckResult {
        /// Whether the keys of the scanned page are known to be unchanged since the page's revision. False if a
        /// transaction may be writing one of them, or if the replica cannot determine it.
        is_unchanged: bool,
    },
}
