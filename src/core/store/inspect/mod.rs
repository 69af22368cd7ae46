//! Checks the consistency of a stopped node's data. The inspection reads every row once and writes nothing.
//!
//! The inspection verifies that:
//! - every row lies in the range of a replica, an orphaned range or a garbage range, and these ranges do not overlap;
//! - the stats of each replica match its rows;
//! - each raft log and hard state belongs to a replica.

mod gaps;
pub mod log_replay;
pub mod rescue;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    keyspace::{garbage::GarbageRanges, orphaned_ranges::OrphanedRanges, ranges::ReplicaRangeIndex},
    lifecycle::replica::SnapshotInstallRecord,
};
use crate::{
    engine::{EngineError, Table, View, shard_of},
    raft::ApplyState,
    shard::{KvMachine, ShardStats, shards_with_sessions},
    types::{KeyRange, ShardId, abbreviate_key},
    wire::decode,
};

/// The maximum number of inconsistencies that are described. Further ones are only counted.
const DESCRIBED_INCONSISTENCIES_MAX: usize = 20;

/// The result of [`inspect`]: counts of replicas and rows, and the inconsistencies found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectionReport {
    /// The number of replicas with data.
    pub replicas_with_data: u64,
    /// The number of replicas that are waiting for their first snapshot.
    pub replicas_awaiting_snapshot: u64,
    /// The number of replicas that are installing a snapshot. Their rows are counted but not verified.
    pub installing_replicas: u64,
    /// The number of rows in the ranges of replicas that are installing a snapshot.
    pub rows_being_installed: u64,
    /// The number of shards for which this store has a tombstone, the record that its replica of the shard was
    /// destroyed.
    pub shard_tombstone_count: u64,
    /// The number of rows that belong to a replica with data.
    pub replica_row_count: u64,
    /// The total size of the keys and values that belong to replicas, in bytes.
    pub key_value_bytes: u64,
    /// The number of ranges of destroyed replicas that still have to be deleted.
    pub garbage_range_count: u64,
    /// The number of rows in ranges that still have to be deleted.
    pub garbage_rows: u64,
    /// The number of rows in orphaned ranges, which are kept because no other copy is known.
    pub orphaned_range_rows: u64,
    /// The number of rows that belong to no replica, garbage range or orphaned range. Any such row is an inconsistency.
    pub unowned_rows: u64,
    /// Descriptions of the first inconsistencies found.
    pub inconsistencies: Vec<String>,
    /// The number of further inconsistencies, which `inconsistencies` does not describe.
    pub inconsistencies_omitted: u64,
}

impl InspectionReport {
    fn record_inconsistency(&mut self, description: String) {
        if self.inconsistencies.len() < DESCRIBED_INCONSISTENCIES_MAX {
            self.inconsistencies.push(description);
        } else {
            self.inconsistencies_omitted += 1;
        }
    }
}

/// The owner of a key range, as found on disk.
pub(super) enum RangeOwner {
    /// A replica with data, and its stored stats.
    Replica(ShardId, ShardStats),
    /// The range belongs to a replica whose rows are being replaced by those of a raft snapshot.
    InstallingSnapshot,
    /// The key range belonged to a replica that has been destroyed, and its rows still have to be deleted.
    Garbage,
    /// A former replica whose rows are kept because no other copy is known.
    Orphaned,
}

/// Checks all rows of `view` for consistency with the replicas' metadata.
pub fn inspect(view: &View) -> Result<InspectionReport, EngineError> {
    let mut inspection =
        InspectionReport { shard_tombstone_count: count_rows(view, Table::Tombstone)?, ..InspectionReport::default() };
    let owners = collect_range_owners(view, &mut inspection)?;
    inspect_rows(view, &owners, &mut inspection)?;
    inspect_logs(view, &mut inspection)?;
    inspect_sessions(view, &mut inspection)?;
    Ok(inspection)
}

