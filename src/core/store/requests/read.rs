//! Reads the rows of a shard from a view, for requests and for exports.

use bytes::Bytes;

use crate::{
    engine::EngineError,
    planted,
    raft::Group,
    shard::{self, Blocked, Content, Current, NotOwned, Page, ShardView, Since, Unread},
    store::lifecycle::replica::Replicas,
    threshold::{Threshold, threshold},
    types::ShardId,
    wire::{
        Answer, DataReply, Exported, Found, HeldView, Op, RangeAnswer, RangeOp, Read, ReadDetail, Seen, Span,
        TxnAnswer, TxnId, TxnOp,
    },
};

/// The maximum bytes of rows in one page of a scan or an export.
pub(in crate::store) const SCAN_BYTES_MAX: Threshold<usize> = threshold!("store-page-bytes", 4 << 20);

/// The shard times that a read needs to evaluate TTLs. The default is for a shard without TTLs.
#[derive(Clone, Copy, Default)]
pub struct Times {
    /// The leader's shard time at some moment during the read. `None` if a follower does not know it.
    pub now: Option<u64>,
    /// The read must not return a value that expires before this shard time.
    pub overdue: u64,
    /// An export may pin a view only if the shard's log has reached this time.
    pub logged_min: u64,
}

/// The context that a read needs in addition to its view.
pub struct Reader<'a> {
    pub replicas: &'a Replicas,
    /// Returns whether the replica's change history proves that the keys of a span are unchanged.
    pub has_no_changes: &'a dyn Fn(&Span) -> bool,
    pub shard: ShardId,
    /// The view id that an export returns to its client if it has more pages.
    pub held: HeldView,
    pub times: Times,
    /// The transaction whose lock the read has already waited for, if any.
    pub waited: Option<TxnId>,
}

/// Returns the row and byte limits of a page: the requested ones, with the bytes capped at [`SCAN_BYTES_MAX`].
pub(super) fn page_limits(rows_max: u32, bytes_max: u32) -> (usize, usize) {
    (rows_max as usize, (bytes_max as usize).min(SCAN_BYTES_MAX.get()))
}

/// Reads the rows of `op`, if the shard owns them in this view.
pub fn read(shard: &ShardView, op: &Op, reader: &Reader) -> Result<Result<DataReply, Unread>, EngineError> {
    let Reader { held, times, waited, .. } = *reader;
    let since = Since { overdue: times.overdue, waited };
    Ok(match op {
        Op::Read(read) => return read_key(shard, read, reader),
        Op::Scan { range, rows_max, bytes_max, detail, order, is_part } => shard::scan(
            shard,
            range,
            *order,
            page_limits(*rows_max, *bytes_max),
            since,
            (*detail, times.now.unwrap_or(0)),
            *is_part,
        )?
        .map(DataReply::Done),
        Op::Export { .. } if shard.time()? < times.logged_min => Err(Unread::Expired(Vec::new())),
        Op::Export { from, bytes_max, wants_ttls, .. } => {
            let page = read_page(shard, from, *bytes_max, held, wants_ttls.then_some(times.now.unwrap_or(0)))?;
            page.map_err(|NotOwned| Unread::NotOwned)
        }
        Op::Txn(op) => {
            let (TxnOp::Look(keys) | TxnOp::LookWithTime(keys)) = &**op else {
                unreachable!("only reads wait for a read index")
            };
            let Some(newest) = reader.replicas.group(reader.shard).and_then(Group::machine) else {
                return Ok(Err(Unread::NotOwned));
            };
            let time = times.now.unwrap_or(0).max(shard.time()?);
            let has_ttl = |seen: &Seen| seen.found.as_ref().is_some_and(|found| found.millis_left.is_some());
            match shard::look(shard, keys, newest, (time, times.overdue))? {
                Ok(seen) if times.now.is_none() && seen.iter().any(has_ttl) => Err(Unread::NoTime),
                seen => seen.map(|seen| TxnAnswer::Seen(seen).into()),
            }
        }
        Op::Range(op) if let RangeOp::Check(span) = &**op => {
            let checked = shard::check(shard, span, || has_no_changes(span, reader))?;
            checked.map(|is_unchanged| RangeAnswer::Checked { is_unchanged }.into())
        }
        Op::Range(op) => {
            let RangeOp::List { range, rows_max, bytes_max } = &**op else { unreachable!("the others are no reads") };
            let limits = page_limits(*rows_max, *bytes_max);
            shard::list(shard, range, limits, since, times.now.unwrap_or(0).max(shard.time()?))?.map(Into::into)
        }
        Op::Write(_) | Op::Split { .. } => unreachable!("only reads wait for a read index"),
    })
}

