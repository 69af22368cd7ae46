//! The rows that requests, entries and slices are about to read. A wrong guess here costs time, and nothing else.

use bytes::Bytes;

use super::job::{Slice, only_fatal};
use crate::{
    engine::{Depth, EngineError, Miss, Prefetcher, Table},
    shard::{Command, needs_old_value},
    store::budget::SLICE_ROWS,
    types::{KeyRange, Order},
    wire::{Op, RangeOp, TxnOp, decode},
};

/// Keys whose rows one job reads for entries at most, and the rest of their last entry.
const KEYS_MAX: usize = 512;
/// Bytes of rows that are read for a command that scans, such as a sweep of deleted rows.
const COMMAND_SCAN_BYTES: usize = 1 << 20;
/// Bytes of a short row, about.
const SHORT_ROW_BYTES: usize = 64;

/// The rows for a read. A page has `page_bytes` at most.
pub fn request(rows: &Prefetcher, op: &Op, page_bytes: usize) -> Result<(), EngineError> {
    let page = |range: &KeyRange, rows_max: u32, bytes_max: u32, depth| {
        // A page does not count the heads of its rows.
        let bytes = page_bytes.min(bytes_max as usize);
        let limits = (rows_max as usize, bytes + bytes / 8);
        rows.range_in(order_of(op), Table::Data, (&range.start, &range.end), limits, depth)
    };
    only_fatal(|| match op {
        Op::Read(read) => rows.keys(Table::Data, &[(&read.key, Depth::Value)]),
        Op::Txn(op) => rows.keys(Table::Data, &Vec::from_iter(op.keys().map(|key| (&key[..], Depth::Value)))),
        Op::Scan { range, rows_max, bytes_max, detail, .. } => {
            page(range, *rows_max, *bytes_max, if detail.has_values() { Depth::Value } else { Depth::Head })
        }
        Op::Export { from, bytes_max, .. } => {
            page(&KeyRange { start: from.to_vec(), end: Vec::new() }, u32::MAX, *bytes_max, Depth::Value)
        }
        Op::Range(op) => match &**op {
            RangeOp::List { range, rows_max, bytes_max } => page(range, *rows_max, *bytes_max, Depth::Value),
            RangeOp::Check(span) => rows.flagged((&span.range.start, &span.range.end), page_bytes / SHORT_ROW_BYTES),
            _ => Ok(()),
        },
        Op::Write(_) | Op::Split { .. } => Ok(()),
    })
}

/// The rows for a read that has missed one after [`request`]. A page passes over deleted rows and locks, which count
/// only as bytes.
pub fn rest_of_request(rows: &Prefetcher, op: &Op, miss: &Miss, page_bytes: usize) -> Result<(), EngineError> {
    let depth = match op {
        Op::Read(_) | Op::Txn(_) => return request(rows, op, page_bytes),
        Op::Scan { detail, .. } if !detail.has_values() && !miss.is_value => Depth::Head,
        _ => Depth::Value,
    };
    let behind_value = KeyRange::of_key(&miss.key).end;
    let range = match (op, &miss.scan_end) {
        (Op::Scan { range, order: Order::Descending, .. }, None) => (&range.start[..], &behind_value[..]),
        (_, end) => (&miss.key[..], end.as_deref().unwrap_or_default()),
    };
    only_fatal(|| rows.range_in(order_of(op), miss.table, range, (page_bytes / SHORT_ROW_BYTES, page_bytes), depth))
}

fn order_of(op: &Op) -> Order {
    if let Op::Scan { order, .. } = op { *order } else { Order::Ascending }
}

/// The row that an entry has missed, and those that the commands in `entries` name: about `keys_max`.
pub fn entries(rows: &Prefetcher, miss: &Miss, entries: &[Bytes], keys_max: usize) -> Result<(), EngineError> {
    only_fatal(|| {
        let mut wanted = Vec::new();
        for entry in entries {
            if wanted.len() >= keys_max.clamp(1, KEYS_MAX) {
                break;
            }
            let commands = decode::<Vec<&[u8]>>(entry).unwrap_or_default();
            commands.into_iter().filter_map(|command| decode(command).ok()).for_each(|c| add_keys(c, &mut wanted));
        }
        let mut wanted: Vec<_> = wanted.iter().map(|(key, depth)| (&key[..], *depth)).collect();
        match &miss.scan_end {
            Some(end) => {
                rows.range(miss.table, (&miss.key, end), (SLICE_ROWS.get(), COMMAND_SCAN_BYTES), Depth::Head)?
            }
            None => wanted.insert(0, (&miss.key, if miss.is_value { Depth::Value } else { Depth::Head })),
        }
        rows.keys(Table::Data, &wanted)
    })
}

fn add_keys(command: Command, wanted: &mut Vec<(Bytes, Depth)>) {
    match command {
        Command::Write(write, _) => {
            let depth = if needs_old_value(&write) { Depth::Value } else { Depth::Head };
            wanted.push((write.key, depth));
        }
        Command::Txn(op, _) => wanted.extend(TxnOp::keys(&op).map(|key| (key.clone(), Depth::Value))),
        Command::Expire { keys, .. } => wanted.extend(keys.into_iter().map(|key| (key, Depth::Head))),
        _ => {}
    }
}

/// So many `bytes` of a raft log, from the entry that a read has missed on.
pub fn log(rows: &Prefetcher, miss: &Miss, bytes: u64) -> Result<(), EngineError> {
    let range = (&miss.key[..], miss.scan_end.as_deref().unwrap_or_default());
    only_fatal(|| rows.range(miss.table, range, (usize::MAX, bytes as usize), Depth::Value))
}

/// The rows of a slice that has missed a row, from there up to `end`.
pub fn slice(rows: &Prefetcher, slice: Slice, miss: &Miss, end: &[u8], bytes: u64) -> Result<(), EngineError> {
    let range = (&miss.key[..], miss.scan_end.as_deref().unwrap_or(end));
    let limits = (SLICE_ROWS.get(), bytes as usize);
    only_fatal(|| {
        match slice {
            Slice::Walks => rows.flagged((&miss.key, end), limits.0),
            Slice::Merges => rows.range(miss.table, range, (usize::MAX, limits.1), Depth::Value),
            Slice::LastCopies => rows.range(miss.table, range, limits, Depth::Value),
            // An installation removes old rows, and then moves the staged ones.
            Slice::Installations if miss.table == Table::Stage => rows.range(miss.table, range, limits, Depth::Value),
            Slice::Splits | Slice::Garbage | Slice::Stages | Slice::Installations => {
                rows.range(miss.table, range, limits, Depth::Head)
            }
        }?;
        // A head may be longer than its first byte suggests.
        if miss.is_value { rows.keys(miss.table, &[(&miss.key, Depth::Value)]) } else { Ok(()) }
    })
}
