//! Crash tests for the storage engine. The disk loses power inside any operation or returns an error, or the process is
//! killed.
//!
//! Each time the engine is reopened:
//! - a batch whose commit returned Ok is present, unless it skipped the sync and no synced batch followed it;
//! - a prefix of the unsynced batches survives (a batch whose commit failed counts as the last of them), and no batch
//!   survives in part;
//! - rows that were visible after a recovery survive every later crash, since the node acts on them;
//! - the recorded extents, their live bytes and the sorted runs match a recount, as they must after each flush too;
//! - opening succeeds, even after a crash during the creation of the file or during recovery.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineError, EngineOptions, LiveDataSize, ShrinkJob, Table, View},
    env::Disk,
    planted::{Bug, plant},
    threshold,
    types::{Order, Rng},
};
use matrixkv_story::panic;

use crate::env::{SimDisk, Trace, run_seed};

/// The folder of the engine's files.
pub const FOLDER: &str = "/data";

/// Number of times that the engine is killed and reopened per seed.
const KILLS: u64 = 40;

/// Maximum number of views held at once. Each one adds a layer to the memtable.
const VIEWS_MAX: usize = 3;

/// Number of distinct keys. It is small, so that keys are constantly overwritten and deleted.
const KEYS: u64 = 60;

/// Maximum value sizes, of which each seed uses one. Small values are still in the WAL at the crash, while a few large
/// ones force a checkpoint.
const VALUE_BYTES_MAX: [u64; 2] = [3_000, 60_000];

/// WAL segment sizes, from one that holds a few batches to one that holds all batches of an incarnation.
const SEGMENT_BYTES: [usize; 3] = [32 << 10, 256 << 10, 1 << 20];

/// Usual maximum number of disk operations before a fault. With this range, crashes occur both during opening and many
/// commits later.
const OPERATIONS_MAX: u64 = 90;

/// The rows of the table `data`.
pub type Rows = BTreeMap<Vec<u8>, Bytes>;

/// How a process dies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum KillKind {
    /// The power fails inside a disk operation.
    Power,
    /// The first disk error ends the process; the page cache survives.
    Error,
    /// The process is killed between two commits, and then the power fails.
    Kill,
}

/// An engine that is killed repeatedly, and a model of the rows that it must hold.
pub struct Victim {
    /// The engine's simulated disk.
    pub disk: SimDisk,
    random: Rng,
    value_bytes_max: u64,
    /// The options for the engine's next start.
    pub sizes: EngineOptions,
    /// The states that may survive a crash: the last durable one, and the state after each later batch.
    states: Vec<Rows>,
    /// Whether the commit of the last batch failed, so that the batch may or may not be there.
    is_undecided: bool,
    /// How many batches whose commit failed were absent after recovery, and how many were present.
    pub decided: (u64, u64),
    /// Number of unsynced commits that were lost.
    pub lost: u64,
    /// Number of starts that failed because of a fault.
    pub failed_opens: u64,
    /// Whether the file is upgraded to formats 12 to 15 at some point.
    may_raise: bool,
    /// The last Raft log entry written. A crash may have lost it.
    entry: Bytes,
}

/// Runs one seed on its own thread. Returns the failed check as an error.
pub fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    panic::install();
    run_seed(seed, move || async move {
        plant(bug);
        // Lower the thresholds in some seeds. There are too few adjacent keys here to reach the bulk load paths
        // otherwise.
        if seed % 5 < 2 {
            threshold::set_overrides(["cursor-rows", "dense-rows"].map(|name| (name.into(), 2 + seed % 5)).into());
        }
        let mut victim = Victim::new(seed, Trace::new());
        panic::catch(|| victim.run(KILLS)).map(drop)
    })
}

impl Victim {
    /// Creates an engine with no files yet. The `seed` determines all its operations and faults.
    pub fn new(seed: u64, trace: Trace) -> Self {
        Victim {
            disk: powered(seed, trace),
            random: Rng::new(seed),
            value_bytes_max: VALUE_BYTES_MAX[seed as usize % VALUE_BYTES_MAX.len()],
            sizes: EngineOptions {
                wal_segment_bytes: SEGMENT_BYTES[seed as usize / 2 % SEGMENT_BYTES.len()],
                ..EngineOptions::default()
            },
            states: vec![Rows::new()],
            is_undecided: false,
            decided: (0, 0),
            lost: 0,
            failed_opens: 0,
            may_raise: !seed.is_multiple_of(3),
            entry: Bytes::new(),
        }
    }

