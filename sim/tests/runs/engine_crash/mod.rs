//! The engine on a disk that loses power inside any of its operations, fails, or outlives a killed process.
//!
//! Whenever it opens again,
//! - a batch whose commit returned Ok is there, unless it skipped the sync and no synced batch followed it;
//! - a prefix of the unsynced batches survives (a batch whose commit failed counts as the last of them), and no batch
//!   survives in part;
//! - rows that were visible after a recovery survive every later crash, since the node acts on them;
//! - opening succeeds, even after a crash during the creation of the file or during recovery.

mod migration;
mod repair;
mod space;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineError, Live, Shrinking, Sizes, Table},
    env::{Disk, File},
    planted::{Bug, plant},
    types::Rng,
};
use matrixkv_sim::{
    bugs::{Finder, found_by},
    env::{SimDisk, Trace, run_seed},
};

const FOLDER: &str = "/data";
const SEEDS: u64 = 20;
const KILLS: u64 = 180;

/// Small enough that keys are written over and removed all the time.
const KEYS: u64 = 60;

/// Small values are still in the journal at the crash; a few large ones force a checkpoint.
const VALUE_BYTES_MAX: [u64; 2] = [3_000, 60_000];

/// From a segment that holds a few batches to one that holds all batches of an incarnation.
const SEGMENT_BYTES: [usize; 3] = [32 << 10, 256 << 10, 1 << 20];

/// Crashes come in the middle of opening as well as many commits later.
const OPERATIONS_MAX: u64 = 90;

type Rows = BTreeMap<Vec<u8>, Bytes>;

/// How a process dies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum KillKind {
    /// The power fails inside a disk operation.
    Power,
    /// The first disk error ends the process; the page cache survives.
    Error,
    /// Between two commits, killed; then the power goes.
    Kill,
}

/// An engine that is killed again and again, and what it must hold.
struct Victim {
    disk: SimDisk,
    random: Rng,
    value_bytes_max: u64,
    sizes: Sizes,
    /// The states that it may have: the durable one, and that after each batch since.
    states: Vec<Rows>,
    /// Whether the commit of the last batch failed, so that the batch may or may not be there.
    is_undecided: bool,
    kills: BTreeMap<KillKind, u64>,
    /// How undecided batches ended: absent, there.
    decided: (u64, u64),
    /// Unsynced commits that were lost.
    lost: u64,
    failed_opens: u64,
    compacted: u64,
    /// Whether it raises the file to formats 12 and 13 at some time.
    may_raise: bool,
    /// The last entry of the log. A crash may have lost it.
    entry: Bytes,
}

impl Victim {
    fn new(seed: u64, trace: Trace) -> Self {
        Victim {
            disk: powered(seed, trace),
            random: Rng::new(seed),
            value_bytes_max: VALUE_BYTES_MAX[seed as usize % VALUE_BYTES_MAX.len()],
            sizes: Sizes { segment_bytes: SEGMENT_BYTES[seed as usize / 2 % SEGMENT_BYTES.len()], ..Sizes::default() },
            states: vec![Rows::new()],
            is_undecided: false,
            kills: BTreeMap::new(),
            decided: (0, 0),
            lost: 0,
            failed_opens: 0,
            compacted: 0,
            may_raise: !seed.is_multiple_of(3),
            entry: Bytes::new(),
        }
    }

