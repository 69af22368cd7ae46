//! Reads the pages of consistent snapshots and exports. A page depends only on a pinned view, so any thread can read
//! it.

use bytes::Bytes;

use super::read::{SCAN_BYTES_MAX, read_page};
use crate::{
    engine::{EngineError, View},
    shard::{Guarded, NotOwned, Pinned, ShardView},
    store::{Ticket, contained::contained},
    threshold::{Threshold, threshold},
    types::{Order, ShardId},
    wire::{CutId, CutPage, CutReply, CutRow, CutStep, DataReply, HeldView, ScanDetail},
};

/// The maximum number of rows with a lock, a TTL or a write id that one page examines when it searches for locks.
const FLAGGED_ROWS_MAX: Threshold<usize> = threshold!("cut-lock-search-rows", 4096);

/// The result of a read, or the panic message if it panicked.
type Contained<T> = Result<Result<T, EngineError>, String>;

/// A job that reads a page or a primary lock from a consistent snapshot.
pub struct CutPageJob {
    pub(super) ticket: Ticket,
    pub(super) cut: CutId,
    pub(super) shard: ShardId,
    /// The shard time in the view, in milliseconds.
    pub(super) time: u64,
    pub(super) step: CutStep,
    pub(super) view: View,
}

pub struct CutPageRead {
    pub(super) ticket: Ticket,
    pub(super) cut: CutId,
    pub(super) shard: ShardId,
    pub(super) reply: Contained<CutReply>,
    /// The size of the rows in the reply, in bytes.
    pub(super) bytes: u64,
}

impl CutPageJob {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn read(self) -> CutPageRead {
        let CutPageJob { ticket, cut, shard, time, step, view } = self;
        let mut bytes = 0;
        let reply = contained(|| read_step(&ShardView::new(&view, shard), time, &step, &mut bytes));
        CutPageRead { ticket, cut, shard, reply, bytes: bytes as u64 }
    }
}

/// Reads a page or a primary lock from one shard of a consistent snapshot, and reports its size in `bytes`. `time` is
/// the shard time in the view.
fn read_step(shard: &ShardView, time: u64, step: &CutStep, bytes: &mut usize) -> Result<CutReply, EngineError> {
    let reply = match step {
        CutStep::Effects(owner) => shard.row(&owner.primary)?.map(|row| {
            let effects = row.lock().filter(|lock| lock.owner == *owner).and_then(|lock| lock.effects.clone());
            let effects = effects.unwrap_or_default();
            *bytes = effects.iter().filter_map(|(_, effect)| Some(effect.as_ref()?.change.as_ref()?.bytes())).sum();
            CutReply::Effects(effects)
        }),
        CutStep::Page { range, rows_max, bytes_max }
        | CutStep::ReversePage { range, rows_max, bytes_max }
        | CutStep::KeysPage { range, rows_max, bytes_max, .. } => {
            let (detail, order) = match step {
                CutStep::KeysPage { is_reverse, .. } => (ScanDetail::Keys, Order::reversed_if(*is_reverse)),
                _ => (ScanDetail::Values, Order::reversed_if(matches!(step, CutStep::ReversePage { .. }))),
            };
            let bytes_max = SCAN_BYTES_MAX.get().min(*bytes_max as usize);
            let mut rows = Vec::new();
            let scanned = shard.scan_for(detail, range, order, bytes_max, |key, row| {
                let is_taken = rows.len() < *rows_max as usize;
                if is_taken {
                    rows.extend(cut_row(key, row, time, bytes));
                }
                is_taken
            })?;
            scanned.map(|(next, end)| CutReply::Page(CutPage { rows, next, end, stamp: None }))
        }
        CutStep::Rows { keys, bytes_max } => {
            let mut page = CutPage { rows: Vec::new(), next: None, end: Bytes::new(), stamp: None };
            for key in keys {
                let row = if *bytes < *bytes_max as usize { shard.row(key)?.ok() } else { None };
                let Some(row) = row else {
                    page.next = Some(key.clone());
                    break;
                };
                page.rows.extend(cut_row(key, row, time, bytes));
            }
            if page.next.as_ref() == keys.first() { Err(NotOwned) } else { Ok(CutReply::Page(page)) }
        }
        CutStep::LockedKeys(range) => shard.locked_keys(range, FLAGGED_ROWS_MAX.get())?.map(|(keys, next)| {
            *bytes = keys.iter().map(Bytes::len).sum();
            let rows = keys.into_iter().map(|key| CutRow { key, content: None, writer: None }).collect();
            CutReply::Page(CutPage { rows, next, end: Bytes::new(), stamp: None })
        }),
        _ => unreachable!("only these read rows"),
    };
    Ok(reply.unwrap_or(CutReply::Over))
}

/// Converts a row for a snapshot page, and adds its size to `bytes`. Returns `None` if the key has neither a value nor
/// a write lock.
fn cut_row(key: &Bytes, row: Guarded, time: u64, bytes: &mut usize) -> Option<CutRow> {
    let Pinned { content, writer } = row.pinned();
    if content.is_none() && writer.is_none() {
        return None;
    }
    let content = content.map(|content| content.found(time, true));
    *bytes += key.len() + content.as_ref().map_or(0, |found| found.value.len());
    Some(CutRow { key: key.clone(), content: content.map(|found| (found.value, found.millis_left)), writer })
}

/// A job that reads a page of an export, other than the first.
pub struct ExportPageJob {
    pub(super) ticket: Ticket,
    pub(super) held: HeldView,
    pub(super) shard: ShardId,
    pub(super) from: Bytes,
    pub(super) bytes_max: u32,
    /// The shard time in the view, if the pages include TTLs.
    pub(super) time: Option<u64>,
    pub(super) view: View,
}

pub struct ExportPageRead {
    pub(super) ticket: Ticket,
    pub(super) held: HeldView,
    pub(super) reply: Contained<Result<DataReply, NotOwned>>,
}

impl ExportPageJob {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    pub fn read(self) -> ExportPageRead {
        let ExportPageJob { ticket, held, shard, from, bytes_max, time, view } = self;
        let reply = contained(|| read_page(&ShardView::new(&view, shard), &from, bytes_max, held, time));
        ExportPageRead { ticket, held, reply }
    }
}