    /// Runs `kills` incarnations, and checks the rows after the last one.
    pub fn run(&mut self, kills: u64) {
        (0..kills).for_each(|_| self.run_incarnation());
        let engine = Engine::open(&self.disk.mount(), &path()).expect("the last incarnation has no fault");
        self.check(&engine);
    }

    /// Runs one incarnation: opens the engine, checks its rows, and commits until it is killed.
    pub fn run_incarnation(&mut self) {
        let kill_kind = [KillKind::Power, KillKind::Power, KillKind::Power, KillKind::Error, KillKind::Kill]
            [self.random.below(5) as usize];
        let is_long = self.may_raise && self.random.chance(0.1);
        let operation = self.random.between(1, if is_long { 10 * OPERATIONS_MAX } else { OPERATIONS_MAX });
        match kill_kind {
            KillKind::Power => self.disk.arm_crash(operation),
            KillKind::Error => self.disk.arm_error(operation),
            KillKind::Kill => {}
        }
        // Vary the memory limits, because a start with less memory has to move the deferred rows into the tree.
        let segments = if self.random.chance(0.15) { 0 } else { self.random.between(2, 32) as usize };
        self.sizes.sorted_run_bytes_max = (segments * self.sizes.wal_segment_bytes).max(256);
        self.sizes.cache_bytes = if self.random.chance(0.3) { 32 << 10 } else { EngineOptions::default().cache_bytes };
        // Often compact the file on opening, so that crashes hit compactions too.
        let engine = if self.random.chance(0.4) {
            open_and_shrink(&self.disk, &self.sizes).map(|(engine, _)| engine)
        } else {
            Engine::open_with(&self.disk.mount(), &path(), &self.sizes)
        };
        match &engine {
            Ok(engine) => {
                self.check(engine);
                self.commit_until_killed(engine, kill_kind);
            }
            Err(error) => {
                assert!(self.has_met_fault(), "opening failed without a fault: {error}");
                self.failed_opens += 1;
            }
        }
        if kill_kind == KillKind::Error && self.random.chance(0.5) {
            // Shut down cleanly, and let redb write whatever it writes on close.
            drop(engine);
            self.disk.fence();
            self.disk.power_loss();
        } else {
            // Fence the disk before dropping the engine. Otherwise redb would shut down cleanly, which a crash does not
            // allow.
            self.disk.fence();
            drop(engine);
        }
        if kill_kind == KillKind::Kill {
            self.disk.power_loss();
        }
        self.disk.revive();
    }

    fn commit_until_killed(&mut self, engine: &Engine, kill_kind: KillKind) {
        // Often no commit at all: recovered rows must survive the next crash even if nothing was written since.
        let commits = if kill_kind == KillKind::Kill { self.random.below(4) } else { OPERATIONS_MAX };
        let mut held = VecDeque::new();
        let mut shrinking = None;
        for _ in 0..commits {
            // Sometimes skip flushing between two commits.
            let parts = if self.random.chance(0.3) { 0 } else { self.random.below(12) };
            let ends_segment = self.random.chance(0.1);
            if ends_segment && engine.close_wal_segment().is_err()
                || (0..parts).any(|_| flush_and_audit(engine).is_err())
                || self.upkeep(engine, &mut shrinking).is_err()
            {
                assert!(self.has_met_fault(), "a flush failed without a fault");
                let (next, _) = self.batch(engine);
                assert!(engine.commit(next).is_err(), "a commit succeeded after a failed flush");
                return;
            }
            if self.random.chance(0.4) {
                held.push_back((engine.view(), self.states.last().expect("there is one").clone()));
            }
            if held.len() > VIEWS_MAX || self.random.chance(0.1) {
                held.pop_front();
            }
            for (view, rows) in held.front().into_iter().chain(held.back()) {
                self.compare(view, rows);
            }
            let (mut batch, after) = self.batch(engine);
            let may_be_lost = self.random.chance(0.3);
            if may_be_lost {
                batch.skip_sync();
            }
            let must_sync = !may_be_lost;
            let (committed, is_durable) =
                match if self.random.chance(0.5) { engine.commit_to_memory(batch) } else { Err(batch) } {
                    Ok(_) if self.random.chance(0.4) => (Ok(()), false),
                    Ok(_) => (engine.sync(must_sync), must_sync),
                    Err(batch) => (engine.commit(batch), must_sync),
                };
            match committed {
                Ok(()) if !is_durable => self.states.push(after),
                Ok(()) => self.states = vec![after],
                Err(_) => {
                    assert!(self.has_met_fault(), "a commit failed without a fault");
                    self.states.push(after);
                    self.is_undecided = true;
                    // A flush that was already in progress may continue.
                    let _ = (0..12).try_for_each(|_| engine.flush().map(drop));
                    let (next, _) = self.batch(engine);
                    assert!(engine.commit(next).is_err(), "a commit succeeded after a failed commit");
                    return;
                }
            }
        }
        // Only a power failure is checked. redb swallows an I/O error while it closes a new file, and the following
        // sync makes the file durable anyway.
        assert!(kill_kind != KillKind::Power || !self.disk.crashed(), "it commits without power");
    }

