//! Handles corrupt values in a shard. Rolls back the commands of an entry that hit a corrupt value or an uncached row,
//! and discards a row that no replica can read.

use bytes::Bytes;

use super::{Content, Head, KvMachine, Row, Sums, kv::Stored};
use crate::{
    engine::{Batch, DamagedValue, EngineError, Table, View, row_hash},
    log, planted,
    types::{Cause, KeyRange, brief},
};

impl KvMachine {
    /// Rolls back to the `earlier` state. Watch events up to that state are kept, since the store may not have drained
    /// them yet. `is_repeated` means that the undone commands will be applied again.
    pub(super) fn return_to(&mut self, earlier: KvMachine, is_repeated: bool) {
        planted!(KeepHalfAnEntry, return);
        let mut news = std::mem::take(&mut self.news);
        news.retain(|changed| changed.revision <= earlier.revision);
        let undone = std::mem::replace(self, KvMachine { news, ..earlier.opened() });
        // Keep the recent removals and commits. Otherwise every uncached row would fail the transactions that watch a
        // missing key or query their outcome. An undone commit is safe to keep, since it is in the log and is applied
        // again.
        if is_repeated {
            self.removals = undone.removals.up_to(self.revision);
            self.commits = undone.commits;
        }
    }

    /// Deletes the row of `key` without reading it, including its lock and write ids.
    pub(super) fn discard_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        log::warn!(shard = %self.shard.id, key = brief(key), "a key is deleted, since no replica can read its value");
        self.revision += 1;
        // Use a placeholder for the old value, because watchers are notified of a deletion only if there was one.
        let old = Content { version: self.revision - 1, expiry: None, value: Bytes::new() };
        let (old, cause) = (Stored::with_sums(Sums::default(), Some(&old)), Cause::Write { id: None, is_done: true });
        self.replace(Bytes::copy_from_slice(key), old, &Row::default(), cause, batch);
        // The row's contribution to the stats is unknown, so recompute them, and abandon any prepared split.
        self.preparation = None;
        self.sums = KvMachine::count_readable(&self.shard.range, batch)?;
        Ok(())
    }

    /// Computes the stats of the rows in `range`, skipping those with a corrupt header. Only [`Self::discard_row`] can
    /// remove such a row, and it recomputes the stats.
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

/// Returns the version of a corrupt value, if a plain write can replace it. Returns `None` if the row has a long
/// header, which is stored with the corrupt value and which the write would have to read.
pub fn readable_version(damaged: &DamagedValue) -> Option<u64> {
    let outline = damaged.visible_outline();
    let (row, _) = Row::decode_head(&outline.start[..outline.start.len().min(outline.bytes)]).ok()?;
    Some(row.content?.version)
}

/// Rebuilds the row of `key` that has this `hash` and begins with `start`, if it differs from the current row only in
/// its header. A replica may keep a long value under an old header, while a raft snapshot delivers it under the current
/// one.
pub fn with_other_head(view: &View, key: &[u8], hash: u64, start: &[u8]) -> Result<Option<Bytes>, EngineError> {
    let Some(row) = view.get(Table::Data, key)? else { return Ok(None) };
    let rebuilt = Bytes::from([head_of(start), &row[head_of(&row).len()..]].concat());
    Ok((row_hash(key, &rebuilt) == hash).then_some(rebuilt))
}

/// Returns the header of the row that begins with `start`, or an empty slice if the header is longer than `start`.
pub fn head_of(start: &[u8]) -> &[u8] {
    &start[..Row::decode_head(start).map_or(0, |(_, head_bytes)| head_bytes)]
}
