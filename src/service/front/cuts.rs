//! Scans and exports from a consistent snapshot of all shards.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{Front, subject::Subject};
use crate::{
    coordinator::wall_clock::earliest_of_cluster,
    env::Env,
    error::{Cause, Error},
    router::{Origin, PageRequest, Scanned, join_pages},
    types::{Incarnation, KeyRange, Order, Role, StoreId},
    wire::{CutId, CutPage, CutRow, Exported, HeldView, ScanDetail, TimedValue, encoded_bytes},
};

/// Placeholder view for export pages from a consistent snapshot, which need no view of their own.
const NO_VIEW: HeldView = HeldView { store: StoreId::NONE, incarnation: Incarnation(0), number: 0 };

impl<E: Env> Front<E> {
    /// Takes a consistent snapshot of all keys. Any node can serve its pages, and it expires ten seconds after the last
    /// one is read.
    pub async fn cut(&self) -> Result<CutId, Error> {
        self.caller.demand(Role::Client)?;
        let may_back_up = self.caller.demand_backups().is_ok();
        // After a restore from volume snapshots, etcd keyspaces may be inconsistent. A backup must wait for their
        // repair.
        let is_restored = self.router.address_book().restored().is_some();
        if may_back_up && is_restored && self.router.is_reserved().await? {
            self.wait_for_keyspaces().await?;
        }
        self.measured("cut", self.cuts.begin(&KeyRange::default(), self.caller.name(), may_back_up)).await
    }

    /// Returns the cluster's Unix time in milliseconds, which a load uses to age the TTLs in a file; see
    /// [`earliest_of_cluster`].
    pub async fn cluster_time(&self) -> Result<u64, Error> {
        self.caller.demand(Role::Client)?;
        let unknown = || Error::new(Cause::Unavailable, "most nodes do not tell their wall clocks");
        earliest_of_cluster(&self.router).await.ok_or_else(unknown)
    }

    /// Releases a consistent snapshot, so that the stores free its views. Only an administrator may release another
    /// user's snapshot.
    pub async fn end_cut(&self, cut: CutId) -> Result<(), Error> {
        self.caller.demand(Role::Client)?;
        let name = self.caller.name();
        if !cut.is_of(name) && self.caller.demand(Role::Admin).is_err() {
            // Succeed if the snapshot has already expired, but do not send `End`: an unreachable store may still hold
            // it.
            if self.cuts.is_over(cut).await {
                return Ok(());
            }
            return Err(Error::denied(format!("the cut of another user may not be ended, by the user {name:?}")));
        }
        self.cuts.end(cut);
        Ok(())
    }

