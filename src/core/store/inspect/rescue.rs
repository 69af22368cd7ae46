//! Extracts the user rows from the files of a stopped store.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{
    InspectionReport, RangeOwner, collect_range_owners,
    gaps::{CorruptFileScanItem, scan_skipping_corruption},
};
use crate::{
    engine::{EngineError, Table, View, shard_of},
    migrate::format6,
    raft::{self, ApplyState},
    shard::{Command, KvMachine, Row, VersionedValue},
    wire::{Change, Edit, KeysToUnlock, Step, TxnOp, Write, decode},
};

/// The TTL of a rescued row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RescuedRowTtl {
    /// The remaining TTL in milliseconds, as of the last timestamp that the replica applied from its log.
    pub remaining_millis: u64,
    /// The Unix time in milliseconds at which the remaining TTL was measured, if known. This time differs between
    /// replicas, because one replica may lag far behind the others.
    pub as_of_unix_millis: Option<u64>,
}

/// An item extracted from the files of a stopped store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RescuedItem {
    /// The key, value and TTL of a row that belongs to a replica.
    Row(Vec<u8>, Bytes, Option<RescuedRowTtl>),
    /// A row that may be stale: a snapshot was replacing it, or its replica was destroyed or is unreadable. The key may
    /// have been changed or deleted since.
    MaybeStale(Vec<u8>, Bytes),
    /// A write that may not have been applied yet, found in the raft log or in the primary lock of a committed
    /// transaction. A `None` value deletes the key. The write may or may not have been acknowledged, and may have been
    /// conditional.
    UnappliedWrite(Bytes, Option<Bytes>),
    /// A key whose value is corrupt.
    Corrupt(Bytes),
    /// The rows between these two keys are unreadable because of a corrupt page. An empty key means unbounded.
    UnreadableRange(Vec<u8>, Vec<u8>),
}

/// Passes all rows of `view` to `emit` in key order. Then passes the writes that may not have been applied yet, from
/// raft logs and from the primary locks of committed transactions.
pub fn rescue(view: &View, emit: impl FnMut(RescuedItem)) -> Result<(), EngineError> {
    rescue_past_corrupt_pages(|| Ok(view.clone()), emit)
}

