//! A write batch: uncommitted changes on top of a view. Reads through the batch see its own writes.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    EngineError, RowPreview, Table, View,
    headers::{self, HeaderUpdate},
    key::{Key, end_bound},
    memtable::layers::{self, key_of},
    row_hash,
    tree::flushed::FromStoredValue,
    value_log::pointer::INLINE_VALUE_PREFIX_BYTES,
    wal::{
        record::{BatchChanges, EntryPosition},
        references::{REFERENCED_ROW_BYTES_MIN, RaftEntryReferences},
    },
};
use crate::{probe::probe, types::Order};

/// How soon the changes in a batch must be durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SyncUrgency {
    /// The commit needs no sync, see [`Batch::skip_sync`].
    None,
    /// The commit needs a sync, but the state machine need not wait for it, see [`Batch::defer_sync`].
    Deferred,
    /// The batch must be synced to disk before the state machine handles its next input.
    Now,
}

/// A point to which a [`Batch`] can be rolled back.
#[derive(Clone, Copy)]
pub(crate) struct Savepoint {
    change_count: usize,
    bytes: u64,
    urgency: SyncUrgency,
}

/// A set of changes that is committed atomically. Reads through the batch see these changes.
pub struct Batch {
    view: View,
    changes: BatchChanges,
    bytes: u64,
    sync_urgency: SyncUrgency,
    /// The values of `bytes` and `sync_urgency` when the current undo scope began, or `None` outside a scope. See
    /// [`Batch::begin_undo_scope`].
    totals_before_undo_scope: Option<(u64, SyncUrgency)>,
    /// The records for rolling back the changes made since [`Batch::begin_undo_scope`]: the table and index of each
    /// changed row, and the earlier change to that row which it replaced, if any.
    undo_log: Vec<(Table, usize, Option<Option<Bytes>>)>,
    /// The position in the raft entry at which the command that is being applied ends. The WAL uses it to find the
    /// command's value in that entry.
    command_end_in_entry: Option<EntryPosition>,
    /// For a command that is applied in several parts: the number of bytes of the command that follow the current part.
    /// See [`Batch::set_remaining_command_bytes`].
    remaining_command_bytes: u32,
    /// For each data row of at least `REFERENCED_ROW_BYTES_MIN` bytes: where the command that wrote it ends within its
    /// raft entry. The commit uses this to find the row's value in that entry, so that the WAL can refer to it instead
    /// of storing a second copy.
    wal_reference_hints: RaftEntryReferences,
    /// False only if no row has a separately stored header ([`Table::Headers`] is empty in both the view and this
    /// batch), which lets reads skip that table.
    may_have_separate_row_headers: bool,
}

impl Batch {
    /// Creates an empty batch on top of `view`.
    pub fn new(view: View) -> Batch {
        Batch {
            may_have_separate_row_headers: view.may_have_separate_row_headers(),
            view,
            changes: BatchChanges::new(),
            bytes: 0,
            sync_urgency: SyncUrgency::None,
            totals_before_undo_scope: None,
            undo_log: Vec::new(),
            command_end_in_entry: None,
            remaining_command_bytes: 0,
            wal_reference_hints: RaftEntryReferences::new(),
        }
    }

    /// Returns the underlying view, which does not include the changes in this batch.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Discards the changes and returns the underlying view, so that another batch can reuse it.
    pub fn into_view(self) -> View {
        self.view
    }

    /// Returns whether the batch contains no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the total size in bytes of the keys and values that were put, and of the keys that were deleted.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the commit must sync. True unless [`Batch::skip_sync`] was called after the last change.
    pub fn must_sync(&self) -> bool {
        self.sync_urgency > SyncUrgency::None
    }

    /// Returns whether the state machine must wait for the commit before it takes more input. True unless the last
    /// change was followed by [`Batch::skip_sync`] or [`Batch::defer_sync`].
    pub fn must_wait_for_sync(&self) -> bool {
        self.sync_urgency == SyncUrgency::Now
    }

    /// Lets the state machine continue while the changes made so far are being synced. Only their acknowledgement waits
    /// for the sync.
    pub fn defer_sync(&mut self) {
        self.sync_urgency = SyncUrgency::Deferred;
    }