    /// Scans `range` like [`Self::scan`], but reads from the consistent snapshot `cut`.
    pub async fn scan_in(
        &self,
        cut: CutId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, Error> {
        loop {
            let parts = self.readable(range.clone())?;
            let is_exposed = self.is_exposed(&parts);
            let scan = self.scan_parts(cut, detail, parts, order, rows_max, bytes_max);
            let page = self.measured_on("scan", Subject::default(), Scanned::bytes, scan).await?;
            if !self.must_hide(is_exposed, &page).await? {
                return Ok(page);
            }
        }
    }

    async fn scan_parts(
        &self,
        cut: CutId,
        detail: ScanDetail,
        mut parts: Vec<KeyRange>,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned, Error> {
        let page =
            |range, rows_max, bytes_max| self.page_in(cut, PageRequest { range, order, rows_max, bytes_max, detail });
        parts.retain(|part| part.end.is_empty() || part.start < part.end);
        join_pages(parts, order, rows_max, bytes_max, page).await
    }

    /// Reads one shard's page from a consistent snapshot. Returns the rows and the position of the next page.
    pub(super) async fn page_in(
        &self,
        cut: CutId,
        PageRequest { range, order, rows_max, bytes_max, detail }: PageRequest,
    ) -> Result<(Vec<(Bytes, Bytes)>, Option<Bytes>), Error> {
        let page = self.cuts.page_with(cut, detail, range, order, rows_max, bytes_max).await?;
        let shown = |(value, millis_left)| match detail {
            ScanDetail::Values => value,
            ScanDetail::Timed => TimedValue { value, millis_left, stamp: page.stamp }.into_row(),
            _ => Bytes::new(),
        };
        Ok((page.rows.into_iter().filter_map(|row| Some((row.key, shown(row.content?)))).collect(), page.next))
    }

    /// Returns the first page of a scan whose pages all reflect the same moment. Takes a consistent snapshot only if a
    /// single shard cannot return the whole result in one page, and returns the snapshot's id if more pages follow.
    /// `detail` must select rows or keys.
    pub async fn scan_consistent(
        &self,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<(Scanned, Option<CutId>), Error> {
        loop {
            let parts = self.readable(range.clone())?;
            let is_exposed = self.is_exposed(&parts);
            let (page, cut) = self.scan_at_once(detail, &range, parts, order, rows_max, bytes_max).await?;
            if !self.must_hide(is_exposed, &page).await? {
                return Ok((page, cut));
            }
            if let Some(cut) = cut {
                self.cuts.end(cut);
            }
        }
    }

    /// Reads the first page for [`Self::scan_consistent`], given the readable `parts` of `range`.
    async fn scan_at_once(
        &self,
        detail: ScanDetail,
        range: &KeyRange,
        parts: Vec<KeyRange>,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<(Scanned, Option<CutId>), Error> {
        let scan = async {
            if let [only] = &parts[..] {
                let (rows_max, bytes_max) = (rows_max as u32, bytes_max as u32);
                let origin = Origin::default();
                let only = only.clone();
                let page = match order {
                    Order::Ascending => self.router.page(origin, only, rows_max, bytes_max, detail).await?,
                    Order::Descending => self.router.last_page(origin, only, rows_max, bytes_max, detail).await?,
                };
                if let whole @ Scanned { next: None, .. } = page {
                    return Ok((whole, None));
                }
            } else if parts.is_empty() {
                return Ok((Scanned::default(), None));
            }
            let cut = self.cuts.begin(range, self.caller.name(), false).await?;
            let page = self.scan_parts(cut, detail, parts, order, rows_max, bytes_max).await;
            if let Ok(Scanned { next: Some(_), .. }) = page {
                return Ok((page?, Some(cut)));
            }
            self.cuts.end(cut);
            // Report any failure as transient. The caller did not supply the snapshot, so its request is not at fault.
            page.map(|page| (page, None)).map_err(|error| {
                if error.is_transient() { error } else { Error::new(Cause::Unavailable, error.to_string()) }
            })
        };
        self.measured_on("scan", Subject::default(), |(page, _)| page.bytes(), scan).await
    }

    /// Exports a page with TTLs from the shard that contains `from` in a consistent snapshot. The page's `next` refers
    /// to no view.
    pub(super) async fn export_in(&self, cut: CutId, from: Bytes, bytes_max: u32) -> Result<Exported, Error> {
        let range = KeyRange { start: from.to_vec(), end: Vec::new() };
        let mut page = self.export_of(self.cuts.page(cut, range, Order::Ascending, u32::MAX, bytes_max)).await?;
        page.next.take_if(|(next, _)| *next == page.end);
        self.exported(page).await
    }

    /// Awaits a consistent snapshot's page from `reading`, and converts it to an export page. Rows of the etcd layer
    /// are not filtered out.
    pub(super) async fn export_of(&self, reading: BoxFuture<'_, Result<CutPage, Error>>) -> Result<Exported, Error> {
        let CutPage { rows: found, next, end, stamp } =
            self.measured_on("export", Subject::default(), encoded_bytes, reading).await?;
        let (mut rows, mut ttls) = (Vec::new(), Vec::new());
        for CutRow { key, content, .. } in found {
            let Some((value, millis_left)) = content else { continue };
            ttls.extend(millis_left.map(|millis| (rows.len(), millis)));
            rows.push((key, value));
        }
        Ok(Exported { rows, end, next: next.map(|next| (next, NO_VIEW)), ttls: Some(ttls), stamp })
    }
}
