//! A shard beside a damaged value: it takes back the commands of an entry that has met one or a cold row, and removes
//! a row that no replica can read.

use bytes::Bytes;

use super::{Content, Head, KvMachine, Row, Sums, kv::Stored};
use crate::{
    engine::{Batch, DamagedValue, EngineError, Table, View, row_hash},
    log, planted,
    types::{Cause, KeyRange, brief},
};

impl KvMachine {
    /// Becomes the `earlier` machine again. The changes up to that one may not be taken out yet.
    pub(super) fn return_to(&mut self, earlier: KvMachine, is_repeated: bool) {
        planted!(KeepHalfAnEntry, return);
        let mut news = std::mem::take(&mut self.news);
        news.retain(|changed| changed.revision <= earlier.revision);
        let undone = std::mem::replace(self, KvMachine { news, ..earlier.opened() });
        // Without these each cold row would fail the transactions that watch a missing key, or ask for their outcome.
        // A commit among the undone commands is in the log, and takes effect again.
        if is_repeated {
            self.removals = undone.removals.up_to(self.revision);
            self.commits = undone.commits;
        }
    }

    /// Removes the row of `key` without reading it, with its lock and the write ids that it remembers.
    pub(super) fn discard_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        log::warn!(shard = %self.shard.id, key = brief(key), "a key is deleted, since no replica can read its value");
        self.revision += 1;
        // Watchers hear of a deletion only if there was a value.
        let old = Content { version: self.revision - 1, expiry: None, value: Bytes::new() };
        let (old, cause) = (Stored::with_sums(Sums::default(), Some(&old)), Cause::Write { id: None, is_done: true });
        self.replace(Bytes::copy_from_slice(key), old, &Row::default(), cause, batch);
        // The part of the row in the sums is not known, so they are counted anew, and a split has to begin anew.
        self.preparation = None;
        self.sums = KvMachine::count_readable(&self.shard.range, batch)?;
        Ok(())
    }

    /// The sums of the rows in `range`, without those whose head is damaged. Only [`Self::discard_row`] can remove such
    /// a row, and that counts again.
    pub(crate) fn count_readable(range: &KeyRange, batch: &Batch) -> Result<Sums, EngineError> {
        let mut sums = Sums::default();
        for row in batch.scan_glimpses(Table::Data, &range.start, &range.end)? {
            match row.and_then(|(key, glimpse)| Head::new(&key, glimpse, || batch.get(Table::Data, &key))) {
                Ok(head) => sums = sums.plus(head.sums),
                Err(EngineError::DamagedValue(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sums)
    }
}

/// The version of this value, if a plain write can replace it. Otherwise its row has a long head, which is damaged
/// with it, and which the write would have to read.
pub fn readable_version(damaged: &DamagedValue) -> Option<u64> {
    let outline = damaged.visible_outline();
    let (row, _) = Row::decode_head(&outline.start[..outline.start.len().min(outline.bytes)]).ok()?;
    Some(row.content?.version)
}

/// The row of `key` that has this `hash` and begins with `start`, if it differs from the present row in its head at most.
/// A replica keeps a long value under an old head, and a snapshot brings it under the present one.
pub fn with_other_head(view: &View, key: &[u8], hash: u64, start: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let Some(row) = view.get(Table::Data, key)? else { return Ok(None) };
    let rebuilt = Bytes::from([head_of(start), &row[head_of(&row).len()..]].concat());
    Ok((row_hash(key, &rebuilt) == hash).then_some(rebuilt))
}

/// The head of the row that begins with these bytes; empty if it is longer than they are.
pub fn head_of(start: &[u8]) -> &[u8] {
    &start[..Row::decode_head(start).map_or(0, |(_, head_bytes)| head_bytes)]
}
