//! Accessors for a shard's merge state, pinned boundary and range tombstones.

use super::{KvMachine, range_state::MergeAndTombstoneState};
use crate::types::ShardId;

impl KvMachine {
    pub(super) fn merge_and_tombstone_state_mut(&mut self) -> &mut MergeAndTombstoneState {
        self.merge_and_tombstone_state.get_or_insert_default()
    }

    /// Returns whether the shard has stopped serving requests, and waits to be merged into its left neighbour.
    pub fn is_frozen(&self) -> bool {
        self.merge_and_tombstone_state.as_ref().is_some_and(|state| state.is_frozen)
    }

    /// Returns whether this shard has absorbed a neighbour in a merge that some of its replicas may not have applied
    /// yet. The shard cannot split until all of them have.
    pub fn has_unconfirmed_merge(&self) -> bool {
        self.merge_and_tombstone_state.as_ref().is_some_and(|state| state.has_unconfirmed_merge)
    }

    /// Returns whether an administrator created the boundary at the shard's start key. Automatic merges never remove
    /// such a boundary.
    pub fn is_start_boundary_pinned(&self) -> bool {
        self.merge_and_tombstone_state.as_ref().is_some_and(|state| state.is_start_boundary_pinned)
    }

    /// Returns whether the shard has range tombstones whose rows are not physically removed yet.
    pub fn has_deleted_ranges(&self) -> bool {
        self.merge_and_tombstone_state.as_ref().is_some_and(|state| !state.tombstones.is_empty())
    }

    /// Returns whether the shard's leader still has to finish a merge or a range deletion.
    pub(crate) fn has_pending_merge_or_deletion(&self) -> bool {
        self.is_frozen() || self.has_unconfirmed_merge() || self.has_deleted_ranges()
    }

    /// Returns this state machine with the shard's start key marked as a boundary that an administrator created, so
    /// that no automatic merge removes it.
    pub(crate) fn with_start_boundary_pinned(mut self) -> KvMachine {
        self.merge_and_tombstone_state_mut().is_start_boundary_pinned = true;
        self
    }

    /// Copies the merge state, the pinned start boundary and the range tombstones from `source` into this state
    /// machine, which replaces `source` after a quorum loss. A shard that was frozen for a merge stays frozen, since
    /// its left neighbour may still take over the keys of the original shard.
    pub(crate) fn with_range_state_from(self, source: &KvMachine) -> KvMachine {
        let own = &self.shard.range;
        let old = &source.shard.range;
        let state = source.merge_and_tombstone_state.as_ref().map(|state| MergeAndTombstoneState {
            is_frozen: state.is_frozen && own == old,
            is_start_boundary_pinned: state.is_start_boundary_pinned && own.start == old.start,
            right_neighbour: if own.end == old.end { state.right_neighbour } else { ShardId::default() },
            ..state.for_subrange(own)
        });
        KvMachine { merge_and_tombstone_state: state.map(Box::new), ..self }
    }
}
