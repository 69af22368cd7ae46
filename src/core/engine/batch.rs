//! A view with changes on top, which reads its own writes.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    EngineError, Glimpse, Table, View,
    heads::{self, NewHead},
    key::{Key, end_of},
    memtable::layers::{self, key_of},
    row_hash,
    tree::flushed::Scanned,
    value_log::pointer::START_BYTES,
    wal::{
        record::{AllChanges, Source},
        references::{ROW_BYTES_MIN, References},
    },
};
use crate::{probe::probe, types::Order};

/// When the changes of a batch must be durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// See [`Batch::skip_sync`].
    None,
    /// See [`Batch::defer_sync`].
    Soon,
    /// Before the machine takes another input.
    Now,
}

/// A state of a [`Batch`].
#[derive(Clone, Copy)]
pub(crate) struct Savepoint {
    changes: usize,
    bytes: u64,
    urgency: Urgency,
}

/// Changes that are committed together. Its reads see them.
pub struct Batch {
    view: View,
    changes: AllChanges,
    bytes: u64,
    urgency: Urgency,
    /// Bytes and urgency before the part under way, see [`Batch::begin_part`].
    before_part: Option<(u64, Urgency)>,
    /// The places of the rows of that part, each with the change that it has replaced.
    undo: Vec<(Table, usize, Option<Option<Bytes>>)>,
    /// The end of the command that is being applied.
    command: Option<Source>,
    /// See [`Batch::applies_part`].
    later_bytes: u32,
    /// Long rows, each with the end of the command that wrote it.
    hints: References,
    /// As [`View::may_have_heads`], changes included.
    may_have_heads: bool,
}

impl Batch {
    /// An empty batch on top of `view`.
    pub fn new(view: View) -> Batch {
        Batch {
            may_have_heads: view.may_have_heads(),
            view,
            changes: AllChanges::new(),
            bytes: 0,
            urgency: Urgency::None,
            before_part: None,
            undo: Vec::new(),
            command: None,
            later_bytes: 0,
            hints: References::new(),
        }
    }

    /// The committed state, without the changes.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The committed state, for another batch.
    pub fn into_view(self) -> View {
        self.view
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Bytes of keys and values that were put, and of keys that were deleted.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the commit must sync. True unless [`Batch::skip_sync`] was called after the last change.
    pub fn must_sync(&self) -> bool {
        self.urgency > Urgency::None
    }

    /// Whether the machine has to wait for the commit. True unless the last change was followed by
    /// [`Batch::skip_sync`] or [`Batch::defer_sync`].
    pub fn must_wait(&self) -> bool {
        self.urgency == Urgency::Now
    }

    /// Lets the machine go on while the changes made so far are synced. Only their acknowledgement has to wait.
    pub fn defer_sync(&mut self) {
        self.urgency = Urgency::Soon;
    }

    /// Lets the commit do without a sync. A power cut may lose the changes made so far: they follow from durable ones,
    /// and are made again from them. They become durable with the next batch that is synced.
    pub fn skip_sync(&mut self) {
        self.urgency = Urgency::None;
    }

    /// The value at `key`, changes included.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_as(table, key)
    }

    /// As [`Self::get`], without a read of a long value.
    pub(crate) fn glimpse(&self, table: Table, key: &[u8]) -> Result<Option<Glimpse>, EngineError> {
        self.get_as(table, key)
    }

