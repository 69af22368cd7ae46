//! Measures what large data sets and typical workloads cost a single store, in bytes and rows.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use matrixkv::{
    engine::{Engine, EngineOptions, LiveDataSize, Reclaimer, Table, row_hash, rows_scanned},
    env::Disk,
    shard::rebuild_row_with_header,
    store::Input,
    threshold,
    types::{KeyRange, Order, Rng},
    wire::{Edit, Op, OpResult, RangeOp, Ttl, Write},
};
use matrixkv_sim::{
    env::{SimDisk, Trace},
    search::engine::{path, powered},
};

use crate::{
    cold::{Node, store_disk},
    engines::{commit, flush_all, open_upgraded, put},
};

const ROWS: u64 = 40_000;
const ROW_BYTES: u64 = 256;

fn key(number: u64) -> Bytes {
    format!("k{number:015}").into()
}

/// Sets each of the given keys to `row`, or deletes it, and flushes everything.
fn write(engine: &Engine, numbers: impl Iterator<Item = u64>, row: Option<&[u8]>) {
    for numbers in Vec::from_iter(numbers).chunks(500) {
        commit(engine, Table::Data, numbers.iter().copied().map(key), row);
        while engine.flush().unwrap() {}
    }
    flush_all(engine);
}

/// Bulk-loads two shards in interleaved order. Their keys sort before an existing row of a third shard.
fn loaded(disk: &SimDisk) -> Engine {
    let engine = open_upgraded(disk, &EngineOptions::default());
    let row = Bytes::from(vec![0; ROW_BYTES as usize - key(0).len()]);
    write(&engine, [ROWS].into_iter(), Some(&row));
    write(&engine, (0..ROWS).map(|nth| nth % 2 * ROWS / 2 + nth / 2), Some(&row));
    engine
}

#[test]
fn sorted_rows_fill_their_leaves_and_are_written_to_no_run() {
    let disk = powered(1, Trace::new());
    let engine = loaded(&disk);
    let per_byte = |bytes: u64| bytes as f64 / (ROWS * ROW_BYTES) as f64;
    let (used, written) = (per_byte(engine.bytes_used().unwrap()), per_byte(disk.counters().bytes_written));
    // Each row is written once to the WAL and once to the tree.
    assert!(used < 1.25 && written < 3.0, "{used} bytes in the file and {written} written for a byte");
    engine.assert_bookkeeping_matches_files().unwrap();
}

#[test]
fn a_cold_scan_of_loaded_rows_reads_neighbouring_leaves_together() {
    let disk = powered(1, Trace::new());
    drop(loaded(&disk));
    disk.set_page_cache(1024, Duration::ZERO);
    let engine = open_upgraded(&disk, &EngineOptions::default());
    let before = disk.counters();
    assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().count() as u64, ROWS + 1);
    let megabytes = (ROWS * ROW_BYTES) >> 20;
    let (reads, pages) = (disk.counters().reads - before.reads, disk.counters().pages_read - before.pages_read);
    assert!(reads < 60 * megabytes && pages < 600 * megabytes, "{reads} reads of {pages} pages for {megabytes} MB");
}

#[test]
fn a_swept_range_leaves_the_tree_with_the_next_flush() {
    let disk = powered(1, Trace::new());
    let engine = loaded(&disk);
    let (used, before) = (engine.bytes_used().unwrap(), disk.counters().bytes_written);
    write(&engine, 0..ROWS * 9 / 10, None);
    let written = disk.counters().bytes_written - before;
    assert!(written < ROWS * ROW_BYTES / 3, "{written} bytes were written");
    assert!(engine.bytes_used().unwrap() < used / 3, "{} of {used} bytes are left", engine.bytes_used().unwrap());
    assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().count() as u64, ROWS / 10 + 1);
    engine.assert_bookkeeping_matches_files().unwrap();
}

#[test]
fn flushes_grow_with_the_file_while_the_disk_has_ample_space() {
    threshold::set_overrides([("flush-growth-bytes".into(), 4096)].into());
    let keys_of_a_flush = |free_bytes: u64| {
        let disk = powered(1, Trace::new());
        let engine = open_upgraded(&disk, &EngineOptions { rows_per_flush_max: 100, ..EngineOptions::default() });
        disk.set_capacity(disk.used() + free_bytes);
        assert!(disk.mount().open(&path()).unwrap().allocated_bytes().unwrap() > 4 * 4096);
        engine
            .check_reclaimable_space(
                &mut Reclaimer::new(1 << 20, 1 << 20),
                &disk.mount(),
                &path(),
                Some(LiveDataSize::default()),
            )
            .unwrap();
        let fills_segment = |number: &u64| {
            put(&engine, Table::Data, key(*number), "").unwrap();
            engine.must_flush()
        };
        (0..).find(fills_segment).unwrap().next_multiple_of(100)
    };
    assert_eq!(keys_of_a_flush(8 << 20), 200);
    assert_eq!(keys_of_a_flush(28 << 20), 800);
}