/// Extracts rows like [`rescue`], but continues after a corrupt page. redb refuses all reads after such a page, so
/// `open` must reopen the file.
pub fn rescue_past_corrupt_pages(
    mut open: impl FnMut() -> Result<View, EngineError>,
    mut emit: impl FnMut(RescuedItem),
) -> Result<(), EngineError> {
    let view = &open()?;
    let owners = collect_range_owners(view, &mut InspectionReport::default())?;
    let mut committed = Vec::new();
    let mut deleting = Vec::new();
    // Each replica's TTL clock reading and the corresponding Unix time, for computing the remaining TTLs.
    let mut times = BTreeMap::new();
    for row in view.scan(Table::Group, &[], &[])? {
        let machine = decode::<ApplyState>(&row?.1).and_then(|group| KvMachine::decode(&group.machine_metadata));
        let Ok(machine) = machine else { continue };
        times.insert(
            machine.shard().id,
            (machine.shard_time_millis(), machine.unix_millis_upper_bound(machine.shard_time_millis())),
        );
        if machine.has_deleted_ranges() {
            deleting.push(machine);
        }
    }
    let mut remaining_owners = owners.iter().peekable();
    let view = &scan_skipping_corruption(view.clone(), &mut open, |found| {
        let (key, row) = match found {
            CorruptFileScanItem::Row(key, row) => match Row::decode(&row) {
                Ok(row) => (key, row),
                Err(_) => return emit(RescuedItem::Corrupt(key.into())),
            },
            CorruptFileScanItem::Corrupt(key) => return emit(RescuedItem::Corrupt(key)),
            CorruptFileScanItem::Gap(start, end) => return emit(RescuedItem::UnreadableRange(start, end)),
        };
        if deleting.iter().any(|machine| machine.is_deleted(&key, &row)) {
            return;
        }
        let Row { content, lock, .. } = row;
        committed
            .extend(lock.and_then(|lock| lock.unapplied_secondary_writes).into_iter().flat_map(unapplied_writes_of));
        let Some(VersionedValue { value, expiry, .. }) = content else { return };
        while remaining_owners.next_if(|(range, _)| !range.end.is_empty() && range.end <= key).is_some() {}
        match remaining_owners.peek().filter(|(range, _)| range.contains(&key)) {
            Some((_, RangeOwner::Replica(shard, _))) => {
                let (time, as_of_unix_millis) = times[shard];
                let ttl = expiry.map(|expiry| RescuedRowTtl {
                    remaining_millis: expiry.saturating_sub(time).max(1),
                    as_of_unix_millis,
                });
                emit(RescuedItem::Row(key, value, ttl))
            }
            Some((_, RangeOwner::Garbage | RangeOwner::Orphaned | RangeOwner::InstallingSnapshot)) | None => {
                emit(RescuedItem::MaybeStale(key, value))
            }
        }
    })?;
    committed.into_iter().for_each(&mut emit);
    for row in view.scan(Table::Group, &[], &[])? {
        let shard = shard_of(&row?.0)?;
        for command in raft::unapplied_commands(shard, view)? {
            match format6::decode::<Command>(&command)? {
                Command::Write(Write { key, edit: Edit::Put(value), .. }, _) => {
                    emit(RescuedItem::UnappliedWrite(key, Some(value)))
                }
                Command::Write(Write { key, edit: Edit::Remove, .. }, _) => {
                    emit(RescuedItem::UnappliedWrite(key, None))
                }
                Command::Txn(op, _) => match Arc::unwrap_or_clone(op) {
                    TxnOp::CommitPrimary(_, settlements) | TxnOp::ApplyAndUnlock(_, settlements) => {
                        unapplied_writes_of(settlements).for_each(&mut emit)
                    }
                    TxnOp::ApplyAndUnlockMany(keys) => {
                        unapplied_writes_of(keys.into_iter().map(|(key, (_, effect))| (key, effect)).collect())
                            .for_each(&mut emit)
                    }
                    TxnOp::Run(program, _) | TxnOp::RunStepsNonAtomically(program) | TxnOp::Commit(_, program, _) => {
                        program.then.into_iter().filter_map(unapplied_write_of).for_each(&mut emit)
                    }
                    _ => {}
                },
                // A merge command carries the rows of the shard that it absorbs. Rescue them too, because the store may
                // already have destroyed its replica of that shard.
                Command::AbsorbRightNeighbour { right, .. } => {
                    for (key, row) in right.rows {
                        Row::decode(&row)?
                            .content
                            .into_iter()
                            .for_each(|own| emit(RescuedItem::UnappliedWrite(key.clone(), Some(own.value))));
                    }
                }
                // Other commands yield no value that can be rescued from the log entry alone. The result of an edit
                // other than a put or a removal depends on the key's old value.
                _ => {}
            }
        }
    }
    Ok(())
}

fn unapplied_writes_of(settlements: KeysToUnlock) -> impl Iterator<Item = RescuedItem> {
    settlements.into_iter().filter_map(|(key, effect)| match effect?.change? {
        Change::Put(value, _) => Some(RescuedItem::UnappliedWrite(key, Some(value))),
        Change::Remove => Some(RescuedItem::UnappliedWrite(key, None)),
        Change::KeepValue(_) => None,
    })
}

fn unapplied_write_of(step: Step) -> Option<RescuedItem> {
    match step {
        Step::Write(key, Edit::Put(value), _) => Some(RescuedItem::UnappliedWrite(key, Some(value))),
        Step::Write(key, Edit::Remove, _) => Some(RescuedItem::UnappliedWrite(key, None)),
        _ => None,
    }
}