    #[inline]
    fn get_as<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if self.may_have_heads
            && let Some(row) = self.joined(table, key)?
        {
            return Ok(Some(row));
        }
        self.stored(table, key)
    }

    /// See [`heads::joined`].
    fn joined<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if table == Table::Data { heads::joined(key, |table, key| self.stored(table, key)) } else { Ok(None) }
    }

    /// The row as its table has it, without a newer head.
    #[inline]
    fn stored<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        match self.changes.get(&table).and_then(|changes| changes.get(key)) {
            Some(change) => Ok(change.clone().map(T::from)),
            None => self.view.stored(table, key),
        }
    }

    /// Writes a row.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Bytes) {
        self.write(table, &key, Some(value));
    }

    /// As [`Self::put`], for a row that does not exist. If it is removed before the next flush, redb never hears of it.
    pub fn put_new(&mut self, table: Table, key: &[u8], value: Bytes) {
        self.change(table, Key::marked(key, self.view.has_value_log()), Some(value));
    }

    /// The next rows come from a command in the entry with this [`log_key`](super::log_key), which has `behind` bytes
    /// after the command. The journal does not repeat a value that it finds there.
    pub fn applies(&mut self, entry: [u8; 16], behind: usize) {
        self.command = self.view.has_value_log().then_some(Source { entry, behind: behind as u32 });
        self.later_bytes = 0;
    }

    /// The next rows come from a part of that command which so many of its bytes follow, or a few more.
    pub(crate) fn applies_part(&mut self, later_bytes: usize) {
        self.later_bytes = later_bytes as u32;
    }

    /// Writes a row, or removes it.
    pub(crate) fn write(&mut self, table: Table, key: &[u8], value: Option<Bytes>) {
        let is_long = table == Table::Data && value.as_ref().is_some_and(|value| value.len() >= ROW_BYTES_MIN);
        let place = self.change(table, Key::new(key), value);
        if let Some(command) = self.command.filter(|_| is_long) {
            self.hints.push((place, Source { behind: command.behind + self.later_bytes, ..command }));
        }
    }

    /// Writes a row of [`Table::Data`] whose last `value_bytes` are those of the present row. They are not written
    /// again, but reads cost more until the next change of the row, such as [`Self::put_back`].
    pub fn put_head(&mut self, key: &[u8], row: Bytes, value_bytes: usize) {
        if value_bytes < heads::VALUE_BYTES_MIN.get() || !self.view.has_full_layout() {
            self.change(Table::Data, Key::new(key), Some(row));
            return;
        }
        let is_new = !self.may_have_head(key);
        let hash = row_hash(key, &row);
        self.change(Table::Heads, Key::marked(key, is_new), Some(NewHead::split_off(&row, value_bytes, hash)));
        self.may_have_heads = true;
    }

    /// As [`Self::put_head`], for a head that may stay for good.
    pub fn put_lasting_head(&mut self, key: &[u8], row: Bytes, value_bytes: usize) {
        let stored = self.stored::<Glimpse>(Table::Data, key).ok().flatten();
        // A snapshot brings the value under the new head. Replicas with either head can repair each other only if their
        // pointers have all of it.
        let is_short = |row_bytes: usize| row_bytes <= value_bytes + START_BYTES;
        let are_short = is_short(row.len()) && stored.as_ref().is_some_and(|stored| is_short(stored.bytes()));
        if are_short && self.view.has_full_layout() && !is_same(stored, key, &row) {
            probe!(Engine, "a row gets a new head that lasts, and keeps its long value");
            self.put_head(key, row, value_bytes);
        } else {
            self.put_back(key, row);
        }
    }

    /// Writes a row of [`Table::Data`]. If it is the row from before [`Self::put_head`], only that head is removed.
    pub fn put_back(&mut self, key: &[u8], row: Bytes) {
        if self.may_have_head(key) && is_same(self.stored(Table::Data, key).ok().flatten(), key, &row) {
            self.change(Table::Heads, Key::new(key), None);
        } else {
            self.change(Table::Data, Key::new(key), Some(row));
        }
    }

    /// True also after a failed read, since the removal of a missing head does no harm.
    #[inline]
    fn may_have_head(&self, key: &[u8]) -> bool {
        self.may_have_heads && !matches!(self.stored::<Bytes>(Table::Heads, key), Ok(None))
    }

    /// Removes a row, if it exists.
    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.write(table, &key, None);
    }

    /// Gives the place of the row among the changes of its table.
    fn change(&mut self, table: Table, key: Key, value: Option<Bytes>) -> usize {
        if table == Table::Data && self.may_have_head(&key) {
            self.change(Table::Heads, Key::new(&key), None);
        }
        self.bytes += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        self.urgency = Urgency::Now;
        let (place, before) = self.changes.entry(table).or_default().insert(key, value);
        self.undo.extend(self.before_part.map(|_| (table, place, before)));
        place
    }

    /// The changes from here on can be taken back, and they alone count for [`Self::must_sync`] until their end.
    pub(crate) fn begin_part(&mut self) {
        self.before_part = Some((self.bytes, std::mem::replace(&mut self.urgency, Urgency::None)));
    }

    /// Keeps the changes since [`Self::begin_part`], or takes them back.
    pub(crate) fn end_part(&mut self, is_kept: bool) {
        let (bytes, urgency) = self.before_part.take().expect("a part has begun");
        if is_kept {
            self.urgency = self.urgency.max(urgency);
            return self.undo.clear();
        }
        self.roll_back(Savepoint { changes: 0, bytes, urgency });
    }

    /// The present state of the part under way.
    #[inline]
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint { changes: self.undo.len(), bytes: self.bytes, urgency: self.urgency }
    }

    /// Takes back the changes since a [`Self::savepoint`] of the part under way.
    pub(crate) fn roll_back(&mut self, to: Savepoint) {
        (self.bytes, self.urgency) = (to.bytes, to.urgency);
        for (table, place, before) in self.undo.drain(to.changes..).rev() {
            self.changes.entry(table).or_default().restore(place, before);
        }
        self.changes.retain(|_, changes| changes.len() > 0);
    }

    /// The rows with `start <= key < end` (an empty `end` is no end), ascending, changes included.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + '_, EngineError> {
        self.scan_as(table, start, end)
    }

    /// As [`Self::scan`], without a read of a long value.
    pub(crate) fn scan_glimpses(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Glimpse), EngineError>> + use<'_>, EngineError> {
        self.scan_as(table, start, end)
    }

    fn scan_as<T: Scanned>(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<'_, T>, EngineError> {
        let changes = self.changes.get(&table).map(|changes| changes.range((Bound::Included(start), end_of(end))));
        let mut ours = changes.into_iter().flatten().peekable();
        let mut theirs = self.view.scan_stored::<T>(Order::Ascending, table, start, end)?.peekable();
        let stored = std::iter::from_fn(move || {
            loop {
                let is_ours = match (ours.peek(), theirs.peek().map(key_of)) {
                    (Some((own, _)), Some(Some(key))) if own[..] == *key => {
                        theirs.next();
                        true
                    }
                    (Some((own, _)), Some(Some(key))) => own[..] < *key,
                    (Some(_), None) => true,
                    _ => false,
                };
                if !is_ours {
                    return theirs.next();
                }
                if let Some((key, Some(value))) = ours.next() {
                    return Some(Ok((key.to_vec(), value.clone().into())));
                }
            }
        });
        Ok(stored.map(move |row| match row {
            Ok((key, row)) if self.may_have_heads => {
                self.joined(table, &key).map(|joined| (key, joined.unwrap_or(row)))
            }
            row => row,
        }))
    }

    /// Adds the changes of `other`, which has the same view and changes other rows.
    pub fn absorb(&mut self, other: Batch) {
        self.bytes += other.bytes;
        self.may_have_heads |= other.may_have_heads;
        self.urgency = self.urgency.max(other.urgency);
        layers::add(&mut self.changes, other.changes);
    }

    pub(super) fn changes(&self) -> &AllChanges {
        &self.changes
    }

    /// The changes, and the hints for [references](super::wal::references).
    pub(super) fn into_changes(self) -> (AllChanges, References) {
        (self.changes, self.hints)
    }
}

/// Whether the `stored` row of `key` is `row`.
fn is_same(stored: Option<Glimpse>, key: &[u8], row: &Bytes) -> bool {
    match stored {
        Some(Glimpse::Whole(stored)) => stored == row,
        Some(Glimpse::Long(stored)) => stored.bytes == row.len() && stored.hash == row_hash(key, row),
        None => false,
    }
}
