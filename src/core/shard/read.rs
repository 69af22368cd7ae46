//! Multi-key reads, and the rules for where a page ends. All rows are read through [`super::guard`].

use bytes::Bytes;

use super::{
    KvMachine, VersionedValue,
    guard::{KeyNotOwned, LinearizableReadBounds, LinearizableReadOutcome, ShardView},
    txn::READ_BYTES_PER_COMMAND_MAX,
};
use crate::{
    engine::EngineError,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{FoundValue, LockOwner, ObservedKey, OpResult, RangeReply, RevisionSpan, ScanDetail, ValueWithTtl},
};

/// When a scan finds that its first key has expired, it searches up to this many rows for more expired keys, so that
/// one log entry can remove them all.
const EXPIRY_SEARCH_ROWS_MAX: Threshold<usize> = threshold!("expired-rows", 1024);

/// A page of rows.
pub(crate) struct ScannedPage<T = Bytes> {
    /// The keys and values, in scan order.
    pub rows: Vec<(Bytes, T)>,
    /// The position at which the next page starts, or `None` at the end of the range.
    pub next_page_start: Option<Bytes>,
    /// The end key of the shard. Empty for the last shard.
    pub shard_end_key: Bytes,
}

/// How a locked key ended a page of a scan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LockedKeyScanOutcome {
    /// The scan stopped at the locked key, so the page contains only the rows before it.
    BeforeLockedKey,
    /// The scan has read the locked key without waiting for its lock. The page contains only that key, with the value
    /// that it had before it was locked.
    ReadPastLock,
}

/// A locked key that blocks a read, and the transaction that holds the lock.
pub(crate) struct BlockingLock(pub Bytes, pub LockOwner);

/// The reason why a read cannot be served from the replica's current state.
pub(crate) enum ReadBlocker {
    /// The shard does not own the key.
    KeyNotInShard,
    /// These keys have expired, each at the given shard time, but their removal is not applied yet. The list is empty
    /// if the read waits only for the leader to write its current shard time into the log.
    Expired(Vec<(Bytes, u64)>),
    /// The read asks for a key's remaining TTL, but this follower cannot compute it, because it does not know the
    /// leader's current shard time (the clock by which TTLs expire).
    LeaderClockUnknown,
    /// The key is locked, and the read must wait until the lock owner releases it.
    Locked(Box<BlockingLock>),
}

/// Reads `keys` in order for a transaction that has not locked them, and stops at the first key that this shard cannot
/// serve. The flag of each key says whether its value is needed. `newest` is the replica's current state machine, which
/// may be ahead of the read view in `shard`.
///
/// `time` and `expiry_cutoff` are on the shard's TTL clock. Remaining TTLs are computed at `time`. A value that expires
/// before `expiry_cutoff` is marked as possibly stale, which makes the transaction lock the key.
pub(crate) fn read_for_txn(
    shard: &ShardView,
    keys: &[(Bytes, bool)],
    newest: &KvMachine,
    (time, expiry_cutoff): (u64, u64),
) -> Result<Result<Vec<ObservedKey>, ReadBlocker>, EngineError> {
    let mut observed = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for (key, needs_value) in keys {
        let Some(machine) = shard.machine_if_serving(key)? else { break };
        let Ok(row) = shard.row(key)? else { break };
        observed.push(row.for_txn_read(
            *needs_value,
            (time, expiry_cutoff),
            machine.revision,
            newest.last_removal_revision(key),
        ));
        bytes += row.value_bytes() as u64;
        if bytes >= READ_BYTES_PER_COMMAND_MAX.get() {
            break;
        }
    }
    Ok(if observed.is_empty() { Err(ReadBlocker::KeyNotInShard) } else { Ok(observed) })
}

/// Reads a page of about `bytes_max` bytes for an export, starting at `from`. For each row that has a TTL, `on_expiry`
/// is called with the row's index in the page and its expiry. A key that a transaction has locked is exported with its
/// old value: looking up the transaction's outcome needs the shard with its primary lock, and an export must work even
/// if that shard is lost.
pub(crate) fn export(
    shard: &ShardView,
    from: &[u8],
    bytes_max: usize,
    mut on_expiry: impl FnMut(usize, u64),
) -> Result<Result<ScannedPage, KeyNotOwned>, EngineError> {
    let mut rows = Vec::new();
    let scanned =
        shard.scan(&KeyRange { start: from.to_vec(), end: Vec::new() }, Order::Ascending, bytes_max, |key, row| {
            if let Some(content) = row.into_point_in_time_value().content {
                content.expiry.into_iter().for_each(|expiry| on_expiry(rows.len(), expiry));
                rows.push((key.clone(), content.value));
            }
            true
        })?;
    Ok(scanned.map(|(next, end)| ScannedPage { rows, next_page_start: next, shard_end_key: end }))
}

