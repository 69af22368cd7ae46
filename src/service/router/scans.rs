//! Scans across shards: rows, keys alone, or their count. Each shard's part of a page is linearizable.

use bytes::Bytes;
use futures_util::FutureExt;

use super::{Answer, Origin, PageRequest, Proof, Router};
use crate::{
    budget::PAGE_BYTES_MAX,
    env::Env,
    error::Error,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{Found, Op, RangeAnswer, RangeOp, ScanDetail, Span},
};

/// Keys that one request to a store counts, so that a count takes turns with other scans.
const COUNT_PAGE_KEYS: u64 = 10_000;

/// Bytes of keys and values in a store's answer to a list or a poll, about.
pub(crate) const LIST_BYTES: Threshold<usize> = threshold!("watch-page-bytes", 128 << 10);

/// A page of a scan.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    /// Keys with their values, in the order of the scan. A scan for keys has empty values, and a count has no rows.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The number of its keys.
    pub count: u64,
    /// The start of the next page, if there may be one. In a descending scan it is the end of that page.
    pub next: Option<Bytes>,
}

impl Scanned {
    fn of_rows(rows: Vec<(Bytes, Bytes)>, next: Option<Bytes>) -> Scanned {
        Scanned { count: rows.len() as u64, rows, next }
    }

    /// Bytes of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        bytes_of(&self.rows)
    }
}

/// A page of rows with their versions.
pub(crate) struct Listed {
    pub rows: Vec<(Bytes, Found)>,
    /// The keys that it stands for, and the revision of its view.
    pub span: Span,
}

impl<E: Env> Router<E> {
    /// The first rows of `range`, from one shard.
    pub(crate) async fn list(&self, range: &KeyRange, rows_max: u32) -> Result<Listed, Error> {
        let op = RangeOp::List { range: range.clone(), rows_max, bytes_max: LIST_BYTES.get() as u32 };
        let Answer::Range(RangeAnswer::Listed { rows, next, revision }) = self.send(op.into()).await? else {
            return Err(Error::unexpected_reply("a list"));
        };
        let end = next.map_or_else(|| range.end.clone(), Into::into);
        Ok(Listed { rows, span: Span { range: KeyRange { start: range.start.clone(), end }, revision } })
    }

    /// The rows from `range.start` on, from as many shards as it takes: at most `rows_max` rows and about `bytes_max`
    /// bytes.
    pub(crate) async fn rows(&self, range: KeyRange, rows_max: usize, bytes_max: usize) -> Result<Scanned, Error> {
        self.scan_for(Origin::default(), range, rows_max, bytes_max, ScanDetail::Values).await
    }

    /// As [`Self::rows`], taking turns with other origins. A count ends after `rows_max` keys, and `bytes_max` limits
    /// only the keys that a store looks at for one request.
    pub(crate) async fn scan_for(
        &self,
        origin: Origin,
        range: KeyRange,
        rows_max: usize,
        bytes_max: usize,
        detail: ScanDetail,
    ) -> Result<Scanned, Error> {
        if detail == ScanDetail::Count {
            return self.count(origin, range, rows_max as u64, bytes_max as u32).await;
        }
        let page = |range, rows_max, bytes_max| {
            self.page(origin, range, rows_max, bytes_max, detail).map(|page| page.map(|page| (page.rows, page.next)))
        };
        join_pages(vec![range], Order::Ascending, rows_max, bytes_max, page).await
    }

    /// As [`Self::scan_for`] for rows or keys, from the end of `range` backwards.
    pub(crate) async fn scan_reverse(
        &self,
        origin: Origin,
        range: KeyRange,
        rows_max: usize,
        bytes_max: usize,
        detail: ScanDetail,
    ) -> Result<Scanned, Error> {
        let page = |range, rows_max, bytes_max| {
            self.last_page(origin, range, rows_max, bytes_max, detail)
                .map(|page| page.map(|page| (page.rows, page.next)))
        };
        join_pages(vec![range], Order::Descending, rows_max, bytes_max, page).await
    }

    /// The bytes that one replica of each shard stores in `range`, which has an end. No value is read.
    pub(crate) async fn size(&self, KeyRange { start, end }: KeyRange) -> Result<u64, Error> {
        let (mut bytes, mut next) = (0, Some(Bytes::from(start)));
        while let Some(start) = next.filter(|start| **start < *end) {
            let (range, rows_max) = (KeyRange { start: start.into(), end: end.clone() }, COUNT_PAGE_KEYS as u32);
            let op = Op::Scan {
                range,
                rows_max,
                bytes_max: PAGE_BYTES_MAX,
                detail: ScanDetail::Size,
                order: Order::Ascending,
                is_part: false,
            };
            let Answer::Counted { keys: page_bytes, next: after } = self.send(op).await? else {
                return Err(Error::unexpected_reply("a scan"));
            };
            (bytes, next) = (bytes + page_bytes, after);
        }
        Ok(bytes)
    }

    async fn count(&self, origin: Origin, range: KeyRange, keys_max: u64, page_bytes: u32) -> Result<Scanned, Error> {
        let KeyRange { start, end } = range;
        let (mut keys, mut next) = (0, Some(Bytes::from(start)));
        while let Some(start) = next.take_if(|_| keys < keys_max) {
            let part = KeyRange { start: start.into(), end: end.clone() };
            let rows_max = (keys_max - keys).min(COUNT_PAGE_KEYS) as u32;
            let page = self.page(origin, part, rows_max, page_bytes, ScanDetail::Count).await?;
            keys += page.count;
            next = page.next.filter(|after| end.is_empty() || **after < *end);
        }
        Ok(Scanned { rows: Vec::new(), count: keys, next })
    }

