//! The flushed rows as of one flush: redb's tables, the deferred rows on top of them, and the value log that both point
//! into.

use std::sync::Arc;

use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase as _};

use crate::{
    engine::{
        EngineError, FORMAT_VERSION, Outline, Table,
        key::Key,
        tree::{
            deferred::Deferred,
            format::format_in,
            index::{self, Flagged, Index},
            table::{Definition, TreeTable},
        },
        value_log::{Glimpse, Stored, ValueLog, pointer::ValuePointer},
    },
    types::Order,
};

/// An immutable version of the flushed rows of all tables.
pub struct Tables {
    rows: Vec<Arc<TreeTable>>,
    pub deferred: Arc<Deferred>,
    /// The value log, or `None` in the plain layout.
    pub values: Option<Arc<ValueLog>>,
    /// The number of rows in [`Table::Heads`], or `None` if the file does not have that table.
    pub heads: Option<u64>,
    /// The index of rows with locks and TTLs, or `None` if the file does not have one.
    pub index: Option<Index>,
    /// Whether the file has the format [`FORMAT_VERSION`]. Only then are changed row headers stored separately.
    pub has_full_layout: bool,
}

/// A type in which a read can return a value. The type determines whether the value log is read.
pub trait Scanned: From<Bytes> {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Self, EngineError>;

    /// Builds the result from a value's summary alone, or returns `None` if this type needs the full value.
    fn of_outline(_: Outline) -> Option<Self> {
        None
    }
}

impl Scanned for Bytes {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Bytes, EngineError> {
        match row {
            Stored::Value(value) => Ok(Bytes::copy_from_slice(value)),
            Stored::Pointer(pointer) => tables.long_values().read(table, key, &pointer),
        }
    }
}

/// A value that was verified together with its whole value log record, see [`ValueLog::read_record`].
pub struct Scrubbed(pub Bytes);

impl From<Bytes> for Scrubbed {
    fn from(value: Bytes) -> Scrubbed {
        Scrubbed(value)
    }
}

impl Scanned for Scrubbed {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Scrubbed, EngineError> {
        match row {
            Stored::Value(value) => Ok(Scrubbed(Bytes::copy_from_slice(value))),
            Stored::Pointer(pointer) => tables.long_values().read_record(table, key, &pointer).map(Scrubbed),
        }
    }
}

impl Scanned for Glimpse {
    fn read(_: &Tables, _: Table, _: &[u8], row: Stored) -> Result<Glimpse, EngineError> {
        Ok(match row {
            Stored::Value(value) => Glimpse::Whole(Bytes::copy_from_slice(value)),
            Stored::Pointer(pointer) => Glimpse::Long(pointer.outline()),
        })
    }

    fn of_outline(outline: Outline) -> Option<Glimpse> {
        Some(Glimpse::Long(outline))
    }
}

impl Tables {
    /// Opens the tables as of the last commit of `database`.
    pub fn open(
        database: &Database,
        deferred: Arc<Deferred>,
        values: Option<Arc<ValueLog>>,
    ) -> Result<Arc<Tables>, EngineError> {
        let transaction = Arc::new(database.begin_read().map_err(EngineError::disk)?);
        let mut rows = open_rows(&transaction, Table::definition)?;
        rows.extend(TreeTable::open(&transaction, Table::Heads.definition(), Table::Heads)?);
        let heads = rows.get(Table::Heads as usize).map(|heads| heads.len()).transpose()?;
        let index = Index::open(&transaction)?;
        let has_full_layout = format_in(&transaction)? == FORMAT_VERSION;
        Ok(Arc::new(Tables { rows, deferred, values, heads, index, has_full_layout }))
    }

    /// Opens the tables of an older format, whose table names are given by `definition`.
    pub fn open_as(database: &Database, definition: fn(Table) -> Definition) -> Result<Arc<Tables>, EngineError> {
        let rows = open_rows(&Arc::new(database.begin_read().map_err(EngineError::disk)?), definition)?;
        Ok(Arc::new(Tables {
            rows,
            deferred: Arc::default(),
            values: None,
            heads: None,
            index: None,
            has_full_layout: false,
        }))
    }

    /// Returns the number of user keys in the B-tree, not counting deferred rows.
    pub fn keys_in_tree(&self) -> Result<u64, EngineError> {
        self.in_tree(Table::Data).len()
    }

    /// Returns the raw B-tree table, which excludes deferred rows and does not resolve value pointers.
    pub fn in_tree(&self, table: Table) -> &Arc<TreeTable> {
        &self.rows[table as usize]
    }