/// Reads the first page of `range` in `order`, within the row and byte `limits` and within this shard.
///
/// The page ends before a locked or expired key. The read has to wait only if the range [begins
/// with](Order::is_first_key_of) such a key. If the lock on that first key was taken after the scan started, the page
/// instead contains just that key, with its value from before the lock. `time` is the shard time, which
/// [`ScanDetail::ValuesWithTtls`] needs.
pub(crate) fn scan(
    shard: &ShardView,
    range: &KeyRange,
    order: Order,
    limits: (usize, usize),
    bounds: LinearizableReadBounds,
    (detail, time): (ScanDetail, u64),
    is_verifiable: bool,
) -> Result<Result<OpResult, ReadBlocker>, EngineError> {
    if detail == ScanDetail::StoredBytes {
        let size = shard.stored_bytes_of_page(range, limits)?;
        return Ok(size
            .map(|(bytes, next)| OpResult::Counted { keys: bytes, next })
            .map_err(|_| ReadBlocker::KeyNotInShard));
    }
    let machine = shard.machine_if_serving(&range.start)?;
    let convert = |content: VersionedValue| match machine {
        Some(machine) if detail == ScanDetail::ValuesWithTtls => {
            let time = time.max(machine.shard_time_millis());
            let FoundValue { value, remaining_ttl_millis: millis_left, .. } = content.to_read_result(time, true);
            ValueWithTtl { value, millis_left, ttl_base_unix_millis: machine.unix_millis_upper_bound(time) }.into_row()
        }
        _ => content.value,
    };
    let page = read_linearizable_page(shard, range, order, limits, bounds, detail, convert)?;
    let revision = machine.map(|machine| machine.revision);
    Ok(page.map(|(page, lock)| {
        let ScannedPage { rows, next_page_start: next, shard_end_key: end } = page;
        if order == Order::Descending && range.extends_past(&end) {
            return OpResult::Range(RangeReply::ContinueAt(end));
        }
        match detail {
            ScanDetail::Values | ScanDetail::Keys | ScanDetail::ValuesWithTtls if is_verifiable => {
                let revision = revision.filter(|_| lock != Some(LockedKeyScanOutcome::ReadPastLock));
                OpResult::Range(RangeReply::ScanPageWithRevision { rows, next, revision, ends_at_lock: lock.is_some() })
            }
            ScanDetail::Values | ScanDetail::Keys | ScanDetail::ValuesWithTtls => OpResult::Rows { rows, next },
            ScanDetail::Count | ScanDetail::StoredBytes => OpResult::Counted { keys: rows.len() as u64, next },
        }
    }))
}

/// Reads a page of the existing keys with which a watch starts. Works like [`scan`], but also returns the keys'
/// versions, their remaining TTLs at `time`, and the shard's revision in the read view. With a row limit of zero,
/// returns an empty page that covers the range up to the end of the shard.
pub(crate) fn list_for_watch(
    shard: &ShardView,
    range: &KeyRange,
    limits: (usize, usize),
    bounds: LinearizableReadBounds,
    time: u64,
) -> Result<Result<RangeReply, ReadBlocker>, EngineError> {
    let Some(machine) = shard.machine_if_serving(&range.start)? else { return Ok(Err(ReadBlocker::KeyNotInShard)) };
    let revision = machine.revision;
    let listed = |rows, next: Option<Bytes>| RangeReply::ListedRows {
        rows,
        next: next.filter(|next| range.contains(next)),
        revision,
    };
    if limits.0 == 0 {
        let end = &machine.shard().range.end;
        return Ok(Ok(listed(Vec::new(), (!end.is_empty()).then(|| end.clone().into()))));
    }
    let page = read_linearizable_page(shard, range, Order::Ascending, limits, bounds, ScanDetail::Values, |content| {
        content.to_read_result(time, true)
    })?;
    Ok(page.map(|(page, _)| listed(page.rows, page.next_page_start)))
}

/// Returns whether the keys of `span` are unchanged since the span's revision, and no transaction may have committed
/// new values for them. `has_no_changes` returns whether the replica's change history shows no write to the span since
/// that revision.
pub(crate) fn is_span_unchanged(
    shard: &ShardView,
    span: &RevisionSpan,
    has_no_changes: impl FnOnce() -> bool,
) -> Result<Result<bool, ReadBlocker>, EngineError> {
    let Some(machine) = shard.machine_if_serving(&span.range.start)? else {
        return Ok(Err(ReadBlocker::KeyNotInShard));
    };
    if !machine.shard().range.covers(&span.range) {
        probe!(Reads, "a split divides a part of a scan before its check");
        return Ok(Ok(false));
    }
    // If the shard's revision has not changed since the scan, the range has no locks either: it had none when it was
    // scanned, and every new lock raises the revision.
    if machine.revision == span.revision {
        return Ok(Ok(true));
    }
    if machine.revision < span.revision || !has_no_changes() {
        return Ok(Ok(false));
    }
    planted!(CheckIgnoresLocks, return Ok(Ok(true)));
    // Search the whole range for locks, without a row limit. The search is still short: the range fit into one page
    // when it was scanned, and no value in it has changed since, so any new row holds only a lock.
    let Ok((locked, _)) = shard.locked_keys(&span.range, usize::MAX)? else {
        return Ok(Err(ReadBlocker::KeyNotInShard));
    };
    probe!(Reads, !locked.is_empty(), "the check of a scan finds a new lock");
    Ok(Ok(locked.is_empty()))
}

