//! The engine: what is committed is there after opening again, and a batch reads as the map that it stands for.

mod damage;
mod heads;
mod old_commands;
mod space;

use std::{assert_matches, collections::BTreeMap, path::Path};

use bytes::Bytes;
use matrixkv::env::MemoryDisk;
use matrixkv::{
    engine::{Batch, Engine, EngineError, EngineOptions, FORMAT_VERSION, Table},
    env::Disk,
};
use proptest::prelude::*;

const FILE: &str = "/data/store.redb";

const WAL_BYTES: usize = 4096 + (1 << 20);

#[test]
fn a_committed_batch_is_there_after_opening_again() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = Engine::open(&disk, path).unwrap();
    let mut batch = Batch::new(engine.view());
    batch.put(Table::Data, b"k".to_vec(), Bytes::from_static(b"v"));
    engine.commit(batch).unwrap();
    drop(engine);
    let engine = Engine::open(&disk, path).unwrap();
    assert_eq!(engine.view().get(Table::Data, b"k").unwrap().unwrap(), "v");
    assert_eq!(disk.list(Path::new("/data")).unwrap(), ["store.journal", "store.redb"]);
}

#[test]
fn staged_batches_are_shown_at_once_and_written_when_the_engine_is_closed() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = Engine::open(&disk, path).unwrap();
    let [mut batch, other] = [1, 2].map(|key| {
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Data, vec![key], Bytes::new());
        batch
    });
    batch.merge(other);
    assert!(engine.commit_to_memory(batch).is_ok_and(|number| number > engine.last_durable_batch()));
    assert_eq!((keys(&engine), keys(&Engine::open(&killed(&disk), path).unwrap())), (vec![1, 2], vec![]));
    drop(engine);
    assert_eq!(keys(&Engine::open(&disk, path).unwrap()), [1, 2]);
}

/// The disk that a process leaves behind if it is killed now.
fn killed(disk: &MemoryDisk) -> MemoryDisk {
    let (copy, folder) = (MemoryDisk::default(), Path::new("/data"));
    for name in disk.list(folder).unwrap() {
        let file = disk.open(&folder.join(&name)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        copy.create(&folder.join(&name)).unwrap().write_at(0, &bytes).unwrap();
    }
    copy
}

fn commit(engine: &Engine, key: u8, value: usize, may_be_lost: bool) {
    let mut batch = Batch::new(engine.view());
    batch.put(Table::Data, vec![key], Bytes::from(vec![key; value]));
    if may_be_lost {
        batch.skip_sync();
    }
    engine.commit(batch).unwrap();
}

fn keys(engine: &Engine) -> Vec<u8> {
    engine.view().scan(Table::Data, &[], &[]).unwrap().map(|row| row.unwrap().0[0]).collect()
}

#[test]
fn a_killed_process_leaves_all_that_it_committed() {
    let (mut disk, path) = (MemoryDisk::default(), Path::new(FILE));
    // Within one journal segment, over several (by bytes and by rows), and with batches larger than a segment.
    let incarnations = [(20, 0), (20, 1_000), (20, 400_000), (20, 3_000_000), (5_000, 10)];
    for (incarnation, (commits, bytes)) in incarnations.into_iter().enumerate() {
        let engine = Engine::open(&disk, path).unwrap();
        let before = keys(&engine);
        let key = |n: usize| (incarnation * 50 + n % 20) as u8;
        (0..commits).for_each(|n| commit(&engine, key(n), bytes, n % 3 == 0));
        disk = killed(&disk);
        let expected: Vec<_> = before.into_iter().chain((0..20).map(key)).collect();
        assert_eq!(keys(&Engine::open(&killed(&disk), path).unwrap()), expected, "incarnation {incarnation}");
    }
}

#[test]
fn a_journal_that_is_damaged_or_missing_is_refused() {
    let (disk, path, journal) = (MemoryDisk::default(), Path::new(FILE), Path::new("/data/store.journal"));
    let engine = Engine::open(&disk, path).unwrap();
    (0..9).for_each(|key| commit(&engine, key, 100, false));
    let (mut refused, mut intact) = (0, 0);
    for place in (0..6000).step_by(7) {
        let disk = killed(&disk);
        let (file, mut byte) = (disk.open(journal).unwrap(), [0]);
        file.read_at(place, &mut byte).unwrap();
        file.write_at(place, &[byte[0] ^ 4]).unwrap();
        match Engine::open(&disk, path) {
            Ok(engine) => {
                assert_eq!(keys(&engine), (0..9).collect::<Vec<_>>(), "a bit at {place}");
                intact += 1;
            }
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains("store.journal") && error.contains("the disk is damaged"), "{error}");
                refused += 1;
            }
        }
    }
    // Of the head 16 bytes are in use; nine records of about 140 bytes lie behind it.
    println!("{refused} refused, {intact} intact");
    assert!(refused > 150 && intact > 400);
    for zeros in [16, 8192, WAL_BYTES] {
        let disk = killed(&disk);
        disk.open(journal).unwrap().write_at(0, &vec![0; zeros]).unwrap();
        let error = Engine::open(&disk, path).err().expect("refused").to_string();
        assert!(error.contains("store.journal") && error.contains("the disk is damaged"), "{zeros} zeros: {error}");
    }
    let disk = killed(&disk);
    disk.remove(journal).unwrap();
    let error = Engine::open(&disk, path).err().unwrap().to_string();
    assert!(error.contains("store.journal") && error.contains("missing"), "{error}");
}