    /// Lets the commit skip its sync. A power failure may then lose the changes made so far, so they must be
    /// reproducible from durable data. They become durable with the next synced batch.
    pub fn skip_sync(&mut self) {
        self.sync_urgency = SyncUrgency::None;
    }

    /// Returns the value at `key`, including the changes in this batch.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_decoded(table, key)
    }

    /// Looks up `key` like [`Self::get`], but does not read the value log. For a value stored there, returns only its
    /// first bytes, length and hash.
    pub(crate) fn get_preview(&self, table: Table, key: &[u8]) -> Result<Option<RowPreview>, EngineError> {
        self.get_decoded(table, key)
    }

    #[inline]
    fn get_decoded<T: FromStoredValue>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if self.may_have_separate_row_headers
            && let Some(row) = self.get_if_header_updated(table, key)?
        {
            return Ok(Some(row));
        }
        self.get_raw(table, key)
    }

    /// Returns the row of `key` with its header replaced by the update in [`Table::Headers`], or `None` if that table
    /// has no update for the key. See [`headers::read_with_header`].
    fn get_if_header_updated<T: FromStoredValue>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if table == Table::Data {
            headers::read_with_header(key, |table, key| self.get_raw(table, key))
        } else {
            Ok(None)
        }
    }

    /// Returns the row as it is stored in `table`, without applying a header update from [`Table::Headers`].
    #[inline]
    fn get_raw<T: FromStoredValue>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        match self.changes.get(&table).and_then(|changes| changes.get(key)) {
            Some(change) => Ok(change.clone().map(T::from)),
            None => self.view.get_without_header_update(table, key),
        }
    }

    /// Writes a row.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Bytes) {
        self.write(table, &key, Some(value));
    }

    /// Writes a row that is known not to exist. If the row is deleted before the next flush, neither change reaches
    /// redb.
    pub fn put_new(&mut self, table: Table, key: &[u8], value: Bytes) {
        self.record_change(table, Key::with_new_row_flag(key, self.view.has_value_log()), Some(value));
    }

    /// Declares that the following writes come from a command in the raft entry `entry_key`, given by its
    /// [`log_key`](super::log_key). `bytes_after` is the number of bytes of that entry that follow the command. If a
    /// written value is found in the command, the WAL then stores a reference to it instead of a second copy.
    pub fn set_source_raft_entry(&mut self, entry_key: [u8; 16], bytes_after: usize) {
        self.command_end_in_entry =
            self.view.has_value_log().then_some(EntryPosition { entry_key, bytes_to_entry_end: bytes_after as u32 });
        self.remaining_command_bytes = 0;
    }

    /// Narrows down where the values of the following writes are located within the raft command given to
    /// [`Self::set_source_raft_entry`], so that the WAL can refer to them instead of storing a second copy.
    /// `remaining_bytes` is the number of bytes of the command that follow the part with these values, and may be a
    /// slight underestimate.
    pub(crate) fn set_remaining_command_bytes(&mut self, remaining_bytes: usize) {
        self.remaining_command_bytes = remaining_bytes as u32;
    }

    /// Writes a row, or deletes it if `value` is `None`.
    pub(crate) fn write(&mut self, table: Table, key: &[u8], value: Option<Bytes>) {
        let is_long =
            table == Table::Data && value.as_ref().is_some_and(|value| value.len() >= REFERENCED_ROW_BYTES_MIN);
        let index = self.record_change(table, Key::new(key), value);
        if let Some(command) = self.command_end_in_entry.filter(|_| is_long) {
            self.wal_reference_hints.push((
                index,
                EntryPosition {
                    bytes_to_entry_end: command.bytes_to_entry_end + self.remaining_command_bytes,
                    ..command
                },
            ));
        }
    }

    /// Writes a row of [`Table::Data`] whose header has changed but whose value has not. The value is the last
    /// `value_bytes` bytes of `row`, and must equal the stored one. If the value is long, only the header is written,
    /// to a separate table. That makes reads of the row more expensive until the row next changes, for example through
    /// [`Self::put_skipping_unchanged_value`].
    pub fn update_row_header(&mut self, key: &[u8], row: Bytes, value_bytes: usize) {
        if value_bytes < headers::SEPARATE_HEADER_VALUE_BYTES_MIN.get() || !self.view.has_current_format() {
            self.record_change(Table::Data, Key::new(key), Some(row));
            return;
        }
        let is_new_row = !self.may_have_separate_row_header(key);
        let hash = row_hash(key, &row);
        self.record_change(
            Table::Headers,
            Key::with_new_row_flag(key, is_new_row),
            Some(HeaderUpdate::encode(&row, value_bytes, hash)),
        );
        self.may_have_separate_row_headers = true;
    }

    /// Writes a row whose value is unchanged but whose header (its metadata) is new. Use this method if the new header
    /// may stay indefinitely, as with a new TTL. Unlike [`Self::update_row_header`], it stores the header separately
    /// only if a corrupt value could then still be repaired from another replica.
    pub fn put_long_lived_header(&mut self, key: &[u8], row: Bytes, value_bytes: usize) {
        let stored = self.get_raw::<RowPreview>(Table::Data, key).ok().flatten();
        // Store the new header apart from the value only if both the old and the new header fit in the row prefix that
        // a value pointer keeps. A raft snapshot sends the new header and the value as one row, so replicas may store
        // the same value under different headers. To repair a corrupt value from another replica's copy, a replica
        // therefore needs its own header, and only the copy in the pointer survives the corruption.
        let is_short = |row_bytes: usize| row_bytes <= value_bytes + INLINE_VALUE_PREFIX_BYTES;
        let are_short = is_short(row.len()) && stored.as_ref().is_some_and(|stored| is_short(stored.full_row_bytes()));
        if are_short && self.view.has_current_format() && !is_same_row(stored, key, &row) {
            probe!(Engine, "a row gets a new head that lasts, and keeps its long value");
            self.update_row_header(key, row, value_bytes);
        } else {
            self.put_skipping_unchanged_value(key, row);
        }
    }

    /// Writes a row of [`Table::Data`]. If `row` merely undoes an earlier [`Self::update_row_header`], as releasing a
    /// lock does, only the separately stored header is deleted, and the value is not rewritten.
    pub fn put_skipping_unchanged_value(&mut self, key: &[u8], row: Bytes) {
        if self.may_have_separate_row_header(key)
            && is_same_row(self.get_raw(Table::Data, key).ok().flatten(), key, &row)
        {
            self.record_change(Table::Headers, Key::new(key), None);
        } else {
            self.record_change(Table::Data, Key::new(key), Some(row));
        }
    }

    /// Returns whether `key` may have a row in [`Table::Headers`]. A failed read counts as true, since deleting a
    /// header that does not exist is harmless.
    #[inline]
    fn may_have_separate_row_header(&self, key: &[u8]) -> bool {
        self.may_have_separate_row_headers && !matches!(self.get_raw::<Bytes>(Table::Headers, key), Ok(None))
    }

    /// Removes a row, if it exists.
    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.write(table, &key, None);
    }

    /// Adds a put of `value` to the batch, or a delete if it is `None`. Returns the position of that row in the batch's
    /// list of changes to `table`.
    fn record_change(&mut self, table: Table, key: Key, value: Option<Bytes>) -> usize {
        if table == Table::Data && self.may_have_separate_row_header(&key) {
            self.record_change(Table::Headers, Key::new(&key), None);
        }
        self.bytes += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        self.sync_urgency = SyncUrgency::Now;
        let (index, replaced) = self.changes.entry(table).or_default().insert(key, value);
        self.undo_log.extend(self.totals_before_undo_scope.map(|_| (table, index, replaced)));
        index
    }

    /// Begins an undo scope, whose changes can be rolled back. Until the scope ends, [`Self::must_sync`] considers only
    /// the changes made inside it.
    pub(crate) fn begin_undo_scope(&mut self) {
        self.totals_before_undo_scope =
            Some((self.bytes, std::mem::replace(&mut self.sync_urgency, SyncUrgency::None)));
    }

    /// Ends the undo scope opened by [`Self::begin_undo_scope`], and keeps or rolls back its changes.
    pub(crate) fn end_undo_scope(&mut self, is_kept: bool) {
        let (bytes, urgency) = self.totals_before_undo_scope.take().expect("an undo scope is open");
        if is_kept {
            self.sync_urgency = self.sync_urgency.max(urgency);
            return self.undo_log.clear();
        }
        self.roll_back(Savepoint { change_count: 0, bytes, urgency });
    }

    /// Returns a savepoint within the current undo scope.
    #[inline]
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { change_count: self.undo_log.len(), bytes: self.bytes, urgency: self.sync_urgency }
    }

    /// Rolls back the changes made since `to`, which must be a [`Self::savepoint`] of the current undo scope.
    pub(crate) fn roll_back(&mut self, to: Savepoint) {
        (self.bytes, self.sync_urgency) = (to.bytes, to.urgency);
        for (table, index, replaced) in self.undo_log.drain(to.change_count..).rev() {
            self.changes.entry(table).or_default().undo_change(index, replaced);
        }
        self.changes.retain(|_, changes| changes.len() > 0);
    }

    /// Returns the rows with `start <= key < end` in ascending order, including the changes in this batch. An empty
    /// `end` means unbounded.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + '_, EngineError> {
        self.scan_decoded(table, start, end)
    }

    /// Scans like [`Self::scan`], but does not read the value log: values stored there are returned as summaries.
    pub(crate) fn scan_previews(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, RowPreview), EngineError>> + use<'_>, EngineError> {
        self.scan_decoded(table, start, end)
    }

    fn scan_decoded<T: FromStoredValue>(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<'_, T>, EngineError> {
        let changes = self.changes.get(&table).map(|changes| changes.range((Bound::Included(start), end_bound(end))));
        let mut batch_rows = changes.into_iter().flatten().peekable();
        let mut view_rows = self.view.scan_raw::<T>(Order::Ascending, table, start, end)?.peekable();
        let stored = std::iter::from_fn(move || {
            loop {
                let is_batch_next = match (batch_rows.peek(), view_rows.peek().map(key_of)) {
                    (Some((batch_key, _)), Some(Some(key))) if batch_key[..] == *key => {
                        view_rows.next();
                        true
                    }
                    (Some((batch_key, _)), Some(Some(key))) => batch_key[..] < *key,
                    (Some(_), None) => true,
                    _ => false,
                };
                if !is_batch_next {
                    return view_rows.next();
                }
                if let Some((key, Some(value))) = batch_rows.next() {
                    return Some(Ok((key.to_vec(), value.clone().into())));
                }
            }
        });
        Ok(stored.map(move |row| match row {
            Ok((key, row)) if self.may_have_separate_row_headers => {
                self.get_if_header_updated(table, &key).map(|joined| (key, joined.unwrap_or(row)))
            }
            row => row,
        }))
    }

    /// Merges the changes of `other` into this batch. Both batches must have the same view and change different rows.
    pub fn merge(&mut self, other: Batch) {
        self.bytes += other.bytes;
        self.may_have_separate_row_headers |= other.may_have_separate_row_headers;
        self.sync_urgency = self.sync_urgency.max(other.sync_urgency);
        layers::merge_into_layer(&mut self.changes, other.changes);
    }

    pub(super) fn changes(&self) -> &BatchChanges {
        &self.changes
    }

    /// Returns the batch's row changes, and the positions of its long values in raft entries. The WAL stores
    /// [references](super::wal::references) to those positions instead of a second copy of the values.
    pub(super) fn into_changes(self) -> (BatchChanges, RaftEntryReferences) {
        (self.changes, self.wal_reference_hints)
    }
}

/// Returns whether `stored`, the current row of `key`, equals `row`. A row in the value log is compared by length and
/// hash.
fn is_same_row(stored: Option<RowPreview>, key: &[u8], row: &Bytes) -> bool {
    match stored {
        Some(RowPreview::Whole(stored)) => stored == row,
        Some(RowPreview::Summary(stored)) => stored.value_bytes == row.len() && stored.hash == row_hash(key, row),
        None => false,
    }
}
