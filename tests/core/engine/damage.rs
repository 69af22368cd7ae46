//! A damaged value fails the reads that need it and no others, until it is repaired in place.

use std::path::Path;

use bytes::Bytes;
use matrixkv::{
    config::Config,
    engine::{Batch, Engine, EngineError, LiveDataSize, Reclaimer, Table, log_key},
    env::{Disk, MemoryDisk, ReadFault},
    planted::{Bug, CAN_PLANT_BUGS, plant},
    raft::{ApplyState, Group},
    shard::{Command, KvMachine, ProposalContext},
    store::{LogSearchResult, RescuedItem, Store, StoreConfig, find_row_in_log, rescue_past_corrupt_pages},
    types::{Epoch, Incarnation, KeyRange, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId, StoreId},
    wire::{Edit, Write, encode},
};
use protobuf::Message as _;

use super::{
    FILE, killed,
    space::{change, key, raised, reclaim},
};
use crate::planted::fails_only_with;

/// A row with a version and a value.
fn row(bytes: usize) -> Vec<u8> {
    let content = matrixkv::shard::VersionedValue { version: 1, expiry: None, value: vec![7; bytes].into() };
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
    matches!(read, Err(EngineError::CorruptValue(found)) if found == key(5))
}

#[test]
fn a_copy_repairs_a_value_for_old_views_too() {
    let (disk, peer) = (MemoryDisk::default(), raised(&MemoryDisk::default()));
    let engine = with_damaged_value(&disk);
    let view = engine.view();
    assert!(is_damaged(view.get(Table::Data, &key(5))) && engine.take_has_new_corruption());
    let [damaged] = &engine.corrupt_values()[..] else { panic!("one value is listed") };
    assert!(!engine.repair(damaged, None).unwrap() && !engine.repair(damaged, Some(row(3999).into())).unwrap());
    change(&peer, Table::Data, 0..400, Some(&row(4000)));
    change(&peer, Table::Data, 5..6, Some(&row(10)));
    let copy = peer.find_value_by_hash(&key(5), damaged.hash()).unwrap();
    assert!(engine.repair(damaged, copy).unwrap(), "the peer has the old value until its next flush");
    assert_eq!(view.get(Table::Data, &key(5)).unwrap(), Some(Bytes::from(row(4000))));
    assert!(engine.corrupt_values().is_empty() && engine.check_disk_health().is_ok());
}

/// A peer that heard a plain "no copy" from this replica would take its own damaged value for lost.
#[test]
fn a_search_of_the_log_names_the_damage_that_it_could_not_pass() {
    let engine = with_damaged_value(&MemoryDisk::default());
    let id = ShardId(7);
    let peer = Peer { replica: ReplicaId(8), store: StoreId(1), role: PeerRole::Voter };
    let machine = KvMachine::empty(Shard { id, range: KeyRange::all(), epoch: Epoch::FIRST, peers: vec![peer] });
    let mut batch = Batch::new(engine.view());
    Group::write_initial_state(id, peer.replica, &[peer], &machine, &mut batch).unwrap();
    engine.commit(batch).unwrap();
    let search = || find_row_in_log(&engine.view(), id, &key(6), 0, &[]).unwrap();
    assert_eq!(search(), LogSearchResult::Missing { blocked_by: [].into() });

    let append = Write::unconditional(key(5).into(), Edit::Append("more".into()));
    let command = encode(&Command::Write(append, ProposalContext::without_time_or_size_limit(Epoch::FIRST.version)));
    let index = ApplyState::read(&engine.view(), id).unwrap().unwrap().applied + 1;
    let entry = raft::eraftpb::Entry { index, data: encode(&vec![command]).into(), ..Default::default() };
    let mut batch = Batch::new(engine.view());
    batch.put(Table::Log, log_key(id, index), entry.write_to_bytes().unwrap().into());
    engine.commit(batch).unwrap();
    assert_eq!(search(), LogSearchResult::Missing { blocked_by: [key(5).into()].into() });
}

#[test]
fn a_collection_passes_a_damaged_value_and_a_newer_change_hides_it() {
    let disk = MemoryDisk::default();
    let engine = with_damaged_value(&disk);
    (0..8).for_each(|_| change(&engine, Table::Data, 6..400, Some(&row(4000))));
    assert_eq!(engine.corrupt_values().len(), 1, "the collection has found it");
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
    assert!(engine.corrupt_values().is_empty(), "a value that a newer change hides was read");
    let rows = (0..400).zip(before.scan(Table::Data, &[], &[]).unwrap());
    assert_eq!(rows.filter(|row| !is_whole(row.clone())).map(|(number, _)| number).collect::<Vec<_>>(), [5]);
}

/// An error of a turn would end the node, at each start again.
#[test]
fn a_damaged_value_of_a_locked_row_is_swept() {
    fails_only_with(Bug::CleanupFailsOnCorruptValue, || {
        let disk = MemoryDisk::default();
        let engine = with_damaged_value(&disk);
        let mut batch = Batch::new(engine.view());
        // A header of format 13 has only the length of the value and no hash, so even a scan for keys reads the value.
        batch.put(Table::Headers, key(5).to_vec(), 4000_u32.to_le_bytes().to_vec().into());
        // The rows of a destroyed replica, by its shard and its id.
        batch.put(Table::Garbage, vec![1; 16], encode(&KeyRange::all()).into());
        engine.commit(batch).unwrap();
        let config = StoreConfig::new(&Config::default(), Config::default().cluster);
        let mut store = Store::open(StoreId(1), Incarnation(1), config, Rng::new(1), &engine.view()).unwrap();
        while store.has_work() {
            let mut batch = Batch::new(engine.view());
            store.ready(&mut batch).unwrap();
            engine.commit(batch).unwrap();
            store.advance();
        }
        assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().count(), 0);
    });
}

