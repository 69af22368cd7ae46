//! A damaged value fails the reads that need it and no others, until it is repaired in place.

use std::path::Path;

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineError, Live, Reclaimer, Table},
    env::{Disk, File, MemoryDisk},
    store::{Rescued, rescue_with},
};

use super::{
    FILE,
    space::{change, key, raised, reclaim},
};

/// A row with a version and a value.
fn row(bytes: usize) -> Vec<u8> {
    let content = matrixkv::shard::Content { version: 1, expiry: None, value: vec![7; bytes].into() };
    matrixkv::shard::Row { content: Some(content), ..Default::default() }.encode().unwrap().into()
}

/// Flips a bit so many bytes behind each place of `needle`.
fn flip(disk: &MemoryDisk, file: &str, needle: &[u8], behind: usize) {
    let (bytes, file) = (disk.read(Path::new(file)).unwrap(), disk.open(Path::new(file)).unwrap());
    for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(needle)) {
        file.write_at((at + behind) as u64, &[bytes[at + behind] ^ 1]).unwrap();
    }
}

fn with_damaged_value(disk: &MemoryDisk) -> Engine {
    let engine = raised(disk);
    change(&engine, Table::Data, 0..400, Some(&row(4000)));
    flip(disk, "/data/store.values", &key(5), 100);
    engine
}

fn is_damaged<T>(read: Result<T, EngineError>) -> bool {
    matches!(read, Err(EngineError::DamagedValue(found)) if found == key(5))
}

#[test]
fn a_copy_repairs_a_value_for_old_views_too() {
    let (disk, peer) = (MemoryDisk::default(), raised(&MemoryDisk::default()));
    let engine = with_damaged_value(&disk);
    let view = engine.view();
    assert!(is_damaged(view.get(Table::Data, &key(5))) && engine.take_has_new_damage());
    let [damaged] = &engine.damaged_values()[..] else { panic!("one value is listed") };
    assert!(!engine.repair(damaged, None).unwrap() && !engine.repair(damaged, Some(row(3999).into())).unwrap());
    change(&peer, Table::Data, 0..400, Some(&row(4000)));
    change(&peer, Table::Data, 5..6, Some(&row(10)));
    let copy = peer.find_copy(&key(5), damaged.hash()).unwrap();
    assert!(engine.repair(damaged, copy).unwrap(), "the peer has the old value until its next flush");
    assert_eq!(view.get(Table::Data, &key(5)).unwrap(), Some(Bytes::from(row(4000))));
    assert!(engine.damaged_values().is_empty() && engine.check().is_ok());
}

#[test]
fn a_collection_passes_a_damaged_value_and_a_newer_change_hides_it() {
    let disk = MemoryDisk::default();
    let engine = with_damaged_value(&disk);
    (0..8).for_each(|_| change(&engine, Table::Data, 6..400, Some(&row(4000))));
    assert_eq!(engine.damaged_values().len(), 1, "the collection has found it");
    let rows: Vec<_> = engine.view().scan(Table::Data, &[], &[]).unwrap().collect();
    assert!(rows.len() == 400 && is_damaged(rows[5].clone()));
    let mut batch = Batch::new(engine.view());
    batch.delete(Table::Data, key(5));
    assert_eq!(batch.scan(Table::Data, &[], &[]).unwrap().map(Result::unwrap).count(), 399);
    engine.commit(batch).unwrap();
    assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().map(Result::unwrap).count(), 399);
}

#[test]
fn a_scan_reads_the_neighbours_of_a_damaged_value_and_no_hidden_value() {
    let engine = with_damaged_value(&MemoryDisk::default());
    let (before, mut batch) = (engine.view(), Batch::new(engine.view()));
    batch.put(Table::Data, key(5), row(4000).into());
    engine.commit(batch).unwrap();
    let is_whole =
        |(number, found): (u32, Result<_, _>)| found.is_ok_and(|found| found == (key(number), row(4000).into()));
    assert!((0..).zip(engine.view().scan(Table::Data, &[], &[]).unwrap()).all(is_whole));
    assert!(engine.damaged_values().is_empty(), "a value that a newer change hides was read");
    let rows = (0..400).zip(before.scan(Table::Data, &[], &[]).unwrap());
    assert_eq!(rows.filter(|row| !is_whole(row.clone())).map(|(number, _)| number).collect::<Vec<_>>(), [5]);
}

#[test]
fn a_rescue_goes_on_behind_damaged_pages_and_names_the_gaps() {
    let disk = MemoryDisk::default();
    let engine = Engine::open(&disk, Path::new(FILE)).unwrap();
    change(&engine, Table::Data, 0..3000, Some(&row(100)));
    engine.end_segment().unwrap();
    while engine.flush().unwrap() {}
    drop(engine);
    // Branch pages have only some of the keys.
    [key(701), key(2203)].iter().for_each(|key| flip(&disk, FILE, key, 0));
    let (mut keys, mut gaps, mut engine) = (Vec::new(), Vec::new(), None);
    let open = || {
        engine = None;
        Ok(engine.insert(Engine::open(&disk, Path::new(FILE))?).view())
    };
    let rescued = rescue_with(open, |found| match found {
        Rescued::Gap(start, end) => gaps.push(start..end),
        Rescued::Row(key, _) | Rescued::Doubtful(key, _) => keys.push(key),
        other => panic!("{other:?}"),
    });
    rescued.unwrap();
    let missing: Vec<_> = (0..3000).map(key).filter(|key| keys.binary_search(key).is_err()).collect();
    assert!(gaps.len() == 2 && (2..100).contains(&missing.len()), "{} keys are missing in {gaps:?}", missing.len());
    assert!(missing.iter().all(|key| gaps.iter().any(|gap| gap.contains(key))));
}

#[test]
fn a_damaged_page_that_is_cached_is_found_and_written_anew() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = raised(&disk);
    change(&engine, Table::Log, 0..3000, Some(&row(200)));
    let rows = |engine: &Engine| engine.view().scan(Table::Log, &[], &[])?.try_fold(0, |sum, row| row.map(|_| sum + 1));
    assert_eq!(rows(&engine).unwrap(), 3000);
    flip(&disk, FILE, &key(701), 0);
    assert_eq!(engine.check_blocks(&disk, path, 0, u64::from(u32::MAX)).unwrap(), None);
    assert!(engine.is_rewrite_due());
    reclaim(&mut Reclaimer::new(u64::MAX, 0), &engine, &disk, Live::default(), 1);
    assert!(!engine.is_rewrite_due());
    drop(engine);
    assert_eq!(rows(&raised(&disk)).unwrap(), 3000);
}
