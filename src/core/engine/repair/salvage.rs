//! Reads what it can from an engine that cannot be opened because its WAL or its [runs] are corrupt. Both hold newer
//! rows than the B-tree, so the result may lack recent writes, and reports the key range that is affected. Nothing is
//! committed.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use redb::{Database, ReadableDatabase as _, ReadableTable as _};

use crate::{
    engine::{
        EngineError, REDB_ONLY_FORMAT_VERSION, View,
        health::DiskHealth,
        tree::{
            deferred::{DeferredRow, SortedRun},
            files::{DEFAULT_PAGE_CACHE_BYTES, open_database, wal_path},
            flushed::FlushedTables,
            format::read_format,
            runs::{self, END_MARKER_CHUNK, SORTED_RUNS_TABLE},
            wal_position::read_wal_position,
        },
        value_log::{self, ValueLog},
        wal::file::WalFile,
    },
    env::Disk,
    types::KeyRange,
};

/// The chunks of the sorted [runs] (flushed rows that are not merged into the B-tree yet), as read from the redb file.
/// The key is the number of the flush that wrote the run, and the chunk's number within it.
type SortedRunChunks = BTreeMap<(u64, u32), Vec<u8>>;

/// The rows that can still be read from an engine's corrupt files.
pub struct SalvagedRows {
    view: View,
    /// The key range whose salvaged rows may lack the latest writes, or `None` if no write was lost.
    pub possibly_stale_range: Option<KeyRange>,
    health: Arc<DiskHealth>,
    /// Keeps the database open, because `view` reads from it.
    _database: Database,
}

impl SalvagedRows {
    /// Salvages the engine at `path`. redb refuses all reads after an error, so the file is opened several times, each
    /// time on a disk from `new_disk`. redb writes its header on every open, so those disks should not pass writes on
    /// to the real file.
    pub fn open<D: Disk>(new_disk: impl Fn() -> D, path: &Path) -> Result<SalvagedRows, EngineError> {
        let open = |health| {
            open_database(new_disk().open(path).map_err(EngineError::from_redb)?, DEFAULT_PAGE_CACHE_BYTES, health)
        };
        let health = Arc::<DiskHealth>::default();
        let database = open(health.clone())?;
        let read = database.begin_read().map_err(EngineError::from_redb)?;
        let (_, segments, is_wal_complete) = WalFile::read(&new_disk(), &wal_path(path), read_wal_position(&read)?)?;
        let mut deferred = Arc::default();
        let mut values = None;
        let mut outdated = None;
        if read_format(&read)? > REDB_ONLY_FORMAT_VERSION {
            let mut before = SortedRunChunks::new();
            let mut after = SortedRunChunks::new();
            let has_gap = read_sorted_run_chunks(&open(Arc::default())?, false, &mut before).is_err();
            if has_gap {
                // The forward read stopped at a corrupt page. Read backwards from the end, to get the rows after that
                // page. This read is expected to fail at the corruption too, so ignore its error.
                let _ = read_sorted_run_chunks(&open(Arc::default())?, true, &mut after);
            }
            let flushes_with_slice = before.keys().chain(after.keys()).filter(|(_, nth)| *nth == END_MARKER_CHUNK);
            let flushes_with_slice = Vec::from_iter(flushes_with_slice.map(|(flush, _)| *flush));
            let before = concat_chunks(before);
            let after = concat_chunks(after);
            let first = decode_partial_runs(&before);
            let second = decode_partial_runs(&after);
            outdated = has_gap.then(|| lost_range_between(first.last(), second.first()));
            let rows = [first, second].concat();
            let run = |rows: &[DeferredRow]| {
                SortedRun::new(rows[0].flush_number, rows.iter().map(|row| (row.key, row.value)))
            };
            let runs = rows.chunk_by(|a, b| a.flush_number == b.flush_number).map(run).collect();
            deferred =
                Arc::new(runs::load_unmerged_rows(&read, runs, &flushes_with_slice).map_err(EngineError::from_redb)?);
            let path = value_log::value_log_path(path);
            let file = new_disk().open(&path).map_err(EngineError::from_redb)?;
            values = Some(Arc::new(ValueLog::new(file, path, health.clone())));
        }
        let layers = segments.into_iter().map(|segment| Arc::new(segment.rows)).collect();
        let view = View::new(FlushedTables::open(&database, deferred, values)?, layers, Default::default());
        let possibly_stale_range = if is_wal_complete { outdated } else { Some(KeyRange::all()) };
        Ok(SalvagedRows { view, possibly_stale_range, health, _database: database })
    }

    /// Returns a view of the salvaged rows, or `None` once a read has hit a corrupt page.
    pub fn view(&self) -> Option<View> {
        self.health.error().is_none().then(|| self.view.clone())
    }
}

fn read_sorted_run_chunks(
    database: &Database,
    is_backwards: bool,
    chunks: &mut SortedRunChunks,
) -> Result<(), redb::Error> {
    let table = database.begin_read()?.open_table(SORTED_RUNS_TABLE)?;
    let mut all = table.iter()?;
    while let Some((key, chunk)) = if is_backwards { all.next_back() } else { all.next() }.transpose()? {
        chunks.insert(key.value(), chunk.value().to_vec());
    }
    Ok(())
}

/// Concatenates the salvaged chunks of each sorted run. Returns a map from the number of the flush that wrote the run
/// to a pair: whether the run's first chunk was salvaged, and the concatenated bytes.
fn concat_chunks(chunks: SortedRunChunks) -> BTreeMap<u64, (bool, Vec<u8>)> {
    let mut runs = BTreeMap::new();
    for ((flush, nth), chunk) in chunks {
        runs.entry(flush).or_insert((nth == 0, Vec::new())).1.extend(chunk);
    }
    runs
}

/// Decodes all complete rows from sorted runs of which only some chunks could be read. `runs` maps each flush number to
/// whether the start of its run survived, and to the surviving bytes. These may start or end in the middle of a row.
fn decode_partial_runs(runs: &BTreeMap<u64, (bool, Vec<u8>)>) -> Vec<DeferredRow<'_>> {
    let mut all = Vec::new();
    for (flush, (has_start, bytes)) in runs {
        let from = |start: usize| {
            let mut rest = &bytes[start..];
            let rows = Vec::from_iter(std::iter::from_fn(|| {
                DeferredRow::decode(&mut rest).filter(|row| row.flush_number.0 == *flush)
            }));
            // If the start of the sorted run is lost, the offset of its first complete row is unknown, but the run's
            // end is intact. Accept a candidate offset only if the rows parsed from it are sorted, and end exactly
            // where the run ends.
            let end = start + rows.iter().map(DeferredRow::bytes).sum::<usize>();
            (*has_start || end == bytes.len() && rows.is_sorted_by_key(|row| row.key)).then_some(rows)
        };
        all.extend((0..bytes.len()).find_map(from).unwrap_or_default());
    }
    all
}

/// Returns the key range that may contain the unreadable rows between two rows that were salvaged from the sorted runs.
/// Each flush writes its own run in key order, so the range is known only if both rows are from the same flush.
/// Otherwise the result is the whole key space.
fn lost_range_between(before: Option<&DeferredRow>, after: Option<&DeferredRow>) -> KeyRange {
    match before.zip(after).filter(|(before, after)| before.flush_number == after.flush_number) {
        Some((before, after)) => KeyRange { start: [before.key, &[0]].concat(), end: after.key.to_vec() },
        None => KeyRange::all(),
    }
}
