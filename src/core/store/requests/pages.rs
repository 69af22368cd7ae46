//! Reads the pages of consistent snapshots and exports. A page depends only on a pinned view, so any thread can read
//! it.

use bytes::Bytes;

use super::read::{SCAN_BYTES_MAX, read_export_page};
use crate::{
    engine::{EngineError, View},
    shard::{KeyNotOwned, PointInTimeValue, ReadCheckedRow, ShardView},
    store::{
        Ticket,
        panic_guard::{ReplicaFault, catch_panic},
    },
    threshold::{Threshold, threshold},
    types::{Order, ShardId},
    wire::{
        ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotReply, ConsistentSnapshotRow,
        ConsistentSnapshotStep, DataReply, PinnedViewId, ScanDetail,
    },
};

/// The maximum number of rows with a lock, a TTL or a write id that one page examines when it searches for locks.
const LOCK_SEARCH_ROWS_MAX: Threshold<usize> = threshold!("cut-lock-search-rows", 4096);

/// The result of a read. The outer error reports a panic during the read.
type ResultOrPanic<T> = Result<Result<T, EngineError>, ReplicaFault>;

/// A job that reads a page of rows, or a transaction's primary lock, from a consistent snapshot.
pub struct SnapshotPageReadJob {
    pub(super) ticket: Ticket,
    pub(super) snapshot_id: ConsistentSnapshotId,
    pub(super) shard: ShardId,
    /// The time on the shard's TTL clock when the view was pinned, in milliseconds.
    pub(super) ttl_clock_millis: u64,
    pub(super) step: ConsistentSnapshotStep,
    pub(super) view: View,
}

pub struct SnapshotPageResult {
    pub(super) ticket: Ticket,
    pub(super) snapshot_id: ConsistentSnapshotId,
    pub(super) shard: ShardId,
    pub(super) reply: ResultOrPanic<ConsistentSnapshotReply>,
    /// The size of the rows in the reply, in bytes.
    pub(super) row_bytes: u64,
}

impl SnapshotPageReadJob {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn read(self) -> SnapshotPageResult {
        let SnapshotPageReadJob { ticket, snapshot_id, shard, ttl_clock_millis, step, view } = self;
        let mut bytes = 0;
        let reply =
            catch_panic(|| read_snapshot_step(&ShardView::new(&view, shard), ttl_clock_millis, &step, &mut bytes));
        SnapshotPageResult { ticket, snapshot_id, shard, reply, row_bytes: bytes as u64 }
    }
}

