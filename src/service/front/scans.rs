//! Scans that are not tied to a client's consistent snapshot. Each response is either atomic or only linearizable per
//! key.

use bytes::Bytes;
use futures_util::FutureExt;

use super::{
    Front,
    moment::{Selection, Sieve},
    subject::Subject,
};
use crate::{
    access::Caller,
    env::Env,
    error::Error,
    probe::probe,
    router::Scanned,
    types::{KeyRange, Order},
    wire::ScanDetail,
};

/// The consistency guarantee for the rows in one scan response.
#[derive(Clone, Copy)]
enum Isolation {
    /// Each row is linearizable on its own, but the rows together are not atomic.
    PerKey,
    /// All rows reflect the same point in time.
    OneMoment,
}

impl<E: Env> Front<E> {
    /// Returns the first rows or keys of `range` in `order` that the caller may read. An ascending scan can also count
    /// them. The result is not atomic, so it may show only part of a transaction.
    pub(crate) fn scan(
        &self,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> impl Future<Output = Result<Scanned, Error>> {
        self.scan_readable(Isolation::PerKey, range, Selection::new(detail, order, rows_max, bytes_max))
    }

    /// Scans rows or keys like [`Self::scan`], but atomically: the result reflects a single moment during this call.
    pub(crate) fn scan_one_moment(
        &self,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> impl Future<Output = Result<Scanned, Error>> {
        self.scan_readable(Isolation::OneMoment, range, Selection::new(detail, order, rows_max, bytes_max))
    }

    /// Returns all keys in `range` that the caller may read and that `sieve` keeps, as of a single moment during this
    /// call.
    pub(crate) async fn all_keys(&self, range: KeyRange, sieve: &dyn Sieve) -> Result<Vec<Bytes>, Error> {
        loop {
            let mut ranges = self.readable(range.clone())?;
            // Check the reservation up front. Otherwise all rows of the etcd layer would be read only to be discarded.
            if self.is_exposed(&ranges) && self.router.is_reserved().await? {
                ranges = self.readable(range.clone())?;
            }
            let is_exposed = self.is_exposed(&ranges);
            let subject = Subject(range.start.clone().into(), 0);
            let scan = self.read_one_moment(ranges, Selection::of_keys(sieve)).boxed();
            let found = self.measured_on("scan", subject, Scanned::bytes, scan).await?;
            if !self.must_hide(is_exposed, &found).await? {
                return Ok(found.rows.into_iter().map(|(key, _)| key).collect());
            }
        }
    }

    async fn scan_readable(
        &self,
        isolation: Isolation,
        range: KeyRange,
        selection: Selection<'_>,
    ) -> Result<Scanned, Error> {
        loop {
            let ranges = self.readable(range.clone())?;
            let is_exposed = self.is_exposed(&ranges);
            let page = self.scan_first(isolation, ranges, selection).await?;
            if !self.must_hide(is_exposed, &page).await? {
                return Ok(page);
            }
        }
    }

    /// Reads a page from the first of `ranges` in scan order. If that exhausts the range, the page's `next` continues
    /// with the following one.
    async fn scan_first(
        &self,
        isolation: Isolation,
        ranges: Vec<KeyRange>,
        selection: Selection<'_>,
    ) -> Result<Scanned, Error> {
        let Selection { detail, order, rows_max, bytes_max, .. } = selection;
        let mut ranges = ranges.into_iter();
        probe!(
            Protocols,
            matches!(&self.caller, Caller::User(user) if !user.grants.is_empty()),
            "a scan is limited to the prefixes of its user"
        );
        let Some(first) = order.next(&mut ranges) else {
            return Ok(Scanned::default());
        };
        // A descending scan continues at this range's start: a prefix is usually valid text, whereas the end of the
        // next prefix often is not.
        let start = Bytes::from(first.start.clone());
        let subject = Subject(start.clone(), 0);
        let origin = self.origin();
        let scan = match (isolation, order) {
            (Isolation::OneMoment, _) => self.read_one_moment(vec![first], selection).boxed(),
            (_, Order::Ascending) => self.router.scan_for(origin, first, rows_max, bytes_max, detail).boxed(),
            (_, Order::Descending) => self.router.scan_reverse(origin, first, rows_max, bytes_max, detail).boxed(),
        };
        let mut page = self.measured_on("scan", subject, Scanned::bytes, scan).await?;
        if page.next.is_none() {
            page.next =
                order.next(&mut ranges).map(|range| if order == Order::Ascending { range.start.into() } else { start });
        }
        Ok(page)
    }
}
