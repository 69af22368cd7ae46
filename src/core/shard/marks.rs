//! The marks that merges, deletions and administrators leave on a machine.

use super::{KvMachine, tail::Tail};
use crate::types::ShardId;

impl KvMachine {
    pub(super) fn tail_mut(&mut self) -> &mut Tail {
        self.tail.get_or_insert_default()
    }

    /// Whether the shard serves nothing, and waits to be merged into its left neighbour.
    pub fn is_frozen(&self) -> bool {
        self.tail.as_ref().is_some_and(|tail| tail.is_frozen)
    }

    /// Whether a member may not have applied the last merge yet. The shard is not split meanwhile.
    pub fn is_grown(&self) -> bool {
        self.tail.as_ref().is_some_and(|tail| tail.is_grown)
    }

    /// Whether an administrator has made the boundary at the shard's first key. Only an administrator removes such a
    /// boundary.
    pub fn is_pinned(&self) -> bool {
        self.tail.as_ref().is_some_and(|tail| tail.is_pinned)
    }

    /// Whether rows of deleted ranges wait to be swept.
    pub fn has_deleted_ranges(&self) -> bool {
        self.tail.as_ref().is_some_and(|tail| !tail.deleted.is_empty())
    }

    /// Whether its leader has to finish a merge or a deletion.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.is_frozen() || self.is_grown() || self.has_deleted_ranges()
    }

    /// Returns this machine, with its first key marked as a boundary that an administrator has made.
    pub(crate) fn pinned(mut self) -> KvMachine {
        self.tail_mut().is_pinned = true;
        self
    }

    /// This machine, going on after a recovery with keys of `source`. A copy of a frozen shard stays frozen, since its
    /// left neighbour may yet take over the original.
    pub(crate) fn with_tail_of(self, source: &KvMachine) -> KvMachine {
        let (own, old) = (&self.shard.range, &source.shard.range);
        let tail = source.tail.as_ref().map(|tail| Tail {
            is_frozen: tail.is_frozen && own == old,
            is_pinned: tail.is_pinned && own.start == old.start,
            next: if own.end == old.end { tail.next } else { ShardId::default() },
            ..tail.for_part(own)
        });
        KvMachine { tail: tail.map(Box::new), ..self }
    }
}
