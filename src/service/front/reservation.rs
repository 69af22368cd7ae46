//! Reserves the range of the etcd layer, at the first call of a client of etcd or the first write of a tool.
//!
//! Invariant: no acknowledged write of a client is hidden by the reservation. The range is found empty while its first
//! row is locked. A client's write is acknowledged only after a read of that row (`Front::guarded`), and a read waits
//! for a lock. So either that read precedes the lock, and the scan finds the write, or it finds the reservation
//! (test `the_reservation_hides_no_write_that_races_with_it`).

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Front;
use crate::{
    env::{Env, within},
    error::{Cause, Error},
    etcd_layer::rows::{RESERVATION, RESERVED},
    planted,
    types::KeyRange,
    wire::{Change, Ttl},
};

impl<E: Env> Front<E> {
    /// Reserves the range, unless clients have keys in it.
    pub(crate) async fn reserve_range(&self) -> Result<(), Error> {
        self.router.demand_registered()?;
        if self.router.is_known_reserved() {
            return Ok(());
        }
        // This scan only spares the lock, which would hold up the owner of a key at each refused call.
        if self.has_no_keys_from(RESERVED.to_vec()).await? {
            let reserved = within(&self.env, self.limits.request_deadline, Box::pin(self.reserve_if_empty())).await;
            reserved.ok_or_else(|| {
                Error::new(Cause::Unavailable, "the keys for the API of etcd were not reserved in time")
            })??;
        }
        // The keys that a scan has found may be those of the layer, if another node was faster.
        if self.router.is_reserved().await? {
            return Ok(());
        }
        Err(Error::invalid(
            "the API of etcd needs all keys that begin with 17 bytes 0xff, and the cluster has such a key: move it",
        ))
    }

    async fn reserve_if_empty(&self) -> Result<(), Error> {
        let _turn = self.reserving.lock().await;
        if self.router.is_reserved().await? {
            return Ok(());
        }
        let (key, value) = (Bytes::from_static(RESERVED), Bytes::from_static(RESERVATION));
        planted!(ReserveWithoutLock, return self.router.send(crate::wire::Op::set(key, value)).await.map(drop));
        let locked = self.lock_for_layer(key.clone()).await?;
        // A scan of the locked row would wait for this very lock.
        if locked.seen()[&key].found.is_none() && self.has_no_keys_from(KeyRange::of_key(RESERVED).end).await? {
            locked.commit(BTreeMap::from([(key, Change::Put(value, Ttl::Forever))])).await?;
        }
        Ok(())
    }

    async fn has_no_keys_from(&self, start: Vec<u8>) -> Result<bool, Error> {
        Ok(self.router.rows(KeyRange { start, end: Vec::new() }, 1, 1 << 10).await?.rows.is_empty())
    }
}
