//! Keeps clients out of the range of the etcd layer, once it is reserved. Until then its keys are ordinary ones.
//!
//! Invariants:
//! - a key of the range reaches a client only if the range was not reserved *after* that key was read
//!   (test `no_client_sees_or_writes_it`);
//! - no range deletion covers it, since a command may be applied long after it was sent
//!   (test `no_client_sees_or_writes_it`);
//! - a request that stays outside the range asks nothing (by construction).

use super::Front;
use crate::{
    env::Env,
    error::Error,
    etcd_layer::rows::is_reserved_key,
    router::{PARTLY_DELETED, Scanned, part_before, part_inside, reaches_reserved},
    types::{KeyRange, Role},
    wire::Exported,
};

/// Whether a page of a range that reaches the reserved one may show something of it.
fn has_reached(page: &Scanned) -> bool {
    // A count has no rows, so without a next key it does not say where its keys end.
    let may_count_it = page.rows.is_empty() && page.count > 0 && page.next.is_none();
    // Its last key is the first row of a descending page.
    let outer_keys = [page.rows.first(), page.rows.last()].into_iter().flatten().map(|(key, _)| key);
    may_count_it || outer_keys.chain(&page.next).any(|key| is_reserved_key(key))
}

impl<E: Env> Front<E> {
    /// Lets an administrator's tool scan and export the range, and run transactions in it. An export needs only the
    /// right to back up.
    pub(crate) fn for_etcd_rows(mut self, is_export: bool) -> Result<Front<E>, Error> {
        if is_export {
            self.caller.demand_backups()?;
        } else {
            self.caller.demand(Role::Admin)?;
        }
        self.has_etcd_rows = true;
        Ok(self)
    }

    /// The parts of `range` that the caller may read, ascending. They still reach into the reserved range while this
    /// node has not learnt of the reservation.
    pub(super) fn readable(&self, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        let parts = self.caller.readable(range)?;
        Ok(if self.has_etcd_rows { parts } else { self.router.without_reserved(parts) })
    }

    /// Whether ascending `parts` reach into the range, and this caller has to be kept out of it.
    pub(super) fn is_exposed(&self, parts: &[KeyRange]) -> bool {
        !self.has_etcd_rows && reaches_reserved(parts)
    }

    /// Whether statistics must not name `key`.
    pub(super) fn is_secret(&self, key: &[u8]) -> bool {
        is_reserved_key(key) && (self.has_etcd_rows || self.router.is_known_reserved())
    }

    /// Whether a `page` of a scan that [`Self::is_exposed`] must be read again. The scan then ends before the range.
    pub(super) async fn must_hide(&self, is_exposed: bool, page: &Scanned) -> Result<bool, Error> {
        if is_exposed && has_reached(page) { Box::pin(self.router.is_reserved()).await } else { Ok(false) }
    }

    /// Makes a request that names a key of the range, unless that is reserved. The future is boxed, so that those of
    /// all other requests stay small.
    pub(super) fn guarded<T, F: Future<Output = Result<T, Error>>>(
        &self,
        may_write: bool,
        request: impl FnOnce() -> F,
    ) -> impl Future<Output = Result<T, Error>> {
        Box::pin(async move {
            if self.has_etcd_rows {
                if may_write {
                    self.reserve_range().await?;
                    self.wait_for_keyspaces().await?;
                    let words = "write rows of the etcd layer";
                    self.audit_repeated(&words, words);
                } else {
                    // Each tool begins with a read, and must find the reservation also after a recovery.
                    if self.router.read_reservation().await? {
                        self.wait_for_keyspaces().await?;
                    }
                }
                return request().await;
            }
            self.router.demand_unreserved().await?;
            let result = request().await;
            // The range may have been reserved and filled meanwhile, and an error can show a value too. This read also
            // keeps the reservation from hiding an acknowledged write, see `super::reservation`.
            match self.router.demand_unreserved().await {
                Ok(()) => result,
                Err(failure) if may_write => Err(failure.may_have_happened()),
                Err(failure) => Err(failure),
            }
        })
    }

    /// `page` as if all keys ended before the range, if that is reserved.
    pub(super) async fn exported(&self, mut page: Exported) -> Result<Exported, Error> {
        let kept = page.rows.partition_point(|(key, _)| !is_reserved_key(key));
        let goes_on_inside = page.next.as_ref().is_some_and(|(key, _)| is_reserved_key(key));
        let ends_inside = is_reserved_key(&page.end);
        let has_reached = kept < page.rows.len() || goes_on_inside || ends_inside;
        if self.has_etcd_rows || !has_reached || !self.router.is_reserved().await? {
            return Ok(page);
        }
        page.rows.truncate(kept);
        if let Some(ttls) = &mut page.ttls {
            ttls.retain(|(place, _)| *place < kept);
        }
        if goes_on_inside {
            page.next = None;
        }
        if ends_inside {
            page.end.clear();
        }
        Ok(page)
    }

    /// Deletes the keys of ascending `ranges`, but no row of the etcd layer.
    pub(super) async fn delete_unreserved(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        self.router.delete_ranges(&Vec::from_iter(ranges.iter().filter_map(part_before))).await?;
        let Some(inside) = ranges.last().and_then(part_inside) else { return Ok(()) };
        self.router.delete_unless_reserved(inside).await.map_err(|error| error.after_part(PARTLY_DELETED))
    }
}
