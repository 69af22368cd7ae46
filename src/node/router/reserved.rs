//! The key range reserved for the etcd layer. A marker in the first row of the range records that it is reserved. Once
//! written, that row can be lost only in a recovery.

use bytes::Bytes;
use matrixkv_base::{
    mutex::lock,
    types::{
        KeyRange,
        reserved::{RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, keyspaces_range},
    },
    wire::{Edit, Op, When, Write},
};

use super::Router;
use crate::{Keyspaces, error::Error};

/// Number of keys to list per page when deleting clients' keys from the etcd layer's range.
const DELETE_PAGE_ROWS: u32 = 256;

/// Returns the part of `range` that precedes the etcd layer's reserved range, if any.
pub(crate) fn part_before_reserved(range: &KeyRange) -> Option<KeyRange> {
    range.intersection(&KeyRange { start: Vec::new(), end: RESERVED_RANGE_START.to_vec() })
}

/// Returns the part of `range` that lies in the etcd layer's reserved range, if any.
pub(crate) fn part_in_reserved(range: &KeyRange) -> Option<KeyRange> {
    let reaches = range.end.is_empty() || *range.end > *RESERVED_RANGE_START;
    if reaches { range.intersection(&KeyRange::of_prefix(RESERVED_RANGE_START)) } else { None }
}

/// Returns whether `parts`, which must be in ascending order, overlap the etcd layer's reserved range.
pub(crate) fn overlaps_reserved(parts: &[KeyRange]) -> bool {
    parts.last().and_then(part_in_reserved).is_some()
}

impl Router {
    /// Registers the etcd layer, which owns the key range that is reserved for the etcd API.
    pub fn set_keyspaces(&self, keyspaces: Box<dyn Keyspaces>) {
        assert!(self.keyspaces.set(keyspaces).is_ok(), "a node has one etcd layer");
    }

    /// Returns the etcd layer, if the node runs one.
    pub(crate) fn keyspaces(&self) -> Option<&dyn Keyspaces> {
        self.keyspaces.get().map(Box::as_ref)
    }

    /// Removes the etcd layer's range from the ascending `parts`, if that range is known to be reserved.
    pub(crate) fn exclude_reserved_range(&self, parts: Vec<KeyRange>) -> Vec<KeyRange> {
        if overlaps_reserved(&parts) && self.is_etcd_range_known_reserved() {
            return parts.iter().filter_map(part_before_reserved).collect();
        }
        parts
    }

    /// Fails if the etcd layer's range is reserved. Call this for client requests that use keys in that range.
    pub(crate) async fn require_etcd_range_unreserved(&self) -> Result<(), Error> {
        let reason = "the keys that begin with 17 bytes 0xff are reserved for the API of etcd";
        if self.is_etcd_range_reserved().await? { Err(Error::denied(reason)) } else { Ok(()) }
    }

    /// Returns whether this node has cached the fact that the etcd layer has reserved its key range. Reads nothing, so
    /// `false` may be out of date.
    pub(crate) fn is_etcd_range_known_reserved(&self) -> bool {
        lock(&self.state).is_etcd_range_reserved
    }

    /// Returns whether the etcd layer has reserved its key range, which bars other clients from those keys. Only a
    /// positive result is cached, so until the range is reserved, every call reads from the cluster.
    pub async fn is_etcd_range_reserved(&self) -> Result<bool, Error> {
        if self.is_etcd_range_known_reserved() {
            return Ok(true);
        }
        self.read_is_etcd_range_reserved().await
    }

    /// Reads from the stored rows whether the etcd layer's range is reserved, bypassing the cache. Rewrites the row
    /// that marks the reservation if a recovery has lost it.
    pub(crate) async fn read_is_etcd_range_reserved(&self) -> Result<bool, Error> {
        // Use a scan, because a get is rejected if `limits.key-bytes-max` is shorter than this key.
        let first = self.scan_rows(KeyRange::of_key(RESERVED_RANGE_START), 1, 1).await?.rows;
        let mut is_reserved = first.first().is_some_and(|(_, value)| value == RESERVED_RANGE_MARKER_VALUE);
        if first.is_empty() {
            let next = self.scan_rows(keyspaces_range(), 1, 1).await?.rows;
            is_reserved = next.first().is_some_and(|(key, value)| {
                self.keyspaces().is_some_and(|keyspaces| keyspaces.is_keyspace_row(key, value))
            });
            if is_reserved || self.is_etcd_range_known_reserved() {
                // The range is reserved, but a recovery has lost the row that marks it, so write that row again. Ignore
                // a failure, because the next reader repeats this repair.
                let _ = self
                    .send(Op::set(
                        Bytes::from_static(RESERVED_RANGE_START),
                        Bytes::from_static(RESERVED_RANGE_MARKER_VALUE),
                    ))
                    .await;
            }
        }
        lock(&self.state).is_etcd_range_reserved |= is_reserved;
        Ok(is_reserved)
    }

    /// Deletes ordinary clients' keys from `rest`, a part of the key range that the etcd layer may reserve for its own
    /// rows. Stops once the etcd layer has reserved it. Each delete is conditional on a version that was read before
    /// then, so it cannot remove a row of the etcd layer even if it is applied late.
    pub(crate) async fn delete_range_unless_reserved(&self, mut rest: KeyRange) -> Result<(), Error> {
        while !self.is_etcd_range_known_reserved() {
            let page = self.list_first_page(&rest, DELETE_PAGE_ROWS).await?;
            if !page.rows.is_empty() && self.is_etcd_range_reserved().await? {
                break;
            }
            for (key, found) in page.rows {
                let removal =
                    Write { precondition: When::Version(found.version), ..Write::unconditional(key, Edit::Remove) };
                self.send(Op::Write(removal)).await?;
            }
            rest.start = page.range_and_revision.range.end;
            if rest.start.is_empty() || !rest.contains(&rest.start) {
                break;
            }
        }
        Ok(())
    }
}