#[test]
fn a_rescue_goes_on_behind_damaged_pages_and_names_the_gaps() {
    let disk = MemoryDisk::default();
    let engine = Engine::open(&disk, Path::new(FILE)).unwrap();
    change(&engine, Table::Data, 0..3000, Some(&row(100)));
    engine.close_wal_segment().unwrap();
    while engine.flush().unwrap() {}
    drop(engine);
    // Branch pages have only some of the keys.
    [key(701), key(2203)].iter().for_each(|key| flip(&disk, FILE, key, 0));
    let (mut keys, mut gaps, mut engine) = (Vec::new(), Vec::new(), None);
    let open = || {
        engine = None;
        Ok(engine.insert(Engine::open(&disk, Path::new(FILE))?).view())
    };
    let rescued = rescue_past_corrupt_pages(open, |found| match found {
        RescuedItem::UnreadableRange(start, end) => gaps.push(start..end),
        RescuedItem::Row(key, ..) | RescuedItem::MaybeStale(key, _) => keys.push(key),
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
    assert_eq!(engine.scrub_blocks(&disk, path, 0, u64::from(u32::MAX)).unwrap(), None);
    assert!(engine.needs_repair_rewrite());
    reclaim(&mut Reclaimer::new(u64::MAX, 0), &engine, &disk, LiveDataSize::default(), 1);
    assert!(!engine.needs_repair_rewrite());
    drop(engine);
    assert_eq!(rows(&raised(&disk)).unwrap(), 3000);
}

/// Whether a wrong block is still known after a rewrite that the disk has no space for.
fn outlasts_a_lack_of_space() -> bool {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = raised(&disk);
    change(&engine, Table::Log, 0..3000, Some(&row(200)));
    assert_eq!(engine.view().scan(Table::Log, &[], &[]).unwrap().count(), 3000);
    flip(&disk, FILE, &key(701), 0);
    engine.scrub_blocks(&disk, path, 0, u64::from(u32::MAX)).unwrap();
    // The disk has a gigabyte.
    reclaim(
        &mut Reclaimer::new(u64::MAX, 0),
        &engine,
        &disk,
        LiveDataSize { user_data_bytes: 0, raft_log_bytes: 1 << 30 },
        3,
    );
    engine.space_needed_for_repair().is_some() && !engine.is_scrub_repair_pending()
}

#[test]
fn a_wrong_block_counts_until_its_file_is_rewritten() {
    assert!(outlasts_a_lack_of_space());
    if CAN_PLANT_BUGS {
        plant(Some(Bug::ScrubReportsFalseRepair));
        assert!(!outlasts_a_lack_of_space(), "the planted bug is not noticed");
        plant(None);
    }
}

/// A node repairs wrong bytes, and exits at any other error, at every start.
#[test]
fn a_truncated_or_zeroed_file_has_all_its_rows_or_wrong_bytes() {
    let (disk, path) = (MemoryDisk::default(), Path::new(FILE));
    let engine = raised(&disk);
    change(&engine, Table::Data, 0..400, Some(&row(4000)));
    change(&engine, Table::Log, 0..12_000, Some(&row(200)));
    let after_kill = killed(&disk);
    drop(engine);
    let read_all = |disk: &MemoryDisk| {
        let engine = Engine::open(disk, path)?;
        let count = |table| engine.view().scan(table, &[], &[])?.try_fold(0, |sum, row| row.map(|_| sum + 1));
        let rows = (count(Table::Data)?, count(Table::Log)?);
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Meta, b"later".to_vec(), Bytes::new());
        engine.commit(batch).map(|()| rows)
    };
    let mut noticed = 0;
    for (sound, name) in
        [&disk, &after_kill].into_iter().flat_map(|disk| ["redb", "journal", "values"].map(|name| (disk, name)))
    {
        let file = path.with_extension(name);
        let length = sound.open(&file).unwrap().len().unwrap();
        let places =
            [0, 100, 4096, 4100, 8192, 12_288, length / 4, length / 2 / 4096 * 4096, length - 4096, length - 1];
        for (at, is_truncated) in places.into_iter().flat_map(|at| [(at, true), (at, false)]) {
            let disk = killed(sound);
            disk.open(&file).unwrap().set_len(at).unwrap();
            if !is_truncated {
                disk.open(&file).unwrap().set_len(length).unwrap();
            }
            match read_all(&disk) {
                Ok(rows) => assert_eq!(rows, (400, 12_000)),
                Err(EngineError::CorruptFile(ReadFault::WrongBytes, _) | EngineError::CorruptValue(_)) => noticed += 1,
                Err(error) => panic!("{name} from byte {at} on, truncated: {is_truncated}: {error:?}"),
            }
        }
    }
    assert!(noticed > 60, "{noticed}");
}
