//! Scans that do not read from a consistent snapshot opened by the client. Depending on the consistency level, the rows
//! of one response are either read atomically, or are each linearizable on their own.

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    probe::probe,
    types::{KeyRange, Order},
    wire::ScanDetail,
};

use super::{
    Gateway,
    atomic_scan::{KeyFilter, ScanOptions},
    key_and_size::RequestKeyAndSize,
};
use crate::{access::Caller, error::Error, router::ScanPage};

/// The consistency guarantee for the rows in one scan response.
#[derive(Clone, Copy)]
enum ScanIsolation {
    /// Each row is linearizable on its own, but the rows together are not atomic.
    PerKey,
    /// All rows reflect the same point in time.
    Atomic,
}

impl Gateway {
    /// Returns the first rows or keys of `range` in `order` that the caller may read. An ascending scan can also count
    /// them. The result is not atomic, so it may show only part of a transaction.
    pub fn scan(
        &self,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> impl Future<Output = Result<ScanPage, Error>> {
        self.scan_readable_ranges(ScanIsolation::PerKey, range, ScanOptions::new(detail, order, rows_max, bytes_max))
    }

    /// Scans rows or keys like [`Self::scan`], but atomically: the result reflects a single moment during this call.
    pub fn scan_atomic(
        &self,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> impl Future<Output = Result<ScanPage, Error>> {
        self.scan_readable_ranges(ScanIsolation::Atomic, range, ScanOptions::new(detail, order, rows_max, bytes_max))
    }

    /// Returns all keys in `range` that the caller may read and that `filter` keeps, as of a single moment during this
    /// call.
    pub async fn all_keys(&self, range: KeyRange, filter: &dyn KeyFilter) -> Result<Vec<Bytes>, Error> {
        loop {
            let mut ranges = self.readable_ranges(range.clone())?;
            // Check up front whether the etcd layer's range is reserved. Otherwise all its rows would be read only to
            // be discarded.
            if self.may_overlap_hidden_etcd_range(&ranges) && self.router.is_etcd_range_reserved().await? {
                ranges = self.readable_ranges(range.clone())?;
            }
            let needs_check = self.may_overlap_hidden_etcd_range(&ranges);
            let key_and_size = RequestKeyAndSize(range.start.clone().into(), 0);
            let scan = self.read_ranges_atomically(ranges, ScanOptions::for_keys_matching(filter)).boxed();
            let found = self.run_with_key_metrics("scan", key_and_size, ScanPage::bytes, scan).await?;
            if !self.reveals_reserved_etcd_range(needs_check, &found).await? {
                return Ok(found.rows.into_iter().map(|(key, _)| key).collect());
            }
        }
    }

    async fn scan_readable_ranges(
        &self,
        isolation: ScanIsolation,
        range: KeyRange,
        options: ScanOptions<'_>,
    ) -> Result<ScanPage, Error> {
        loop {
            let ranges = self.readable_ranges(range.clone())?;
            let needs_check = self.may_overlap_hidden_etcd_range(&ranges);
            let page = self.scan_first_range(isolation, ranges, options).await?;
            if !self.reveals_reserved_etcd_range(needs_check, &page).await? {
                return Ok(page);
            }
        }
    }

    /// Reads a page from the first of `ranges` in scan order. If that exhausts the range, the page's `next_page_key`
    /// continues with the following one.
    async fn scan_first_range(
        &self,
        isolation: ScanIsolation,
        ranges: Vec<KeyRange>,
        options: ScanOptions<'_>,
    ) -> Result<ScanPage, Error> {
        let ScanOptions { detail, order, rows_max, bytes_max, .. } = options;
        let mut ranges = ranges.into_iter();
        probe!(
            Protocols,
            matches!(&self.caller, Caller::User(user) if !user.grants.is_empty()),
            "a scan is limited to the prefixes of its user"
        );
        let Some(first) = order.next(&mut ranges) else {
            return Ok(ScanPage::default());
        };
        // If a descending scan finishes this range and another range follows, return `start` as the position of the
        // next page. The next range's end key would work too, but is often not valid text. `start` usually is, because
        // each range is a key prefix that the user may read.
        let start = Bytes::from(first.start.clone());
        let key_and_size = RequestKeyAndSize(start.clone(), 0);
        let origin = self.fair_queueing_origin();
        let scan = match (isolation, order) {
            (ScanIsolation::Atomic, _) => self.read_ranges_atomically(vec![first], options).boxed(),
            (_, Order::Ascending) => self.router.scan_with_origin(origin, first, rows_max, bytes_max, detail).boxed(),
            (_, Order::Descending) => self.router.scan_reverse(origin, first, rows_max, bytes_max, detail).boxed(),
        };
        let mut page = self.run_with_key_metrics("scan", key_and_size, ScanPage::bytes, scan).await?;
        if page.next_page_key.is_none() {
            page.next_page_key =
                order.next(&mut ranges).map(|range| if order == Order::Ascending { range.start.into() } else { start });
        }
        Ok(page)
    }
}