    /// One incarnation: opens the engine, checks its rows, and commits until it is killed.
    fn run_incarnation(&mut self) {
        let kill_kind = [KillKind::Power, KillKind::Power, KillKind::Power, KillKind::Error, KillKind::Kill]
            [self.random.below(5) as usize];
        let is_long = self.may_raise && self.random.chance(0.1);
        let operation = self.random.between(1, if is_long { 10 * OPERATIONS_MAX } else { OPERATIONS_MAX });
        match kill_kind {
            KillKind::Power => self.disk.arm_crash(operation),
            KillKind::Error => self.disk.arm_error(operation),
            KillKind::Kill => {}
        }
        // Often through a compaction, which is a good place to die in.
        let engine = if self.random.chance(0.4) {
            open_and_shrink(&self.disk, &self.sizes).map(|(engine, done)| {
                self.compacted += u64::from(done.after < done.before);
                engine
            })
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
        *self.kills.entry(kill_kind).or_default() += 1;
        if kill_kind == KillKind::Error && self.random.chance(0.5) {
            // A clean shutdown, with whatever redb writes then.
            drop(engine);
            self.disk.fence();
            self.disk.power_loss();
        } else {
            // The fence comes first: a clean shutdown, which redb writes when dropped, would be too kind.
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
        let mut held = (engine.view(), self.states.last().expect("there is one").clone());
        let mut shrinking = None;
        for _ in 0..commits {
            // Now and then there is no time for a flush between two commits.
            let parts = if self.random.chance(0.3) { 0 } else { self.random.below(12) };
            let ends_segment = self.random.chance(0.1);
            if ends_segment && engine.end_segment().is_err()
                || (0..parts).any(|_| engine.flush().is_err())
                || self.upkeep(engine, &mut shrinking).is_err()
            {
                assert!(self.has_met_fault(), "a flush failed without a fault");
                let (next, _) = self.batch(engine);
                assert!(engine.commit(next).is_err(), "a commit succeeded after a failed flush");
                return;
            }
            if self.random.chance(0.2) {
                match held.0.scan(Table::Data, &[], &[]).and_then(Iterator::collect::<Result<Rows, _>>) {
                    Ok(found) => assert!(found == held.1, "a view has changed"),
                    Err(error) => assert!(self.has_met_fault(), "a view cannot be read: {error}"),
                }
                held = (engine.view(), self.states.last().expect("there is one").clone());
            }
            let (mut batch, after) = self.batch(engine);
            let may_be_lost = self.random.chance(0.3);
            if may_be_lost {
                batch.skip_sync();
            }
            let must_sync = !may_be_lost;
            let (committed, is_durable) = match if self.random.chance(0.5) { engine.stage(batch) } else { Err(batch) } {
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
                    // A flush that was under way may go on.
                    let _ = (0..12).try_for_each(|_| engine.flush().map(drop));
                    let (next, _) = self.batch(engine);
                    assert!(engine.commit(next).is_err(), "a commit succeeded after a failed commit");
                    return;
                }
            }
        }
        // redb swallows an error that it meets while it closes a new file; the sync that follows has made the file
        // durable all the same.
        assert!(kill_kind != KillKind::Power || !self.disk.crashed(), "it commits without power");
    }

    fn has_met_fault(&self) -> bool {
        self.disk.crashed() || self.disk.failed()
    }

    /// Now and then it raises the format, or gives space back between the commits.
    fn upkeep(&mut self, engine: &Engine, shrinking: &mut Option<Shrinking>) -> Result<(), EngineError> {
        let disk = self.disk.mount();
        if self.may_raise && self.random.chance(0.02) {
            match engine.is_format_raised() {
                false => engine.raise_format(&disk, &path())?,
                true => engine.allow_heads(&disk, &path())?,
            }
        }
        if shrinking.is_none_or(|last| last.is_done()) {
            *shrinking = self.random.chance(0.2).then(|| Shrinking::new(Live::default(), 1, 0, 0.75));
        }
        for _ in 0..self.random.below(10) {
            *shrinking = shrinking.map(|shrinking| engine.shrink(&disk, &path(), shrinking)).transpose()?;
            // A copy of the file has few parts, and flushes shall come between them.
            if disk.list(Path::new(FOLDER)).is_ok_and(|names| names.iter().any(|name| name.ends_with(".new"))) {
                engine.end_segment()?;
                break;
            }
        }
        engine.release()
    }

    /// A batch, and the rows after it.
    fn batch(&mut self, engine: &Engine) -> (Batch, Rows) {
        let mut batch = Batch::new(engine.view());
        let mut after = self.states.last().expect("there is one").clone();
        for _ in 0..self.random.between(1, 12) {
            let key = self.random.below(KEYS).to_be_bytes().to_vec();
            if self.random.chance(0.3) {
                after.remove(&key);
                batch.delete(Table::Data, key);
            } else if let Some(row) = after.get_mut(&key).filter(|_| engine.allows_heads() && self.random.chance(0.15))
            {
                const LOCK: &[u8] = b"lock";
                if row.starts_with(LOCK) {
                    *row = row.slice(LOCK.len()..);
                    batch.put_back(&key, row.clone());
                } else {
                    *row = [LOCK, row].concat().into();
                    batch.put_head(&key, row.clone(), row.len() - LOCK.len());
                }
            } else {
                let byte = self.random.below(256) as u8;
                let bytes_max = if self.may_raise && self.random.chance(0.3) { 40 } else { self.value_bytes_max };
                let mut value = vec![byte; self.random.below(bytes_max) as usize];
                if engine.is_format_raised() && self.random.chance(0.1) {
                    // The beginning of a place of a long value.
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

    /// A row that ends in a part of an entry. Now and then that is a new one, of the length of `value`.
    fn quote(&mut self, mut value: Vec<u8>, batch: &mut Batch) -> Bytes {
        const ENTRY: [u8; 16] = [1; 16];
        if self.random.chance(0.3) {
            value.iter_mut().step_by(5).for_each(|byte| *byte = self.random.below(256) as u8);
            self.entry = value.into();
            batch.put(Table::Log, ENTRY.into(), self.entry.clone());
        }
        let behind = self.entry.len().min(self.random.below(100) as usize);
        batch.applies(ENTRY, self.random.below(behind as u64 + 1) as usize);
        [b"head", &self.entry[..self.entry.len() - behind]].concat().into()
    }

    /// Checks that the rows are one of the allowed states. From here on, only that state is allowed.
    fn check(&mut self, engine: &Engine) {
        let found = rows(engine).expect("an open engine can be read");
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

fn path() -> PathBuf {
    Path::new(FOLDER).join("store.redb")
}

fn powered(seed: u64, trace: Trace) -> SimDisk {
    let disk = SimDisk::new(seed, 0, trace);
    disk.mount().create_dir(Path::new(FOLDER)).expect("a new disk works");
    disk
}

fn rows(engine: &Engine) -> Result<Rows, EngineError> {
    engine.view().scan(Table::Data, &[], &[])?.collect()
}

fn run(seed: u64, bug: Option<Bug>) -> (Victim, u64) {
    run_seed(seed, move || async move {
        plant(bug);
        let trace = Trace::new();
        let mut victim = Victim::new(seed, trace.clone());
        (0..KILLS).for_each(|_| victim.run_incarnation());
        let engine = Engine::open(&victim.disk.mount(), &path()).expect("the last incarnation has no fault");
        victim.check(&engine);
        (victim, trace.hash())
    })
}

/// Seen to fail when a sync that failed is tried again and believed, and when the journal begins anew before a
/// checkpoint is durable.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_commit_is_atomic_and_durable() {
    let (mut kills, mut decided, mut failed_opens, mut lost) = (BTreeMap::new(), (0, 0), 0, (0, 0));
    let mut compacted = 0;
    let victims = std::thread::scope(|scope| {
        let runs: Vec<_> = (0..SEEDS).map(|seed| scope.spawn(move || run(seed, None).0)).collect();
        runs.into_iter().map(|run| run.join().expect("the seed passes")).collect::<Vec<_>>()
    });
    for victim in victims {
        for (kill_kind, count) in victim.kills {
            *kills.entry(kill_kind).or_insert(0) += count;
        }
        decided = (decided.0 + victim.decided.0, decided.1 + victim.decided.1);
        failed_opens += victim.failed_opens;
        compacted += victim.compacted;
        lost = (lost.0 + victim.lost, lost.1 + victim.disk.counters().bytes_lost);
    }
    println!(
        "{kills:?}; absent, there: {decided:?}; died while opening: {failed_opens}; commits, bytes lost: {lost:?}"
    );
    println!("{compacted} compactions were survived");
    // Without these the test would have proved nothing.
    assert!(decided.0 > 50 && decided.1 > 50 && failed_opens > 50 && lost.0 > 50 && lost.1 > 100_000);
}

/// Each rule of the flush is needed: without it rows are missing after a crash, or deleted rows are back.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_bug_in_the_flush_is_found() {
    for bug in found_by(Finder::EngineCrashes) {
        let breaks = |seed: &u64| std::panic::catch_unwind(|| run(*seed, Some(bug))).is_err();
        let found = (0..SEEDS).find(breaks);
        println!("{}: seed {found:?}", bug.name());
        assert!(found.is_some(), "no seed finds {}", bug.name());
    }
}

/// Whether the rows of a start outlast a power cut, where this operation of the commit before has failed.
fn keeps_rows_after_an_error(seed: u64, operation: u64, bug: Option<Bug>) -> bool {
    run_seed(seed, move || async move {
        plant(bug);
        let disk = powered(seed, Trace::new());
        let engine = Engine::open(&disk.mount(), &path()).unwrap();
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Data, b"key".into(), vec![1; 20_000].into());
        disk.arm_error(operation);
        assert!(engine.commit(batch).is_err());
        disk.revive();
        let engine = Engine::open(&disk.mount(), &path()).unwrap();
        let shown = rows(&engine).unwrap();
        disk.fence();
        disk.power_loss();
        disk.revive();
        Engine::open(&disk.mount(), &path()).and_then(|engine| rows(&engine)).is_ok_and(|found| found == shown)
    })
}

#[test]
fn a_record_whose_sync_has_failed_is_written_again() {
    let keeps_all = |bug| (0..SEEDS).all(|seed| (1..=3).all(|nth| keeps_rows_after_an_error(seed, nth, bug)));
    assert_eq!([None, Some(Bug::TrustPageCache)].map(keeps_all), [true, false]);
}

/// The rows that are left when new ones are removed after a kill in the middle of their flush. With `restarts` the
/// removals are read from the journal, too.
fn left_after_interrupted_flush(restarts: bool, bug: Option<Bug>) -> usize {
    run_seed(1, move || async move {
        plant(bug);
        let disk = powered(1, Trace::new());
        let open = || Engine::open(&disk.mount(), &path()).unwrap();
        let restart = |engine: Engine| {
            disk.fence();
            drop(engine);
            disk.revive();
            open()
        };
        let commit = |engine: &Engine, change: fn(&mut Batch, [u8; 16])| {
            let mut batch = Batch::new(engine.view());
            (0..400u128).for_each(|index| change(&mut batch, index.to_be_bytes()));
            engine.commit(batch).unwrap();
        };
        let engine = open();
        engine.raise_format(&disk.mount(), &path()).unwrap();
        commit(&engine, |batch, key| batch.put_new(Table::Log, &key, vec![7; 1000].into()));
        engine.end_segment().unwrap();
        assert!(engine.flush().unwrap(), "the flush has more parts");
        let engine = restart(engine);
        commit(&engine, |batch, key| batch.delete(Table::Log, key.into()));
        let engine = if restarts { restart(engine) } else { engine };
        engine.view().scan(Table::Log, &[], &[]).unwrap().count()
    })
}

/// Seeds miss this: the flush must be of the journal's last batches, and its first part must have the row.
#[test]
fn a_row_that_an_interrupted_flush_has_written_can_be_removed() {
    for restarts in [false, true] {
        assert_eq!(left_after_interrupted_flush(restarts, None), 0);
        assert!(left_after_interrupted_flush(restarts, Some(Bug::NewAfterStart)) > 0);
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_engine_that_died_while_it_made_its_file_opens_again() {
    let mut created = 0;
    for seed in 0..8 {
        for operation in 1.. {
            let disk = powered(seed << 32 | operation, Trace::new());
            disk.arm_crash(operation);
            let engine = Engine::open(&disk.mount(), &path());
            let done = engine.is_ok();
            assert_eq!(done, !disk.crashed(), "it opened without the operation that failed");
            disk.fence();
            drop(engine);
            disk.power_loss();
            disk.revive();
            let engine = Engine::open(&disk.mount(), &path()).expect("it opens whatever is left");
            assert_eq!(rows(&engine).expect("it can be read"), Rows::new());
            created += 1;
            if done {
                break;
            }
        }
    }
    println!("{created} creations");
    assert!(created > 8 * 10);
}

/// A file of about two megabytes that is mostly free, and its rows.
fn mostly_free(disk: &SimDisk) -> Rows {
    let engine = Engine::open(&disk.mount(), &path()).expect("no fault is armed");
    let change = |keys: std::ops::Range<u64>, value: Option<&Bytes>| {
        let mut batch = Batch::new(engine.view());
        for key in keys.map(|key| key.to_be_bytes().to_vec()) {
            match value {
                Some(value) => batch.put(Table::Data, key, value.clone()),
                None => batch.delete(Table::Data, key),
            }
        }
        engine.commit(batch).expect("no fault is armed");
    };
    change(0..500, Some(&Bytes::from(vec![7; 3_000])));
    change(0..470, None);
    rows(&engine).expect("it can be read")
}

/// The bytes that redb's file has occupied before a shrinking, and after it.
#[derive(Debug)]
struct Compaction {
    before: u64,
    after: u64,
}

/// Opens the file, and gives all the space back that it can.
fn open_and_shrink(disk: &SimDisk, sizes: &Sizes) -> Result<(Engine, Compaction), EngineError> {
    let mount = disk.mount();
    let occupied =
        || mount.open(&path()).and_then(|file| file.occupied()).map_err(|e| EngineError::Disk(e.to_string()));
    let (engine, before) = (Engine::open_with(&mount, &path(), sizes)?, occupied()?);
    let mut shrinking = Shrinking::new(Live::default(), 1, 0, 0.75);
    while !shrinking.is_done() {
        while engine.flush()? {}
        shrinking = engine.shrink(&mount, &path(), shrinking)?;
    }
    Ok((engine, Compaction { before, after: occupied()? }))
}

/// Opens the file through a compaction with the power cut inside `operation`, then looks at what is left of `before`.
/// Returns whether the compaction finished before the power went.
fn cut_inside_a_compaction(disk: &SimDisk, operation: u64, before: &Rows) -> bool {
    disk.arm_crash(operation);
    let opened = open_and_shrink(disk, &Sizes::default());
    if let Ok((engine, compaction)) = &opened {
        assert!(compaction.after < compaction.before / 2, "{compaction:?}");
        assert_eq!(rows(engine).expect("it can be read"), *before);
    }
    let done = opened.is_ok();
    disk.fence();
    drop(opened);
    disk.power_loss();
    disk.revive();
    // The file that the power cut left opens, holds every row, and can be compacted.
    let (engine, _) = open_and_shrink(disk, &Sizes::default()).expect("it opens whatever is left");
    assert_eq!(rows(&engine).expect("it can be read"), *before, "after a cut at operation {operation}");
    done
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_power_cut_inside_a_compaction_loses_nothing() {
    let (mut cuts, mut lost) = (0, 0);
    for seed in 0..8 {
        for operation in 1.. {
            let disk = powered(seed << 32 | operation, Trace::new());
            let before = mostly_free(&disk);
            let done = cut_inside_a_compaction(&disk, operation, &before);
            lost += disk.counters().bytes_lost;
            if done {
                break;
            }
            cuts += 1;
        }
    }
    println!("{cuts} cuts, {lost} bytes lost");
    assert!(cuts > 8 * 40 && lost > 1_000_000);
}

/// Commits so much that each second batch makes a checkpoint, until the disk errs.
fn commit_much(engine: &Engine) -> Result<(), EngineError> {
    (0..6).try_for_each(|byte| {
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Data, vec![byte % 2], Bytes::from(vec![byte; 600 << 10]));
        engine.commit(batch)
    })
}

/// A disk error ends the process but leaves the page cache, so the next process reads data that never reached the disk.
/// Its commits must survive a later power cut. Seen to fail when a start trusts a compaction's rename that was never
/// synced.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_power_cut_after_an_error_and_a_restart_loses_nothing() {
    let mut errors = 0;
    for seed in 0..4 {
        for operation in 1.. {
            let disk = powered(seed << 32 | operation, Trace::new());
            mostly_free(&disk);
            disk.arm_error(operation);
            let engine = open_and_shrink(&disk, &Sizes::default());
            // redb does not report errors that it meets while it closes its file.
            drop(engine.and_then(|(engine, _)| commit_much(&engine)));
            let erred = disk.failed();
            disk.revive();
            let engine = Engine::open(&disk.mount(), &path()).expect("the disk errs once");
            commit_much(&engine).expect("the disk errs once");
            let expected = rows(&engine).expect("it can be read");
            disk.fence();
            drop(engine);
            disk.power_loss();
            disk.revive();
            let found = Engine::open(&disk.mount(), &path()).and_then(|engine| rows(&engine));
            assert!(found.is_ok_and(|found| found == expected), "seed {seed}: an error at operation {operation}");
            if !erred {
                break;
            }
            errors += 1;
        }
    }
    println!("{errors} errors");
    assert!(errors > 4 * 100);
}

/// Commits one row without a sync.
fn commit_unsynced(engine: &Engine, key: &str, value: &Bytes) {
    let mut batch = Batch::new(engine.view());
    batch.put(Table::Data, key.into(), value.clone());
    batch.skip_sync();
    engine.commit(batch).expect("no fault is armed");
}

/// Seen to fail when an incarnation begins with the same record number and checksum seed as the previous one.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn records_of_incarnations_that_begin_alike_do_not_mix() {
    begin_alike(false);
}

/// With a synced record in the journal, a start goes on behind it, without a checkpoint.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn records_of_incarnations_that_resume_alike_do_not_mix() {
    begin_alike(true);
}

fn begin_alike(has_synced_record: bool) {
    let mut lost_the_first = 0;
    for seed in 0..400 {
        let disk = powered(seed, Trace::new());
        let open = || Engine::open(&disk.mount(), &path()).expect("no fault is armed");
        let die = |engine: Engine| {
            disk.fence();
            drop(engine);
        };
        let engine = open();
        if has_synced_record {
            let mut batch = Batch::new(engine.view());
            batch.put(Table::Data, "synced".into(), Bytes::from_static(b"1"));
            engine.commit(batch).expect("no fault is armed");
        }
        let synced = rows(&engine).expect("it can be read");
        // Longer than a sector, so that a power cut may lose the start of this record and keep the next records.
        let alike = Bytes::from(vec![7; 700]);
        commit_unsynced(&engine, "alike", &alike);
        (0..4).for_each(|n| commit_unsynced(&engine, "of the first life", &Bytes::from(vec![n; 10])));
        die(engine);
        disk.power_loss();
        disk.revive();
        let engine = open();
        let mut expected = rows(&engine).expect("it can be read");
        lost_the_first += u64::from(expected == synced);
        commit_unsynced(&engine, "alike", &alike);
        expected.insert("alike".into(), alike);
        die(engine);
        disk.revive();
        assert!(
            rows(&open()).expect("it can be read") == expected,
            "seed {seed}: rows of the first incarnation are back"
        );
    }
    println!("{lost_the_first} times the first incarnation left nothing");
    assert!(lost_the_first > 100);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn the_same_seed_gives_the_same_crashes() {
    assert_eq!(run(1, None).1, run(1, None).1);
    assert_ne!(run(1, None).1, run(2, None).1);
}

#[test]
fn starts_that_are_short_of_space_lose_nothing() {
    for seed in [2, 4] {
        let mut victim = Victim::new(seed, Trace::new());
        for nth in 0..KILLS / 2 {
            let must_checkpoint = nth % 2 == 1;
            let segment_rows = if must_checkpoint { 2 } else { Sizes::default().segment_rows };
            victim.sizes = Sizes { must_checkpoint, segment_rows, ..victim.sizes };
            victim.run_incarnation();
        }
        assert!(victim.failed_opens > 0, "no start was interrupted");
    }
}