#[test]
fn a_file_that_does_not_go_with_its_journal_is_refused() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = Engine::open(&disk, path).unwrap();
    commit(&engine, 0, 100, false);
    let old = killed(&disk);
    // A batch larger than a segment forces a checkpoint.
    (1..4).for_each(|key| commit(&engine, key, WAL_BYTES, false));
    let disk = killed(&disk);
    let mut bytes = vec![0; old.open(path).unwrap().len().unwrap() as usize];
    old.open(path).unwrap().read_at(0, &mut bytes).unwrap();
    let mixed = killed(&disk);
    mixed.create(path).unwrap().write_at(0, &bytes).unwrap();
    let error = Engine::open(&mixed, path).err().expect("refused").to_string();
    assert!(error.contains("store.journal") && error.contains("the disk is damaged"), "an older file: {error}");

    disk.remove(path).unwrap();
    let error = Engine::open(&disk, path).err().expect("refused").to_string();
    assert!(error.contains("store.redb") && error.contains("missing"), "{error}");
    assert_eq!(disk.list(Path::new("/data")).unwrap(), ["store.journal"], "the journal is left alone");
}

#[test]
fn another_format_is_refused() {
    for (format, remedy) in [(FORMAT_VERSION + 1, "A newer build"), (10, "cannot be migrated")] {
        let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
        let engine = Engine::open(&disk, path).unwrap();
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Meta, b"format".to_vec(), Bytes::copy_from_slice(&format.to_be_bytes()));
        // A batch larger than a segment goes to the file at once.
        batch.put(Table::Data, vec![0], Bytes::from(vec![0; WAL_BYTES]));
        engine.commit(batch).unwrap();
        drop(engine);
        let error = Engine::open(&disk, path).err().unwrap();
        assert_matches!(error, EngineError::UnsupportedFormat { found, .. } if found == format, "{error}");
        assert!(error.to_string().contains(remedy), "{error}");
    }
}

#[test]
fn a_damaged_mark_of_the_layout_is_no_older_format() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    drop(Engine::open(&disk, path).unwrap());
    disk.open(path).unwrap().write_at(8 + 4096, b"N").unwrap();
    let error = Engine::open(&disk, path).err().unwrap().to_string();
    assert!(error.contains("store.redb") && error.contains("is damaged"), "{error}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// A batch over a view reads as the plain map that it stands for.
    #[test]
    fn a_batch_reads_its_own_writes(before in proptest::collection::btree_map(0u8..20, 0u8..9, 0..12),
                                    changes in proptest::collection::vec((0u8..20, proptest::option::of(0u8..9)), 0..20),
                                    start in 0u8..20, end in 0u8..20) {
        let engine = Engine::open(&MemoryDisk::default(), Path::new(FILE)).unwrap();
        let mut batch = Batch::new(engine.view());
        for (key, value) in &before {
            batch.put(Table::Data, vec![*key], Bytes::from(vec![*value]));
        }
        engine.commit(batch).unwrap();
        let mut model: BTreeMap<u8, u8> = before;
        let mut batch = Batch::new(engine.view());
        for (key, value) in changes {
            match value {
                Some(value) => { model.insert(key, value); batch.put(Table::Data, vec![key], Bytes::from(vec![value])); }
                None => { model.remove(&key); batch.delete(Table::Data, vec![key]); }
            }
        }
        let end = end.max(start);
        let want: Vec<_> = model.range(start..end).map(|(k, v)| (vec![*k], Bytes::from(vec![*v]))).collect();
        let found = batch.scan(Table::Data, &[start], &[end]).unwrap().collect::<Result<Vec<_>, _>>().unwrap();
        prop_assert_eq!(found, want);
        for key in 0..20 {
            prop_assert_eq!(batch.get(Table::Data, &[key]).unwrap(), model.get(&key).map(|v| Bytes::from(vec![*v])));
        }
        }
}

#[test]
fn a_start_leaves_the_rows_of_both_segments_to_the_flush() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = Engine::open(&disk, path).unwrap();
    commit(&engine, 0, 100, false);
    engine.close_wal_segment().unwrap();
    commit(&engine, 1, 100, false);
    for checkpoint_on_open in [false, true] {
        let engine =
            Engine::open_with(&killed(&disk), path, &EngineOptions { checkpoint_on_open, ..EngineOptions::default() })
                .unwrap();
        assert_eq!(engine.must_flush(), !checkpoint_on_open);
        assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().count(), 2);
    }
}
