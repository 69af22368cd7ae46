//! Scans across shards: rows, keys alone, or their count. Each shard's part of a page is linearizable.

use bytes::Bytes;
use futures_util::FutureExt;

use super::{Answer, Origin, Router};
use crate::{
    budget::PAGE_BYTES_MAX,
    env::Env,
    error::Error,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange, Order},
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
        self.rows.iter().map(|(key, value)| key.len() + value.len()).sum()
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
        let answer = if detail == ScanDetail::Values || self.knows(ClusterVersion::BULK) {
            probe!(Reads, detail == ScanDetail::Keys, "a scan reads keys without their values");
            probe!(Reads, detail == ScanDetail::Count, "a scan counts keys without reading their values");
            self.send_for(origin, Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending }).await?
        } else {
            // The stores of an older cluster always send values.
            self.send_for(origin, Op::scan(range, rows_max, bytes_max)).await?.reduced_to(detail)
        };
        match answer {
            Answer::Rows { rows, next } if detail != ScanDetail::Count => Ok(Scanned::of_rows(rows, next)),
            Answer::Counted { keys, next } if detail == ScanDetail::Count => {
                Ok(Scanned { rows: Vec::new(), count: keys, next })
            }
            _ => Err(Error::unexpected_reply("a scan")),
        }
    }

    /// One descending page of the last shard of `range`. Requests find their shard by their first key, and no key lies
    /// just before an end. So this one begins at the last known boundary, and moves on while a store names a later one.
    pub(crate) async fn last_page(
        &self,
        origin: Origin,
        range: KeyRange,
        rows_max: u32,
        bytes_max: u32,
        detail: ScanDetail,
    ) -> Result<Scanned, Error> {
        let mut part = range.clone();
        loop {
            part.start = self.routes().last_boundary(&part);
            let op = Op::Scan { range: part.clone(), rows_max, bytes_max, detail, order: Order::Descending };
            match self.send_for(origin, op).await? {
                Answer::Rows { rows, next } => {
                    let has_earlier_keys = range.start < part.start;
                    probe!(Reads, has_earlier_keys && next.is_none(), "a reverse scan reaches the shard before");
                    return Ok(Scanned::of_rows(rows, next.or(has_earlier_keys.then(|| part.start.into()))));
                }
                Answer::Range(RangeAnswer::Next(boundary)) if *part.start < *boundary && part.contains(&boundary) => {
                    probe!(Reads, "a reverse scan learns of a later shard");
                    // There may be many unknown shards, and each would cost a request.
                    self.refresh();
                    part.start = boundary.into();
                }
                _ => return Err(Error::unexpected_reply("a scan")),
            }
        }
    }
}

/// The first rows of ascending ranges in `order`, from as many pages as it takes: at most `rows_max` rows and about
/// `bytes_max` bytes. `page` reads a range within such limits, and gives its rows and the position of the next page.
pub(crate) async fn join_pages<F: Future<Output = Result<(Vec<(Bytes, Bytes)>, Option<Bytes>), Error>>>(
    ranges: Vec<KeyRange>,
    order: Order,
    rows_max: usize,
    bytes_max: usize,
    page: impl Fn(KeyRange, u32, u32) -> F,
) -> Result<Scanned, Error> {
    let mut rows = Vec::<(Bytes, Bytes)>::new();
    let mut bytes = 0;
    let mut ranges = ranges.into_iter();
    while let Some(range) = order.next(&mut ranges) {
        let mut rest = Some(range);
        while let Some(part) = rest {
            if rows.len() >= rows_max || bytes >= bytes_max {
                let next = match (order, rows.last()) {
                    // An end is excluded, so the last key will do. Unlike a store's position it is easy to type.
                    (Order::Descending, Some((last, _))) => last.clone(),
                    _ => Bytes::copy_from_slice(order.beginning(&part)),
                };
                return Ok(Scanned::of_rows(rows, Some(next)));
            }
            let asked = part.clone();
            planted!(ScanPastEnd if !rows.is_empty() && order == Order::Ascending, let asked = KeyRange { end: Vec::new(), ..asked });
            // With a few bytes left a page would hardly get past the rows of deleted keys.
            let bytes_left = (bytes_max - bytes).max(bytes_max / 16) as u32;
            let (more, next) = page(asked, (rows_max - rows.len()) as u32, bytes_left).await?;
            bytes += more.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            rows.extend(more);
            // A store names the end of the range after a page that has passed a lock, and so is not of one moment.
            rest = next.and_then(|next| order.rest(part, &next));
        }
    }
    Ok(Scanned::of_rows(rows, None))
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
