//! Helpers for the tests that drive a storage engine on a simulated disk.

use bytes::Bytes;
use matrixkv::engine::{Batch, Engine, EngineError, EngineOptions, Table};
use matrixkv_sim::{env::SimDisk, search::engine::path};

/// Opens the engine with the default sizes.
pub fn open(disk: &SimDisk) -> Result<Engine, EngineError> {
    Engine::open(&disk.mount(), &path())
}

/// Opens the engine in the format that a store has.
pub fn open_upgraded(disk: &SimDisk, sizes: &EngineOptions) -> Engine {
    let engine = Engine::open_with(&disk.mount(), &path(), sizes).unwrap();
    engine.upgrade_format(&disk.mount(), &path()).unwrap();
    engine
}

/// Commits one row.
pub fn put(engine: &Engine, table: Table, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) -> Result<(), EngineError> {
    let mut batch = Batch::new(engine.view());
    batch.put(table, key.into(), value.into());
    engine.commit(batch)
}

/// Commits one batch that gives each of `keys` this `value`, or deletes them all.
pub fn commit<K: Into<Vec<u8>>>(
    engine: &Engine,
    table: Table,
    keys: impl IntoIterator<Item = K>,
    value: Option<&[u8]>,
) {
    let mut batch = Batch::new(engine.view());
    for key in keys {
        match value {
            Some(value) => batch.put(table, key.into(), Bytes::copy_from_slice(value)),
            None => batch.delete(table, key.into()),
        }
    }
    engine.commit(batch).unwrap();
}

/// Flushes all rows, including those of the open WAL segment.
pub fn flush_all(engine: &Engine) {
    engine.close_wal_segment().unwrap();
    while engine.flush().unwrap() {}
}

/// Kills `process` and keeps the page cache. It is dropped behind the fence, so its destructors write nothing.
pub fn kill<T>(disk: &SimDisk, process: T) {
    disk.fence();
    drop(process);
    disk.revive();
}

/// Cuts the power and restores it. `process` is dropped behind the fence, so its destructors write nothing.
pub fn power_cycle<T>(disk: &SimDisk, process: T) {
    disk.fence();
    drop(process);
    disk.power_loss();
    disk.revive();
}
