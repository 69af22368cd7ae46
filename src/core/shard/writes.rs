//! The last writes of a key that came with an id. A copy of such a write gets the answer of the first one, and changes
//! nothing.

use serde::{Deserialize, Serialize};

use crate::{
    planted,
    wire::{Judged, RecentWrite, WriteId},
};

/// How long a write is remembered, in milliseconds of the shard's service time (see [`super::clock`]). All times in
/// this module are of that kind.
const MILLIS: u64 = 10 * 60_000;
/// Writes that a row remembers at most. It refuses more, since a forgotten one might be done twice.
const WRITES_MAX: usize = 256;

/// These writes, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentWrites(Vec<Entry>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    write: RecentWrite,
    /// The time after which it is forgotten.
    until: u64,
}

/// What has chosen the [bucket](WriteId::bucket) of a spilled id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpilledBy {
    Hash,
    Name,
}

impl SpilledBy {
    pub fn of(id: WriteId) -> SpilledBy {
        if id.has_name() { SpilledBy::Name } else { SpilledBy::Hash }
    }
}

impl Entry {
    /// The kind of buckets that this entry marks as used. For those that names choose, the mark is a copy of the last
    /// id that has spilled. No other stored id keeps its leave to spill.
    fn mark(&self) -> Option<SpilledBy> {
        match self.write {
            RecentWrite::Spill => Some(SpilledBy::Hash),
            RecentWrite::Id(id, _) if id.has_name() && id.may_spill() => Some(SpilledBy::Name),
            RecentWrite::Id(..) => None,
        }
    }
}

impl RecentWrites {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The time after which all are forgotten.
    pub fn until(&self) -> Option<u64> {
        self.0.last().map(|write| write.until)
    }

    pub(super) fn move_times(&mut self, moved: impl Fn(u64) -> u64) {
        self.0.iter_mut().for_each(|write| write.until = moved(write.until));
    }

    /// Forgets those whose time is over.
    pub fn forget(&mut self, time: u64) {
        self.0.retain(|write| write.until >= time);
    }

    /// The earlier try of the write `id`, if it is remembered at `time`: its id, which differs if only one of the tries
    /// has a user, and its result.
    pub fn find(&self, id: WriteId, time: u64) -> Option<(WriteId, Judged)> {
        // A try without a user may match the writes of several users, and is most likely a retry of the last one.
        planted!(ForgetWriteIds, return None);
        self.remembered(time).rev().find_map(|entry| match entry.write {
            RecentWrite::Id(known, judged) if known.is_same_write(id) => Some((known, judged)),
            _ => None,
        })
    }

    /// Whether a different request with the `Idempotency-Key` of `id` is remembered at `time`.
    pub fn has_conflict(&self, id: WriteId, time: u64) -> bool {
        planted!(AcceptChangedRetry, return false);
        self.remembered(time).any(|entry| matches!(entry.write, RecentWrite::Id(known, _) if known.conflicts_with(id)))
    }

    /// The number of those that are remembered at `time`.
    pub fn count(&self, time: u64) -> usize {
        self.remembered(time).count()
    }

    /// The milliseconds until another one fits; `None` if it does at `time`.
    pub fn wait_for_room(&self, time: u64) -> Option<u64> {
        self.remembered(time).nth_back(WRITES_MAX - 1).map(|write| write.until - time + 1)
    }

    /// The milliseconds for which the key's buckets may still remember writes of this kind; `None` if they have none at
    /// `time`.
    pub(super) fn spilled_for(&self, by: SpilledBy, time: u64) -> Option<u64> {
        self.remembered(time).rfind(|entry| entry.mark() == Some(by)).map(|mark| mark.until - time + 1)
    }

    /// Whether the key may have buckets.
    pub fn has_spilled(&self) -> bool {
        self.0.iter().any(|entry| entry.mark().is_some())
    }

    /// Notes that one of the key's buckets has got this write at `time`.
    pub fn mark_spill(&mut self, id: WriteId, judged: Judged, time: u64) {
        let by = SpilledBy::of(id);
        self.0.retain(|entry| entry.mark() != Some(by));
        let mark = match by {
            SpilledBy::Hash => RecentWrite::Spill,
            SpilledBy::Name => RecentWrite::Id(id.spilling(true), judged),
        };
        self.push(mark, time);
    }

    fn remembered(&self, time: u64) -> impl DoubleEndedIterator<Item = &Entry> {
        self.0.iter().filter(move |write| write.until >= time)
    }

    /// Remembers a write that is applied at `time`.
    pub fn add(&mut self, id: WriteId, judged: Judged, time: u64) {
        self.push(RecentWrite::Id(id.spilling(false), judged), time);
    }

    fn push(&mut self, write: RecentWrite, time: u64) {
        self.0.push(Entry { write, until: time.saturating_add(MILLIS) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Edit, Write};

    #[test]
    fn a_write_is_remembered_for_ten_minutes_and_never_pushed_out() {
        let mut writes = RecentWrites::default();
        let id = |number: usize| Write::plain("key".into(), Edit::Remove).once(&number.to_be_bytes()).id.unwrap();
        let judged = |version| Judged { is_done: true, version: Some(version) };
        (0..WRITES_MAX).for_each(|number| writes.add(id(number), judged(number as u64), number as u64));
        assert_eq!(writes.wait_for_room(300), Some(MILLIS - 299));
        assert_eq!(writes.find(id(7), 0), Some((id(7), judged(7))));
        assert_eq!((writes.find(id(6), MILLIS + 7), writes.wait_for_room(MILLIS + 1)), (None, None));
        writes.forget(MILLIS + 7);
        assert_eq!((writes.find(id(6), 0), writes.find(id(7), 0)), (None, Some((id(7), judged(7)))));
        writes.forget(writes.until().unwrap() + 1);
        assert!(writes.is_empty());
    }
}
