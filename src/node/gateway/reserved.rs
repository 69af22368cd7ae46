//! Keeps clients out of the etcd layer's key range once it is reserved. Until then, the keys in that range are ordinary
//! keys.
//!
//! Invariants:
//! - a key in the range is returned to a client only if the range was still unreserved *after* that key was read (test
//!   `no_client_sees_or_writes_it`);
//! - no range deletion covers the range, because a command may be applied long after it was sent (test
//!   `no_client_sees_or_writes_it`);
//! - a request that stays outside the range causes no extra reads (by construction).

use matrixkv_base::{
    types::{KeyRange, Role, reserved::is_reserved_key},
    wire::ExportedPage,
};

use super::Gateway;
use crate::{
    error::Error,
    router::{PARTIAL_DELETION_MESSAGE, ScanPage, overlaps_reserved, part_before_reserved, part_in_reserved},
};

/// Returns whether `page`, from a scan that overlaps the etcd layer's reserved key range, may reveal something about
/// that range.
fn may_reveal_etcd_range(page: &ScanPage) -> bool {
    // A count-only page has no rows whose keys could be checked. If it has no `next_page_key` either, nothing shows
    // where the counted keys end, so assume that they extend into the reserved range.
    let may_count_reserved = page.rows.is_empty() && page.key_count > 0 && page.next_page_key.is_none();
    // The reserved range lies at the end of the key space, so only the page's highest key matters. That is the last row
    // of an ascending page and the first row of a descending one, so check both.
    let outer_keys = [page.rows.first(), page.rows.last()].into_iter().flatten().map(|(key, _)| key);
    may_count_reserved || outer_keys.chain(&page.next_page_key).any(|key| is_reserved_key(key))
}

impl Gateway {
    /// Grants this gateway access to the etcd layer's range, so that `matrixkv ctl` can scan it, export it and run
    /// transactions in it. Requires the admin role, or only the backup permission if `is_export` is set.
    pub fn with_etcd_access(mut self, is_export: bool) -> Result<Gateway, Error> {
        if is_export {
            self.caller.require_backup_access()?;
        } else {
            self.caller.require_role(Role::Admin)?;
        }
        self.has_etcd_access = true;
        Ok(self)
    }

    /// Returns the parts of `range` that the caller may read, in ascending order. The parts still include the etcd
    /// layer's range until this node has learned that it is reserved.
    pub(super) fn readable_ranges(&self, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        let parts = self.caller.readable_ranges(range)?;
        Ok(if self.has_etcd_access { parts } else { self.router.exclude_reserved_range(parts) })
    }

    /// Returns whether the key ranges `parts`, which must be in ascending order, overlap the etcd layer's range while
    /// this caller has no access to it.
    pub(super) fn may_overlap_hidden_etcd_range(&self, parts: &[KeyRange]) -> bool {
        !self.has_etcd_access && overlaps_reserved(parts)
    }

    /// Returns whether `key` is one of the etcd layer's internal keys, which request statistics must not show.
    pub(super) fn is_hidden_from_stats(&self, key: &[u8]) -> bool {
        is_reserved_key(key) && (self.has_etcd_access || self.router.is_etcd_range_known_reserved())
    }

    /// Returns whether a scan's `page` must be discarded because it may reveal the key range that is reserved for the
    /// etcd layer's data. If so, the caller repeats the scan, which then stops before that range. `needs_check` is the
    /// result of [`Self::may_overlap_hidden_etcd_range`] for the scan.
    pub(super) async fn reveals_reserved_etcd_range(&self, needs_check: bool, page: &ScanPage) -> Result<bool, Error> {
        if needs_check && may_reveal_etcd_range(page) {
            Box::pin(self.router.is_etcd_range_reserved()).await
        } else {
            Ok(false)
        }
    }

    /// Runs a `request` that uses a key in the etcd layer's range. If that range is reserved for the layer, the request
    /// fails unless the caller has access to it. The future is boxed, so that the futures of all other requests stay
    /// small.
    pub(super) fn guard_etcd_range<T, F: Future<Output = Result<T, Error>>>(
        &self,
        may_write: bool,
        request: impl FnOnce() -> F,
    ) -> impl Future<Output = Result<T, Error>> {
        Box::pin(async move {
            if self.has_etcd_access {
                if may_write {
                    self.reserve_etcd_key_range().await?;
                    self.wait_for_post_restore_repair().await?;
                    let description = "write rows of the etcd layer";
                    self.audit_repeated_command(&description, description);
                } else {
                    // Check the reservation of the etcd layer's key range in storage, bypassing the cache. As a side
                    // effect, this restores the row that marks the reservation if a recovery from quorum loss has lost
                    // it. Every administrative command starts with a read, so the row is back before the command writes
                    // anything.
                    if self.router.read_is_etcd_range_reserved().await? {
                        self.wait_for_post_restore_repair().await?;
                    }
                }
                return request().await;
            }
            self.router.require_etcd_range_unreserved().await?;
            let result = request().await;
            // Check again that the etcd layer has not reserved its key range. It may have reserved and written to the
            // range during the request, and even an error in `result` could reveal one of its values. This check also
            // keeps a client's write from being acknowledged if a concurrent reservation has hidden the written key;
            // see `super::reservation`.
            match self.router.require_etcd_range_unreserved().await {
                Ok(()) => result,
                Err(error) if may_write => Err(error.with_unknown_outcome()),
                Err(error) => Err(error),
            }
        })
    }

    /// If the etcd layer's range is reserved, trims the export `page` as if the key space ended where that range
    /// starts.
    pub(super) async fn hide_etcd_range_in_export(&self, mut page: ExportedPage) -> Result<ExportedPage, Error> {
        let kept = page.rows.partition_point(|(key, _)| !is_reserved_key(key));
        let continues_inside = page.next_page_cursor.as_ref().is_some_and(|(key, _)| is_reserved_key(key));
        let ends_inside = is_reserved_key(&page.shard_end_key);
        let has_reached = kept < page.rows.len() || continues_inside || ends_inside;
        if self.has_etcd_access || !has_reached || !self.router.is_etcd_range_reserved().await? {
            return Ok(page);
        }
        page.rows.truncate(kept);
        if let Some(ttls) = &mut page.ttl_millis_by_row_index {
            ttls.retain(|(index, _)| *index < kept);
        }
        if continues_inside {
            page.next_page_cursor = None;
        }
        if ends_inside {
            page.shard_end_key.clear();
        }
        Ok(page)
    }

    /// Deletes the keys in the ascending `ranges`, except for the rows of the etcd layer.
    pub(super) async fn delete_outside_etcd_range(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        self.router.delete_ranges(&Vec::from_iter(ranges.iter().filter_map(part_before_reserved))).await?;
        let Some(inside) = ranges.last().and_then(part_in_reserved) else { return Ok(()) };
        self.router
            .delete_range_unless_reserved(inside)
            .await
            .map_err(|error| error.partially_applied(PARTIAL_DELETION_MESSAGE))
    }
}