    /// Adds the keys of flagged rows (those with a lock, a TTL or a write id) to `found`, starting at `start`.
    pub fn find_flagged(&self, start: &[u8], found: &mut Flagged) -> Result<(), EngineError> {
        let deferred = self.deferred.between(start, found.end()).map(|nth| self.deferred.row(nth));
        found.add(deferred.map(|row| (row.key, row.value.is_some_and(index::is_stored_flagged))));
        if self.heads > Some(0) {
            found.add_stored(self.in_tree(Table::Heads).cursor(start, found.end()), |_| true)?;
        }
        match self.index.as_ref().filter(|index| index.is_complete()) {
            Some(index) => found.add_stored(index.keys().cursor(start, found.end()), |_| true),
            None => found.add_stored(self.in_tree(Table::Data).cursor(start, found.end()), index::is_stored_flagged),
        }
    }

    pub fn get<T: Scanned>(&self, table: Table, key: &Key) -> Result<Option<T>, EngineError> {
        self.find(table, key, |row| T::read(self, table, key, row))
    }

    /// Returns the pointer to the value of `key`, if that value is in the value log.
    pub fn pointer(&self, table: Table, key: &Key) -> Result<Option<ValuePointer>, EngineError> {
        let pointer = |row: Stored| Ok(if let Stored::Pointer(pointer) = row { Some(pointer) } else { None });
        self.find(table, key, pointer).map(Option::flatten)
    }

    fn find<T>(
        &self,
        table: Table,
        key: &Key,
        take: impl FnOnce(Stored) -> Result<T, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let take = |row: &[u8]| take(self.parse(table, row)?);
        match (table == Table::Data).then(|| self.deferred.find(key)).flatten() {
            Some(row) => row.value.map(take).transpose(),
            None => self.in_tree(table).get(key)?.map(|row| take(row.value())).transpose(),
        }
    }

    fn parse<'a>(&self, table: Table, row: &'a [u8]) -> Result<Stored<'a>, EngineError> {
        if self.values.is_some() && table.has_long_values() { Stored::parse(row) } else { Ok(Stored::Value(row)) }
    }

    pub fn long_values(&self) -> &ValueLog {
        self.values.as_ref().expect("only format 12 has pointers")
    }

    /// Returns the user row of `key` that has this [hash](crate::engine::row_hash). Checks both the deferred row and
    /// the older row that it shadows in the B-tree.
    pub fn find_by_hash(&self, key: &Key, hash: u64) -> Result<Option<Bytes>, EngineError> {
        let in_tree = self.in_tree(Table::Data).get(key)?;
        let deferred = self.deferred.find(key).and_then(|row| row.value);
        for row in deferred.into_iter().chain(in_tree.as_ref().map(|row| row.value())) {
            let row = self.parse(Table::Data, row)?;
            let own_hash = match &row {
                Stored::Value(value) => crate::engine::row_hash(key, value),
                Stored::Pointer(pointer) => pointer.outline().hash,
            };
            if own_hash == hash {
                return Bytes::read(self, Table::Data, key, row).map(Some);
            }
        }
        Ok(None)
    }

    /// Records that a scan has skipped a deleted row.
    pub fn count_passed_removal(&self) {
        self.values.iter().for_each(|values| values.count_passed_removal());
    }

    /// Returns the flushed rows with `start <= key < end` in `order`. An empty `end` means unbounded.
    pub fn scan<T: Scanned>(
        self: Arc<Self>,
        table: Table,
        start: &[u8],
        end: &[u8],
        order: Order,
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        let mut tree = self.in_tree(table).cursor_in(order, start, end);
        let mut deferred = if table == Table::Data { self.deferred.between(start, end) } else { 0..0 };
        Ok(std::iter::from_fn(move || {
            let read =
                |key: &[u8], row: &[u8]| Ok((key.to_vec(), T::read(&self, table, key, self.parse(table, row)?)?));
            loop {
                let newer = order.next(&mut deferred.clone()).map(|nth| self.deferred.row(nth));
                match tree.peek() {
                    Err(error) => return Some(Err(error)),
                    Ok(Some((key, row))) if newer.is_none_or(|newer| order.compare(key, newer.key).is_lt()) => {
                        let row = read(key, row);
                        tree.advance();
                        return Some(row);
                    }
                    Ok(Some((key, _))) if newer.is_some_and(|newer| key == newer.key) => tree.advance(),
                    Ok(_) => {}
                }
                let newer = newer?;
                order.next(&mut deferred);
                if let Some(row) = newer.value {
                    return Some(read(newer.key, row));
                }
                self.count_passed_removal();
            }
        }))
    }
}

fn open_rows(
    transaction: &Arc<ReadTransaction>,
    definition: fn(Table) -> Definition,
) -> Result<Vec<Arc<TreeTable>>, EngineError> {
    let open = |table: &Table| {
        let lacks = || EngineError::Disk(format!("the file lacks the table {}", definition(*table)));
        TreeTable::open(transaction, definition(*table), *table)?.ok_or_else(lacks)
    };
    Table::ALL.iter().map(open).collect()
}
