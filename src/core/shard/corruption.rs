//! Handles corrupt values in a shard. If applying a raft entry hits a corrupt value, or a row that must first be
//! prefetched from disk, the commands of that entry are rolled back. A row that no replica can read can be discarded.

use bytes::Bytes;

use super::{KvMachine, Row, RowHeader, ShardStats, VersionedValue, kv::RowSummary};
use crate::{
    engine::{Batch, CorruptValue, EngineError, Table, View, row_hash},
    log,
    types::{KeyRange, RowChangeCause, abbreviate_key},
};

impl KvMachine {
    /// Rolls the state machine back to the `earlier` state. Watch events from before that state are kept, since the
    /// store may not have collected them yet. `is_repeated` means that the commands that are rolled back will be
    /// applied again.
    pub(super) fn roll_back_to(&mut self, earlier: KvMachine, is_repeated: bool) {
        let mut watch_events = std::mem::take(&mut self.watch_events);
        watch_events.retain(|changed| changed.revision <= earlier.revision);
        let undone = std::mem::replace(self, KvMachine { watch_events, ..earlier.clear_recent_history() });
        // If the entry will be applied again, keep the in-memory records of recent key removals and transaction
        // commits. An entry is rolled back and retried whenever it needs a row that is not cached. Losing the records
        // each time would fail the transactions that rely on them: those that watch a missing key, and those that query
        // their own outcome. A commit that was rolled back can stay recorded, since the retry applies it again.
        if is_repeated {
            self.recent_key_removals = undone.recent_key_removals.truncate_after(self.revision);
            self.recent_commits = undone.recent_commits;
        }
    }

    /// Deletes the row of `key` without reading it, because its value is corrupt on all replicas. This also drops any
    /// lock on the key, and the ids with which retried writes to it are detected.
    pub(super) fn discard_row(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        log::warn!(shard = %self.shard.id, key = abbreviate_key(key), "deleting a key whose value is corrupt on all replicas");
        self.revision += 1;
        // Pretend that the key's old value was empty. Watchers are notified of a deletion only if the key had a value,
        // and the real value is unreadable.
        let old = VersionedValue { version: self.revision - 1, expiry: None, value: Bytes::new() };
        let old = RowSummary::from_known_stats(ShardStats::default(), Some(&old));
        let cause = RowChangeCause::Write { id: None, is_done: true };
        self.replace_row(Bytes::copy_from_slice(key), old, &Row::default(), cause, batch);
        // The discarded row's contribution to the shard stats is unknown, so recompute them. Abandon any prepared split
        // too, since it tracks the stats of its left half incrementally.
        self.prepared_split = None;
        self.stats = KvMachine::stats_of_readable_rows(&self.shard.range, batch)?;
        Ok(())
    }

    /// Computes the stats of the rows in `range`, skipping those with a corrupt header. Skipping is safe, because only
    /// [`Self::discard_row`] can remove such a row, and it recomputes the stats.
    pub(crate) fn stats_of_readable_rows(range: &KeyRange, batch: &Batch) -> Result<ShardStats, EngineError> {
        let mut stats = ShardStats::default();
        for row in batch.scan_previews(Table::Data, &range.start, &range.end)? {
            match row.and_then(|(key, preview)| RowHeader::new(&key, preview, || batch.get(Table::Data, &key))) {
                Ok(header) => stats = stats.plus(header.stats_contribution),
                Err(EngineError::CorruptValue(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(stats)
    }
}

/// Returns the version of a corrupt value. It is decoded from the first bytes of the row, of which the B-tree keeps a
/// copy. Returns `None` if the row's header is longer than that copy. In that case a plain write cannot replace the
/// corrupt value, since the write would have to read the header.
pub fn version_of_corrupt_value(corrupt: &CorruptValue) -> Option<u64> {
    let summary = corrupt.summary_seen_by_reads();
    let (row, _) = Row::decode_header(&summary.prefix[..summary.prefix.len().min(summary.value_bytes)]).ok()?;
    Some(row.content?.version)
}

/// Rebuilds another replica's corrupt copy of the row of `key`, by joining the header in `row_start` with the local
/// value. Returns `None` unless the result has the given `hash`. The headers can differ because one replica may still
/// store a long value with an old header, while another received it in a raft snapshot with the current one.
pub fn rebuild_row_with_header(
    view: &View,
    key: &[u8],
    hash: u64,
    row_start: &[u8],
) -> Result<Option<Bytes>, EngineError> {
    let Some(row) = view.get(Table::Data, key)? else { return Ok(None) };
    let rebuilt = Bytes::from([row_header_bytes(row_start), &row[row_header_bytes(&row).len()..]].concat());
    Ok((row_hash(key, &rebuilt) == hash).then_some(rebuilt))
}

/// Returns the header of the row that begins with `row_start`, or an empty slice if the header is longer than
/// `row_start`.
pub fn row_header_bytes(row_start: &[u8]) -> &[u8] {
    &row_start[..Row::decode_header(row_start).map_or(0, |(_, header_bytes)| header_bytes)]
}
