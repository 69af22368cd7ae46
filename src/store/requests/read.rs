//! Reads the rows of a shard from a view, for requests and for exports.

use bytes::Bytes;

use crate::{
    engine::EngineError,
    shard::{self, Content, NotOwned, Page, ShardView},
    types::KeyRange,
    wire::{DataReply, Exported, Fetched, HeldView, Op, Updated, Versioned},
};

/// Bytes of rows in one page of a scan or an export.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// The times of a shard for a read; zero in a shard without lifetimes.
#[derive(Clone, Copy, Default)]
pub struct Times {
    /// The present one.
    pub now: u64,
    /// The read must not answer with a value that expires before this one.
    pub overdue: u64,
}

/// The reason why a view cannot answer a read.
pub enum Unread {
    /// The shard does not own the key.
    NotOwned,
    /// The value has expired at this time of the shard, and is not removed yet.
    Expired(u64),
}

/// Reads the rows of `op`, if the shard owns them in this view. An export that goes on names `held`.
pub fn read(
    shard: &ShardView,
    op: &Op,
    held: HeldView,
    times: Times,
) -> Result<Result<DataReply, Unread>, EngineError> {
    let page = match op {
        Op::Scan { range, rows_max, bytes_max } => {
            let bytes_max = (*bytes_max as usize).min(SCAN_BYTES_MAX);
            let page = shard::scan(shard, range, *rows_max as usize, bytes_max)?;
            page.map(|page| DataReply::Rows { rows: page.rows, next: page.next })
        }
        Op::Export { from, bytes_max, .. } => read_page(shard, from, *bytes_max, held, None)?,
        Op::ExportTimed { from, bytes_max, .. } => read_page(shard, from, *bytes_max, held, Some(times.now))?,
        _ => return read_key(shard, op, times),
    };
    Ok(page.map_err(|NotOwned| Unread::NotOwned))
}

fn read_key(shard: &ShardView, op: &Op, times: Times) -> Result<Result<DataReply, Unread>, EngineError> {
    let Ok(found) = shard::read(shard, op.key())? else { return Ok(Err(Unread::NotOwned)) };
    if let Some(expiry) = found.as_ref().and_then(|found| found.expiry).filter(|expiry| *expiry < times.overdue) {
        return Ok(Err(Unread::Expired(expiry)));
    }
    let versioned = |Content { version, value, .. }| Versioned { version, value };
    let fetched = |Content { version, expiry, value }| {
        let millis_left = expiry.map(|expiry| expiry.saturating_sub(times.now).max(1));
        Fetched { version, millis_left, value }
    };
    Ok(Ok(match op {
        Op::Read { .. } => DataReply::Versioned(found.map(versioned)),
        Op::Fetch { .. } => DataReply::Fetched(found.map(fetched)),
        _ => DataReply::Value(found.map(|found| found.value)),
    }))
}

/// A page of the shard's rows in `view`. If there are more, it names `held`. With the `time` that the shard had in that
/// view, the page has the lifetimes too.
pub fn read_page(
    shard: &ShardView,
    from: &Bytes,
    bytes_max: u32,
    held: HeldView,
    time: Option<u64>,
) -> Result<Result<DataReply, NotOwned>, EngineError> {
    let (range, bytes_max) = (KeyRange { start: from.to_vec(), end: Vec::new() }, bytes_max as usize);
    let mut lifetimes = Vec::new();
    let on_expiry = |row, expiry: u64| lifetimes.extend(time.map(|time| (row, expiry.saturating_sub(time).max(1))));
    let page = shard::scan_with_expiries(shard, &range, usize::MAX, bytes_max.min(SCAN_BYTES_MAX), on_expiry)?;
    Ok(page.map(|Page { rows, next, end }| {
        let next = next.filter(|next| *next != end).map(|next| (next, held));
        let page = Exported { rows, end, next };
        if time.is_some() { DataReply::ExportedTimed(page, lifetimes) } else { DataReply::Exported(page) }
    }))
}

/// Bytes of the rows in an answer.
pub fn bytes_of(reply: &DataReply) -> u64 {
    match reply {
        DataReply::Value(Some(value))
        | DataReply::Versioned(Some(Versioned { value, .. }))
        | DataReply::Fetched(Some(Fetched { value, .. }))
        | DataReply::Updated(Updated { old: Some(value), .. }) => value.len() as u64,
        DataReply::Rows { rows, .. }
        | DataReply::Exported(Exported { rows, .. })
        | DataReply::ExportedTimed(Exported { rows, .. }, _) => {
            rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
        }
        _ => 0,
    }
}
