//! Deduplicates writes to one key by their write ids. A retry of a recent write gets the result of the first attempt,
//! and changes nothing.

use serde::{Deserialize, Serialize};

use crate::{
    planted,
    wire::{Judged, RecentWrite, WriteId},
};

/// How long a write id is retained, in milliseconds of the shard's service time (see [`super::clock`]). All times in
/// this module are service times.
const MILLIS: u64 = 10 * 60_000;
/// The maximum number of write ids in a row. Further writes are rejected, since evicting an id could let its write be
/// applied twice.
const WRITES_MAX: usize = 256;

/// The ids and results of the recent writes to a key, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentWrites(Vec<Entry>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    write: RecentWrite,
    /// The service time after which the entry expires.
    until: u64,
}

/// The part of a write id that selects its [bucket](WriteId::bucket): the request hash, or the idempotency key.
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
    /// Returns the kind of buckets that this entry marks as in use, if it is a spill marker. For buckets that are
    /// selected by idempotency key, the marker is a copy of the last spilled id. No other stored id keeps its
    /// `may_spill` flag.
    fn mark(&self) -> Option<SpilledBy> {
        match self.write {
            RecentWrite::Spill => Some(SpilledBy::Hash),
            RecentWrite::Id(id, _) if id.has_name() && id.may_spill() => Some(SpilledBy::Name),
            RecentWrite::Id(..) => None,
        }
    }
}

impl RecentWrites {
    /// Returns whether no write is stored.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the service time after which all entries have expired, or `None` if there are none.
    pub fn until(&self) -> Option<u64> {
        self.0.last().map(|write| write.until)
    }

    pub(super) fn move_times(&mut self, moved: impl Fn(u64) -> u64) {
        self.0.iter_mut().for_each(|write| write.until = moved(write.until));
    }

    /// Drops the entries that have expired at `time`.
    pub fn forget(&mut self, time: u64) {
        self.0.retain(|write| write.until >= time);
    }

    /// Looks up an earlier attempt of the write `id` that has not expired at `time`, and returns its id and result. The
    /// returned id differs from `id` if only one of the attempts has a user.
    pub fn find(&self, id: WriteId, time: u64) -> Option<(WriteId, Judged)> {
        // Search newest first: an anonymous attempt may match the writes of several users, and most likely retries the
        // last.
        planted!(ForgetWriteIds, return None);
        self.remembered(time).rev().find_map(|entry| match entry.write {
            RecentWrite::Id(known, judged) if known.is_same_write(id) => Some((known, judged)),
            _ => None,
        })
    }

    /// Returns whether a different request with the same `Idempotency-Key` as `id` is still retained at `time`.
    pub fn has_conflict(&self, id: WriteId, time: u64) -> bool {
        planted!(AcceptChangedRetry, return false);
        self.remembered(time).any(|entry| matches!(entry.write, RecentWrite::Id(known, _) if known.conflicts_with(id)))
    }

    /// Returns the number of entries that have not expired at `time`.
    pub fn count(&self, time: u64) -> usize {
        self.remembered(time).count()
    }

    /// Returns the milliseconds until there is room for another write id, or `None` if there is room at `time`.
    pub fn wait_for_room(&self, time: u64) -> Option<u64> {
        self.remembered(time).nth_back(WRITES_MAX - 1).map(|write| write.until - time + 1)
    }

    /// Returns for how many more milliseconds the key's buckets of this kind may hold write ids, or `None` if they hold
    /// none at `time`.
    pub(super) fn spilled_for(&self, by: SpilledBy, time: u64) -> Option<u64> {
        self.remembered(time).rfind(|entry| entry.mark() == Some(by)).map(|mark| mark.until - time + 1)
    }

    /// Returns whether the key may have spilled write ids into buckets.
    pub fn has_spilled(&self) -> bool {
        self.0.iter().any(|entry| entry.mark().is_some())
    }

    /// Records a marker that the write `id` was spilled into one of the key's buckets at `time`.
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

    /// Records the id and result of a write that is applied at `time`.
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
