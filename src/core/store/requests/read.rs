//! Reads the rows of a shard from a view, for requests and for exports.

use bytes::Bytes;

use crate::{
    engine::EngineError,
    planted::{Bug, planted},
    probe::probe,
    raft::Group,
    shard::{self, Blocked, Content, NotOwned, Page, ShardView},
    store::{Send, lifecycle::replica::Replicas},
    types::{KeyRange, ShardId},
    wire::{
        Answer, DataReply, Exported, Found, HeldView, Op, RangeAnswer, RangeOp, Read, ReadDetail, TxnAnswer, TxnId,
        TxnOp,
    },
};

/// Bytes of rows in one page of a scan or an export.
pub(super) const SCAN_BYTES_MAX: usize = 4 << 20;

/// The times of a shard for a read. The default is for a shard without lifetimes.
#[derive(Clone, Copy, Default)]
pub struct Times {
    /// The leader's, at a moment during the read. A follower may lack it.
    pub now: Option<u64>,
    /// The read must not answer with a value that expires before this one.
    pub overdue: u64,
}

/// The reason why a view cannot answer a read.
pub enum Unread {
    /// The shard does not own the key.
    NotOwned,
    /// The value has expired at this time of the shard, and is not removed yet.
    Expired(u64),
    /// The read asks for the rest of a lifetime, and this follower lacks its leader's time.
    NoTime,
    /// A transaction holds the key, and has to release it first.
    Held(Box<Blocked>),
}

/// The answer to a request for a page of a cut or an export.
pub struct Served {
    pub reply: Send,
    /// Bytes of the rows in it.
    pub bytes: u64,
    /// A shard in which the read met a damaged row, and the reason.
    pub damage: Option<(ShardId, String)>,
}

/// The facts of a read beside its view.
pub struct Reader<'a> {
    pub replicas: &'a Replicas,
    pub shard: ShardId,
    /// The view that an export names if it goes on.
    pub held: HeldView,
    pub times: Times,
    /// The transaction that the read has waited for.
    pub waited: Option<TxnId>,
}

/// Reads the rows of `op`, if the shard owns them in this view.
pub fn read(shard: &ShardView, op: &Op, reader: &Reader) -> Result<Result<DataReply, Unread>, EngineError> {
    let Reader { held, times, waited, .. } = *reader;
    let page = match op {
        Op::Read(read) => return read_key(shard, read, reader),
        Op::Scan { range, rows_max, bytes_max } => {
            let limits = (*rows_max as usize, (*bytes_max as usize).min(SCAN_BYTES_MAX));
            match shard::scan_to_writer(shard, range, limits, waited)? {
                Ok(Ok(page)) => Ok(DataReply::Done(Answer::Rows { rows: page.rows, next: page.next })),
                Ok(Err(blocked)) => return Ok(Err(Unread::Held(Box::new(blocked)))),
                Err(not_owned) => Err(not_owned),
            }
        }
        Op::Export { from, bytes_max, wants_lifetimes, .. } => {
            read_page(shard, from, *bytes_max, held, wants_lifetimes.then_some(times.now.unwrap_or(0)))?
        }
        Op::Txn(op) => {
            let TxnOp::Look(keys) = &**op else { unreachable!("only reads wait for a read index") };
            let Some(newest) = reader.replicas.group(reader.shard).and_then(Group::machine) else {
                return Ok(Err(Unread::NotOwned));
            };
            let time = times.now.unwrap_or(0).max(shard.time()?);
            shard::look(shard, keys, newest, (time, times.overdue))?.map(|seen| TxnAnswer::Seen(seen).into())
        }
        Op::Range(op) => {
            let RangeOp::List { range, rows_max, bytes_max } = &**op else { unreachable!("only a list is a read") };
            let limits = (*rows_max as usize, (*bytes_max as usize).min(SCAN_BYTES_MAX));
            match shard::list(shard, range, limits, waited, times.now.unwrap_or(0).max(shard.time()?))? {
                Ok(Ok(listed)) => Ok(listed.into()),
                Ok(Err(blocked)) => return Ok(Err(Unread::Held(Box::new(blocked)))),
                Err(not_owned) => Err(not_owned),
            }
        }
        Op::Write(_) | Op::Split { .. } => unreachable!("only reads wait for a read index"),
    };
    Ok(page.map_err(|NotOwned| Unread::NotOwned))
}

fn read_key(shard: &ShardView, read: &Read, reader: &Reader) -> Result<Result<DataReply, Unread>, EngineError> {
    let Ok(row) = shard::read_row(shard, &read.key)? else { return Ok(Err(Unread::NotOwned)) };
    let (found, times) = (row.content, reader.times);
    let expired = found.as_ref().and_then(|found| found.expiry).filter(|expiry| *expiry < times.overdue);
    if let Some(hold) = row.hold {
        // The write of a hold that was there when the read began may be acknowledged already.
        let is_later = reader.waited.is_some_and(|id| id != hold.holder.id);
        probe!(is_later && hold.reserved.is_some(), "a read passes a hold that began during it");
        let must_wait = hold.reserved.is_some() && !is_later;
        let must_wait = if planted(Bug::ReadPastHold) { false } else { must_wait };
        let must_wait = if planted(Bug::FollowerReadsPastHold) {
            must_wait && reader.replicas.group(reader.shard).is_none_or(Group::leads)
        } else {
            must_wait
        };
        if must_wait || expired.is_some() {
            return Ok(Err(Unread::Held(Box::new(Blocked(read.key.clone(), hold.holder)))));
        }
    }
    if let Some(expiry) = expired {
        return Ok(Err(Unread::Expired(expiry)));
    }
    let expiry = found.as_ref().and_then(|found| found.expiry).filter(|_| read.detail == ReadDetail::Lifetime);
    let millis_left = match (expiry, times.now) {
        (None, _) => None,
        (Some(_), None) => return Ok(Err(Unread::NoTime)),
        // A follower may have applied a write that began this lifetime after the leader's time was taken.
        (Some(expiry), Some(now)) => Some(expiry.saturating_sub(now.max(shard.time()?)).max(1)),
    };
    let found = found.map(|Content { version, value, .. }| {
        let version = if read.detail >= ReadDetail::Version { version } else { 0 };
        Found { value, version, millis_left }
    });
    Ok(Ok(DataReply::Done(Answer::Found(found, read.detail))))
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
        DataReply::Done(Answer::Exported(Exported { rows, end, next, lifetimes: time.map(|_| lifetimes) }))
    }))
}

/// Bytes of the rows in the answer to a read.
pub fn bytes_of(reply: &DataReply) -> u64 {
    match reply {
        DataReply::Done(Answer::Found(Some(found), _)) => found.value.len() as u64,
        DataReply::Done(Answer::Rows { rows, .. } | Answer::Exported(Exported { rows, .. })) => {
            rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
        }
        DataReply::Done(Answer::Txn(TxnAnswer::Seen(seen))) => {
            seen.iter().filter_map(|seen| Some(seen.found.as_ref()?.value.len() as u64)).sum()
        }
        DataReply::Done(Answer::Range(RangeAnswer::Listed { rows, .. })) => {
            rows.iter().map(|(key, found)| (key.len() + found.value.len()) as u64).sum()
        }
        _ => 0,
    }
}
