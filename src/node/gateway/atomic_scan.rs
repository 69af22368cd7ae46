//! Atomic scans, which return rows as of a single moment and avoid pausing writes where possible.
//!
//! A response consists of parts, each one page from one shard. After all parts are read, all are checked for changes.
//! If none has changed, each was valid from its read until its check, so all were valid between the last read and the
//! first check. Otherwise the changed parts are read again, and *all* are checked again. A scan whose keys keep
//! changing falls back to the next shared consistent snapshot.
//!
//! Invariants:
//! - a response equals the committed state at one moment during its request (simulator check `Transactions`);
//! - a response with a single part takes one request, and a scan whose keys are not being written pauses no store (test
//!   `scans_of_keys_that_nobody_writes_pause_no_store`).

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{ConsistentSnapshotId, RevisionSpan, ScanDetail},
};

use super::Gateway;
use crate::{
    error::{Cause, Error},
    router::{PageCollector, PageRevisionRequirement, ScanPage, ScanPageRequest, ShardScanPage, total_row_bytes},
};

/// Maximum number of rounds in which an atomic scan reads its pages and checks them for changes, before it falls back
/// to a consistent snapshot.
const ATOMIC_SCAN_ROUNDS_MAX: Threshold<usize> = threshold!("scan-rounds", 3);
/// Maximum number of locked keys that a scan waits for before it falls back to a consistent snapshot. Each wait takes
/// about one or two commits.
const LOCK_WAITS_PER_SCAN_MAX: usize = 3;
/// Limits the time that an atomic scan spends rereading changed pages to the request deadline divided by this number.
/// After that, the scan falls back to a consistent snapshot. The limit matters on slow disks.
const DEADLINE_TO_REREAD_TIME_RATIO: u32 = 10;
/// The maximum number of concurrent requests with which one atomic scan checks whether the pages that it has read are
/// still unchanged.
const CONCURRENT_PAGE_VALIDATIONS_MAX: usize = 128;

/// A filter that a scan applies to each page of keys as it reads it. Because only matching keys are kept, the scan can
/// cover more keys than one response could hold.
pub trait KeyFilter: Sync {
    /// Returns the row limit and the byte limit for one page.
    fn page_row_and_byte_limits(&self) -> (u32, u32);

    /// Returns whether `key` belongs in the result.
    fn keeps(&self, key: &Bytes) -> bool;

    /// Accounts for the scan now holding `keys` keys with a total of `bytes` bytes. An error aborts the scan.
    fn reserve_memory(&self, keys: usize, bytes: usize) -> Result<(), Error>;
}

/// What a scan returns from its ranges: the detail, order, size limits and optional key filter.
#[derive(Clone, Copy)]
pub(super) struct ScanOptions<'a> {
    pub detail: ScanDetail,
    pub order: Order,
    pub rows_max: usize,
    pub bytes_max: usize,
    filter: Option<&'a dyn KeyFilter>,
}

impl<'a> ScanOptions<'a> {
    pub fn new(detail: ScanDetail, order: Order, rows_max: usize, bytes_max: usize) -> Self {
        ScanOptions { detail, order, rows_max, bytes_max, filter: None }
    }

    pub fn for_keys_matching(filter: &'a dyn KeyFilter) -> Self {
        ScanOptions {
            filter: Some(filter),
            ..ScanOptions::new(ScanDetail::Keys, Order::Ascending, usize::MAX, usize::MAX)
        }
    }

    fn new_collector(&self, ranges: &[KeyRange]) -> PageCollector {
        PageCollector::new(ranges.to_vec(), self.order, self.rows_max, self.bytes_max)
    }

    fn next_page_request(&self, collector: &PageCollector) -> Option<ScanPageRequest> {
        let (range, rows_left, bytes_left) = collector.next_request()?;
        let (rows_max, bytes_max) = self.filter.map_or((rows_left, bytes_left), KeyFilter::page_row_and_byte_limits);
        Some(ScanPageRequest { range, order: self.order, rows_max, bytes_max, detail: self.detail })
    }

    /// Applies the scan's key filter, if any, to the `rows` of one page, and appends the remaining rows to `collector`.
    /// Returns the number of rows appended.
    fn collect_matching_rows(
        &self,
        collector: &mut PageCollector,
        mut rows: Vec<(Bytes, Bytes)>,
        next: Option<&[u8]>,
    ) -> Result<usize, Error> {
        if let Some(filter) = self.filter {
            rows.retain(|(key, _)| filter.keeps(key));
            let (keys, bytes) = collector.row_count_and_bytes();
            filter.reserve_memory(keys + rows.len(), bytes + total_row_bytes(&rows))?;
        }
        let count = rows.len();
        collector.push(rows, next);
        Ok(count)
    }

    /// Returns the name of a non-atomic scan, which an error message can suggest because it needs no consistent
    /// snapshot.
    fn non_atomic_scan_hint(&self) -> &'static str {
        if self.filter.is_some() { "SCAN" } else { "a scan with consistent=false" }
    }
}

