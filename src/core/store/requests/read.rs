//! Serves read requests and backup exports, by reading a shard's rows from a view of the storage engine.

use bytes::Bytes;

use crate::{
    engine::EngineError,
    shard::{
        self, BlockingLock, KeyNotOwned, LinearizableReadBounds, LinearizableReadOutcome, ReadBlocker, ScannedPage,
        ShardView, VersionedValue,
    },
    store::lifecycle::replica::Replica,
    threshold::{Threshold, threshold},
    wire::{
        DataReply, ExportedPage, FoundValue, ObservedKey, Op, OpResult, PinnedViewId, RangeOp, RangeReply, Read,
        ReadDetail, RevisionSpan, TxnId, TxnOp, TxnReply,
    },
};

/// The maximum bytes of rows in one page of a scan or an export.
pub(in crate::store) const SCAN_BYTES_MAX: Threshold<usize> = threshold!("store-page-bytes", 4 << 20);

/// The timestamps with which a read decides which keys have expired, in milliseconds on the shard's TTL clock.
/// `Default` gives the values for a shard without TTLs.
#[derive(Clone, Copy, Default)]
pub struct TtlReadTimestamps {
    /// The shard's TTL clock, as read on the leader at some moment while the read was in progress, in milliseconds.
    /// `None` if the read is served by a follower that does not know that time.
    pub ttl_clock_millis: Option<u64>,
    /// The read must not return a value that expires before this time on the shard's TTL clock.
    pub expiry_cutoff: u64,
    /// An export may start only once the replica has applied a log entry with at least this timestamp, which is a time
    /// on the shard's TTL clock. An export that started from an earlier state could show keys that have expired.
    pub export_start_millis_min: u64,
}

/// What a store needs to serve a read, apart from the rows themselves: the replica, the times for evaluating TTLs, and
/// the state of the request.
pub struct ReadContext<'a> {
    pub replica: &'a Replica,
    /// The view id that an export returns to its client if it has more pages.
    pub export_view_id: PinnedViewId,
    pub ttl_timestamps: TtlReadTimestamps,
    /// The transaction whose lock the read has already waited for, if any.
    pub waited_for_txn: Option<TxnId>,
}

/// Returns the row and byte limits of a page: the requested ones, with the bytes capped at [`SCAN_BYTES_MAX`].
pub(super) fn clamp_page_limits(rows_max: u32, bytes_max: u32) -> (usize, usize) {
    (rows_max as usize, (bytes_max as usize).min(SCAN_BYTES_MAX.get()))
}

/// Executes the read operation `op` against a read view of the shard, provided that the shard owns the requested keys
/// in that view.
pub fn read(shard: &ShardView, op: &Op, context: &ReadContext) -> Result<Result<DataReply, ReadBlocker>, EngineError> {
    let ReadContext { export_view_id, ttl_timestamps: times, waited_for_txn, .. } = *context;
    let bounds = LinearizableReadBounds { expiry_cutoff: times.expiry_cutoff, waited_for_txn };
    Ok(match op {
        Op::Read(read) => return read_key(shard, read, context),
        Op::Scan { range, rows_max, bytes_max, detail, order, is_verifiable } => shard::scan(
            shard,
            range,
            *order,
            clamp_page_limits(*rows_max, *bytes_max),
            bounds,
            (*detail, times.ttl_clock_millis.unwrap_or(0)),
            *is_verifiable,
        )?
        .map(DataReply::Done),
        Op::Export { .. } if shard.shard_time_millis()? < times.export_start_millis_min => {
            Err(ReadBlocker::Expired(Vec::new()))
        }
        Op::Export { from, bytes_max, wants_ttls, .. } => {
            let page = read_export_page(
                shard,
                from,
                *bytes_max,
                export_view_id,
                wants_ttls.then_some(times.ttl_clock_millis.unwrap_or(0)),
            )?;
            page.map_err(|KeyNotOwned| ReadBlocker::KeyNotInShard)
        }
        Op::Txn(op) => {
            let (TxnOp::Read(keys) | TxnOp::ReadWithUnixTime(keys)) = &**op else {
                unreachable!("only reads wait for a read index")
            };
            let Some(newest) = context.replica.machine() else {
                return Ok(Err(ReadBlocker::KeyNotInShard));
            };
            let time = times.ttl_clock_millis.unwrap_or(0).max(shard.shard_time_millis()?);
            let has_ttl = |observed: &ObservedKey| {
                observed.found_value.as_ref().is_some_and(|found| found.remaining_ttl_millis.is_some())
            };
            match shard::read_for_txn(shard, keys, newest, (time, times.expiry_cutoff))? {
                Ok(observed) if times.ttl_clock_millis.is_none() && observed.iter().any(has_ttl) => {
                    Err(ReadBlocker::LeaderClockUnknown)
                }
                observed => observed.map(|observed| TxnReply::ObservedKeys(observed).into()),
            }
        }
        Op::Range(op) if let RangeOp::CheckUnchanged(span) = &**op => {
            let checked = shard::is_span_unchanged(shard, span, || has_no_changes(span, context.replica))?;
            checked.map(|is_unchanged| RangeReply::ChangeCheckResult { is_unchanged }.into())
        }
        Op::Range(op) => {
            let RangeOp::ListForWatch { range, rows_max, bytes_max } = &**op else {
                unreachable!("range operation is not a read")
            };
            let limits = clamp_page_limits(*rows_max, *bytes_max);
            shard::list_for_watch(
                shard,
                range,
                limits,
                bounds,
                times.ttl_clock_millis.unwrap_or(0).max(shard.shard_time_millis()?),
            )?
            .map(Into::into)
        }
        Op::Write(_) | Op::Split { .. } => unreachable!("only reads wait for a read index"),
    })
}

