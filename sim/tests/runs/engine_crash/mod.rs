//! Tests the engine under power cuts, disk errors and kills: the [seeds](matrixkv_sim::search::engine) that a hunt runs, and
//! cases that those seeds miss.

mod migration;
mod repair;
mod space;

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineError, EngineOptions, Table},
    planted::{Bug, plant},
};
use matrixkv_sim::{
    bugs::{Finder, found_by},
    env::{SimDisk, Trace, run_seed},
    search::engine::{Rows, Victim, open_and_shrink, path, powered, rows},
};

use crate::engines::{commit, kill, open, power_cycle, put};

const SEEDS: u64 = 20;
const KILLS: u64 = 180;

fn run(seed: u64, bug: Option<Bug>) -> (Victim, u64) {
    run_seed(seed, move || async move {
        plant(bug);
        let trace = Trace::new();
        let mut victim = Victim::new(seed, trace.clone());
        victim.run(KILLS);
        (victim, trace.hash())
    })
}

/// Seen to fail when a failed sync is retried and the retry's success is trusted, and when the WAL is reset before a
/// checkpoint is durable.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_commit_is_atomic_and_durable() {
    let victims = std::thread::scope(|scope| {
        let runs: Vec<_> = (0..SEEDS).map(|seed| scope.spawn(move || run(seed, None).0)).collect();
        runs.into_iter().map(|run| run.join().expect("the seed passes")).collect::<Vec<_>>()
    });
    // Check that the interesting cases occurred. Otherwise the test would prove nothing.
    let total = |count: fn(&Victim) -> u64| victims.iter().map(count).sum::<u64>();
    assert!(total(|victim| victim.decided.0) > 50, "too few failed commits were absent");
    assert!(total(|victim| victim.decided.1) > 50, "too few failed commits were present");
    assert!(total(|victim| victim.failed_opens) > 50, "too few starts were interrupted");
    assert!(total(|victim| victim.lost) > 50, "too few commits were lost");
    assert!(total(|victim| victim.disk.counters().bytes_lost) > 100_000, "too few bytes were lost");
}

/// Shows that these seeds detect a faulty flush, after which a crash loses rows or resurrects deleted ones.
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

/// Fails disk operation number `operation` of a commit, and restarts the engine. Returns whether the rows visible after
/// that restart survive a power cut.
fn keeps_rows_after_an_error(seed: u64, operation: u64) -> bool {
    run_seed(seed, move || async move {
        let disk = powered(seed, Trace::new());
        let engine = open(&disk).unwrap();
        disk.arm_error(operation);
        assert!(put(&engine, Table::Data, "key", vec![1; 20_000]).is_err());
        disk.revive();
        let engine = open(&disk).unwrap();
        let shown = rows(&engine).unwrap();
        power_cycle(&disk, engine);
        open(&disk).and_then(|engine| rows(&engine)).is_ok_and(|found| found == shown)
    })
}

#[test]
fn a_record_whose_sync_has_failed_is_written_again() {
    for seed in 0..SEEDS {
        assert!((1..=3).all(|nth| keeps_rows_after_an_error(seed, nth)), "seed {seed}");
    }
}

/// Kills the engine while it flushes new rows, deletes those rows, and returns how many remain. With `restarts`, the
/// deletions are also replayed from the WAL.
fn left_after_interrupted_flush(restarts: bool) -> usize {
    run_seed(1, move || async move {
        let disk = powered(1, Trace::new());
        let open = || open(&disk).unwrap();
        let commit = |engine: &Engine, change: fn(&mut Batch, [u8; 16])| {
            let mut batch = Batch::new(engine.view());
            (0..400u128).for_each(|index| change(&mut batch, index.to_be_bytes()));
            engine.commit(batch).unwrap();
        };
        let engine = open();
        engine.upgrade_format(&disk.mount(), &path()).unwrap();
        commit(&engine, |batch, key| batch.put_new(Table::Log, &key, vec![7; 1000].into()));
        engine.close_wal_segment().unwrap();
        assert!(engine.flush().unwrap(), "the flush has more parts");
        kill(&disk, engine);
        let mut engine = open();
        commit(&engine, |batch, key| batch.delete(Table::Log, key.into()));
        if restarts {
            kill(&disk, engine);
            engine = open();
        }
        engine.view().scan(Table::Log, &[], &[]).unwrap().count()
    })
}

/// Random seeds miss this case: the interrupted flush must cover the WAL's last batches, and its first part must
/// contain the row.
#[test]
fn a_row_that_an_interrupted_flush_has_written_can_be_removed() {
    for restarts in [false, true] {
        assert_eq!(left_after_interrupted_flush(restarts), 0);
    }
}