/// Describes one page that an atomic scan has read from a shard and added to its response. Holds what is needed to
/// check later whether the page's keys have changed.
struct CollectedPage {
    /// The key range that the page covers, including keys that do not exist.
    range: KeyRange,
    row_count: usize,
    revision: Option<u64>,
    is_atomic: bool,
}

/// The keys and values of one shard's page in a scan.
type PageRows = Vec<(Bytes, Bytes)>;

/// The state that an atomic scan carries from one read-and-check round to the next.
#[derive(Default)]
struct AtomicScanState {
    /// The per-shard pages that were unchanged at their last check and need not be read again, by start key.
    unchanged_pages: BTreeMap<Vec<u8>, (CollectedPage, PageRows)>,
    lock_waits: usize,
}

impl AtomicScanState {
    /// Removes and returns a page that an earlier read-and-check round of the scan found unchanged, if one begins where
    /// `request` does and fits its limits. Otherwise narrows `request` so that it ends where the next such page begins.
    fn take_unchanged_page(&mut self, request: &mut ScanPageRequest) -> Option<ShardScanPage> {
        let order = request.order;
        while let Some(first) = match order {
            Order::Ascending => self.unchanged_pages.first_entry(),
            Order::Descending => self.unchanged_pages.last_entry(),
        } {
            let (CollectedPage { range, .. }, rows) = first.get();
            if !range.overlaps(&request.range) {
                // The scan has read this page in an earlier round and could reuse it, but the page lies beyond the key
                // range of this request.
                return None;
            }
            if order.start_position(range) != order.start_position(&request.range) {
                match order {
                    Order::Ascending => request.range.end.clone_from(&range.start),
                    Order::Descending => request.range.start.clone_from(&range.end),
                }
                return None;
            }
            // Reuse the page from the earlier round only if it fits the request's limits. A page with a single row
            // always satisfies the byte limit, because a store returns at least one row regardless of its size.
            let has_room = rows.len() == 1 || total_row_bytes(rows) <= request.bytes_max as usize;
            let fits = has_room && rows.len() <= request.rows_max as usize;
            let (CollectedPage { range, revision, is_atomic, .. }, rows) = first.remove();
            if fits {
                request.range = range;
                return Some(ShardScanPage {
                    rows,
                    next_page_key: None,
                    revision,
                    is_atomic,
                    ends_at_locked_key: false,
                });
            }
        }
        None
    }
}

/// Returns the part of `range` that one page of a scan has covered, and the position at which the scan continues
/// (`None` at the end of the key space). `next` is the position of the next page as the store reported it.
fn split_off_scanned_range(range: KeyRange, order: Order, next: Option<Bytes>) -> (KeyRange, Option<Bytes>) {
    let next = next.filter(|next| order.remaining_range(range.clone(), next).is_some());
    match (order, next) {
        (Order::Ascending, Some(next)) => (KeyRange { end: next.to_vec(), ..range }, Some(next)),
        (Order::Descending, Some(next)) => (KeyRange { start: next.to_vec(), ..range }, Some(next)),
        (Order::Ascending, None) => (range.clone(), (!range.end.is_empty()).then(|| range.end.into())),
        (Order::Descending, None) => (range.clone(), Some(range.start.into())),
    }
}