/// Returns whether the change history proves that `span` is unchanged. The history belongs to the replica's latest
/// state, which may be ahead of the view. If a split has since moved keys away, their history has moved too, and
/// nothing is proven.
fn has_no_changes(span: &Span, reader: &Reader) -> bool {
    let has_keys = reader.replicas.descriptor(reader.shard).is_some_and(|newest| newest.range.covers(&span.range));
    has_keys && (reader.has_no_changes)(span)
}

fn read_key(shard: &ShardView, read: &Read, reader: &Reader) -> Result<Result<DataReply, Unread>, EngineError> {
    let Ok(row) = shard.row(&read.key)? else { return Ok(Err(Unread::NotOwned)) };
    let times = reader.times;
    let since = Since { overdue: times.overdue, waited: reader.waited };
    planted!(FollowerReadsPastHold if !reader.replicas.group(reader.shard).is_none_or(Group::leads), let since = {
        Since { waited: row.lock().map(|lock| TxnId { number: u64::MAX, ..lock.owner.id }), ..since }
    });
    let found = match row.current(since) {
        Current::Free(found) | Current::BeforeLock(found) => found,
        Current::Locked(owner) => return Ok(Err(Unread::Locked(Box::new(Blocked(read.key.clone(), owner))))),
        Current::Expired(due) => return Ok(Err(Unread::Expired(vec![(Bytes::copy_from_slice(&read.key), due)]))),
    };
    let expiry = found.as_ref().and_then(|found| found.expiry).filter(|_| read.detail == ReadDetail::Ttl);
    let millis_left = match (expiry, times.now) {
        (None, _) => None,
        (Some(_), None) => return Ok(Err(Unread::NoTime)),
        // Use the later time: a follower may have applied the write that set this TTL after the leader's time was
        // sampled.
        (Some(expiry), Some(now)) => Some(expiry.saturating_sub(now.max(shard.time()?)).max(1)),
    };
    let found = found.map(|Content { version, value, .. }| {
        let version = if read.detail >= ReadDetail::Version { version } else { 0 };
        Found { value, version, millis_left }
    });
    Ok(Ok(DataReply::Done(Answer::Found(found, read.detail))))
}

/// Reads one page of an export from `shard`. If there are more rows, the page refers to the view `held`. If `time`, the
/// shard time in that view, is given, the page includes the remaining TTLs.
pub fn read_page(
    shard: &ShardView,
    from: &Bytes,
    bytes_max: u32,
    held: HeldView,
    time: Option<u64>,
) -> Result<Result<DataReply, NotOwned>, EngineError> {
    let mut ttls = Vec::new();
    let on_expiry = |row, expiry: u64| ttls.extend(time.map(|time| (row, expiry.saturating_sub(time).max(1))));
    let page = shard::export(shard, from, SCAN_BYTES_MAX.get().min(bytes_max as usize), on_expiry)?;
    Ok(page.map(|Page { rows, next, end }| {
        let next = next.filter(|next| *next != end).map(|next| (next, held));
        DataReply::Done(Answer::Exported(Exported { rows, end, next, ttls: time.map(|_| ttls), stamp: None }))
    }))
}

/// Returns the bytes of row data in the response to a read.
pub fn bytes_of(reply: &DataReply) -> u64 {
    match reply {
        DataReply::Done(Answer::Found(Some(found), _)) => found.value.len() as u64,
        DataReply::Done(
            Answer::Rows { rows, .. }
            | Answer::Range(RangeAnswer::Part { rows, .. })
            | Answer::Exported(Exported { rows, .. }),
        ) => rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum(),
        DataReply::Done(Answer::Txn(TxnAnswer::Seen(seen))) => {
            seen.iter().filter_map(|seen| Some(seen.found.as_ref()?.value.len() as u64)).sum()
        }
        DataReply::Done(Answer::Range(RangeAnswer::Listed { rows, .. })) => {
            rows.iter().map(|(key, found)| (key.len() + found.value.len()) as u64).sum()
        }
        _ => 0,
    }
}
