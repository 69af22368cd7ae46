//! The marks that merges, deletions and administrators leave on a machine, and their place in its row.

use serde::{Serialize, Serializer, ser::SerializeTuple};

use super::{KvMachine, tail::Tail};
use crate::types::ShardId;

/// The row ends after the last field that is in use.
impl Serialize for KvMachine {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let optional = [
            self.time > 0,
            self.fence > 0,
            self.tail.is_some(),
            self.sessions.is_used(),
            !self.packed_sessions.is_empty(),
            self.replays.is_used(),
            !self.packed_replays.is_empty(),
        ];
        let used = optional.iter().rposition(|is_used| *is_used).map_or(0, |last| last + 1);
        let mut row = serializer.serialize_tuple(1 + used)?;
        row.serialize_element(&(&self.shard, self.sums, &self.preparation, self.revision))?;
        [self.time, self.fence].iter().take(used).try_for_each(|number| row.serialize_element(number))?;
        if used > 2 {
            row.serialize_element(&self.tail)?;
        }
        if used > 3 {
            row.serialize_element(&self.sessions)?;
        }
        if used > 4 {
            row.serialize_element(&self.packed_sessions)?;
        }
        if used > 5 {
            row.serialize_element(&self.replays)?;
        }
        if used > 6 {
            row.serialize_element(&self.packed_replays)?;
        }
        row.end()
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Epoch, KeyRange, Shard},
        wire::{decode, encode},
    };

    #[test]
    fn a_row_has_only_the_fields_that_are_in_use() {
        let plain =
            KvMachine::empty(Shard { id: ShardId(7), range: KeyRange::all(), epoch: Epoch::FIRST, peers: vec![] });
        let released = b"\x0b\x07\0\0\x01\x01\0\0\0\0\0";
        let rows = [
            (plain.clone(), &b""[..]),
            (plain.clone().at(5), b"\x05"),
            (KvMachine { fence: 6, ..plain.clone().at(5) }, b"\x05\x06"),
            (plain.pinned(), b"\0\0\x01\0\0\x01\0\0"),
        ];
        for (machine, end) in rows {
            assert_eq!(encode(&machine), [released, end].concat());
            assert_eq!(decode(&encode(&machine)), Ok(machine));
        }
    }
}
