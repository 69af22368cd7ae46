//! Tests the migration of a format 6 data directory on a disk that loses power, fails or is full.

use std::{path::Path, process::Command};

use bytes::Bytes;
use matrixkv::{
    config::Config,
    engine::{Engine, EngineError, Table},
    env::Disk,
    migrate::format6::{FileKind, MigrationSourceFile, migrate},
};
use matrixkv_sim::{
    env::{SimDisk, Trace},
    search::engine::FOLDER,
};

use super::powered;
use crate::engines::power_cycle;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/stored/format6/killed.tar.gz");

/// A Prophet member that was killed while some batches existed only in its WALs.
const NODE: &str = "127.46.2.3";

const NAMES: [&str; 4] = ["prophet.journal", "prophet.redb", "store.journal", "store.redb"];

/// More than half the size of the old WAL file, so the migration has to grow that file.
const SEGMENT_BYTES: usize = 600 << 10;

type Files = [Vec<u8>; 4];

fn old_files() -> Files {
    NAMES.map(|name| {
        let output = Command::new("tar").args(["-xzOf", ARCHIVE, &format!("{NODE}/data/{name}")]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    })
}

fn disk_with(files: &Files, seed: u64) -> SimDisk {
    let disk = powered(seed, Trace::new());
    let mount = disk.mount();
    for (name, bytes) in NAMES.iter().zip(files) {
        let file = mount.create(&Path::new(FOLDER).join(name)).unwrap();
        file.write_at(0, bytes).and_then(|()| file.sync()).unwrap();
    }
    mount.sync_dir(Path::new(FOLDER)).unwrap();
    disk
}

fn migrate_folder(disk: &SimDisk) -> Result<(), EngineError> {
    let parts = [("prophet.redb", FileKind::Prophet(Config::default().cluster)), ("store.redb", FileKind::Store)];
    let parts = parts.map(|(name, content)| MigrationSourceFile { name, kind: content, segment_bytes: SEGMENT_BYTES });
    migrate(&disk.mount(), Path::new(FOLDER), &parts)
}

/// Completes the migration without faults, and returns the rows of all tables in both files.
fn migrated_rows(disk: &SimDisk) -> Vec<Vec<(Vec<u8>, Bytes)>> {
    migrate_folder(disk).expect("no fault is armed");
    let mut tables = Vec::new();
    for name in ["prophet.redb", "store.redb"] {
        let engine = Engine::open(&disk.mount(), &Path::new(FOLDER).join(name)).expect("it is migrated");
        let rows =
            |table: &Table| engine.view().scan(*table, &[], &[]).unwrap().map(Result::unwrap).collect::<Vec<_>>();
        tables.extend(Table::ALL.iter().map(rows));
    }
    assert_eq!(disk.mount().list(Path::new(FOLDER)).unwrap(), NAMES);
    tables
}

/// Fails each disk operation of a migration in turn, and asserts that a second migration produces the expected rows.
fn survives_each(arm: fn(&SimDisk, u64), has_fired: fn(&SimDisk) -> bool) {
    let files = old_files();
    let expected = migrated_rows(&disk_with(&files, 0));
    assert!(expected.iter().flatten().count() > 100);
    for operation in 1.. {
        let disk = disk_with(&files, operation);
        arm(&disk, operation);
        let result = migrate_folder(&disk);
        let has_fired = has_fired(&disk);
        assert!(has_fired || result.is_ok(), "{result:?}");
        power_cycle(&disk, ());
        disk.disarm();
        assert!(migrated_rows(&disk) == expected, "other rows after a fault in operation {operation}");
        if !has_fired {
            return assert!(operation > 50, "only {operation} operations");
        }
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_power_cut_at_any_step_of_a_migration_loses_nothing() {
    survives_each(SimDisk::arm_crash, SimDisk::crashed);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn an_error_at_any_step_of_a_migration_loses_nothing() {
    survives_each(SimDisk::arm_error, SimDisk::failed);
}

#[test]
fn a_full_disk_refuses_a_migration_and_keeps_the_old_files() {
    let files = old_files();
    let expected = migrated_rows(&disk_with(&files, 0));
    let (disk, mut causes) = (disk_with(&files, 0), (0, 0));
    for left in (0..).step_by(32 << 10) {
        disk.fill_up(left);
        let Err(error) = migrate_folder(&disk).map_err(|error| error.to_string()) else { break };
        assert!(error.contains("Its data are unchanged") && error.contains("of free space"), "{error}");
        *(if error.contains("not enough space") { &mut causes.0 } else { &mut causes.1 }) += 1;
        assert_eq!(disk.mount().list(Path::new(FOLDER)).unwrap(), NAMES);
        assert!(NAMES.map(|name| disk.mount().read(&Path::new(FOLDER).join(name)).unwrap()) == files, "{left} bytes");
    }
    assert!(causes.0 > 0 && causes.1 > 0, "refused at once, and in the middle of the copy: {causes:?}");
    disk.restore_capacity();
    assert!(migrated_rows(&disk) == expected);
}
