//! Measures the write and space amplification of an engine in format 12, on a simulated disk.

use std::path::Path;

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineOptions, LiveDataSize, ShrinkJob, Table},
    env::Disk,
    types::Rng,
};
use matrixkv_sim::env::{SimDisk, Trace, run_seed};

use super::{path, powered, rows};
use crate::engines::{open, open_upgraded, put};

const VALUES: &str = "/data/store.values";

/// Opens an engine with the proportions of a 512 MB node, scaled down to a sixteenth.
fn raised(disk: &SimDisk) -> Engine {
    let sizes = EngineOptions { cache_bytes: 8 << 20, wal_segment_bytes: 1 << 20, ..EngineOptions::default() };
    open_upgraded(disk, &sizes)
}

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:011}").into()
}

/// Writes values of length `bytes` to `keys`, or deletes them, in batches of a hundred keys.
fn change(engine: &Engine, keys: impl Iterator<Item = u64>, bytes: Option<usize>) {
    commit(engine, keys, bytes, || while engine.flush().unwrap() {});
}

fn commit(engine: &Engine, keys: impl Iterator<Item = u64>, bytes: Option<usize>, after_each: impl Fn()) {
    for keys in keys.collect::<Vec<_>>().chunks(100) {
        let mut batch = Batch::new(engine.view());
        for &number in keys {
            match bytes {
                Some(bytes) => batch.put(Table::Data, key(number), Bytes::from(vec![number as u8; bytes])),
                None => batch.delete(Table::Data, key(number)),
            }
        }
        engine.commit(batch).unwrap();
        after_each();
    }
}

