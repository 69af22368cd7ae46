//! The disk of a store in a story: an in-memory engine, and the rows that would survive a power cut.

use std::{path::Path, sync::Mutex};

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineOptions, Table, View},
    env::{Disk as _, MemoryDisk},
};

/// A pool of unused engines. Opening an engine takes longer than most stories, so each is emptied and reused.
static SPARE: Mutex<Vec<Engine>> = Mutex::new(Vec::new());

const FILE: &str = "/store/store.redb";

/// Kept small, because scans must skip removed rows until the engine flushes to redb, which it does after twice this
/// many rows.
const SEGMENT_ROWS: usize = 128;

type Rows = Vec<(Table, Vec<u8>, Bytes)>;

pub(super) struct Disk {
    engine: Engine,
    /// The rows as of the last sync, if there were commits since and `keeps_synced` is set.
    synced: Option<Rows>,
    keeps_synced: bool,
    /// Whether a value was corrupted. Such an engine is not reused by other stories.
    has_rotted: bool,
}

impl Disk {
    /// Creates an empty disk. Without `keeps_synced`, a power cut loses nothing.
    pub fn new(keeps_synced: bool) -> Disk {
        let spare = SPARE.lock().expect("no holder panics").pop();
        let engine = spare.unwrap_or_else(|| {
            let sizes = EngineOptions { rows_per_flush_max: SEGMENT_ROWS, ..EngineOptions::default() };
            Engine::open_with(&MemoryDisk::default(), Path::new(FILE), &sizes).unwrap()
        });
        let mut disk = Disk { engine, synced: None, keeps_synced, has_rotted: false };
        disk.replace_rows(Vec::new());
        disk
    }

    pub fn view(&self) -> View {
        self.engine.view()
    }

    pub fn commit(&mut self, batch: Batch) {
        if batch.must_sync() {
            self.synced = None;
        } else if self.keeps_synced && self.synced.is_none() {
            self.synced = Some(rows(batch.view()));
        }
        self.engine.commit(batch).unwrap();
    }

    /// Simulates a process exit: the last commits survive, and the next start syncs them.
    pub fn sync(&mut self) {
        self.synced = None;
    }

    /// Discards the commits since the last sync.
    pub fn lose_power(&mut self) {
        if let Some(synced) = self.synced.take() {
            self.replace_rows(synced);
        }
    }

    /// Flips a bit in the value of `key`, which has to be long enough for `store.values`.
    pub fn rot(&mut self, key: &[u8]) {
        let files = MemoryDisk::default();
        let path = Path::new(FILE);
        let values = Path::new("/store/store.values");
        let open = || {
            Engine::open_with(&files, path, &EngineOptions { checkpoint_on_open: true, ..EngineOptions::default() })
                .unwrap()
        };
        let rows = rows(&self.view());
        let row = self.view().get(Table::Data, key).unwrap().expect("no such key");
        // A spare engine has the plain layout, in which all values are in the tree.
        self.engine = open();
        self.has_rotted = true;
        self.engine.upgrade_format(&files, path).unwrap();
        self.replace_rows(rows);
        // The checkpoint on open moves the values from the WAL to their file.
        self.engine = open();
        let start = files.read(values).unwrap().windows(row.len()).position(|bytes| bytes == row);
        let last = start.expect("no such value in store.values") + row.len() - 1;
        files.open(values).unwrap().write_at(last as u64, &[row[row.len() - 1] ^ 1]).unwrap();
    }

    fn replace_rows(&mut self, new: Rows) {
        let mut batch = Batch::new(self.view());
        rows(batch.view()).into_iter().for_each(|(table, key, _)| batch.delete(table, key));
        new.into_iter().for_each(|(table, key, value)| batch.put(table, key, value));
        self.engine.commit(batch).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if !self.has_rotted
            && let Ok(mut spare) = SPARE.lock()
        {
            spare.push(self.engine.clone());
        }
    }
}

/// Returns all rows of a store. It skips the table `Meta`, which belongs to the engine and the node, except for client
/// sessions and orphaned ranges.
fn rows(view: &View) -> Rows {
    let rows_of = |table| view.scan(table, &[], &[]).unwrap().map(move |row| (table, row.unwrap()));
    let all = Table::ALL.iter().copied().flat_map(rows_of).map(|(table, (key, value))| (table, key, value));
    all.filter(|(table, key, _)| *table != Table::Meta || key.starts_with(b"session/") || key.starts_with(b"remnant/"))
        .collect()
}