    /// Checks that `view` still shows `rows`, its contents when it was taken, by scanning a random range and reading
    /// each key in it.
    fn compare(&mut self, view: &View, rows: &Rows) {
        let first = self.random.below(KEYS);
        let keys = first..first + self.random.between(1, KEYS / 4);
        let [start, end] = [keys.start, keys.end].map(|key| key.to_be_bytes().to_vec());
        let is_equal = || -> Result<bool, EngineError> {
            let found: Vec<_> = view.scan(Table::Data, &start, &end)?.collect::<Result<_, _>>()?;
            let mut is_equal = found.iter().map(|(key, row)| (key, row)).eq(rows.range(start.clone()..end.clone()));
            let backwards: Vec<_> =
                view.scan_in_order(Order::Descending, Table::Data, &start, &end)?.collect::<Result<_, _>>()?;
            is_equal &= backwards.iter().eq(found.iter().rev());
            for key in keys.map(u64::to_be_bytes) {
                is_equal &= view.get(Table::Data, &key)?.as_ref() == rows.get(&key[..]);
            }
            let (mut flagged, mut next) = (BTreeSet::new(), Some(start.clone()));
            while let Some(from) = next {
                let found = view.keys_with_row_metadata(&from, &end, 1 + first as usize % 7)?;
                flagged.extend(found.keys);
                next = found.search_resume_key;
            }
            is_equal &=
                found.iter().all(|(key, row)| row.first().is_none_or(|kind| *kind == 0) || flagged.contains(key));
            Ok(is_equal)
        };
        match is_equal() {
            Ok(is_equal) => assert!(is_equal, "a view has other rows than were committed before it"),
            Err(error) => assert!(self.has_met_fault(), "a view cannot be read: {error}"),
        }
    }

    fn has_met_fault(&self) -> bool {
        self.disk.crashed() || self.disk.failed()
    }

    /// Occasionally upgrades the file format or reclaims disk space between commits.
    fn upkeep(&mut self, engine: &Engine, shrinking: &mut Option<ShrinkJob>) -> Result<(), EngineError> {
        let disk = self.disk.mount();
        if self.may_raise && self.random.chance(0.05) {
            engine.upgrade_format(&disk, &path())?;
        }
        if engine.is_row_metadata_index_incomplete() && self.random.chance(0.5) {
            engine.continue_row_metadata_index_build()?;
        }
        if shrinking.is_none_or(|last| last.is_done()) {
            *shrinking = self.random.chance(0.2).then(|| ShrinkJob::new(LiveDataSize::default(), 1, 0, 0.75));
        }
        for _ in 0..self.random.below(10) {
            *shrinking = shrinking.map(|shrinking| engine.shrink(&disk, &path(), shrinking)).transpose()?;
            // Copying the file takes only a few steps, so stop here to let flushes run between them.
            if disk.list(Path::new(FOLDER)).is_ok_and(|names| names.iter().any(|name| name.ends_with(".new"))) {
                engine.close_wal_segment()?;
                break;
            }
        }
        engine.release_space()
    }

