//! The rows that an input will make the store read, so that a node can bring them into memory before.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message};

use super::Input;
use crate::{
    engine::{EngineError, Glimpse, Table, View},
    shard::{Command, Head, needs_old_value},
    types::KeyRange,
    wire::{Op, RaftMessage, RangeOp, ScanDetail, TxnOp, Write, decode},
};

/// Bytes of a scan that are read before.
const SCAN_BYTES_MAX: usize = 1 << 20;
/// One in so many long values of a chunk is looked for in memory. The store reads about as many from the disk itself
/// if the look misses the cold ones.
const SAMPLE_EVERY: usize = 16;
/// So is each value of this length, whose read costs far more than the look.
const SAMPLED_BYTES: usize = 16 << 10;
/// A shorter raft message has no write.
const WRITE_BYTES_MIN: usize = 40;

/// Whether the store would read no long value from the disk for this input. It is not known for a scan.
pub fn has_values_cached(view: &View, input: &Input) -> bool {
    let Input::Request { request, .. } = input else { return true };
    match &request.op {
        Op::Write(write) if !needs_old_value(write) => true,
        Op::Read(_) | Op::Write(_) => view.is_value_cached(Table::Data, request.op.key()),
        Op::Txn(op) => op.keys().all(|key| view.is_value_cached(Table::Data, key)),
        Op::Scan { detail, .. } => *detail != ScanDetail::Values,
        Op::Range(op) => !matches!(**op, RangeOp::List { rows_max: 1.., .. }),
        Op::Export { .. } | Op::Split { .. } => true,
    }
}

/// Whether the message is long enough for an entry with a write.
pub fn may_bring_writes(message: &RaftMessage) -> bool {
    message.message.len() >= WRITE_BYTES_MIN
}

/// Reads the rows that the store will read for `input`.
pub fn read_rows_of(view: &View, input: &Input) -> Result<(), EngineError> {
    match input {
        Input::Request { request, .. } => match &request.op {
            Op::Read(read) => view.prefetch(Table::Data, &read.key).map(drop),
            Op::Write(write) => read_old_row(view, write),
            Op::Txn(op) => read_keys(view, op),
            Op::Scan { range, rows_max, bytes_max, detail } if range.end.is_empty() || range.start < range.end => {
                let (rows_max, bytes_max) = (*rows_max as usize, SCAN_BYTES_MAX.min(*bytes_max as usize));
                match detail {
                    ScanDetail::Values => read_range(view, range, rows_max, bytes_max),
                    ScanDetail::Keys | ScanDetail::Count | ScanDetail::Size => {
                        read_heads(view, range, rows_max, bytes_max)
                    }
                }
            }
            Op::Range(op) => match &**op {
                RangeOp::List { range, rows_max, bytes_max } if range.contains(&range.start) => {
                    read_range(view, range, *rows_max as usize, SCAN_BYTES_MAX.min(*bytes_max as usize))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        },
        Input::Raft(message) => {
            let entries = Message::parse_from_carllerche_bytes(&message.message).unwrap_or_default().take_entries();
            let normal = entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal);
            let commands = normal.flat_map(|entry| decode::<Vec<&[u8]>>(&entry.data).unwrap_or_default());
            commands.into_iter().try_for_each(|command| match decode(command) {
                Ok(Command::Write(write, _)) => read_old_row(view, &write),
                Ok(Command::Txn(op, _)) => read_keys(view, &op),
                _ => Ok(()),
            })
        }
        _ => Ok(()),
    }
}

/// Brings the rows of a snapshot's next chunk into memory. Values that seem to be there are not read a second time.
pub fn read_chunk_ahead(view: &View, range: &KeyRange, bytes: usize) -> Result<(), EngineError> {
    let (mut left, mut long_values) = (bytes, 0usize);
    for row in view.scan_glimpses(Table::Data, &range.start, &range.end)? {
        let (key, glimpse) = row?;
        if let Glimpse::Long(outline) = &glimpse {
            let is_sample = long_values.is_multiple_of(SAMPLE_EVERY) || outline.bytes >= SAMPLED_BYTES;
            if is_sample && !view.is_value_cached(Table::Data, &key) {
                return read_range(view, range, usize::MAX, bytes);
            }
            long_values += 1;
        }
        let Some(rest) = left.checked_sub(key.len() + glimpse.bytes()) else { break };
        left = rest;
    }
    Ok(())
}

/// Reads the first rows of `range`: one more than `rows_max` rows, or than `bytes` bytes.
fn read_range(view: &View, range: &KeyRange, rows_max: usize, mut bytes: usize) -> Result<(), EngineError> {
    for length in view.prefetch_range(Table::Data, &range.start, &range.end)?.take(rows_max.saturating_add(1)) {
        let Some(left) = bytes.checked_sub(length?) else { break };
        bytes = left;
    }
    Ok(())
}

/// As [`read_range`], without values.
fn read_heads(view: &View, range: &KeyRange, rows_max: usize, mut bytes: usize) -> Result<(), EngineError> {
    for row in view.scan_glimpses(Table::Data, &range.start, &range.end)?.take(rows_max.saturating_add(1)) {
        let Some(left) = bytes.checked_sub(row?.0.len()) else { break };
        bytes = left;
    }
    Ok(())
}

fn read_old_row(view: &View, write: &Write) -> Result<(), EngineError> {
    match needs_old_value(write) {
        true => view.prefetch(Table::Data, &write.key).map(drop),
        false => Head::read(view, &write.key).map(drop),
    }
}

/// Reads the rows of the first keys, as many as one command takes.
fn read_keys(view: &View, op: &TxnOp) -> Result<(), EngineError> {
    let mut bytes = 0;
    for key in op.keys() {
        bytes += view.prefetch(Table::Data, key)?;
        if bytes > SCAN_BYTES_MAX {
            break;
        }
    }
    Ok(())
}