/// Returns whether the replica's change history proves that the keys of `span` are unchanged since the span's revision.
/// The history reflects the replica's latest state, which may be newer than the view being read. Returns false if a
/// split has moved some of the keys to another shard, because their history has moved with them.
fn has_no_changes(span: &RevisionSpan, replica: &Replica) -> bool {
    let has_keys = replica.machine().is_some_and(|newest| newest.shard().range.covers(&span.range));
    let history = replica.change_histories.for_watches.as_ref();
    has_keys && history.is_some_and(|history| history.is_known_unchanged_after(&span.range, span.revision))
}

fn read_key(
    shard: &ShardView,
    read: &Read,
    context: &ReadContext,
) -> Result<Result<DataReply, ReadBlocker>, EngineError> {
    let Ok(row) = shard.row(&read.key)? else { return Ok(Err(ReadBlocker::KeyNotInShard)) };
    let times = context.ttl_timestamps;
    let bounds = LinearizableReadBounds { expiry_cutoff: times.expiry_cutoff, waited_for_txn: context.waited_for_txn };
    let found = match row.into_linearizable_state(bounds) {
        LinearizableReadOutcome::NotLocked(found) | LinearizableReadOutcome::ValueBeforeLock(found) => found,
        LinearizableReadOutcome::Locked(owner) => {
            return Ok(Err(ReadBlocker::Locked(Box::new(BlockingLock(read.key.clone(), owner)))));
        }
        LinearizableReadOutcome::ExpiredAt(expiry) => {
            return Ok(Err(ReadBlocker::Expired(vec![(Bytes::copy_from_slice(&read.key), expiry)])));
        }
    };
    let expiry =
        found.as_ref().and_then(|found| found.expiry).filter(|_| read.requested_fields == ReadDetail::VersionAndTtl);
    let millis_left = match (expiry, times.ttl_clock_millis) {
        (None, _) => None,
        (Some(_), None) => return Ok(Err(ReadBlocker::LeaderClockUnknown)),
        // Compute the remaining TTL from the later of two readings of the shard's TTL clock: the leader's, and the last
        // one that this replica has applied. A follower may have applied the write that set this TTL after the leader's
        // reading was taken.
        (Some(expiry), Some(now)) => Some(expiry.saturating_sub(now.max(shard.shard_time_millis()?)).max(1)),
    };
    let found = found.map(|VersionedValue { version, value, .. }| {
        let version = if read.requested_fields >= ReadDetail::Version { version } else { 0 };
        FoundValue { value, version, remaining_ttl_millis: millis_left }
    });
    Ok(Ok(DataReply::Done(OpResult::Found(found, read.requested_fields))))
}

/// Reads one page of an export from `shard`. If more rows follow, the page includes `view_id`, the id of the pinned
/// engine view from which the client continues. `ttl_clock_millis` is the time on the shard's TTL clock in that view.
/// If it is given, the page includes the remaining TTLs.
pub fn read_export_page(
    shard: &ShardView,
    from: &Bytes,
    bytes_max: u32,
    view_id: PinnedViewId,
    ttl_clock_millis: Option<u64>,
) -> Result<Result<DataReply, KeyNotOwned>, EngineError> {
    let mut ttls = Vec::new();
    let on_expiry =
        |row, expiry: u64| ttls.extend(ttl_clock_millis.map(|time| (row, expiry.saturating_sub(time).max(1))));
    let page = shard::export(shard, from, SCAN_BYTES_MAX.get().min(bytes_max as usize), on_expiry)?;
    Ok(page.map(|ScannedPage { rows, next_page_start: next, shard_end_key }| {
        let next = next.filter(|next| *next != shard_end_key).map(|next| (next, view_id));
        DataReply::Done(OpResult::Exported(ExportedPage {
            rows,
            shard_end_key,
            next_page_cursor: next,
            ttl_millis_by_row_index: ttl_clock_millis.map(|_| ttls),
            ttl_base_unix_millis: None,
        }))
    }))
}

/// Returns the bytes of row data in the response to a read.
pub fn response_bytes(reply: &DataReply) -> u64 {
    match reply {
        DataReply::Done(OpResult::Found(Some(found), _)) => found.value.len() as u64,
        DataReply::Done(
            OpResult::Rows { rows, .. }
            | OpResult::Range(RangeReply::ScanPageWithRevision { rows, .. })
            | OpResult::Exported(ExportedPage { rows, .. }),
        ) => rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum(),
        DataReply::Done(OpResult::Txn(TxnReply::ObservedKeys(observed))) => {
            observed.iter().filter_map(|observed| Some(observed.found_value.as_ref()?.value.len() as u64)).sum()
        }
        DataReply::Done(OpResult::Range(RangeReply::ListedRows { rows, .. })) => {
            rows.iter().map(|(key, found)| (key.len() + found.value.len()) as u64).sum()
        }
        _ => 0,
    }
}
