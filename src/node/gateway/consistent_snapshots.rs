//! Scans and exports from a consistent snapshot of all shards.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use matrixkv_base::{
    types::{Incarnation, KeyRange, Order, Role, StoreId},
    wire::{
        ConsistentSnapshotId, ConsistentSnapshotPage, ConsistentSnapshotRow, ExportedPage, PinnedViewId, ScanDetail,
        ValueWithTtl, encoded_size_bytes,
    },
};

use super::{Gateway, key_and_size::RequestKeyAndSize};
use crate::{
    coordinator::wall_clock::majority_wall_time,
    error::{Cause, Error},
    router::{RequestOrigin, ScanPage, ScanPageRequest, collect_pages},
};

/// Placeholder for the [`PinnedViewId`] (a store's point-in-time view of one shard) in an export's `next_page_cursor`.
/// An export from a consistent snapshot needs no such view, because the snapshot already fixes its rows.
const PLACEHOLDER_VIEW_ID: PinnedViewId = PinnedViewId { store: StoreId::NONE, incarnation: Incarnation(0), number: 0 };

impl Gateway {
    /// Takes a consistent snapshot of all keys. Any node can serve its pages, and it expires ten seconds after the last
    /// one is read.
    pub async fn take_consistent_snapshot(&self) -> Result<ConsistentSnapshotId, Error> {
        self.caller.require_role(Role::Client)?;
        let may_back_up = self.caller.require_backup_access().is_ok();
        // After a restore from volume snapshots, etcd keyspaces may be inconsistent. A backup must wait for their
        // repair.
        let is_restored = self.router.address_book().first_id_after_last_restore().is_some();
        if may_back_up && is_restored && self.router.is_etcd_range_reserved().await? {
            self.wait_for_post_restore_repair().await?;
        }
        self.run_with_metrics(
            "cut",
            self.consistent_snapshots.begin(&KeyRange::default(), self.caller.name(), may_back_up),
        )
        .await
    }

    /// Returns the Unix time in milliseconds according to a majority of the nodes. Loading a backup file uses it to
    /// deduct the file's age from the TTLs; see [`majority_wall_time`].
    pub async fn majority_unix_millis(&self) -> Result<u64, Error> {
        self.caller.require_role(Role::Client)?;
        let unknown = || Error::new(Cause::Unavailable, "could not read the wall clocks of a majority of the nodes");
        majority_wall_time(&self.router).await.ok_or_else(unknown)
    }

    /// Releases a consistent snapshot, so that the stores free its resources. Only an administrator may release another
    /// user's snapshot.
    pub async fn release_consistent_snapshot(&self, snapshot: ConsistentSnapshotId) -> Result<(), Error> {
        self.caller.require_role(Role::Client)?;
        let name = self.caller.name();
        if !snapshot.is_owned_by(name) && self.caller.require_role(Role::Admin).is_err() {
            // The caller may not release another user's snapshot. If the snapshot appears to have expired, report
            // success anyway, but send no release: an unreachable store may still hold the snapshot for its owner.
            if self.consistent_snapshots.is_expired(snapshot).await {
                return Ok(());
            }
            return Err(Error::denied(format!("the user {name:?} may not release another user's cut")));
        }
        self.consistent_snapshots.release_snapshot(snapshot);
        Ok(())
    }