impl Gateway {
    /// Scans the ascending `ranges` atomically, as of one moment during this call.
    pub(super) fn read_ranges_atomically<'a>(
        &'a self,
        mut ranges: Vec<KeyRange>,
        options: ScanOptions<'a>,
    ) -> BoxFuture<'a, Result<ScanPage, Error>> {
        Box::pin(async move {
            ranges.retain(|range| range.contains(&range.start));
            match self.scan_optimistically(&ranges, options).await? {
                Some(found) => Ok(found),
                None => Box::pin(self.read_shared_snapshot(&ranges, options)).await,
            }
        })
    }

    /// Reads a page from each shard and then checks all pages for changes, in up to [`ATOMIC_SCAN_ROUNDS_MAX`] rounds.
    /// Returns `None` if the keys keep changing.
    async fn scan_optimistically(
        &self,
        ranges: &[KeyRange],
        options: ScanOptions<'_>,
    ) -> Result<Option<ScanPage>, Error> {
        let mut state = AtomicScanState::default();
        let mut give_up_at = None;
        for round in 0..ATOMIC_SCAN_ROUNDS_MAX.get() {
            let Some((found, parts)) = self.collect_shard_pages(ranges, options, &mut state, round == 0).await? else {
                break;
            };
            if matches!(&parts[..], [] | [CollectedPage { is_atomic: true, .. }]) {
                return Ok(Some(found));
            }
            let give_up_at = *give_up_at
                .get_or_insert(self.env.now() + self.router.request_deadline() / DEADLINE_TO_REREAD_TIME_RATIO);
            let unchanged = self.are_pages_unchanged(&parts).await?;
            if !unchanged.contains(&false) {
                probe!(Reads, round > 0, "a scan finds one moment after it has read a changed part again");
                return Ok(Some(found));
            }
            if self.env.now() >= give_up_at {
                break;
            }
            state.unchanged_pages.clear();
            let mut rows = found.rows.into_iter();
            for (part, is_unchanged) in parts.into_iter().zip(unchanged) {
                let part_rows = rows.by_ref().take(part.row_count).collect();
                if is_unchanged {
                    state.unchanged_pages.insert(part.range.start.clone(), (part, part_rows));
                }
            }
        }
        Ok(None)
    }

    /// Runs one round of an atomic scan: builds a full response from one page per shard. Reuses the pages in `state`
    /// that an earlier round found unchanged, and reads the others. Returns `None` if the scan hits too many locks.
    async fn collect_shard_pages(
        &self,
        ranges: &[KeyRange],
        options: ScanOptions<'_>,
        state: &mut AtomicScanState,
        is_first_round: bool,
    ) -> Result<Option<(ScanPage, Vec<CollectedPage>)>, Error> {
        let mut collector = options.new_collector(ranges);
        let mut parts = Vec::new();
        while let Some(mut request) = options.next_page_request(&collector) {
            let part = match state.take_unchanged_page(&mut request) {
                Some(part) => part,
                None => {
                    // The shard revision at which a page was read is needed only to check later that the page is
                    // unchanged. That check is skipped if the whole scan turns out to be one atomic page. So for the
                    // first page, fetch the revision only if that takes no extra request.
                    let is_optional = is_first_round && parts.is_empty();
                    let revision_requirement = if is_optional {
                        PageRevisionRequirement::BestEffort
                    } else {
                        PageRevisionRequirement::Required
                    };
                    self.router
                        .read_page_from_one_shard(self.fair_queueing_origin(), request.clone(), revision_requirement)
                        .await?
                }
            };
            let ShardScanPage { rows, next_page_key: next, revision, is_atomic, ends_at_locked_key } = part;
            state.lock_waits += usize::from(ends_at_locked_key);
            if state.lock_waits > LOCK_WAITS_PER_SCAN_MAX {
                return Ok(None);
            }
            let (range, next) = split_off_scanned_range(request.range, options.order, next);
            let row_count = options.collect_matching_rows(&mut collector, rows, next.as_deref())?;
            parts.push(CollectedPage { range, row_count, revision, is_atomic });
        }
        Ok(Some((collector.finish(), parts)))
    }

    /// Returns, for each of the per-shard pages in `parts`, whether its keys are unchanged since it was read.
    async fn are_pages_unchanged(&self, parts: &[CollectedPage]) -> Result<Vec<bool>, Error> {
        let spans = parts.iter().map(|part| Some(RevisionSpan { range: part.range.clone(), revision: part.revision? }));
        let checks = stream::iter(Vec::from_iter(spans)).map(|span| async move {
            match span {
                Some(span) => self.router.is_span_unchanged(span).await,
                None => Ok(false),
            }
        });
        checks.buffered(CONCURRENT_PAGE_VALIDATIONS_MAX).try_collect().await
    }

    async fn read_shared_snapshot(&self, ranges: &[KeyRange], options: ScanOptions<'_>) -> Result<ScanPage, Error> {
        probe!(Reads, "a scan of busy keys reads a shared cut");
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return Ok(ScanPage::default()) };
        let needed = KeyRange { start: first.start.clone(), end: last.end.clone() };
        let deadline = self.env.now() + self.router.request_deadline();
        let error = loop {
            let handle = match self.consistent_snapshots.acquire_shared(&needed, deadline).await {
                Ok(handle) => handle,
                Err(error) => break error,
            };
            match self.read_from_consistent_snapshot(handle.id, ranges, options).await? {
                Ok(found) => return Ok(found),
                Err(error) if error.cause() == Cause::ValueLost => return Err(error),
                Err(error) if self.env.now() >= deadline => break error,
                // Retry with a new snapshot. Either a store has restarted, or this snapshot lacks the shard with the
                // primary lock that is needed to resolve a locked key.
                Err(_) => probe!(ConsistentSnapshots, "a scan loses its shared cut, and waits for the next one"),
            }
        };
        let reason = format!("the keys keep changing, so this scan needs a snapshot, but {error}");
        let remedy = format!("{} needs none, and may show a part of a transaction", options.non_atomic_scan_hint());
        Err(Error::new(Cause::Unavailable, format!("{reason}; {remedy}")))
    }

    /// Scans `ranges` in a consistent snapshot. The inner error is a failure to read the snapshot, and the outer error
    /// comes from the key filter.
    async fn read_from_consistent_snapshot(
        &self,
        snapshot: ConsistentSnapshotId,
        ranges: &[KeyRange],
        options: ScanOptions<'_>,
    ) -> Result<Result<ScanPage, Error>, Error> {
        let mut collector = options.new_collector(ranges);
        while let Some(request) = options.next_page_request(&collector) {
            match self.read_snapshot_page(snapshot, request).await {
                Ok((rows, next)) => options.collect_matching_rows(&mut collector, rows, next.as_deref())?,
                Err(error) => return Ok(Err(error)),
            };
        }
        Ok(Ok(collector.finish()))
    }
}
