//! Makes a keyspace consistent after its shards were restored to different points in time. Each key gets the newest
//! contents found in either its own row or the keyspace's event log.
//!
//! Only the final write changes the keyspace's metadata row or its event log, so a failed repair can safely start over.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use matrixkv_base::{log, types::KeyRange, wire::Edit};
use prost::Message;

use super::RepairFence;
use crate::{
    format::{
        Error,
        proto::{Event, KeyValue},
        rows::{Head, LogRow, RowKeyBuilder, encode_key_row_value, encode_lease_row_value},
    },
    host::Scan,
    mvcc::{LogBatch, ResourcesSharedByKeyspaces},
};

/// The number of rows that are read in one batch. A transaction writes at most twice as many.
const ROWS_PER_BATCH: usize = 128;
/// The TTL, in seconds, of a lease that has keys but whose row was lost. It gives the holder time to reconnect.
const LOST_LEASE_TTL: i64 = 60;

/// The repair of one keyspace after a restore from volume snapshots.
pub(super) struct KeyspaceRepair<'a> {
    shared_resources: &'a ResourcesSharedByKeyspaces,
    repair_fence: &'a RepairFence<'a>,
    keyspace_name: &'a str,
    row_keys: RowKeyBuilder,
    /// The highest etcd revision in any row of the keyspace that this repair has read so far.
    highest_seen_revision: i64,
    /// The buffered events from the keyspace's log that have yet to be compared with the rows that store the keys'
    /// current values. Holds only the latest event of each key, indexed by the key of that row.
    buffered_events: BTreeMap<Bytes, Event>,
    buffered_event_bytes: usize,
}

