//! The slack of an engine, and the space that it gives back.

use std::path::Path;

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineOptions, LiveDataSize, Reclaimer, Table},
    env::{Disk, MemoryDisk},
    planted::Bug,
};

use super::FILE;
use crate::planted::fails_only_with;

const VALUES: &str = "/data/store.values";
const SLACK_MAX: u64 = 256 << 10;

pub(super) fn raised(disk: &MemoryDisk) -> Engine {
    let sizes = EngineOptions { wal_segment_bytes: 256 << 10, rows_per_flush_max: 8192, ..EngineOptions::default() };
    let engine = Engine::open_with(disk, Path::new(FILE), &sizes).unwrap();
    engine.upgrade_format(disk, Path::new(FILE)).unwrap();
    engine
}

pub(super) fn key(number: u32) -> Vec<u8> {
    format!("key/{number:06}").into()
}

/// Writes `value` to these keys of `table`, or deletes them.
pub(super) fn change(engine: &Engine, table: Table, keys: std::ops::Range<u32>, value: Option<&[u8]>) {
    for keys in keys.collect::<Vec<_>>().chunks(50) {
        let mut batch = Batch::new(engine.view());
        for key in keys.iter().copied().map(key) {
            match value {
                Some(value) => batch.put(table, key, Bytes::copy_from_slice(value)),
                None => batch.delete(table, key),
            }
        }
        engine.commit(batch).unwrap();
        while engine.flush().unwrap() {}
    }
}

/// Looks as a node does in so many seconds. Gives the last slack, and the number of shrinkings.
pub(super) fn reclaim(
    reclaimer: &mut Reclaimer,
    engine: &Engine,
    disk: &MemoryDisk,
    live: LiveDataSize,
    seconds: u32,
) -> (u64, u32) {
    let (mut slack, mut shrinkings) = (0, 0);
    for _ in 0..seconds {
        let due;
        (slack, due) = engine.check_reclaimable_space(reclaimer, disk, Path::new(FILE), Some(live)).unwrap();
        let Some(mut shrinking) = due else { continue };
        while !shrinking.is_done() {
            while engine.flush().unwrap() {}
            shrinking = engine.shrink(disk, Path::new(FILE), shrinking).unwrap();
        }
        engine.release_space().unwrap();
        reclaimer.on_shrink_done(&shrinking);
        shrinkings += 1;
    }
    (slack, shrinkings)
}

fn length(disk: &MemoryDisk, file: &str) -> u64 {
    disk.open(Path::new(file)).unwrap().len().unwrap()
}

#[test]
fn the_space_of_a_log_returns_though_no_row_was_deleted() {
    let (disk, mut reclaimer) = (MemoryDisk::default(), Reclaimer::new(SLACK_MAX, 0));
    let engine = raised(&disk);
    change(&engine, Table::Log, 0..2000, Some(&[1; 10_000]));
    let (full, kept) = (length(&disk, FILE), LiveDataSize { user_data_bytes: 0, raft_log_bytes: 2000 * 10_000 });
    assert_eq!(reclaim(&mut reclaimer, &engine, &disk, kept, 6).1, 0, "all of the file is in use");
    change(&engine, Table::Log, 0..1990, None);
    let (_, shrinkings) =
        reclaim(&mut reclaimer, &engine, &disk, LiveDataSize { user_data_bytes: 0, raft_log_bytes: 10 * 10_000 }, 20);
    assert!(length(&disk, FILE) < full / 8, "{} of {full} bytes are left", length(&disk, FILE));
    assert_eq!(shrinkings, 1, "a second one would gain nothing");
    assert_eq!(engine.view().scan(Table::Log, &[], &[]).unwrap().count(), 10);
}

/// Whether redb's cache has all rows of the log. Only then can they be read after the file has lost them.
fn is_log_cached(engine: &Engine, disk: &MemoryDisk) -> bool {
    disk.open(Path::new(FILE)).unwrap().set_len(0).unwrap();
    engine.view().scan(Table::Log, &[], &[]).is_ok_and(|mut rows| rows.all(|row| row.is_ok()))
}

/// The rows take a quarter of the cache. A copy that kept them all would have a second cache beside that of the file.
#[test]
fn a_rewrite_fills_no_second_cache_and_its_file_gets_the_whole_one() {
    for is_read in [false, true] {
        let (disk, mut reclaimer) = (MemoryDisk::default(), Reclaimer::new(SLACK_MAX, 0));
        let engine = raised(&disk);
        change(&engine, Table::Log, 0..8000, Some(&[1; 3000]));
        change(&engine, Table::Log, 1000..8000, None);
        let before = length(&disk, FILE);
        reclaim(&mut reclaimer, &engine, &disk, LiveDataSize { user_data_bytes: 0, raft_log_bytes: 1000 * 3000 }, 10);
        assert!(length(&disk, FILE) < before / 2, "the file was not rewritten");
        if is_read {
            assert_eq!(engine.view().scan(Table::Log, &[], &[]).unwrap().count(), 1000);
        }
        assert_eq!(is_log_cached(&engine, &disk), is_read);
    }
}