/// Checks that each replica's client session rows match the session summary in its state machine, and that no session
/// rows are left without a replica.
fn inspect_sessions(view: &View, inspection: &mut InspectionReport) -> Result<(), EngineError> {
    let mut unowned = shards_with_sessions(view)?;
    for row in view.scan(Table::Group, &[], &[])? {
        let (key, row) = row?;
        let shard = shard_of(&key)?;
        match decode_machine(shard, &row) {
            Ok(Some(machine)) if machine.has_sessions() => {
                if let Err(error) = machine.pack_deduplication_state(view) {
                    inspection.record_inconsistency(error.to_string());
                }
            }
            Ok(_) => continue,
            // The unreadable replica was already reported as an inconsistency.
            Err(_) => {}
        }
        unowned.remove(&shard);
    }
    for shard in unowned {
        inspection.record_inconsistency(format!("client sessions of {shard} belong to no replica"));
    }
    Ok(())
}

fn count_rows(view: &View, table: Table) -> Result<u64, EngineError> {
    view.scan(table, &[], &[])?.try_fold(0, |sum, row| row.map(|_| sum + 1))
}

/// Returns all key ranges that have an owner, in key order. Counts the owners and records inconsistencies in
/// `inspection`.
pub(super) fn collect_range_owners(
    view: &View,
    inspection: &mut InspectionReport,
) -> Result<Vec<(KeyRange, RangeOwner)>, EngineError> {
    let mut held = ReplicaRangeIndex::default();
    let mut owners = BTreeMap::new();
    for row in view.scan(Table::Group, &[], &[])? {
        let (key, row) = row?;
        let shard = shard_of(&key)?;
        let Ok(installing) =
            view.get(Table::Install, &key)?.map(|row| decode::<SnapshotInstallRecord>(&row)).transpose()
        else {
            inspection.record_inconsistency(format!("the installation record of {shard} cannot be decoded"));
            continue;
        };
        let (range, owner) = match (decode_machine(shard, &row), installing) {
            (Ok(Some(machine)), Some(installing)) => {
                // The replica is installing a snapshot, so it owns the longer of its old range and the snapshot's
                // range. Both start at the same key, and the snapshot's is longer if it includes a merge that the
                // replica has not applied.
                let old = &machine.shard().range;
                (
                    installing.range().filter(|new| new.covers(old)).unwrap_or(old).clone(),
                    RangeOwner::InstallingSnapshot,
                )
            }
            (Ok(Some(machine)), None) => (machine.shard().range.clone(), RangeOwner::Replica(shard, machine.stats())),
            (Ok(None), Some(installing)) => match installing.range() {
                Some(range) => (range.clone(), RangeOwner::InstallingSnapshot),
                None => continue,
            },
            (Ok(None), None) => {
                inspection.replicas_awaiting_snapshot += 1;
                continue;
            }
            (Err(error), _) => {
                inspection.record_inconsistency(format!("the replica of {shard} cannot be read: {error}"));
                continue;
            }
        };
        if let Some(other) = held.overlapping(&range).next() {
            inspection.record_inconsistency(format!("{shard} {range:?} overlaps {other}"));
            continue;
        }
        match owner {
            RangeOwner::InstallingSnapshot => inspection.installing_replicas += 1,
            _ => inspection.replicas_with_data += 1,
        }
        held.set(shard, &range);
        owners.insert(range.start.clone(), (range, owner));
    }
    let garbage = GarbageRanges::open(view)?;
    inspection.garbage_range_count += garbage.unknown_bounds_range_count() as u64;
    for range in garbage.ranges() {
        inspection.garbage_range_count += 1;
        if let Some(other) = held.overlapping(range).next() {
            inspection.record_inconsistency(format!("garbage range {range:?} overlaps {other}"));
            continue;
        }
        owners.insert(range.start.clone(), (range.clone(), RangeOwner::Garbage));
    }
    // An orphaned range must not overlap an active replica. Other overlaps are allowed:
    // - with a replica that is installing a snapshot, because it is still listed with its old range;
    // - with an unfinished snapshot, if the orphaned range has no rows.
    let owned: Vec<_> = owners.values().map(|(range, _)| range.clone()).collect();
    for range in OrphanedRanges::open(view)?.ranges() {
        let replica =
            owners.values().find(|(held, owner)| matches!(owner, RangeOwner::Replica(..)) && held.overlaps(range));
        if let Some((held, _)) = replica {
            inspection
                .record_inconsistency(format!("orphaned range {range:?} overlaps the replica with range {held:?}"));
        }
        let parts = range.subtract(owned.clone()).into_iter();
        owners.extend(parts.map(|part| (part.start.clone(), (part, RangeOwner::Orphaned))));
    }
    if garbage.unknown_bounds_range_count() > 0 {
        let gaps = KeyRange::all().subtract(owners.values().map(|(range, _)| range.clone()).collect());
        owners.extend(gaps.into_iter().map(|gap| (gap.start.clone(), (gap, RangeOwner::Garbage))));
    }
    Ok(owners.into_values().collect())
}

