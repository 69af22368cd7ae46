//! [`View`]: the engine as of one commit. [`Batch`]: a view with changes on top, which reads its own writes.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use redb::{Database, ReadOnlyTable, ReadableDatabase as _, TableDefinition};

use super::{
    EngineError, Table,
    key::Key,
    layers::{self, Layer, Merged, end_of},
    record::{AllChanges, Changes},
};

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

static NONE: Changes = Changes::new();

/// redb's tables, as of one of its transactions.
pub(super) struct Tables(Vec<Rows>);

impl Tables {
    pub fn open(database: &Database) -> Result<Arc<Tables>, EngineError> {
        Self::open_as(database, Table::definition)
    }

    /// As [`Self::open`], where the tables have other names.
    pub fn open_as(
        database: &Database,
        definition: fn(Table) -> TableDefinition<'static, &'static [u8], &'static [u8]>,
    ) -> Result<Arc<Tables>, EngineError> {
        let transaction = database.begin_read().map_err(EngineError::disk)?;
        let open = |table: &Table| transaction.open_table(definition(*table)).map_err(EngineError::disk);
        Ok(Arc::new(Tables(Table::ALL.iter().map(open).collect::<Result<_, _>>()?)))
    }
}

/// The state right after a commit. Cheap to clone.
#[derive(Clone)]
pub struct View(Arc<State>);

struct State {
    tables: Arc<Tables>,
    /// The oldest first.
    layers: Vec<Arc<Layer>>,
}

impl View {
    pub(super) fn new(tables: Arc<Tables>, layers: Vec<Arc<Layer>>) -> View {
        View(Arc::new(State { tables, layers }))
    }

    fn rows(&self, table: Table) -> &Rows {
        &self.0.tables.0[table as usize]
    }

    /// The value at `key`.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(change) = layers::find(&self.0.layers, table, &Key::new(key)) {
            return Ok(change.clone());
        }
        let found = self.rows(table).get(key).map_err(EngineError::disk)?;
        Ok(found.map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// The rows with `start <= key < end` (an empty `end` is no end), ascending.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        // redb accepts a reversed range, but it is a mistake of ours.
        assert!(end.is_empty() || start <= end, "a scan from {start:?} to {end:?}");
        let range = (Bound::Included(start), end_of(end));
        let rows = self.rows(table).range::<&[u8]>(range).map_err(EngineError::disk)?;
        let rows = rows.map(|row| {
            let (key, value) = row.map_err(EngineError::disk)?;
            Ok((key.value().to_vec(), Bytes::copy_from_slice(value.value())))
        });
        Ok(Merged::new(&self.0.layers, table, start, end, rows))
    }
}

/// Changes that are committed together. Its reads see them.
pub struct Batch {
    view: View,
    changes: AllChanges,
    bytes: u64,
    /// Whether the changes must be durable before anything depends on them, see [`Batch::skip_sync`].
    must_sync: bool,
}

impl Batch {
    /// An empty batch on top of `view`.
    pub fn new(view: View) -> Batch {
        Batch { view, changes: AllChanges::new(), bytes: 0, must_sync: false }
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
        self.must_sync
    }

    /// Lets the commit do without a sync. A power cut may lose the changes made so far: they follow from durable ones,
    /// and are made again from them. They become durable with the next batch that is synced.
    pub fn skip_sync(&mut self) {
        self.must_sync = false;
    }

    /// The value at `key`, changes included.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.changes.get(&table).and_then(|changes| changes.get(&Key::new(key))) {
            Some(change) => Ok(change.clone()),
            None => self.view.get(table, key),
        }
    }

    /// Writes a row.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Bytes) {
        self.bytes += (key.len() + value.len()) as u64;
        self.must_sync = true;
        self.changes.entry(table).or_default().insert(Key::new(&key), Some(value));
    }

    /// Removes a row, if it exists.
    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.bytes += key.len() as u64;
        self.must_sync = true;
        self.changes.entry(table).or_default().insert(Key::new(&key), None);
    }

    /// The rows with `start <= key < end` (an empty `end` is no end), ascending, changes included.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + '_, EngineError> {
        let changes = self.changes.get(&table).unwrap_or(&NONE);
        let mut ours = changes.range::<[u8], _>((Bound::Included(start), end_of(end))).peekable();
        let mut theirs = self.view.scan(table, start, end)?.peekable();
        Ok(std::iter::from_fn(move || {
            loop {
                let is_ours = match (ours.peek(), theirs.peek()) {
                    (Some((own, _)), Some(Ok((key, _)))) if own[..] == key[..] => {
                        theirs.next();
                        true
                    }
                    (Some((own, _)), Some(Ok((key, _)))) => own[..] < key[..],
                    (Some(_), None) => true,
                    _ => false,
                };
                if !is_ours {
                    return theirs.next();
                }
                if let Some((key, Some(value))) = ours.next() {
                    return Some(Ok((key.to_vec(), value.clone())));
                }
            }
        }))
    }

    /// Adds the changes of `other`, which has the same view and changes other rows.
    pub fn absorb(&mut self, other: Batch) {
        self.bytes += other.bytes;
        self.must_sync |= other.must_sync;
        layers::add(&mut self.changes, other.changes);
    }

    pub(super) fn changes(&self) -> &AllChanges {
        &self.changes
    }

    pub(super) fn into_changes(self) -> AllChanges {
        self.changes
    }
}
