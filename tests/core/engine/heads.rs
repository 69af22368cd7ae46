//! Rows whose heads change without their values.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use matrixkv::{
    engine::{Batch, Engine, EngineOptions, Table},
    env::MemoryDisk,
    types::Rng,
};

use super::{FILE, killed};

const VALUE_BYTES: usize = 1000;

fn row(head: &str, fill: u8) -> Bytes {
    [head.as_bytes(), &[fill; VALUE_BYTES]].concat().into()
}

fn flush(engine: &Engine) {
    engine.close_wal_segment().unwrap();
    while engine.flush().unwrap() {}
}

#[test]
fn a_head_costs_no_value_in_the_full_layout() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = Engine::open(&disk, path).unwrap();
    let writes_value = |change: fn(&mut Batch)| {
        let mut batch = Batch::new(engine.view());
        change(&mut batch);
        let bytes = batch.bytes();
        engine.commit(batch).unwrap();
        flush(&engine);
        bytes >= VALUE_BYTES as u64
    };
    let lock = |batch: &mut Batch| batch.update_row_header(b"k", row("locked", 1), VALUE_BYTES);
    let unlock = |batch: &mut Batch| batch.put_skipping_unchanged_value(b"k", row("free", 1));
    assert_eq!([unlock, lock].map(writes_value), [true, true]);
    engine.upgrade_format(&disk, path).unwrap();
    assert_eq!([unlock, lock, unlock].map(writes_value), [true, false, false]);
}

#[test]
fn rows_read_as_they_were_written_over_flushes_and_starts() {
    let (mut disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let sizes = EngineOptions { wal_segment_bytes: 32 << 10, ..EngineOptions::default() };
    let mut engine = Engine::open_with(&disk, path, &sizes).unwrap();
    engine.upgrade_format(&disk, path).unwrap();
    let (mut rows, mut rng) = (BTreeMap::<Vec<u8>, Bytes>::new(), Rng::new(1));
    for _ in 0..300 {
        let mut batch = Batch::new(engine.view());
        for _ in 0..3 {
            let key = vec![rng.below(6) as u8];
            let old_fill = rows.remove(&key).map(|row| row[VALUE_BYTES]);
            let head = ["free", "locked", "x"][rng.below(3) as usize];
            let step = rng.below(6);
            let kept_fill = old_fill.filter(|_| step > 1);
            let new = row(head, kept_fill.unwrap_or(rng.below(2) as u8));
            match (step, kept_fill) {
                (0, _) => batch.delete(Table::Data, key.clone()),
                (_, None) => batch.put(Table::Data, key.clone(), new.clone()),
                (2 | 3, _) => batch.update_row_header(&key, new.clone(), VALUE_BYTES),
                _ => batch.put_skipping_unchanged_value(&key, new.clone()),
            }
            if step > 0 {
                rows.insert(key.clone(), new);
            }
            assert_eq!(batch.get(Table::Data, &key).unwrap().as_ref(), rows.get(&key));
        }
        assert!(batch.scan(Table::Data, &[], &[]).unwrap().map(Result::unwrap).eq(rows.clone()));
        engine.commit(batch).unwrap();
        match rng.below(20) {
            0 | 1 => flush(&engine),
            2 => {
                disk = killed(&disk);
                engine = Engine::open_with(&disk, path, &sizes).unwrap();
            }
            _ => {}
        }
        let view = engine.view();
        assert!(view.scan(Table::Data, &[], &[]).unwrap().map(Result::unwrap).eq(rows.clone()));
        assert!(rows.iter().all(|(key, row)| view.get(Table::Data, key).unwrap().as_ref() == Some(row)));
    }
}