    /// Scans `range` like [`Self::scan`], but reads from the consistent `snapshot`.
    pub async fn scan_snapshot(
        &self,
        snapshot: ConsistentSnapshotId,
        detail: ScanDetail,
        range: KeyRange,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, Error> {
        loop {
            let parts = self.readable_ranges(range.clone())?;
            let needs_check = self.may_overlap_hidden_etcd_range(&parts);
            let scan = self.scan_snapshot_ranges(snapshot, detail, parts, order, rows_max, bytes_max);
            let page = self.run_with_key_metrics("scan", RequestKeyAndSize::default(), ScanPage::bytes, scan).await?;
            if !self.reveals_reserved_etcd_range(needs_check, &page).await? {
                return Ok(page);
            }
        }
    }

    async fn scan_snapshot_ranges(
        &self,
        snapshot: ConsistentSnapshotId,
        detail: ScanDetail,
        mut parts: Vec<KeyRange>,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, Error> {
        let page = |range, rows_max, bytes_max| {
            self.read_snapshot_page(snapshot, ScanPageRequest { range, order, rows_max, bytes_max, detail })
        };
        parts.retain(|part| part.end.is_empty() || part.start < part.end);
        collect_pages(parts, order, rows_max, bytes_max, page).await
    }

    /// Reads one shard's page from a consistent snapshot. Returns the rows and the position of the next page.
    pub(super) async fn read_snapshot_page(
        &self,
        snapshot: ConsistentSnapshotId,
        ScanPageRequest { range, order, rows_max, bytes_max, detail }: ScanPageRequest,
    ) -> Result<(Vec<(Bytes, Bytes)>, Option<Bytes>), Error> {
        let page = self
            .consistent_snapshots
            .read_page_with_detail(snapshot, detail, range, order, rows_max, bytes_max)
            .await?;
        let row_value = |(value, millis_left)| match detail {
            ScanDetail::Values => value,
            ScanDetail::ValuesWithTtls => {
                ValueWithTtl { value, millis_left, ttl_base_unix_millis: page.ttl_base_unix_millis }.into_row()
            }
            _ => Bytes::new(),
        };
        Ok((
            page.rows.into_iter().filter_map(|row| Some((row.key, row_value(row.value_and_ttl_millis?)))).collect(),
            page.next_page_cursor,
        ))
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
    ) -> Result<(ScanPage, Option<ConsistentSnapshotId>), Error> {
        loop {
            let parts = self.readable_ranges(range.clone())?;
            let needs_check = self.may_overlap_hidden_etcd_range(&parts);
            let (page, snapshot) =
                self.read_first_consistent_page(detail, &range, parts, order, rows_max, bytes_max).await?;
            if !self.reveals_reserved_etcd_range(needs_check, &page).await? {
                return Ok((page, snapshot));
            }
            if let Some(snapshot) = snapshot {
                self.consistent_snapshots.release_snapshot(snapshot);
            }
        }
    }

    /// Reads the first page for [`Self::scan_consistent`], given the readable `parts` of `range`.
    async fn read_first_consistent_page(
        &self,
        detail: ScanDetail,
        range: &KeyRange,
        parts: Vec<KeyRange>,
        order: Order,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<(ScanPage, Option<ConsistentSnapshotId>), Error> {
        let scan = async {
            if let [only] = &parts[..] {
                let rows_max = rows_max as u32;
                let bytes_max = bytes_max as u32;
                let origin = RequestOrigin::default();
                let only = only.clone();
                let page = match order {
                    Order::Ascending => {
                        self.router.scan_first_shard_page(origin, only, rows_max, bytes_max, detail).await?
                    }
                    Order::Descending => {
                        self.router.scan_last_shard_descending(origin, only, rows_max, bytes_max, detail).await?
                    }
                };
                if let whole @ ScanPage { next_page_key: None, .. } = page {
                    return Ok((whole, None));
                }
            } else if parts.is_empty() {
                return Ok((ScanPage::default(), None));
            }
            let snapshot = self.consistent_snapshots.begin(range, self.caller.name(), false).await?;
            let page = self.scan_snapshot_ranges(snapshot, detail, parts, order, rows_max, bytes_max).await;
            if let Ok(ScanPage { next_page_key: Some(_), .. }) = page {
                return Ok((page?, Some(snapshot)));
            }
            self.consistent_snapshots.release_snapshot(snapshot);
            // Report any failure as transient. This function took the snapshot itself, so a failure to read it is not
            // the fault of the caller's request.
            page.map(|page| (page, None)).map_err(|error| {
                if error.is_transient() { error } else { Error::new(Cause::Unavailable, error.to_string()) }
            })
        };
        self.run_with_key_metrics("scan", RequestKeyAndSize::default(), |(page, _)| page.bytes(), scan).await
    }

    /// Exports one page of rows and their TTLs from a consistent snapshot, starting at `from` and staying within that
    /// key's shard. The position of the next page has [`PLACEHOLDER_VIEW_ID`] in place of a view id, because the
    /// snapshot already fixes the rows.
    pub(super) async fn export_from_snapshot(
        &self,
        snapshot: ConsistentSnapshotId,
        from: Bytes,
        bytes_max: u32,
    ) -> Result<ExportedPage, Error> {
        let range = KeyRange { start: from.to_vec(), end: Vec::new() };
        let mut page = self
            .export_snapshot_page(self.consistent_snapshots.read_page(
                snapshot,
                range,
                Order::Ascending,
                u32::MAX,
                bytes_max,
            ))
            .await?;
        page.next_page_cursor.take_if(|(next, _)| *next == page.shard_end_key);
        self.hide_etcd_range_in_export(page).await
    }

    /// Awaits a consistent snapshot's page from `reading`, and converts it to an export page. Rows of the etcd layer
    /// are not filtered out.
    pub(super) async fn export_snapshot_page(
        &self,
        reading: BoxFuture<'_, Result<ConsistentSnapshotPage, Error>>,
    ) -> Result<ExportedPage, Error> {
        let ConsistentSnapshotPage { rows: found, next_page_cursor: next, end: shard_end_key, ttl_base_unix_millis } =
            self.run_with_key_metrics("export", RequestKeyAndSize::default(), encoded_size_bytes, reading).await?;
        let mut rows = Vec::new();
        let mut ttls = Vec::new();
        for ConsistentSnapshotRow { key, value_and_ttl_millis, .. } in found {
            let Some((value, millis_left)) = value_and_ttl_millis else { continue };
            ttls.extend(millis_left.map(|millis| (rows.len(), millis)));
            rows.push((key, value));
        }
        Ok(ExportedPage {
            rows,
            shard_end_key,
            next_page_cursor: next.map(|next| (next, PLACEHOLDER_VIEW_ID)),
            ttl_millis_by_row_index: Some(ttls),
            ttl_base_unix_millis,
        })
    }
}
