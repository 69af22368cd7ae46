//! Reads and writes the format version that is stored in the redb file.

use redb::{ReadTransaction, ReadableTable as _, WriteTransaction};

use crate::engine::{EngineError, Table};

const FORMAT_KEY: &[u8] = b"format";

pub fn put_format(transaction: &WriteTransaction, format: u64) -> Result<(), EngineError> {
    let mut meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::from_redb)?;
    meta.insert(FORMAT_KEY, &format.to_be_bytes()[..]).map(drop).map_err(EngineError::from_redb)
}

/// Returns the format version of a file, or zero if it has none.
pub fn read_format(transaction: &ReadTransaction) -> Result<u64, EngineError> {
    let meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::from_redb)?;
    let row = meta.get(FORMAT_KEY).map_err(EngineError::from_redb)?;
    Ok(row.and_then(|row| row.value().try_into().ok()).map_or(0, u64::from_be_bytes))
}