type PageAndLock<T> = (ScannedPage<T>, Option<LockedKeyScanOutcome>);

/// Reads one page for a linearizable scan, and reports whether a lock ended it. `convert` turns each value into its
/// form in the page.
fn read_linearizable_page<T>(
    shard: &ShardView,
    range: &KeyRange,
    order: Order,
    (rows_max, bytes_max): (usize, usize),
    bounds: LinearizableReadBounds,
    detail: ScanDetail,
    convert: impl Fn(VersionedValue) -> T,
) -> Result<Result<PageAndLock<T>, ReadBlocker>, EngineError> {
    let mut rows = Vec::new();
    let mut blocker = None;
    let mut key_past_lock = None;
    let mut lock = None;
    let scanned = shard.scan_with_detail(detail, range, order, bytes_max, |key, row| {
        if key_past_lock.is_some() || rows.len() >= rows_max {
            return false;
        }
        let is_first = || order.is_first_key_of(range, key);
        let content = match row.into_linearizable_state(LinearizableReadBounds {
            waited_for_txn: bounds.waited_for_txn.filter(|_| is_first()),
            ..bounds
        }) {
            LinearizableReadOutcome::NotLocked(content) => content,
            LinearizableReadOutcome::ValueBeforeLock(content) => {
                key_past_lock = Some(key.clone());
                lock = Some(LockedKeyScanOutcome::ReadPastLock);
                content
            }
            current @ (LinearizableReadOutcome::Locked(_) | LinearizableReadOutcome::ExpiredAt(_)) => {
                probe!(
                    Reads,
                    !is_first() && matches!(current, LinearizableReadOutcome::Locked(_)),
                    "a page of a scan ends before a held key"
                );
                if matches!(current, LinearizableReadOutcome::Locked(_)) {
                    lock = Some(LockedKeyScanOutcome::BeforeLockedKey);
                }
                blocker = is_first().then(|| (key.clone(), current));
                return false;
            }
        };
        rows.extend(content.map(|content| (key.clone(), convert(content))));
        true
    })?;
    let Ok((next, end)) = scanned else { return Ok(Err(ReadBlocker::KeyNotInShard)) };
    Ok(match blocker {
        Some((key, LinearizableReadOutcome::Locked(owner))) => {
            Err(ReadBlocker::Locked(Box::new(BlockingLock(key, owner))))
        }
        Some(_) => Err(collect_expired_keys(shard, range, order, bytes_max, bounds, detail)?),
        // If the page's only key was locked after the scan began, the page has that key's value from before the lock,
        // which may be older than the rest of the view. In that case set `next`, the start of the following page, even
        // if no more rows exist. A page without `next` counts as an atomic read of the whole range. This one is not:
        // the other keys may have been deleted after the old value was replaced.
        None => {
            let next = next.or_else(|| key_past_lock.map(|key| resume_key_after_single_row(key, range, order)));
            Ok((ScannedPage { rows, next_page_start: next, shard_end_key: end }, lock))
        }
    })
}

/// Collects the expired keys among the first rows of `range`.
fn collect_expired_keys(
    shard: &ShardView,
    range: &KeyRange,
    order: Order,
    bytes_max: usize,
    bounds: LinearizableReadBounds,
    detail: ScanDetail,
) -> Result<ReadBlocker, EngineError> {
    let mut keys = Vec::new();
    let mut rows = 0;
    let scanned = shard.scan_with_detail(detail, range, order, bytes_max, |key, row| {
        if let LinearizableReadOutcome::ExpiredAt(expiry) = row.into_linearizable_state(bounds) {
            keys.push((key.clone(), expiry));
        }
        rows += 1;
        rows < EXPIRY_SEARCH_ROWS_MAX.get()
    })?;
    Ok(scanned.map_or(ReadBlocker::KeyNotInShard, |_| ReadBlocker::Expired(keys)))
}

/// Returns the key from which a scan continues after it has returned `key`, the only row in the scanned range. A
/// descending scan continues from `key`. An ascending scan continues from the end of the range or, if the range is
/// unbounded, from a short key above its start, rather than from the possibly long successor of `key`. If nothing of
/// the range is left from there, the router tells the client that the scan is complete.
fn resume_key_after_single_row(key: Bytes, KeyRange { start, end }: &KeyRange, order: Order) -> Bytes {
    match start.iter().position(|byte| *byte < u8::MAX) {
        _ if order == Order::Descending => key,
        _ if !end.is_empty() => end.clone().into(),
        Some(index) => [&start[..index], &[start[index] + 1]].concat().into(),
        None => [start, &[0][..]].concat().into(),
    }
}