/// This disk has no holes.
#[test]
fn free_extents_count_as_slack() {
    let (disk, mut reclaimer) = (MemoryDisk::default(), Reclaimer::new(SLACK_MAX, 0));
    let engine = raised(&disk);
    change(&engine, Table::Data, 0..4000, Some(&[1; 4000]));
    change(&engine, Table::Data, 0..3600, None);
    let (slack, _) =
        reclaim(&mut reclaimer, &engine, &disk, LiveDataSize { user_data_bytes: 400 * 4010, raft_log_bytes: 0 }, 10);
    assert!(slack > 3000 * 4000 && length(&disk, VALUES) > slack - length(&disk, FILE), "{slack} bytes");
}

/// The disk has a gigabyte, which is far below a quarter of this reserve.
const RESERVE_OF_FULL_DISK: u64 = 8 << 30;

#[test]
fn a_disk_that_a_flush_has_left_almost_full_is_freed() {
    fails_only_with(Bug::OverestimateFlushSpace, || {
        let disk = MemoryDisk::default();
        let engine = raised(&disk);
        change(&engine, Table::Log, 0..500, Some(&[1; 10_000]));
        let full = length(&disk, FILE);
        change(&engine, Table::Log, 0..500, None);
        reclaim(&mut Reclaimer::new(SLACK_MAX, RESERVE_OF_FULL_DISK), &engine, &disk, LiveDataSize::default(), 10);
        assert!(length(&disk, FILE) < full / 2, "{} of {full} bytes are left", length(&disk, FILE));
    });
}

/// This disk has no holes, so copies of live values would only take space.
#[test]
fn no_value_is_copied_into_the_last_space() {
    fails_only_with(Bug::GcUsesLastSpace, || {
        let disk = MemoryDisk::default();
        let engine = raised(&disk);
        change(&engine, Table::Data, 0..1000, Some(&[1; 4000]));
        let mut reclaimer = Reclaimer::new(SLACK_MAX, RESERVE_OF_FULL_DISK);
        reclaim(&mut reclaimer, &engine, &disk, LiveDataSize { user_data_bytes: 1000 * 4010, raft_log_bytes: 0 }, 10);
        (0..1000).step_by(5).for_each(|first| change(&engine, Table::Data, first..first + 1, None));
        let before = length(&disk, VALUES);
        let (_, shrinkings) = reclaim(
            &mut reclaimer,
            &engine,
            &disk,
            LiveDataSize { user_data_bytes: 800 * 4010, raft_log_bytes: 0 },
            10,
        );
        assert!(shrinkings > 0);
        assert!(length(&disk, VALUES) <= before, "{} bytes after {before}", length(&disk, VALUES));
    });
}

#[test]
fn an_open_view_keeps_only_the_values_that_it_can_see() {
    let disk = MemoryDisk::default();
    let engine = raised(&disk);
    change(&engine, Table::Data, 0..250, Some(&[0; 4000]));
    let view = engine.view();
    (1..30).for_each(|round| change(&engine, Table::Data, 0..250, Some(&[round; 4000])));
    assert!(length(&disk, VALUES) < 6_000_000, "{} bytes for 1 MB of values", length(&disk, VALUES));
    assert!(view.scan(Table::Data, &[], &[]).unwrap().all(|row| row.unwrap().1 == [0; 4000][..]));
}

#[test]
fn removed_rows_are_flushed_when_the_engine_is_idle_or_scans_pass_them() {
    for has_scans in [false, true] {
        let (disk, mut reclaimer) = (MemoryDisk::default(), Reclaimer::new(u64::MAX, 0));
        let engine = raised(&disk);
        change(&engine, Table::Data, 0..4000, Some(b"job"));
        change(&engine, Table::Data, 0..2000, None);
        let scan = || drop(engine.view().scan(Table::Data, &[], &[]).unwrap().next());
        (0..if has_scans { 100 } else { 0 }).for_each(|_| scan());
        let live = LiveDataSize { user_data_bytes: 2000 * 13, raft_log_bytes: 0 };
        assert_eq!(reclaim(&mut reclaimer, &engine, &disk, live, 1).1, u32::from(has_scans));
        assert_eq!(reclaim(&mut reclaimer, &engine, &disk, live, 10).1, u32::from(!has_scans));
        (0..100).for_each(|_| scan());
        assert_eq!(reclaim(&mut reclaimer, &engine, &disk, live, 10).1, 0, "scans still pass removed rows");
    }
}
