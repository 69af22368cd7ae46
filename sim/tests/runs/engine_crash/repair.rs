//! Tests disk failures during the repair of a value. Only an unreadable location may mark the file as corrupt, because
//! a node eventually discards a corrupt file.

use std::assert_matches;

use bytes::Bytes;
use matrixkv::{
    engine::{EngineError, EngineOptions, Table},
    env::ReadFault,
};
use matrixkv_sim::env::{Among, SimDisk, Trace};

use super::powered;
use crate::engines::{flush_all, open_upgraded, put};

/// Returns the error from repairing a value after `arm` has armed a disk fault.
fn failed_repair(arm: impl FnOnce(&SimDisk)) -> EngineError {
    let (disk, value) = (powered(1, Trace::new()), Bytes::from("a long value".repeat(100)));
    let engine = open_upgraded(&disk, &EngineOptions::default());
    put(&engine, Table::Data, "key", value.clone()).unwrap();
    flush_all(&engine);
    assert!(disk.flip_bit(".values", Some(disk.find(".values", &value).unwrap())));
    assert_matches!(engine.view().get(Table::Data, b"key"), Err(EngineError::CorruptValue(_)));
    arm(&disk);
    engine.repair(&engine.corrupt_values()[0], Some(value)).unwrap_err()
}

#[test]
fn a_failed_write_or_sync_of_a_repair_is_no_damage() {
    for among in [Among::All, Among::Syncs] {
        let error = failed_repair(|disk| disk.arm_error_among(among, 1));
        assert_matches!(error, EngineError::Disk(_));
    }
}

#[test]
fn a_repair_meets_a_bad_sector() {
    for fails_write in [false, true] {
        let error = failed_repair(|disk| {
            disk.arm_passing_read_errors(0, 1);
            if fails_write {
                disk.arm_error(1);
            }
        });
        assert_matches!(error, EngineError::CorruptFile(ReadFault::Unreadable, _));
    }
}