/// Reads a page or a primary lock from one shard of a consistent snapshot, and reports its size in `bytes`.
/// `ttl_clock_millis` is the time on the shard's TTL clock when the view was pinned.
fn read_snapshot_step(
    shard: &ShardView,
    ttl_clock_millis: u64,
    step: &ConsistentSnapshotStep,
    bytes: &mut usize,
) -> Result<ConsistentSnapshotReply, EngineError> {
    let reply = match step {
        ConsistentSnapshotStep::ReadCommittedWrites(owner) => shard.row(&owner.primary)?.map(|row| {
            let effects = row
                .txn_lock()
                .filter(|lock| lock.owner == *owner)
                .and_then(|lock| lock.unapplied_secondary_writes.clone());
            let effects = effects.unwrap_or_default();
            *bytes = effects
                .iter()
                .filter_map(|(_, effect)| Some(effect.as_ref()?.change.as_ref()?.written_value_bytes()))
                .sum();
            ConsistentSnapshotReply::CommittedWrites(effects)
        }),
        ConsistentSnapshotStep::ReadPage { range, rows_max, bytes_max }
        | ConsistentSnapshotStep::ReadReversePage { range, rows_max, bytes_max }
        | ConsistentSnapshotStep::ReadKeysPage { range, rows_max, bytes_max, .. } => {
            let (detail, order) = match step {
                ConsistentSnapshotStep::ReadKeysPage { is_reverse, .. } => {
                    (ScanDetail::Keys, Order::reversed_if(*is_reverse))
                }
                _ => (
                    ScanDetail::Values,
                    Order::reversed_if(matches!(step, ConsistentSnapshotStep::ReadReversePage { .. })),
                ),
            };
            let bytes_max = SCAN_BYTES_MAX.get().min(*bytes_max as usize);
            let mut rows = Vec::new();
            let scanned = shard.scan_with_detail(detail, range, order, bytes_max, |key, row| {
                let has_room = rows.len() < *rows_max as usize;
                if has_room {
                    rows.extend(snapshot_row(key, row, ttl_clock_millis, bytes));
                }
                has_room
            })?;
            scanned.map(|(next_page_cursor, end)| {
                ConsistentSnapshotReply::Page(ConsistentSnapshotPage {
                    rows,
                    next_page_cursor,
                    end,
                    ttl_base_unix_millis: None,
                })
            })
        }
        ConsistentSnapshotStep::ReadRows { keys, bytes_max } => {
            let mut page = ConsistentSnapshotPage {
                rows: Vec::new(),
                next_page_cursor: None,
                end: Bytes::new(),
                ttl_base_unix_millis: None,
            };
            for key in keys {
                let row = if *bytes < *bytes_max as usize { shard.row(key)?.ok() } else { None };
                let Some(row) = row else {
                    page.next_page_cursor = Some(key.clone());
                    break;
                };
                page.rows.extend(snapshot_row(key, row, ttl_clock_millis, bytes));
            }
            if page.next_page_cursor.as_ref() == keys.first() {
                Err(KeyNotOwned)
            } else {
                Ok(ConsistentSnapshotReply::Page(page))
            }
        }
        ConsistentSnapshotStep::ListLockedKeys(range) => {
            shard.locked_keys(range, LOCK_SEARCH_ROWS_MAX.get())?.map(|(keys, next_page_cursor)| {
                *bytes = keys.iter().map(Bytes::len).sum();
                let rows = keys
                    .into_iter()
                    .map(|key| ConsistentSnapshotRow { key, value_and_ttl_millis: None, write_lock: None })
                    .collect();
                ConsistentSnapshotReply::Page(ConsistentSnapshotPage {
                    rows,
                    next_page_cursor,
                    end: Bytes::new(),
                    ttl_base_unix_millis: None,
                })
            })
        }
        _ => unreachable!("step does not read rows"),
    };
    Ok(reply.unwrap_or(ConsistentSnapshotReply::NotFound))
}

/// Converts a row for a snapshot page, and adds its size to `bytes`. Returns `None` if the key has neither a value nor
/// a write lock.
fn snapshot_row(
    key: &Bytes,
    row: ReadCheckedRow,
    ttl_clock_millis: u64,
    bytes: &mut usize,
) -> Option<ConsistentSnapshotRow> {
    let PointInTimeValue { content, pending_writer } = row.into_point_in_time_value();
    if content.is_none() && pending_writer.is_none() {
        return None;
    }
    let content = content.map(|content| content.to_read_result(ttl_clock_millis, true));
    *bytes += key.len() + content.as_ref().map_or(0, |found| found.value.len());
    Some(ConsistentSnapshotRow {
        key: key.clone(),
        value_and_ttl_millis: content.map(|found| (found.value, found.remaining_ttl_millis)),
        write_lock: pending_writer,
    })
}

/// A job that reads a page of an export, other than the first.
pub struct ExportPageReadJob {
    pub(super) ticket: Ticket,
    pub(super) view_id: PinnedViewId,
    pub(super) shard: ShardId,
    pub(super) start_key: Bytes,
    pub(super) bytes_max: u32,
    /// The time on the shard's TTL clock when the view was pinned, if the pages include TTLs.
    pub(super) ttl_clock_millis: Option<u64>,
    pub(super) view: View,
}

pub struct ExportPageResult {
    pub(super) ticket: Ticket,
    pub(super) pinned_view_id: PinnedViewId,
    pub(super) reply: ResultOrPanic<Result<DataReply, KeyNotOwned>>,
}

impl ExportPageReadJob {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn read(self) -> ExportPageResult {
        let ExportPageReadJob { ticket, view_id, shard, start_key, bytes_max, ttl_clock_millis, view } = self;
        let reply = catch_panic(|| {
            read_export_page(&ShardView::new(&view, shard), &start_key, bytes_max, view_id, ttl_clock_millis)
        });
        ExportPageResult { ticket, pinned_view_id: view_id, reply }
    }
}
