//! The rows that flushes have written, as of one of them: redb's tables, the deferred rows on top, and the long values
//! that both have pointers to.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTableMetadata as _, TableDefinition,
};

use crate::engine::{
    EngineError, Table,
    key::{Key, end_of},
    tree::deferred::Deferred,
    value_log::{Glimpse, Stored, ValueLog, pointer::ValuePointer},
};

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// The flushed rows of all tables.
pub struct Tables {
    rows: Vec<Rows>,
    pub deferred: Arc<Deferred>,
    /// `None` in format 11.
    pub values: Option<Arc<ValueLog>>,
    /// The number of rows in [`Table::Heads`]; `None` before format 13.
    pub heads: Option<u64>,
}

/// The form in which a read gives a value.
pub trait Scanned: From<Bytes> {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Self, EngineError>;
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

/// The length of a value that is in the system's cache now, see [`ValueLog::prefetch`].
pub struct Prefetched(pub usize);

impl From<Bytes> for Prefetched {
    fn from(value: Bytes) -> Prefetched {
        Prefetched(value.len())
    }
}

impl Scanned for Prefetched {
    fn read(tables: &Tables, table: Table, key: &[u8], row: Stored) -> Result<Prefetched, EngineError> {
        match row {
            Stored::Value(value) => Ok(Prefetched(value.len())),
            Stored::Pointer(pointer) => {
                tables.long_values().prefetch(table, key, &pointer).map(|()| Prefetched(pointer.bytes as usize))
            }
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
}

impl Tables {
    /// The tables as `database` has them now.
    pub fn open(
        database: &Database,
        deferred: Arc<Deferred>,
        values: Option<Arc<ValueLog>>,
    ) -> Result<Arc<Tables>, EngineError> {
        let transaction = database.begin_read().map_err(EngineError::disk)?;
        let mut rows = open_rows(&transaction, Table::definition)?;
        match transaction.open_table(Table::Heads.definition()) {
            Err(redb::TableError::TableDoesNotExist(_)) => {}
            heads => rows.push(heads.map_err(EngineError::disk)?),
        }
        let heads = rows.get(Table::Heads as usize).map(Rows::len).transpose().map_err(EngineError::disk)?;
        Ok(Arc::new(Tables { rows, deferred, values, heads }))
    }

    /// The tables of an older format, which have other names.
    pub fn open_as(
        database: &Database,
        definition: fn(Table) -> TableDefinition<'static, &'static [u8], &'static [u8]>,
    ) -> Result<Arc<Tables>, EngineError> {
        let rows = open_rows(&database.begin_read().map_err(EngineError::disk)?, definition)?;
        Ok(Arc::new(Tables { rows, deferred: Arc::default(), values: None, heads: None }))
    }

    /// The number of users' keys in the B-tree.
    pub fn keys_in_tree(&self) -> Result<u64, EngineError> {
        self.rows[Table::Data as usize].len().map_err(EngineError::disk)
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
            None => {
                let found = self.rows[table as usize].get(&key[..]).map_err(EngineError::disk)?;
                found.map(|row| take(row.value())).transpose()
            }
        }
    }

    fn parse<'a>(&self, table: Table, row: &'a [u8]) -> Result<Stored<'a>, EngineError> {
        if self.values.is_some() && table.has_long_values() { Stored::parse(row) } else { Ok(Stored::Value(row)) }
    }

    pub fn long_values(&self) -> &ValueLog {
        self.values.as_ref().expect("only format 12 has pointers")
    }

    /// The user's row with this [hash](crate::engine::row_hash). A deferred row does not hide the older one in the tree.
    pub fn find_by_hash(&self, key: &Key, hash: u64) -> Result<Option<Bytes>, EngineError> {
        let in_tree = self.rows[Table::Data as usize].get(&key[..]).map_err(EngineError::disk)?;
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

    /// The rows with `start <= key < end` (an empty `end` is no end), ascending.
    pub fn scan<T: Scanned>(
        self: Arc<Self>,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        let range = self.rows[table as usize].range::<&[u8]>((Bound::Included(start), end_of(end)));
        let mut tree = range.map_err(EngineError::disk)?.peekable();
        let mut deferred = match table {
            Table::Data if end.is_empty() => self.deferred.rank(&Key::new(start))..self.deferred.len(),
            Table::Data => self.deferred.rank(&Key::new(start))..self.deferred.rank(&Key::new(end)),
            _ => 0..0,
        };
        Ok(std::iter::from_fn(move || {
            let read =
                |key: &[u8], row: &[u8]| Ok((key.to_vec(), T::read(&self, table, key, self.parse(table, row)?)?));
            loop {
                let newer = (!deferred.is_empty()).then(|| self.deferred.row(deferred.start));
                let is_first = |key: &[u8]| newer.is_none_or(|newer| key < newer.key);
                if let Some(row) = tree.next_if(|row| row.as_ref().map_or(true, |(key, _)| is_first(key.value()))) {
                    return Some(row.map_err(EngineError::disk).and_then(|(key, row)| read(key.value(), row.value())));
                }
                let newer = newer?;
                deferred.start += 1;
                tree.next_if(|row| row.as_ref().is_ok_and(|(key, _)| key.value() == newer.key));
                if let Some(row) = newer.value {
                    return Some(read(newer.key, row));
                }
                self.count_passed_removal();
            }
        }))
    }
}

fn open_rows(
    transaction: &ReadTransaction,
    definition: fn(Table) -> TableDefinition<'static, &'static [u8], &'static [u8]>,
) -> Result<Vec<Rows>, EngineError> {
    Table::ALL.iter().map(|table| transaction.open_table(definition(*table)).map_err(EngineError::disk)).collect()
}
