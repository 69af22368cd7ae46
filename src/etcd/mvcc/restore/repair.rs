//! Makes one keyspace of rows whose shards are of different moments. Each key gets the latest contents that its current
//! row or the log has.
//!
//! Only the last write changes the head or the log, so a repair that has failed can begin again.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use matrixkv_base::{log, types::KeyRange, wire::Edit};
use prost::Message;

use super::Fence;
use crate::{
    format::{
        Error,
        proto::{Event, KeyValue},
        rows::{Head, LogRow, Rows, current_value, lease_value},
    },
    host::Scan,
    mvcc::{Batch, Shared},
};

/// Rows that are read at once. A transaction writes twice as many at most.
const ROWS_AT_ONCE: usize = 128;
/// The TTL in seconds of a lease that has keys and no row. Its holder needs the time to connect again.
const LOST_LEASE_TTL: i64 = 60;

pub(super) struct Repair<'a> {
    shared: &'a Shared,
    fence: &'a Fence<'a>,
    name: &'a str,
    rows: Rows,
    /// The highest revision in any row that was read.
    revision: i64,
    /// The last event of each key that is not compared with its current row yet.
    events: BTreeMap<Bytes, Event>,
    event_bytes: usize,
}

impl<'a> Repair<'a> {
    pub fn new(shared: &'a Shared, fence: &'a Fence<'a>, name: &'a str) -> Repair<'a> {
        Repair { shared, fence, name, rows: Rows::of(name), revision: 0, events: BTreeMap::new(), event_bytes: 0 }
    }

    /// The number of the `restore` becomes the generation, by which a later try knows that this keyspace is done. Only a
    /// malformed head is an error for good. Other malformed rows are skipped, or the keyspace would keep its revision.
    pub async fn run(mut self, restore: u64) -> Result<(), Error> {
        let head = Head::read(self.shared.storage.get(self.rows.head()).await?.as_ref())?;
        // The tool that opens a closed keyspace replaces all its rows.
        if head.is_closed || head.generation == restore {
            return Ok(());
        }
        // The mark says nothing, since the shard of a current row may be older than that of the head.
        let trimmed = self.last_trimmed(&head).await?;
        self.replay_after(trimmed).await?;
        self.attach_keys().await?;
        let head = Head { revision: head.revision.max(self.revision), ..head };
        // An unused keyspace must stay so, or it would hide the one that its user has inherited.
        if head.is_unused() {
            return Ok(());
        }
        let (raised, _) = head.raised(0);
        let revision = raised.revision;
        let raised = Head { applied: revision, generation: restore, ..raised };
        // A watch from the new revision needs this row. The gap before it keeps the next repair from the old log.
        let row = LogRow { after: revision - 1, last: revision, ..LogRow::default() };
        let writes = vec![
            (self.rows.log(revision), Edit::Put(row.encode_to_vec().into())),
            (self.rows.head(), Edit::Put(raised.encode_to_vec().into())),
        ];
        self.fence.write(writes).await?;
        log::info!(keyspace = self.name, revision, "an etcd keyspace continues after the restore");
        Ok(())
    }

    /// The end of the last gap that trimming has left in the log. An older shard may still have events from before that
    /// gap, which would bring back the keys that were deleted in it. Any other gap has only writes that came after the
    /// oldest snapshot, and the events before it are needed.
    async fn last_trimmed(&self, head: &Head) -> Result<i64, Error> {
        let storage = &self.shared.storage;
        let mut rest = Some(self.log_after(0));
        let mut trimmed = 0;
        let mut end = 0;
        while let Some(page) = self.next_page(&mut rest).await? {
            for row in page.into_iter().filter_map(|(_, row)| LogRow::decode(row).ok()) {
                if row.after > end {
                    // A shard that has a row has once had the row before it, also if the head is too old to say so.
                    let neighbours = [row.after, row.last].map(|revision| (self.rows.log(revision), Edit::Remove));
                    if row.after <= head.compacted || storage.by_shard(&neighbours).len() == 1 {
                        trimmed = row.after;
                    }
                }
                if row.last <= head.compacted && !self.has_all_parts(&row).await? {
                    trimmed = row.last;
                }
                end = row.last;
            }
        }
        Ok(trimmed)
    }

    async fn has_all_parts(&self, row: &LogRow) -> Result<bool, Error> {
        let key = |number| self.rows.part(row.after, row.commits, number).into();
        let parts = row.parts.len();
        Ok(parts == 0 || self.shared.storage.count(KeyRange { start: key(0), end: key(parts) }).await? == parts as u64)
    }

    async fn replay_after(&mut self, revision: i64) -> Result<(), Error> {
        let mut rest = Some(self.log_after(revision));
        while let Some(page) = self.next_page(&mut rest).await? {
            for (_, row) in page {
                let Ok(batch) = Batch::decode(row) else { continue };
                let row = &batch.row;
                self.revision = self.revision.max(row.last);
                // The rest of such a revision would be half a transaction.
                if !self.has_all_parts(row).await? {
                    continue;
                }
                for number in 0..row.parts.len() {
                    let part = self.shared.storage.get(self.rows.part(row.after, row.commits, number)).await?;
                    if let Some(Ok(part)) = part.map(Batch::decode) {
                        self.add(&part.row.events).await?;
                    }
                }
                self.add(&row.events).await?;
            }
        }
        self.flush().await
    }

    async fn add(&mut self, events: &[Event]) -> Result<(), Error> {
        for event in events {
            self.event_bytes += event.encoded_len();
            self.events.insert(self.rows.current(&event.subject().key), event.clone());
            if self.events.len() >= ROWS_AT_ONCE || self.event_bytes >= self.shared.limits.part_bytes {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Writes the gathered events into the current rows that have nothing newer.
    async fn flush(&mut self) -> Result<(), Error> {
        let events = mem::take(&mut self.events);
        self.event_bytes = 0;
        let found = try_join_all(events.keys().map(|key| self.shared.storage.get(key.clone()))).await?;
        let mut writes = Vec::new();
        for ((key, event), row) in events.into_iter().zip(found) {
            let old = row.clone().and_then(|row| KeyValue::decode(row).ok()).unwrap_or_default();
            let new_row = event.after().map(current_value);
            if old.mod_revision > event.subject().mod_revision || new_row == row {
                continue;
            }
            if old.lease != 0 {
                writes.push((self.rows.attachment(old.lease, &event.subject().key), Edit::Remove));
            }
            writes.push((key, new_row.map_or(Edit::Remove, Edit::Put)));
        }
        self.fence.write(writes).await
    }

    /// Gives each key with a lease its attachment, and that lease its row. Without either the key would never expire.
    /// An attachment too many does no harm, since the current row decides.
    async fn attach_keys(&mut self) -> Result<(), Error> {
        let prefix = self.rows.current(&[]);
        let mut rest = Some(KeyRange::of_prefix(&prefix));
        while let Some(page) = self.next_page(&mut rest).await? {
            let mut needed = BTreeSet::new();
            for (key, row) in page {
                let Ok(KeyValue { mod_revision, lease, .. }) = KeyValue::decode(row) else { continue };
                self.revision = self.revision.max(mod_revision);
                if lease != 0 {
                    needed.insert((self.rows.attachment(lease, &key[prefix.len()..]), Bytes::new()));
                    needed.insert((self.rows.lease(lease), lease_value(lease, LOST_LEASE_TTL)));
                }
            }
            let found = try_join_all(needed.iter().map(|(key, _)| self.shared.storage.get(key.clone()))).await?;
            let missing = needed.into_iter().zip(found).filter(|(_, row)| row.is_none());
            let writes = missing.map(|((key, value), _)| (key, Edit::Put(value))).collect();
            self.fence.write(writes).await?;
        }
        Ok(())
    }

    fn log_after(&self, revision: i64) -> KeyRange {
        KeyRange { start: self.rows.log(revision + 1).into(), end: self.rows.head().into() }
    }

    /// Takes the first rows off `rest`; `None` at its end.
    async fn next_page(&self, rest: &mut Option<KeyRange>) -> Result<Option<Vec<(Bytes, Bytes)>>, Error> {
        let Some(range) = rest.take() else { return Ok(None) };
        let Shared { storage, limits, .. } = self.shared;
        let (rows, next) = storage.scan(Scan::values(range.clone(), ROWS_AT_ONCE, limits.part_bytes)).await?;
        *rest = next.map(|start| KeyRange { start: start.into(), end: range.end });
        Ok(Some(rows))
    }
}