impl<'a> KeyspaceRepair<'a> {
    pub fn new(
        shared: &'a ResourcesSharedByKeyspaces,
        fence: &'a RepairFence<'a>,
        name: &'a str,
    ) -> KeyspaceRepair<'a> {
        KeyspaceRepair {
            shared_resources: shared,
            repair_fence: fence,
            keyspace_name: name,
            row_keys: RowKeyBuilder::for_keyspace(name),
            highest_seen_revision: 0,
            buffered_events: BTreeMap::new(),
            buffered_event_bytes: 0,
        }
    }

    /// Repairs the keyspace after the restore with the number `restore`. Then sets the keyspace's generation to that
    /// number, so that a later attempt can tell that the repair is done. Only a malformed head (the keyspace's metadata
    /// row) is a permanent error. Other malformed rows are skipped, because otherwise the repair would never get to
    /// raise the keyspace's revision.
    pub async fn run(mut self, restore: u64) -> Result<(), Error> {
        let head = Head::decode_row(self.shared_resources.storage.get(self.row_keys.head_row_key()).await?.as_ref())?;
        // Skip a keyspace that is already repaired. Also skip one that an admin tool has closed for a restore, an
        // import or a deletion, because that tool will replace all of its rows.
        if head.is_closed || head.generation == restore {
            return Ok(());
        }
        // Replay the whole remaining event log, not only the part after the applied revision. Shards are restored to
        // different points in time, so a key's row may be older than the head row that records the applied revision.
        let trimmed = self.last_trimmed_revision(&head).await?;
        self.replay_after(trimmed).await?;
        self.reattach_keys_to_leases().await?;
        let head = Head { revision: head.revision.max(self.highest_seen_revision), ..head };
        // Do not raise the revision of a keyspace that was never written, because it would then count as used. A user
        // to whom `ctl etcd give` has assigned the default keyspace gets that keyspace only while their own is unused.
        if head.is_open_and_never_written() {
            return Ok(());
        }
        let (raised, _) = head.after_restore_revision_bump(0);
        let revision = raised.revision;
        let raised = Head { applied: revision, generation: restore, ..raised };
        // Add an entry without events to the keyspace's log for the new revision, because a watch that starts at that
        // revision needs an entry to read. This entry does not directly follow the older ones, and the gap keeps a
        // later repair from replaying their events.
        let row = LogRow { after: revision - 1, last: revision, ..LogRow::default() };
        let writes = vec![
            (self.row_keys.log_row_key(revision), Edit::Put(row.encode_to_vec().into())),
            (self.row_keys.head_row_key(), Edit::Put(raised.encode_to_vec().into())),
        ];
        self.repair_fence.write(writes).await?;
        log::info!(keyspace = self.keyspace_name, revision, "repaired an etcd keyspace after the restore");
        Ok(())
    }

    /// Returns the revision after which the event log must be replayed: the end of the last gap that compaction left in
    /// it. A shard restored from an older volume snapshot may still have events from before that gap. Replaying them
    /// would resurrect keys that were deleted within the gap.
    ///
    /// Gaps that the restore caused do not count. They lack only writes made after the oldest volume snapshot, so the
    /// events before them are still needed.
    async fn last_trimmed_revision(&self, head: &Head) -> Result<i64, Error> {
        let storage = &self.shared_resources.storage;
        let mut rest = Some(self.log_key_range_after(0));
        let mut trimmed = 0;
        let mut end = 0;
        while let Some(page) = self.next_page(&mut rest).await? {
            for row in page.into_iter().filter_map(|(_, row)| LogRow::decode(row).ok()) {
                if row.after > end {
                    // The event log has a gap before this row, caused either by a compaction or by the restore. It was
                    // a compaction if the missing revision is at or below the compacted revision, or if the missing row
                    // belongs to the same shard as this row. That shard received the missing row first, so its snapshot
                    // cannot have missed it.
                    let neighbours =
                        [row.after, row.last].map(|revision| (self.row_keys.log_row_key(revision), Edit::Remove));
                    if row.after <= head.compacted || storage.group_by_shard(&neighbours).len() == 1 {
                        trimmed = row.after;
                    }
                }
                if row.last <= head.compacted && !self.has_all_staged_parts(&row).await? {
                    trimmed = row.last;
                }
                end = row.last;
            }
        }
        Ok(trimmed)
    }

    async fn has_all_staged_parts(&self, row: &LogRow) -> Result<bool, Error> {
        let key = |number| self.row_keys.commit_part_row_key(row.after, row.commits, number).into();
        let parts = row.parts.len();
        Ok(parts == 0
            || self.shared_resources.storage.count(KeyRange { start: key(0), end: key(parts) }).await? == parts as u64)
    }

    async fn replay_after(&mut self, revision: i64) -> Result<(), Error> {
        let mut rest = Some(self.log_key_range_after(revision));
        while let Some(page) = self.next_page(&mut rest).await? {
            for (_, row) in page {
                let Ok(batch) = LogBatch::decode(row) else { continue };
                let row = &batch.row;
                self.highest_seen_revision = self.highest_seen_revision.max(row.last);
                // A commit that is too large for one row of the log stores its events in separate part rows. Skip the
                // commit if one of those rows is missing, because replaying the others would apply only part of a
                // transaction.
                if !self.has_all_staged_parts(row).await? {
                    continue;
                }
                for part_index in 0..row.parts.len() {
                    let part = self
                        .shared_resources
                        .storage
                        .get(self.row_keys.commit_part_row_key(row.after, row.commits, part_index))
                        .await?;
                    if let Some(Ok(part)) = part.map(LogBatch::decode) {
                        self.buffer_events(&part.row.events).await?;
                    }
                }
                self.buffer_events(&row.events).await?;
            }
        }
        self.flush().await
    }

    async fn buffer_events(&mut self, events: &[Event]) -> Result<(), Error> {
        for event in events {
            self.buffered_event_bytes += event.encoded_len();
            self.buffered_events.insert(self.row_keys.current_value_key(&event.key_value().key), event.clone());
            if self.buffered_events.len() >= ROWS_PER_BATCH
                || self.buffered_event_bytes >= self.shared_resources.limits.row_and_page_bytes_max
            {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Applies the buffered events to the per-key rows, except where a row is already newer.
    async fn flush(&mut self) -> Result<(), Error> {
        let events = mem::take(&mut self.buffered_events);
        self.buffered_event_bytes = 0;
        let found = try_join_all(events.keys().map(|key| self.shared_resources.storage.get(key.clone()))).await?;
        let mut writes = Vec::new();
        for ((key, event), row) in events.into_iter().zip(found) {
            let old = row.clone().and_then(|row| KeyValue::decode(row).ok()).unwrap_or_default();
            let new_row = event.new_contents().map(encode_key_row_value);
            if old.mod_revision > event.key_value().mod_revision || new_row == row {
                continue;
            }
            if old.lease != 0 {
                writes.push((self.row_keys.lease_attachment_key(old.lease, &event.key_value().key), Edit::Remove));
            }
            writes.push((key, new_row.map_or(Edit::Remove, Edit::Put)));
        }
        self.repair_fence.write(writes).await
    }

    /// For each key with a lease, recreates the lease's row and the row that attaches the key to it, if they are
    /// missing. Without either of them, the key would never expire. A stale attachment is harmless, because the key's
    /// own row is authoritative.
    async fn reattach_keys_to_leases(&mut self) -> Result<(), Error> {
        let prefix = self.row_keys.current_value_key(&[]);
        let mut rest = Some(KeyRange::of_prefix(&prefix));
        while let Some(page) = self.next_page(&mut rest).await? {
            let mut needed = BTreeSet::new();
            for (key, row) in page {
                let Ok(KeyValue { mod_revision, lease, .. }) = KeyValue::decode(row) else { continue };
                self.highest_seen_revision = self.highest_seen_revision.max(mod_revision);
                if lease != 0 {
                    needed.insert((self.row_keys.lease_attachment_key(lease, &key[prefix.len()..]), Bytes::new()));
                    needed.insert((self.row_keys.lease_key(lease), encode_lease_row_value(lease, LOST_LEASE_TTL)));
                }
            }
            let found =
                try_join_all(needed.iter().map(|(key, _)| self.shared_resources.storage.get(key.clone()))).await?;
            let missing = needed.into_iter().zip(found).filter(|(_, row)| row.is_none());
            let writes = missing.map(|((key, value), _)| (key, Edit::Put(value))).collect();
            self.repair_fence.write(writes).await?;
        }
        Ok(())
    }

    fn log_key_range_after(&self, revision: i64) -> KeyRange {
        KeyRange { start: self.row_keys.log_row_key(revision + 1).into(), end: self.row_keys.head_row_key().into() }
    }

    /// Reads the next page of the range `rest`, and advances `rest` past it. Returns `None` at the end.
    async fn next_page(&self, rest: &mut Option<KeyRange>) -> Result<Option<Vec<(Bytes, Bytes)>>, Error> {
        let Some(range) = rest.take() else { return Ok(None) };
        let ResourcesSharedByKeyspaces { storage, limits, .. } = self.shared_resources;
        let (rows, next) =
            storage.scan(Scan::with_values(range.clone(), ROWS_PER_BATCH, limits.row_and_page_bytes_max)).await?;
        *rest = next.map(|start| KeyRange { start: start.into(), end: range.end });
        Ok(Some(rows))
    }
}
