//! Predicts and prefetches the rows that requests, entries and background work are about to read. A wrong prediction
//! only costs time.

use bytes::Bytes;

use super::job::{BackgroundWork, ignore_non_fatal};
use crate::{
    engine::{CacheMiss, EngineError, PrefetchDepth, Prefetcher, Table},
    shard::{Command, needs_old_value},
    store::budget::ROWS_PER_CYCLE_MAX,
    types::{KeyRange, Order},
    wire::{Op, RangeOp, TxnOp, decode},
};

/// The maximum number of keys that one job prefetches for raft entries that are about to be applied. The job may exceed
/// it in order to include all keys of its last entry.
const PREFETCH_KEYS_MAX: usize = 512;
/// The bytes of rows prefetched for a command that scans a range, such as a sweep of deleted rows.
const RANGE_COMMAND_PREFETCH_BYTES: usize = 1 << 20;
/// The assumed size of a short row in bytes, used to convert a byte limit into a row limit.
const ASSUMED_ROW_BYTES: usize = 64;

/// Prefetches the rows for the read `op`. `page_bytes` is the maximum size of a result page.
pub fn prefetch_for_read(rows: &Prefetcher, op: &Op, page_bytes: usize) -> Result<(), EngineError> {
    let page = |range: &KeyRange, rows_max: u32, bytes_max: u32, depth| {
        // Prefetch one eighth more bytes than the page may hold, because its size limit does not count row headers.
        let bytes = page_bytes.min(bytes_max as usize);
        let limits = (rows_max as usize, bytes + bytes / 8);
        rows.prefetch_range_in_order(scan_order_of(op), Table::Data, (&range.start, &range.end), limits, depth)
    };
    ignore_non_fatal(|| match op {
        Op::Read(read) => rows.prefetch_keys(Table::Data, &[(&read.key, PrefetchDepth::WholeRow)]),
        Op::Txn(op) => {
            rows.prefetch_keys(Table::Data, &Vec::from_iter(op.keys().map(|key| (&key[..], PrefetchDepth::WholeRow))))
        }
        Op::Scan { range, rows_max, bytes_max, detail, .. } => page(
            range,
            *rows_max,
            *bytes_max,
            if detail.has_values() { PrefetchDepth::WholeRow } else { PrefetchDepth::Header },
        ),
        Op::Export { from, bytes_max, .. } => {
            page(&KeyRange { start: from.to_vec(), end: Vec::new() }, u32::MAX, *bytes_max, PrefetchDepth::WholeRow)
        }
        Op::Range(op) => match &**op {
            RangeOp::ListForWatch { range, rows_max, bytes_max } => {
                page(range, *rows_max, *bytes_max, PrefetchDepth::WholeRow)
            }
            RangeOp::CheckUnchanged(span) => {
                rows.prefetch_lock_and_ttl_rows((&span.range.start, &span.range.end), page_bytes / ASSUMED_ROW_BYTES)
            }
            _ => Ok(()),
        },
        Op::Write(_) | Op::Split { .. } => Ok(()),
    })
}

/// Prefetches more rows for a read that still hit an uncached row after [`prefetch_for_read`]. A scan can read past the
/// prefetched rows, because the deleted rows and locks that it skips count towards its byte limit but not its row
/// limit.
pub fn prefetch_after_cache_miss(
    rows: &Prefetcher,
    op: &Op,
    miss: &CacheMiss,
    page_bytes: usize,
) -> Result<(), EngineError> {
    let depth = match op {
        Op::Read(_) | Op::Txn(_) => return prefetch_for_read(rows, op, page_bytes),
        Op::Scan { detail, .. } if !detail.has_values() && !miss.is_in_value_log => PrefetchDepth::Header,
        _ => PrefetchDepth::WholeRow,
    };
    let after_miss = KeyRange::of_key(&miss.key).end;
    let range = match (op, &miss.scan_end) {
        (Op::Scan { range, order: Order::Descending, .. }, None) => (&range.start[..], &after_miss[..]),
        (_, end) => (&miss.key[..], end.as_deref().unwrap_or_default()),
    };
    ignore_non_fatal(|| {
        rows.prefetch_range_in_order(
            scan_order_of(op),
            miss.table,
            range,
            (page_bytes / ASSUMED_ROW_BYTES, page_bytes),
            depth,
        )
    })
}

fn scan_order_of(op: &Op) -> Order {
    if let Op::Scan { order, .. } = op { *order } else { Order::Ascending }
}