/// Calls `case` with a new disk and the number of the disk operation that it must fail, counting up from 1 until `case`
/// returns that the fault was never reached. Repeats that for each seed, and returns how many faults were reached.
fn fail_each_operation(seeds: u64, mut case: impl FnMut(&SimDisk, u64) -> bool) -> usize {
    let mut faults = 0;
    for seed in 0..seeds {
        println!("seed {seed}, after {faults} faults");
        faults += (1_u64..).take_while(|&nth| case(&powered((seed << 32) | nth, Trace::new()), nth)).count();
    }
    faults
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_engine_that_died_while_it_made_its_file_opens_again() {
    let cuts = fail_each_operation(8, |disk, operation| {
        disk.arm_crash(operation);
        let engine = open(disk);
        let is_cut = disk.crashed();
        assert_eq!(engine.is_err(), is_cut, "it opened without the operation that failed");
        power_cycle(disk, engine);
        let engine = open(disk).expect("it opens whatever is left");
        assert_eq!(rows(&engine).expect("it can be read"), Rows::new());
        is_cut
    });
    assert!(cuts > 8 * 9, "{cuts} cuts");
}

/// Creates a file of about two megabytes that is mostly free space, and returns its rows.
fn mostly_free(disk: &SimDisk) -> Rows {
    let engine = open(disk).expect("no fault is armed");
    commit(&engine, Table::Data, (0..500).map(u64::to_be_bytes), Some(&[7; 3_000]));
    commit(&engine, Table::Data, (0..470).map(u64::to_be_bytes), None);
    rows(&engine).expect("it can be read")
}

/// Opens and compacts the file with a power cut during `operation`, and asserts that the rows `before` survive. Returns
/// whether the compaction finished before the power cut.
fn cut_inside_a_compaction(disk: &SimDisk, operation: u64, before: &Rows) -> bool {
    disk.arm_crash(operation);
    let opened = open_and_shrink(disk, &EngineOptions::default());
    if let Ok((engine, compaction)) = &opened {
        assert!(compaction.after < compaction.before / 2, "{compaction:?}");
        assert_eq!(rows(engine).expect("it can be read"), *before);
    }
    let done = opened.is_ok();
    power_cycle(disk, opened);
    // The file that the power cut left opens, holds every row, and can be compacted.
    let (engine, _) = open_and_shrink(disk, &EngineOptions::default()).expect("it opens whatever is left");
    assert_eq!(rows(&engine).expect("it can be read"), *before, "after a cut at operation {operation}");
    done
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_power_cut_inside_a_compaction_loses_nothing() {
    let mut lost = 0;
    let cuts = fail_each_operation(8, |disk, operation| {
        let before = mostly_free(disk);
        let done = cut_inside_a_compaction(disk, operation, &before);
        lost += disk.counters().bytes_lost;
        !done
    });
    assert!(cuts > 8 * 40 && lost > 1_000_000, "{cuts} cuts, {lost} bytes lost");
}

/// Commits batches so large that every second one triggers a checkpoint. Stops at the first disk error.
fn commit_much(engine: &Engine) -> Result<(), EngineError> {
    (0..6).try_for_each(|byte| put(engine, Table::Data, [byte % 2], vec![byte; 600 << 10]))
}

/// A disk error terminates the process but leaves the page cache intact, so the next process reads data that never
/// reached the disk. Its commits must survive a later power cut. Seen to fail when startup trusts a compaction's rename
/// that was never synced.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_power_cut_after_an_error_and_a_restart_loses_nothing() {
    let errors = fail_each_operation(4, |disk, operation| {
        mostly_free(disk);
        disk.arm_error(operation);
        let engine = open_and_shrink(disk, &EngineOptions::default());
        // redb does not report errors that it meets while it closes its file.
        drop(engine.and_then(|(engine, _)| commit_much(&engine)));
        let erred = disk.failed();
        disk.revive();
        let engine = open(disk).expect("the disk errs once");
        commit_much(&engine).expect("the disk errs once");
        let expected = rows(&engine).expect("it can be read");
        power_cycle(disk, engine);
        let found = open(disk).and_then(|engine| rows(&engine));
        assert!(found.is_ok_and(|found| found == expected), "an error at operation {operation}");
        erred
    });
    assert!(errors > 4 * 100, "{errors} errors");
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

/// If the WAL has a synced record, a restarted engine appends after it without a checkpoint.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn records_of_incarnations_that_resume_alike_do_not_mix() {
    begin_alike(true);
}

fn begin_alike(has_synced_record: bool) {
    let mut lost_the_first = 0;
    for seed in 0..400 {
        let disk = powered(seed, Trace::new());
        let open = || open(&disk).expect("no fault is armed");

        let engine = open();
        if has_synced_record {
            put(&engine, Table::Data, "synced", "1").expect("no fault is armed");
        }
        let synced = rows(&engine).expect("it can be read");
        // Longer than a sector, so that a power cut may lose the start of this record and keep the next records.
        let alike = Bytes::from(vec![7; 700]);
        commit_unsynced(&engine, "alike", &alike);
        (0..4).for_each(|n| commit_unsynced(&engine, "of the first life", &Bytes::from(vec![n; 10])));
        power_cycle(&disk, engine);
        let engine = open();
        let mut expected = rows(&engine).expect("it can be read");
        lost_the_first += u64::from(expected == synced);
        commit_unsynced(&engine, "alike", &alike);
        expected.insert("alike".into(), alike);
        kill(&disk, engine);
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
            let checkpoint_on_open = nth % 2 == 1;
            let segment_rows = if checkpoint_on_open { 2 } else { EngineOptions::default().rows_per_flush_max };
            victim.sizes = EngineOptions { checkpoint_on_open, rows_per_flush_max: segment_rows, ..victim.sizes };
            victim.run_incarnation();
        }
        assert!(victim.failed_opens > 0, "no start was interrupted");
    }
}
