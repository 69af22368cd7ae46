//! Scans across shards, for rows, keys only, or a key count. The rows from each single shard are read linearizably.

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{FoundValue, Op, RangeOp, RangeReply, RevisionSpan, ScanDetail},
};

use super::{OpResult, PageRevisionRequirement, RequestOrigin, Router, ScanPageRequest};
use crate::{budget::PAGE_BYTES_MAX, error::Error};

/// Maximum number of keys that a store counts per request, so that a long count does not block other scans.
const COUNT_PAGE_KEYS: u64 = 10_000;

/// Approximate limit on the key and value bytes in a store's response when a watch lists its keys or polls for changes.
pub const WATCH_LIST_PAGE_BYTES: Threshold<usize> = threshold!("watch-page-bytes", 128 << 10);

/// One page of scan results, possibly from several shards.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// The keys and values, in scan order. A keys-only scan has empty values, and a count has no rows.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The number of keys in the page.
    pub key_count: u64,
    /// Where the next page begins, or `None` if the scan is complete. In a descending scan, this is the end key of the
    /// next page's range.
    pub next_page_key: Option<Bytes>,
}

impl ScanPage {
    fn from_rows(rows: Vec<(Bytes, Bytes)>, next_page_key: Option<Bytes>) -> ScanPage {
        ScanPage { key_count: rows.len() as u64, rows, next_page_key }
    }

    /// Returns the total size of the page's keys and values, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        total_row_bytes(&self.rows)
    }
}

/// A page of rows with their versions.
pub struct VersionedScanPage {
    /// The keys in scan order, each with its value, version and remaining TTL.
    pub rows: Vec<(Bytes, FoundValue)>,
    /// The key range that the page covers, and the revision at which it was read.
    pub range_and_revision: RevisionSpan,
}

impl Router {
    /// Lists the first rows of `range` with their versions, from a single shard.
    pub(crate) async fn list_first_page(&self, range: &KeyRange, rows_max: u32) -> Result<VersionedScanPage, Error> {
        let op =
            RangeOp::ListForWatch { range: range.clone(), rows_max, bytes_max: WATCH_LIST_PAGE_BYTES.get() as u32 };
        let OpResult::Range(RangeReply::ListedRows { rows, next, revision }) = self.send(op.into()).await? else {
            return Err(Error::unexpected_reply("a list"));
        };
        let end = next.map_or_else(|| range.end.clone(), Into::into);
        Ok(VersionedScanPage {
            rows,
            range_and_revision: RevisionSpan { range: KeyRange { start: range.start.clone(), end }, revision },
        })
    }

