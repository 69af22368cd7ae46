//! Applies a chain of points to its full backup. A day has too many points to merge them side by side, so they are
//! folded in memory, one after another. Whenever the buffer is full, it is written out as a run: a sorted temporary
//! file that is read like an increment.
//!
//! Each point records how much unchanged keys have aged since the previous point. The fold accumulates these times, and
//! subtracts the sum when it writes a run. The fold never drops a key because of its TTL, since a later point records
//! the deletion of each expired key.

use std::{
    collections::BTreeMap,
    ops::Bound,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::KeyRange,
};
use matrixkv_client::{api::export::Metadata, row_format::escape};

use super::{
    catalog::{Chain, Point},
    file::{Item, PIECE_BYTES, read_point},
};
use crate::{
    Error, Repository, Result,
    files::{
        changes::add_row,
        pairs::{AGED, DELETED, Entry, cleared_line},
        parts::Backup,
    },
};

/// The size of the in-memory buffer. A restore looks up each key in all runs, so there should be few of them.
const RUN_BYTES: Threshold<usize> = threshold!("point-run-bytes", 256 << 20);
/// The overhead charged for each buffered row or range, in addition to its keys and value.
const ROW_BYTES: usize = 128;
/// The size of one write to a run.
const WRITE_BYTES: usize = 1 << 20;

/// A full backup with the points that were added so far.
pub struct Fold {
    /// The full backup, followed by the runs.
    levels: Vec<Backup>,
    scratch: Repository,
    /// The time in the name of the last point that was added, and that point's stamp.
    time: Option<Duration>,
    stamp: Option<u64>,
    /// The milliseconds between the last run, or the full backup, and the last point.
    age: u64,
    metadata: Option<Metadata>,
    /// The changes since the last run. A row is newer than any cleared range that contains it. The rows' TTLs also
    /// count from the last run, so they include the `age` at which they were added.
    cleared: Vec<KeyRange>,
    rows: BTreeMap<Vec<u8>, Option<Entry>>,
    bytes: usize,
}

fn bytes_of(key: &[u8], entry: &Option<Entry>) -> usize {
    ROW_BYTES + key.len() + entry.as_ref().map_or(0, |entry| entry.value.len())
}

impl Fold {
    /// Starts with the `full` backup of `chain`. The runs are written to `scratch`, which must keep them as long as the
    /// resulting backup is used.
    pub fn new(full: Backup, chain: &Chain, scratch: Repository) -> Result<Fold> {
        let root = &chain.points[0];
        if full.snapshot_id() != Some(root.snapshot_id) || full.cluster != Some(chain.cluster) || full.since.is_some() {
            let dir = full.dir.display();
            return Err(Error::corrupt(format_args!(
                "{dir} has another backup than the one on which its points build"
            )));
        }
        Ok(Fold {
            levels: vec![full],
            scratch,
            time: None,
            stamp: None,
            age: 0,
            metadata: None,
            cleared: Vec::new(),
            rows: BTreeMap::new(),
            bytes: 0,
        })
    }

    /// Reads the first piece of a point, for [`Self::add`]. This step is separate so that several threads can download
    /// points from remote storage.
    pub fn first_piece(repository: &Repository, point: &Point) -> Result<Vec<u8>> {
        repository.read_text(&point.path(), 0, PIECE_BYTES)
    }

    /// Adds the next point. The points must be added in order, starting with the first of the chain.
    pub fn add(&mut self, repository: &Repository, point: &Point, first_piece: Vec<u8>) -> Result<()> {
        // The first point shares its snapshot with the full backup, so it ages no key.
        let is_root = self.time.is_none();
        // A point from before cluster version 18 has no elapsed time, so fall back to the wall clock of its writer.
        let by_wall_clock = point.time.saturating_sub(self.time.unwrap_or(point.time)).as_millis() as u64;
        let age_before = self.age;
        self.age += by_wall_clock;
        self.time = Some(point.time);
        self.stamp = None;
        read_point(repository, point, Some(first_piece), |item| {
            match item {
                Item::Position(_) => {}
                Item::Stamp(stamp) => self.stamp = Some(stamp),
                Item::Elapsed(_) if is_root => {}
                Item::Elapsed(millis) => self.age = age_before + millis,
                Item::Metadata(metadata) => self.metadata = Some(metadata),
                Item::Cleared(range) => self.clear(range),
                Item::Row(key, mut entry) => {
                    if let Some(Entry { millis: Some(millis), .. }) = &mut entry {
                        *millis = millis.saturating_add(self.age);
                    }
                    self.bytes += bytes_of(&key, &entry);
                    self.bytes -= self.rows.get(&key).map_or(0, |earlier| bytes_of(&key, earlier));
                    self.rows.insert(key, entry);
                }
            }
            if self.bytes > RUN_BYTES.get() {
                probe!(Backups, "the points of a restore need several runs");
                self.write_run()?;
            }
            Ok(())
        })
    }

    /// Returns a backup with the state of the last point's snapshot.
    pub fn finish(mut self) -> Result<Backup> {
        self.write_run()?;
        let mut backup = self.levels.pop().expect("a run was written just now");
        backup.earlier = self.levels;
        backup.stamp = self.stamp;
        backup.metadata =
            Some(self.metadata.ok_or_else(|| Error::corrupt("no point of the chain has the users and settings"))?);
        backup.count_rows()?;
        Ok(backup)
    }

    fn clear(&mut self, range: KeyRange) {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
        for (key, entry) in self.rows.extract_if((Bound::Included(&range.start), end), |_, _| true) {
            self.bytes -= bytes_of(&key, &entry);
        }
        self.bytes += ROW_BYTES + range.start.len() + range.end.len();
        self.cleared.push(range);
    }

    fn write_run(&mut self) -> Result<()> {
        let path = PathBuf::from(format!("{:06}.run", self.levels.len()));
        self.write_rows(&path).map_err(|error| error.context("a temporary file for the points cannot be written"))?;
        let run = self.levels[0].run_on(&self.scratch, path);
        self.levels.push(run);
        self.bytes = 0;
        self.age = 0;
        Ok(())
    }

    fn write_rows(&mut self, path: &Path) -> Result<()> {
        let mut file = self.scratch.create_text(&path.with_extension("new"), path)?;
        let mut text = format!("{AGED}{}ms \n", self.age);
        let mut cleared = KeyRange::union(std::mem::take(&mut self.cleared)).into_iter().peekable();
        for (key, entry) in std::mem::take(&mut self.rows) {
            while let Some(range) = cleared.next_if(|range| range.start <= key) {
                text.push_str(&cleared_line(&range));
            }
            match entry {
                Some(Entry { value, millis, .. }) => {
                    // Keep at least 1 ms: the key still existed at the last point, even if its expiry was overdue.
                    let millis = millis.map(|millis| millis.saturating_sub(self.age).max(1));
                    add_row(&mut text, &format!("{}\t{}", escape(&key), escape(&value)), millis)
                }
                None => text.extend([DELETED, &escape(&key), "\n"]),
            }
            if text.len() > WRITE_BYTES {
                file.append(std::mem::take(&mut text).as_bytes())?;
            }
        }
        text.extend(cleared.map(|range| cleared_line(&range)));
        file.append(text.as_bytes())?;
        file.finish(path)
    }
}
