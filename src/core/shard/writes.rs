//! The last writes of a key that came with an id. A copy of such a write gets the answer of the first one, and changes
//! nothing.

use serde::{Deserialize, Serialize};

use crate::{
    planted,
    wire::{Judged, WriteId},
};

/// How long a write is remembered, in milliseconds of the shard's time.
const MILLIS: u64 = 10 * 60_000;
/// Writes that a key remembers at most. It refuses more, since a forgotten one might be done twice.
const WRITES_MAX: usize = 256;

/// These writes, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentWrites(Vec<RecentWrite>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecentWrite {
    id: WriteId,
    judged: Judged,
    /// The time of the shard after which it is forgotten.
    until: u64,
}

impl RecentWrites {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The time of the shard after which all are forgotten.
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

    /// The result of the write with this id, if it is remembered at `time`. The error says that no other fits.
    pub fn find(&self, id: WriteId, time: u64) -> Result<Option<Judged>, String> {
        let found = self.earlier_try(id, time);
        planted!(ForgetWriteIds, let found = None);
        if found.is_none() && self.remembered(time).count() >= WRITES_MAX {
            let why = "in ten minutes a key takes no more writes with an Idempotency-Key; others are possible";
            return Err(format!("this would be number {}: {why}", WRITES_MAX + 1));
        }
        Ok(found.map(|write| write.judged))
    }

    /// The id under which the write `id` is remembered at `time`. It differs if only one of the tries has a user.
    pub(super) fn remembered_id(&self, id: WriteId, time: u64) -> Option<WriteId> {
        self.earlier_try(id, time).map(|write| write.id)
    }

    /// A try without a user may match the writes of several users, and is most likely a retry of the last one.
    fn earlier_try(&self, id: WriteId, time: u64) -> Option<&RecentWrite> {
        self.remembered(time).rfind(|write| write.id.is_same_write(id))
    }

    fn remembered(&self, time: u64) -> impl DoubleEndedIterator<Item = &RecentWrite> {
        self.0.iter().filter(move |write| write.until >= time)
    }

    /// Remembers a write that is applied at `time`.
    pub fn add(&mut self, id: WriteId, judged: Judged, time: u64) {
        self.0.push(RecentWrite { id, judged, until: time.saturating_add(MILLIS) });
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
        assert!(writes.find(id(WRITES_MAX), 0).unwrap_err().contains("number 257"));
        assert_eq!(writes.find(id(7), 0), Ok(Some(judged(7))));
        assert_eq!(writes.find(id(6), MILLIS + 7), Ok(None));
        writes.forget(MILLIS + 7);
        assert_eq!((writes.find(id(6), 0), writes.find(id(7), 0)), (Ok(None), Ok(Some(judged(7)))));
        writes.forget(writes.until().unwrap() + 1);
        assert!(writes.is_empty());
    }
}