/// Prefetches the uncached row in `miss`, and the rows that the commands in `entries` refer to, up to about `keys_max`
/// keys.
pub fn prefetch_for_entries(
    rows: &Prefetcher,
    miss: &CacheMiss,
    entries: &[Bytes],
    keys_max: usize,
) -> Result<(), EngineError> {
    ignore_non_fatal(|| {
        let mut wanted = Vec::new();
        for entry in entries {
            if wanted.len() >= keys_max.clamp(1, PREFETCH_KEYS_MAX) {
                break;
            }
            let commands = decode::<Vec<&[u8]>>(entry).unwrap_or_default();
            commands
                .into_iter()
                .filter_map(|command| decode(command).ok())
                .for_each(|c| add_keys_to_prefetch(c, &mut wanted));
        }
        let mut wanted: Vec<_> = wanted.iter().map(|(key, depth)| (&key[..], *depth)).collect();
        match &miss.scan_end {
            Some(end) => rows.prefetch_range(
                miss.table,
                (&miss.key, end),
                (ROWS_PER_CYCLE_MAX.get(), RANGE_COMMAND_PREFETCH_BYTES),
                PrefetchDepth::Header,
            )?,
            None => wanted.insert(
                0,
                (&miss.key, if miss.is_in_value_log { PrefetchDepth::WholeRow } else { PrefetchDepth::Header }),
            ),
        }
        rows.prefetch_keys(Table::Data, &wanted)
    })
}

fn add_keys_to_prefetch(command: Command, wanted: &mut Vec<(Bytes, PrefetchDepth)>) {
    match command {
        Command::Write(write, _) => {
            let depth = if needs_old_value(&write) { PrefetchDepth::WholeRow } else { PrefetchDepth::Header };
            wanted.push((write.key, depth));
        }
        Command::Txn(op, _) => wanted.extend(TxnOp::keys(&op).map(|key| (key.clone(), PrefetchDepth::WholeRow))),
        Command::RemoveExpired { keys, .. } => wanted.extend(keys.into_iter().map(|key| (key, PrefetchDepth::Header))),
        _ => {}
    }
}

/// Prefetches about `bytes` of a raft log, starting at the uncached entry in `miss`.
pub fn prefetch_for_raft_log(rows: &Prefetcher, miss: &CacheMiss, bytes: u64) -> Result<(), EngineError> {
    let range = (&miss.key[..], miss.scan_end.as_deref().unwrap_or_default());
    ignore_non_fatal(|| rows.prefetch_range(miss.table, range, (usize::MAX, bytes as usize), PrefetchDepth::WholeRow))
}

/// Prefetches the rows for one increment of background work, from the uncached row in `miss` up to `end`.
pub fn prefetch_for_background_work(
    rows: &Prefetcher,
    kind: BackgroundWork,
    miss: &CacheMiss,
    end: &[u8],
    bytes: u64,
) -> Result<(), EngineError> {
    let range = (&miss.key[..], miss.scan_end.as_deref().unwrap_or(end));
    let limits = (ROWS_PER_CYCLE_MAX.get(), bytes as usize);
    ignore_non_fatal(|| {
        match kind {
            BackgroundWork::LockAndTtlScans => rows.prefetch_lock_and_ttl_rows((&miss.key, end), limits.0),
            BackgroundWork::Merges => {
                rows.prefetch_range(miss.table, range, (usize::MAX, limits.1), PrefetchDepth::WholeRow)
            }
            BackgroundWork::VoterRemovalScans => {
                rows.prefetch_range(miss.table, range, limits, PrefetchDepth::WholeRow)
            }
            // Installing a raft snapshot first deletes the replica's old rows, and then moves the snapshot's rows out
            // of the staging table. Only the second step needs values, so prefetch whole rows only for the staging
            // table.
            BackgroundWork::SnapshotInstallations if miss.table == Table::Stage => {
                rows.prefetch_range(miss.table, range, limits, PrefetchDepth::WholeRow)
            }
            BackgroundWork::SplitScans
            | BackgroundWork::GarbageDeletion
            | BackgroundWork::AbortedSnapshotCleanup
            | BackgroundWork::SnapshotInstallations => {
                rows.prefetch_range(miss.table, range, limits, PrefetchDepth::Header)
            }
        }?;
        // If the cache miss was in the value log, also prefetch the whole row that missed. A prefetch of headers may
        // have skipped it, because it guesses from a header's first byte whether the header extends into the value log,
        // and can guess wrong.
        if miss.is_in_value_log {
            rows.prefetch_keys(miss.table, &[(&miss.key, PrefetchDepth::WholeRow)])
        } else {
            Ok(())
        }
    })
}
