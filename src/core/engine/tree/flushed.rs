//! The rows that flushes have written, as of one of them: redb's tables, the deferred rows on top, and the long values
//! that both have pointers to.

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

/// The flushed rows of all tables.
pub struct Tables {
    rows: Vec<Arc<TreeTable>>,
    pub deferred: Arc<Deferred>,
    /// `None` in the plain layout.
    pub values: Option<Arc<ValueLog>>,
    /// The number of rows in [`Table::Heads`]; `None` if the file lacks that table.
    pub heads: Option<u64>,
    /// `None` if the file lacks the index.
    pub index: Option<Index>,
    /// Whether the file has [`FORMAT_VERSION`]. Only then are new heads written.
    pub has_full_layout: bool,
}

/// The form in which a read gives a value.
pub trait Scanned: From<Bytes> {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Self, EngineError>;

    /// `None` if the reader needs the value.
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

/// A value that was read with its whole record, see [`ValueLog::read_record`].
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
    /// The tables as `database` has them now.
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

    /// The tables of an older format, which have other names.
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

    /// The number of users' keys in the B-tree.
    pub fn keys_in_tree(&self) -> Result<u64, EngineError> {
        self.in_tree(Table::Data).len()
    }

    /// The rows that the B-tree has, as it has them.
    pub fn in_tree(&self, table: Table) -> &Arc<TreeTable> {
        &self.rows[table as usize]
    }

    /// Adds the flagged rows from `start` on to `found`.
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

    /// The pointer of the value, if it is a long one.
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

    /// The user's row with this [hash](crate::engine::row_hash). A deferred row does not hide the older one in the
    /// tree.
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

    /// A scan has passed over a removed row.
    pub fn count_passed_removal(&self) {
        self.values.iter().for_each(|values| values.count_passed_removal());
    }

    /// The rows with `start <= key < end` (an empty `end` is no end).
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