    /// Scans `range` in ascending order across shards, returning at most `rows_max` rows and about `bytes_max` bytes.
    pub(crate) async fn scan_rows(
        &self,
        range: KeyRange,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, Error> {
        self.scan_with_origin(RequestOrigin::default(), range, rows_max, bytes_max, ScanDetail::Values).await
    }

    /// Scans `range` in ascending order on behalf of `origin`, returning rows, keys or a count according to `detail`. A
    /// count stops after `rows_max` keys, and `bytes_max` then limits only the keys that a store examines per request.
    pub async fn scan_with_origin(
        &self,
        origin: RequestOrigin,
        range: KeyRange,
        rows_max: usize,
        bytes_max: usize,
        detail: ScanDetail,
    ) -> Result<ScanPage, Error> {
        if detail == ScanDetail::Count {
            return self.count(origin, range, rows_max as u64, bytes_max as u32).await;
        }
        let page = |range, rows_max, bytes_max| {
            self.scan_first_shard_page(origin, range, rows_max, bytes_max, detail)
                .map(|page| page.map(|page| (page.rows, page.next_page_key)))
        };
        collect_pages(vec![range], Order::Ascending, rows_max, bytes_max, page).await
    }

    /// Scans rows or keys like [`Self::scan_with_origin`], but in descending order from the end of `range`.
    pub(crate) async fn scan_reverse(
        &self,
        origin: RequestOrigin,
        range: KeyRange,
        rows_max: usize,
        bytes_max: usize,
        detail: ScanDetail,
    ) -> Result<ScanPage, Error> {
        let page = |range, rows_max, bytes_max| {
            self.scan_last_shard_descending(origin, range, rows_max, bytes_max, detail)
                .map(|page| page.map(|page| (page.rows, page.next_page_key)))
        };
        collect_pages(vec![range], Order::Descending, rows_max, bytes_max, page).await
    }

    /// Returns the bytes stored in `range`, counting one replica per shard and reading no values. The range must have
    /// an end key.
    pub async fn stored_bytes(&self, KeyRange { start, end }: KeyRange) -> Result<u64, Error> {
        let mut bytes = 0;
        let mut next = Some(Bytes::from(start));
        while let Some(start) = next.filter(|start| **start < *end) {
            let range = KeyRange { start: start.into(), end: end.clone() };
            let rows_max = COUNT_PAGE_KEYS as u32;
            let op = Op::Scan {
                range,
                rows_max,
                bytes_max: PAGE_BYTES_MAX,
                detail: ScanDetail::StoredBytes,
                order: Order::Ascending,
                is_verifiable: false,
            };
            let OpResult::Counted { keys: page_bytes, next: after } = self.send(op).await? else {
                return Err(Error::unexpected_reply("a scan"));
            };
            (bytes, next) = (bytes + page_bytes, after);
        }
        Ok(bytes)
    }

    async fn count(
        &self,
        origin: RequestOrigin,
        range: KeyRange,
        keys_max: u64,
        page_bytes: u32,
    ) -> Result<ScanPage, Error> {
        let KeyRange { start, end } = range;
        let mut keys = 0;
        let mut next = Some(Bytes::from(start));
        while let Some(start) = next.take_if(|_| keys < keys_max) {
            let part = KeyRange { start: start.into(), end: end.clone() };
            let rows_max = (keys_max - keys).min(COUNT_PAGE_KEYS) as u32;
            let page = self.scan_first_shard_page(origin, part, rows_max, page_bytes, ScanDetail::Count).await?;
            keys += page.key_count;
            next = page.next_page_key.filter(|after| end.is_empty() || **after < *end);
        }
        Ok(ScanPage { rows: Vec::new(), key_count: keys, next_page_key: next })
    }

    /// Reads one ascending page from the first shard of `range`.
    pub(crate) async fn scan_first_shard_page(
        &self,
        origin: RequestOrigin,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
        detail: ScanDetail,
    ) -> Result<ScanPage, Error> {
        probe!(Reads, detail == ScanDetail::Keys, "a scan reads keys without their values");
        probe!(Reads, detail == ScanDetail::Count, "a scan counts keys without reading their values");
        let op = Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending, is_verifiable: false };
        let response = self.send_with_origin(origin, op).await?;
        match response {
            OpResult::Rows { rows, next } if detail != ScanDetail::Count => Ok(ScanPage::from_rows(rows, next)),
            OpResult::Counted { keys, next } if detail == ScanDetail::Count => {
                Ok(ScanPage { rows: Vec::new(), key_count: keys, next_page_key: next })
            }
            _ => Err(Error::unexpected_reply("a scan")),
        }
    }

    /// Reads one descending page from the last shard of `range`.
    pub(crate) async fn scan_last_shard_descending(
        &self,
        origin: RequestOrigin,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
        detail: ScanDetail,
    ) -> Result<ScanPage, Error> {
        let request = ScanPageRequest { range, order: Order::Descending, rows_max, bytes_max, detail };
        let part = self.read_page_from_one_shard(origin, request, PageRevisionRequirement::None).await?;
        Ok(ScanPage::from_rows(part.rows, part.next_page_key))
    }
}

/// Concatenates per-shard pages into one scan result of at most `rows_max` rows and about `bytes_max` bytes. `ranges`
/// holds the key ranges to scan in ascending order, and a descending scan reads them from last to first.
pub struct PageCollector {
    ranges: std::vec::IntoIter<KeyRange>,
    /// The unread part of the current range.
    unread_range: Option<KeyRange>,
    order: Order,
    rows_max: usize,
    bytes_max: usize,
    rows: Vec<(Bytes, Bytes)>,
    bytes: usize,
}