    /// Returns a random batch, and the rows expected after it commits.
    fn batch(&mut self, engine: &Engine) -> (Batch, Rows) {
        let mut batch = Batch::new(engine.view());
        let mut after = self.states.last().expect("there is one").clone();
        for _ in 0..self.random.between(1, 12) {
            let key = self.random.below(KEYS).to_be_bytes().to_vec();
            if self.random.chance(0.3) {
                after.remove(&key);
                batch.delete(Table::Data, key);
            } else if let Some(row) = after.get_mut(&key).filter(|_| engine.has_value_log() && self.random.chance(0.15))
            {
                const LOCK: &[u8] = b"lock";
                if row.starts_with(LOCK) {
                    *row = row.slice(LOCK.len()..);
                    batch.put_skipping_unchanged_value(&key, row.clone());
                } else {
                    *row = [LOCK, row].concat().into();
                    let put =
                        if key[7].is_multiple_of(2) { Batch::update_row_header } else { Batch::put_long_lived_header };
                    put(&mut batch, &key, row.clone(), row.len() - LOCK.len());
                }
            } else {
                // The first byte decides whether the row appears in the row metadata index.
                let byte = self.random.below(512).saturating_sub(256) as u8;
                let bytes_max = if self.may_raise && self.random.chance(0.3) { 40 } else { self.value_bytes_max };
                let mut value = vec![byte; self.random.below(bytes_max) as usize];
                if engine.has_value_log() && self.random.chance(0.1) {
                    // Start the value with the same bytes as a pointer into the value log.
                    value.splice(..0, [0xff, 0]);
                }
                let value = if self.random.chance(0.2) { self.quote(value, &mut batch) } else { value.into() };
                match after.insert(key.clone(), value.clone()) {
                    Some(_) => batch.put(Table::Data, key, value),
                    None => batch.put_new(Table::Data, &key, value),
                }
            }
        }
        (batch, after)
    }

    /// Returns a row that ends with part of the last Raft log entry. Sometimes first writes a new entry, as long as
    /// `value`.
    fn quote(&mut self, mut value: Vec<u8>, batch: &mut Batch) -> Bytes {
        const ENTRY: [u8; 16] = [1; 16];
        if self.random.chance(0.3) {
            value.iter_mut().step_by(5).for_each(|byte| *byte = self.random.below(256) as u8);
            self.entry = value.into();
            batch.put(Table::Log, ENTRY.into(), self.entry.clone());
        }
        let behind = self.entry.len().min(self.random.below(100) as usize);
        batch.set_source_raft_entry(ENTRY, self.random.below(behind as u64 + 1) as usize);
        [b"head", &self.entry[..self.entry.len() - behind]].concat().into()
    }

    /// Checks that the rows are one of the allowed states. From here on, only that state is allowed.
    fn check(&mut self, engine: &Engine) {
        let found = rows(engine).expect("an open engine can be read");
        engine.assert_bookkeeping_matches_files().expect("an open engine can be read");
        let states = std::mem::take(&mut self.states);
        let kept = states.iter().rposition(|state| *state == found);
        let kept = kept.expect("the rows match none of the allowed states");
        let mut lost = (states.len() - 1 - kept) as u64;
        if std::mem::take(&mut self.is_undecided) {
            let is_there = lost == 0;
            self.decided = (self.decided.0 + u64::from(!is_there), self.decided.1 + u64::from(is_there));
            lost = lost.saturating_sub(1);
        }
        self.lost += lost;
        self.states = vec![found];
    }
}

/// Runs one step of a flush. After the last step, checks the engine's bookkeeping against its files.
fn flush_and_audit(engine: &Engine) -> Result<(), EngineError> {
    let was_due = engine.must_flush();
    let has_more = engine.flush()?;
    if was_due && !has_more { engine.assert_bookkeeping_matches_files() } else { Ok(()) }
}

/// Returns the path of the engine's file.
pub fn path() -> PathBuf {
    Path::new(FOLDER).join("store.redb")
}

/// Creates a disk that contains the directory [`FOLDER`].
pub fn powered(seed: u64, trace: Trace) -> SimDisk {
    let disk = SimDisk::new(seed, 0, trace);
    disk.mount().create_dir(Path::new(FOLDER)).expect("a new disk works");
    disk
}

/// Returns all rows of the table `data`.
pub fn rows(engine: &Engine) -> Result<Rows, EngineError> {
    engine.view().scan(Table::Data, &[], &[])?.collect()
}

/// The disk space that redb's file occupied before and after it was shrunk.
#[derive(Debug)]
pub struct Compaction {
    /// Bytes before.
    pub before: u64,
    /// Bytes after.
    pub after: u64,
}

/// Opens the engine, and reclaims as much disk space as possible.
pub fn open_and_shrink(disk: &SimDisk, sizes: &EngineOptions) -> Result<(Engine, Compaction), EngineError> {
    let mount = disk.mount();
    let occupied =
        || mount.open(&path()).and_then(|file| file.allocated_bytes()).map_err(|e| EngineError::Disk(e.to_string()));
    let (engine, before) = (Engine::open_with(&mount, &path(), sizes)?, occupied()?);
    let mut shrinking = ShrinkJob::new(LiveDataSize::default(), 1, 0, 0.75);
    while !shrinking.is_done() {
        while engine.flush()? {}
        shrinking = engine.shrink(&mount, &path(), shrinking)?;
    }
    Ok((engine, Compaction { before, after: occupied()? }))
}