    /// One page of one shard.
    pub(crate) async fn page(
        &self,
        origin: Origin,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
        detail: ScanDetail,
    ) -> Result<Scanned, Error> {
        probe!(Reads, detail == ScanDetail::Keys, "a scan reads keys without their values");
        probe!(Reads, detail == ScanDetail::Count, "a scan counts keys without reading their values");
        let op = Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending, is_part: false };
        let answer = self.send_for(origin, op).await?;
        match answer {
            Answer::Rows { rows, next } if detail != ScanDetail::Count => Ok(Scanned::of_rows(rows, next)),
            Answer::Counted { keys, next } if detail == ScanDetail::Count => {
                Ok(Scanned { rows: Vec::new(), count: keys, next })
            }
            _ => Err(Error::unexpected_reply("a scan")),
        }
    }

    /// One descending page of the last shard of `range`.
    pub(crate) async fn last_page(
        &self,
        origin: Origin,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
        detail: ScanDetail,
    ) -> Result<Scanned, Error> {
        let request = PageRequest { range, order: Order::Descending, rows_max, bytes_max, detail };
        let part = self.read_part(origin, request, Proof::None).await?;
        Ok(Scanned::of_rows(part.rows, part.next))
    }
}

/// Collects the first rows of ascending ranges in an order, from as many pages as it takes: at most `rows_max` rows
/// and about `bytes_max` bytes.
pub(crate) struct PageJoin {
    ranges: std::vec::IntoIter<KeyRange>,
    /// The keys of the present range that are not read yet.
    rest: Option<KeyRange>,
    order: Order,
    rows_max: usize,
    bytes_max: usize,
    rows: Vec<(Bytes, Bytes)>,
    bytes: usize,
}

impl PageJoin {
    pub fn new(ranges: Vec<KeyRange>, order: Order, rows_max: usize, bytes_max: usize) -> PageJoin {
        let mut ranges = ranges.into_iter();
        let rest = order.next(&mut ranges);
        PageJoin { ranges, rest, order, rows_max, bytes_max, rows: Vec::new(), bytes: 0 }
    }

    /// The range, the rows and the bytes for the next page. `None` if there is enough, or nothing is left.
    pub fn wanted(&self) -> Option<(KeyRange, u32, u32)> {
        let asked = self.rest.clone().filter(|_| self.rows.len() < self.rows_max && self.bytes < self.bytes_max)?;
        planted!(ScanPastEnd if !self.rows.is_empty() && self.order == Order::Ascending, let asked = KeyRange { end: Vec::new(), ..asked });
        // With a few bytes left a page would hardly get past the rows of deleted keys.
        let bytes_left = (self.bytes_max - self.bytes).max(self.bytes_max / 16);
        let limit = |left: usize| u32::try_from(left).unwrap_or(u32::MAX);
        Some((asked, limit(self.rows_max - self.rows.len()), limit(bytes_left)))
    }

    /// Adds the page that was wanted, with the position of the next one.
    pub fn push(&mut self, rows: Vec<(Bytes, Bytes)>, next: Option<&[u8]>) {
        self.bytes += bytes_of(&rows);
        self.rows.extend(rows);
        // A store names the end of the range after a page that has passed a lock, and so is not of one moment.
        let rest = self.rest.take().zip(next).and_then(|(range, next)| self.order.rest(range, next));
        self.rest = rest.or_else(|| self.order.next(&mut self.ranges));
    }

    /// The number of rows so far, and the bytes of their keys and values.
    pub fn size(&self) -> (usize, usize) {
        (self.rows.len(), self.bytes)
    }

    pub fn finish(self) -> Scanned {
        let next = self.rest.map(|rest| match (self.order, self.rows.last()) {
            // An end is excluded, so the last key will do. Unlike a store's position it is easy to type.
            (Order::Descending, Some((last, _))) => last.clone(),
            _ => Bytes::copy_from_slice(self.order.beginning(&rest)),
        });
        Scanned::of_rows(self.rows, next)
    }
}

/// Bytes of the keys and values of `rows`.
pub(crate) fn bytes_of(rows: &[(Bytes, Bytes)]) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Fills a [`PageJoin`]. `page` reads a range within such limits, and gives its rows and the position of the next page.
pub(crate) async fn join_pages<F: Future<Output = Result<(Vec<(Bytes, Bytes)>, Option<Bytes>), Error>>>(
    ranges: Vec<KeyRange>,
    order: Order,
    rows_max: usize,
    bytes_max: usize,
    page: impl Fn(KeyRange, u32, u32) -> F,
) -> Result<Scanned, Error> {
    let mut join = PageJoin::new(ranges, order, rows_max, bytes_max);
    while let Some((range, rows_max, bytes_max)) = join.wanted() {
        let (rows, next) = page(range, rows_max, bytes_max).await?;
        join.push(rows, next.as_deref());
    }
    Ok(join.finish())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_full_page_does_not_go_on_at_the_end_of_its_range() {
        let page =
            |range: KeyRange, _, _| async { Ok((vec![(range.start.into(), Bytes::new())], Some(range.end.into()))) };
        let joined = join_pages(vec![KeyRange::of_prefix(b"user/")], Order::Ascending, 1, 100, page).now_or_never();
        assert_matches!(joined, Some(Ok(Scanned { next: None, .. })));
    }
}