impl PageCollector {
    /// Starts an empty page over `ranges`, with limits on its rows and bytes.
    pub fn new(ranges: Vec<KeyRange>, order: Order, rows_max: usize, bytes_max: usize) -> PageCollector {
        let mut ranges = ranges.into_iter();
        let unread_range = order.next(&mut ranges);
        PageCollector { ranges, unread_range, order, rows_max, bytes_max, rows: Vec::new(), bytes: 0 }
    }

    /// Returns the range, row limit and byte limit for the next page, or `None` if the result is full or all ranges are
    /// read.
    pub fn next_request(&self) -> Option<(KeyRange, u32, u32)> {
        let range =
            self.unread_range.clone().filter(|_| self.rows.len() < self.rows_max && self.bytes < self.bytes_max)?;
        // Request at least a sixteenth of the byte limit. Rows of deleted keys count towards a page's limit too, so a
        // page of only a few bytes would barely advance past them.
        let bytes_left = (self.bytes_max - self.bytes).max(self.bytes_max / 16);
        let limit = |left: usize| u32::try_from(left).unwrap_or(u32::MAX);
        Some((range, limit(self.rows_max - self.rows.len()), limit(bytes_left)))
    }

    /// Appends `rows`, a store's response to the page request that [`Self::next_request`] returned. `next` is the key
    /// at which the following page starts, if any.
    pub fn push(&mut self, rows: Vec<(Bytes, Bytes)>, next: Option<&[u8]>) {
        self.bytes += total_row_bytes(&rows);
        self.rows.extend(rows);
        // `next` may be set although the range has no keys left. A store always sets it if the page holds a locked
        // key's value from before the lock, because a page without `next` counts as an atomic read of the whole range.
        let rest = self.unread_range.take().zip(next).and_then(|(range, next)| self.order.remaining_range(range, next));
        self.unread_range = rest.or_else(|| self.order.next(&mut self.ranges));
    }

    /// Returns the number of rows collected so far, and the total bytes of their keys and values.
    pub fn row_count_and_bytes(&self) -> (usize, usize) {
        (self.rows.len(), self.bytes)
    }

    /// Returns the collected page.
    pub fn finish(self) -> ScanPage {
        let next = self.unread_range.map(|rest| match (self.order, self.rows.last()) {
            // In a descending scan, `next` is the exclusive end key of the next page. Use the last returned key for it,
            // rather than the position that the store reported, because a user may have to type it to continue the
            // scan, which is easier with a real key.
            (Order::Descending, Some((last, _))) => last.clone(),
            _ => Bytes::copy_from_slice(self.order.start_position(&rest)),
        });
        ScanPage::from_rows(self.rows, next)
    }
}

/// Returns the total size of the keys and values in `rows`, in bytes.
pub fn total_row_bytes(rows: &[(Bytes, Bytes)]) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Reads pages until a [`PageCollector`] is full, and returns the result. `page` takes a range, a row limit and a byte
/// limit, and returns the rows and the position of the next page.
pub async fn collect_pages<F: Future<Output = Result<(Vec<(Bytes, Bytes)>, Option<Bytes>), Error>>>(
    ranges: Vec<KeyRange>,
    order: Order,
    rows_max: usize,
    bytes_max: usize,
    page: impl Fn(KeyRange, u32, u32) -> F,
) -> Result<ScanPage, Error> {
    let mut collector = PageCollector::new(ranges, order, rows_max, bytes_max);
    while let Some((range, rows_max, bytes_max)) = collector.next_request() {
        let (rows, next) = page(range, rows_max, bytes_max).await?;
        collector.push(rows, next.as_deref());
    }
    Ok(collector.finish())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_full_page_at_the_end_of_its_range_has_no_next_page() {
        let page =
            |range: KeyRange, _, _| async { Ok((vec![(range.start.into(), Bytes::new())], Some(range.end.into()))) };
        let joined = collect_pages(vec![KeyRange::of_prefix(b"user/")], Order::Ascending, 1, 100, page).now_or_never();
        assert_matches!(joined, Some(Ok(ScanPage { next_page_key: None, .. })));
    }
}