/// Decodes the state machine from a replica's metadata `row`. Returns `None` if the replica is waiting for its first
/// snapshot.
fn decode_machine(shard: ShardId, row: &[u8]) -> Result<Option<KvMachine>, EngineError> {
    let row: ApplyState = decode(row)?;
    if !row.is_initialised() {
        return Ok(None);
    }
    let machine = KvMachine::decode(&row.machine_metadata)?;
    if machine.shard().id != shard {
        return Err(EngineError::CorruptRow(format!("its metadata belongs to {}", machine.shard().id)));
    }
    Ok(Some(machine))
}

fn inspect_rows(
    view: &View,
    owners: &[(KeyRange, RangeOwner)],
    inspection: &mut InspectionReport,
) -> Result<(), EngineError> {
    let rows = view.scan(Table::Data, &[], &[])?.map(|row| match row {
        Err(EngineError::CorruptValue(key)) => Ok((key.into(), None)),
        row => row.map(|(key, value)| (key, Some(value))),
    });
    let mut rows = rows.peekable();
    for (range, owner) in owners {
        // Rows before the range have no owner.
        count_unowned_rows(&mut rows, inspection, |key| key < &range.start[..])?;
        let mut count = 0;
        let mut stats = ShardStats::default();
        let mut is_readable = true;
        while let Some(row) = rows.next_if(|row| row.as_ref().is_ok_and(|(key, _)| range.contains(key))) {
            count += 1;
            match row? {
                (key, Some(value)) => stats = stats.plus(ShardStats::from_row(&key, &value)),
                (key, None) => {
                    inspection.record_inconsistency(EngineError::CorruptValue(key.into()).to_string());
                    is_readable = false;
                }
            }
        }
        match owner {
            RangeOwner::Garbage => inspection.garbage_rows += count,
            RangeOwner::Orphaned => inspection.orphaned_range_rows += count,
            RangeOwner::InstallingSnapshot => inspection.rows_being_installed += count,
            RangeOwner::Replica(shard, counted) => {
                inspection.replica_row_count += count;
                inspection.key_value_bytes += stats.bytes;
                if is_readable && stats != *counted {
                    inspection.record_inconsistency(format!(
                        "{shard} {range:?} has counted {counted:?}, and its rows are {stats:?}"
                    ));
                }
            }
        }
    }
    count_unowned_rows(&mut rows, inspection, |_| true)?;
    if inspection.unowned_rows > 0 {
        inspection.record_inconsistency(format!("{} rows lie in no replica's range", inspection.unowned_rows));
    }
    Ok(())
}

fn count_unowned_rows<V>(
    rows: &mut std::iter::Peekable<impl Iterator<Item = Result<(Vec<u8>, V), EngineError>>>,
    inspection: &mut InspectionReport,
    is_before: impl Fn(&[u8]) -> bool,
) -> Result<(), EngineError> {
    // Also take the next item if it is an error instead of a row, so that the error is returned to the caller.
    while let Some(row) = rows.next_if(|row| row.as_ref().map_or(true, |(key, _)| is_before(key))) {
        let (key, _) = row?;
        if inspection.unowned_rows == 0 {
            inspection.record_inconsistency(format!("the row {} lies in no replica's range", abbreviate_key(&key)));
        }
        inspection.unowned_rows += 1;
    }
    Ok(())
}

fn inspect_logs(view: &View, inspection: &mut InspectionReport) -> Result<(), EngineError> {
    let shards = |table| -> Result<BTreeSet<ShardId>, EngineError> {
        view.scan(table, &[], &[])?.map(|row| shard_of(&row?.0)).collect()
    };
    let here = shards(Table::Group)?;
    for (table, description) in [(Table::Log, "a log"), (Table::Hard, "a vote")] {
        for shard in shards(table)?.difference(&here) {
            inspection.record_inconsistency(format!("found {description} of {shard}, but no replica"));
        }
    }
    Ok(())
}
