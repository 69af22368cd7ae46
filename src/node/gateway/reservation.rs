//! Reserves the etcd layer's key range, on the first call from an etcd client or the first write from a tool.
//!
//! Invariant: the reservation hides no acknowledged client write. The range is scanned for keys while its first row is
//! locked. A client's write is acknowledged only after a read of that row (`Gateway::guard_etcd_range`), and reads
//! wait for locks. So either that read precedes the lock and the scan finds the write, or the read finds the
//! reservation (test `the_reservation_hides_no_write_that_races_with_it`).

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv_base::{
    planted,
    types::{
        KeyRange,
        reserved::{RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START},
    },
    wire::{Change, Ttl},
};
use matrixkv_env::within;

use super::Gateway;
use crate::error::{Cause, Error};

impl Gateway {
    /// Reserves the etcd layer's key range. Fails if clients already have keys in it.
    pub async fn reserve_etcd_key_range(&self) -> Result<(), Error> {
        self.router.require_registered()?;
        if self.router.is_etcd_range_known_reserved() {
            return Ok(());
        }
        // Attempt the reservation only if the range holds no client keys. This check is just an optimization: with such
        // keys the reservation is bound to fail, and each attempt would take a lock and delay the client that uses
        // them.
        if self.has_no_keys_at_or_after(RESERVED_RANGE_START.to_vec()).await? {
            let reserved =
                within(&self.env, self.limits.request_deadline, Box::pin(self.reserve_etcd_range_if_empty())).await;
            reserved.ok_or_else(|| {
                Error::new(Cause::Unavailable, "timed out reserving the key range for the etcd API")
            })??;
        }
        // Check again whether the range is reserved, even if the attempt above found existing keys in it. Another node
        // may have reserved the range first, and those keys then belong to the etcd layer.
        if self.router.is_etcd_range_reserved().await? {
            return Ok(());
        }
        Err(Error::invalid(
            "the etcd API needs all keys that begin with 17 bytes 0xff, and the cluster has such a key: move it",
        ))
    }

    async fn reserve_etcd_range_if_empty(&self) -> Result<(), Error> {
        let _guard = self.etcd_range_reservation_lock.lock().await;
        if self.router.is_etcd_range_reserved().await? {
            return Ok(());
        }
        let key = Bytes::from_static(RESERVED_RANGE_START);
        let value = Bytes::from_static(RESERVED_RANGE_MARKER_VALUE);
        planted!(
            ReserveEtcdRangeWithoutLock,
            return self.router.send(matrixkv_base::wire::Op::set(key, value)).await.map(drop)
        );
        let locked = self.lock_etcd_row(key.clone()).await?;
        // Check that the reserved range is empty, but start the scan after its first key, `key`. This transaction has
        // just locked that key, so the scan would wait for its own lock.
        if locked.observed_key_states()[&key].found_value.is_none()
            && self.has_no_keys_at_or_after(KeyRange::of_key(RESERVED_RANGE_START).end).await?
        {
            locked.commit(BTreeMap::from([(key, Change::Put(value, Ttl::Forever))])).await?;
        }
        Ok(())
    }

    async fn has_no_keys_at_or_after(&self, start: Vec<u8>) -> Result<bool, Error> {
        Ok(self.router.scan_rows(KeyRange { start, end: Vec::new() }, 1, 1 << 10).await?.rows.is_empty())
    }
}