fn with_id(key: Bytes, edit: Edit, id: u64) -> Op {
    Op::Write(Write::unconditional(key, edit).with_deduplication_id(&id.to_be_bytes()))
}

fn scan(node: &mut Node, range: KeyRange, order: Order, rows_max: u32) -> Vec<Bytes> {
    let scan = crate::cold::scan(range, order, rows_max);
    let Some(OpResult::Rows { rows, .. }) = node.ask([scan]).pop() else { panic!("a scan has no rows") };
    rows.into_iter().map(|(key, _)| key).collect()
}

#[test]
fn the_head_of_a_queue_costs_the_same_behind_many_finished_jobs() {
    for order in [Order::Ascending, Order::Descending] {
        let mut node = Node::start(store_disk(), 1);
        let job = |nth: u64| key(if order == Order::Ascending { nth } else { 1_000_000 - nth });
        let add = |nth: u64| with_id(job(nth), Edit::Put("job".into()), nth);
        node.ask((0..100).map(add));
        let mut rows_for_head = Vec::new();
        for first in (0..5000).step_by(20) {
            node.ask((first..first + 20).flat_map(|nth| [add(nth + 100), Op::delete(job(nth))]));
            let before = rows_scanned();
            assert_eq!(scan(&mut node, KeyRange::of_prefix(b"k"), order, 1), [job(first + 20)]);
            rows_for_head.push(rows_scanned() - before);
        }
        let mean = rows_for_head.iter().sum::<u64>() / rows_for_head.len() as u64;
        assert!(mean < 50, "{rows_for_head:?}");
        // The producer's retry is still deduplicated by its write id.
        node.ask([add(7)]);
        assert_eq!(scan(&mut node, KeyRange::of_prefix(b"k"), order, 1), [job(5000)]);
    }
}

#[test]
fn scans_that_seek_past_gaps_miss_no_row() {
    threshold::set_overrides([("gap-rows".into(), 1), ("gaps".into(), 4)].into());
    let mut node = Node::start(store_disk(), 1);
    let (mut rng, mut live) = (Rng::new(1), BTreeMap::new());
    for id in 0..3000 {
        let own = key(rng.below(40));
        let is_put = rng.chance(0.2);
        live.insert(own.clone(), is_put);
        node.ask([with_id(own, if is_put { Edit::Put("v".into()) } else { Edit::Remove }, id)]);
        let (start, order) = (rng.below(40), Order::reversed_if(rng.chance(0.5)));
        let range = KeyRange { start: key(start).into(), end: key(start + 1 + rng.below(40)).into() };
        let mut expected =
            live.iter().filter(|(key, is_put)| **is_put && range.contains(key)).map(|(key, _)| key.clone());
        let rows_max = 1 + rng.below(20) as usize;
        let expected = Vec::from_iter(std::iter::from_fn(|| order.next(&mut expected)).take(rows_max));
        assert_eq!(scan(&mut node, range.clone(), order, rows_max as u32), expected, "{id}: {range:?}");
    }
}

#[test]
fn a_new_ttl_writes_no_long_value_and_other_replicas_can_still_repair_it() {
    let mut node = Node::start(store_disk(), 1);
    let value = Bytes::from(vec![7; 50_000]);
    node.ask([Op::set(key(1), value.clone())]);
    let first = node.engine.view().get(Table::Data, &key(1)).unwrap().unwrap();
    let before = node.disk.counters().bytes_written;
    for ttl in [Ttl::Millis(600_000), Ttl::Forever, Ttl::Millis(700_000)] {
        node.ask([Op::Write(Write { ttl, ..Write::unconditional(key(1), Edit::Keep) })]);
    }
    let written = node.disk.counters().bytes_written - before;
    assert!(written < value.len() as u64, "{written} bytes were written");

    let mut node = node.restart();
    let Some(OpResult::Found(Some(found), _)) = node.ask([Op::get(key(1))]).pop() else { panic!("the key is gone") };
    assert_eq!(found.value, value);
    // One replica has the value with its original row header, and another received it in a snapshot with the current
    // header. Both must be able to rebuild their row.
    let view = node.engine.view();
    for row in [first, view.get(Table::Data, &key(1)).unwrap().unwrap()] {
        assert_eq!(rebuild_row_with_header(&view, &key(1), row_hash(&key(1), &row), &row[..10]).unwrap(), Some(row));
    }
    node.ask([RangeOp::Delete(KeyRange::all()).into()]);
    node.settle([Input::Tick]);
    assert_eq!(node.engine.view().scan(Table::Data, &[], &[]).unwrap().count(), 0);
}