fn occupied(disk: &SimDisk) -> u64 {
    [&*path(), Path::new(VALUES)].map(|file| disk.mount().open(file).unwrap().allocated_bytes().unwrap()).iter().sum()
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn random_writes_cost_few_bytes_and_leave_little_garbage() {
    const KEYS: u64 = 60_000;
    let (disk, mut rng) = (powered(1, Trace::new()), Rng::new(1));
    let engine = raised(&disk);
    change(&engine, (0..KEYS).chain((0..KEYS).map(|_| rng.below(KEYS))), Some(1000));
    let before = disk.counters().bytes_written;
    change(&engine, (0..KEYS).map(|_| rng.below(KEYS)), Some(1000));
    let [written, kept] =
        [disk.counters().bytes_written - before, occupied(&disk)].map(|all| all as f64 / (KEYS * 1000) as f64);
    println!("{written} bytes are written for a byte, and {kept} are kept");
    // Each value is written to the WAL and to the value log.
    assert!((2.0..3.8).contains(&written) && kept < 2.5);
}

/// Overwrites one row of `table` repeatedly in an engine with many other keys. Returns the peak size of the value log
/// in megabytes.
fn kept_for_one_row(table: Table) -> u64 {
    run_seed(1, move || async move {
        let engine = raised(&powered(1, Trace::new()));
        // The odd keys are scattered among the even ones, so the flush defers them.
        change(&engine, (0..20_000).step_by(2).chain((1..20_000).step_by(2)), Some(10));
        let write = |nth: u8| {
            put(&engine, table, key(0), vec![nth; 900_000]).unwrap();
            while engine.flush().unwrap() {}
            engine.value_log_bytes() / 1_000_000
        };
        (0..50).map(write).max().unwrap()
    })
}

#[test]
fn few_rows_with_long_values_do_not_fill_the_disk() {
    for table in [Table::Data, Table::Stage] {
        let kept = kept_for_one_row(table);
        assert!(kept < 15, "{kept} MB");
    }
}

/// Asserts that `write`, which overwrites each value five times on average, leaves little garbage.
fn assert_little_garbage(write: fn(&SimDisk, &[u64])) {
    const KEYS: u64 = 20_000;
    let kept = run_seed(1, move || async move {
        let (disk, mut rng) = (powered(1, Trace::new()), Rng::new(1));
        change(&raised(&disk), 0..KEYS, Some(1000));
        write(&disk, &Vec::from_iter((0..5 * KEYS).map(|_| rng.below(KEYS))));
        assert_eq!(rows(&raised(&disk)).unwrap().len() as u64, KEYS);
        occupied(&disk) as f64 / (KEYS * 1000) as f64
    });
    assert!(kept < 3.5, "{kept} bytes are kept for a byte");
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn frequent_restarts_do_not_fill_the_disk() {
    assert_little_garbage(|disk, keys| {
        keys.chunks(1000).for_each(|keys| change(&raised(disk), keys.iter().copied(), Some(1000)));
    });
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn commits_that_overtake_each_flush_do_not_fill_the_disk() {
    assert_little_garbage(|disk, keys| {
        commit(&raised(disk), keys.iter().copied(), Some(1000), || {});
    });
}

#[test]
fn the_space_of_deleted_rows_returns_while_the_engine_is_open() {
    for (keys, bytes) in [(10_000, 1000), (60_000, 100)] {
        let disk = powered(1, Trace::new());
        let engine = raised(&disk);
        change(&engine, 0..keys, Some(bytes));
        change(&engine, (0..keys).filter(|number| number % 20 != 0), None);
        let (full, expected) = (keys * bytes as u64, rows(&engine).unwrap());
        let mut shrinking = ShrinkJob::new(
            LiveDataSize { user_data_bytes: keys / 20 * (15 + bytes as u64), raft_log_bytes: 0 },
            1,
            0,
            0.75,
        );
        while !shrinking.is_done() {
            while engine.flush().unwrap() {}
            shrinking = engine.shrink(&disk.mount(), &path(), shrinking).unwrap();
        }
        engine.release_space().unwrap();
        assert!(occupied(&disk) < full / 4, "values of {bytes} bytes: {} of {full} bytes are left", occupied(&disk));
        assert!(rows(&engine).unwrap() == expected && expected.len() as u64 == keys / 20);
    }
}

#[test]
fn long_values_that_are_damaged_or_missing_are_noticed() {
    let disk = powered(1, Trace::new());
    change(&raised(&disk), 0..2000, Some(1000));
    let image = disk.image();
    let error_after = |harm: &dyn Fn()| {
        disk.put_back(&image);
        harm();
        open(&disk).and_then(|engine| rows(&engine)).unwrap_err().to_string()
    };
    let file = Path::new(VALUES);
    for (error, why) in [
        (error_after(&|| assert!(disk.flip_bit(VALUES, Some(100..1000)))), "the disk is damaged"),
        (error_after(&|| disk.mount().open(file).unwrap().set_len(5000).unwrap()), "the disk is damaged"),
        (error_after(&|| disk.mount().remove(file).unwrap()), "missing"),
    ] {
        assert!(error.contains("store.values") && error.contains(why), "{error}");
    }
}

#[test]
fn a_start_that_is_short_of_space_changes_few_pages() {
    const KEYS: u64 = 40_000;
    let (disk, mut rng) = (powered(1, Trace::new()), Rng::new(1));
    let engine = raised(&disk);
    change(&engine, 0..KEYS, Some(200));
    engine.close_wal_segment().unwrap();
    change(&engine, (0..4000).map(|_| rng.below(KEYS)), Some(199));
    let expected = rows(&engine).unwrap();
    drop(engine);
    let image = disk.image();
    let [few, all] = [50, 5000].map(|segment_rows| {
        disk.put_back(&image);
        let (before, sizes) = (
            disk.counters().bytes_written,
            EngineOptions { rows_per_flush_max: segment_rows, ..EngineOptions::default() },
        );
        let engine =
            Engine::open_with(&disk.mount(), &path(), &EngineOptions { checkpoint_on_open: true, ..sizes }).unwrap();
        let written = disk.counters().bytes_written - before;
        drop(engine);
        assert!(rows(&raised(&disk)).unwrap() == expected);
        written
    });
    assert!(few < all / 3, "{few} of {all} bytes");
}
