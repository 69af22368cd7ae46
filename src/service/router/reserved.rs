//! The range of keys that is reserved for the etcd layer. Its first row says so, and is never removed.

use bytes::Bytes;
use matrixkv_etcd::rows::{RESERVATION, RESERVED};

use super::{Answer, Router, lock, no_page};
use crate::{
    client::Failure,
    env::Env,
    types::{ClusterVersion, KeyRange},
    wire::Op,
};

impl<E: Env> Router<E> {
    /// Whether the range is reserved. Until it is, each call costs a read.
    pub(crate) async fn is_reserved(&self) -> Result<bool, Failure> {
        if lock(&self.state).is_reserved {
            return Ok(true);
        }
        let answer = self.execute(Op::get(Bytes::from_static(RESERVED))).await?;
        let is_reserved = matches!(answer, Answer::Found(Some(found), _) if found.value == RESERVATION);
        lock(&self.state).is_reserved |= is_reserved;
        Ok(is_reserved)
    }

    /// Reserves the range, unless clients have keys in it.
    pub(crate) async fn reserve(&self) -> Result<(), Failure> {
        self.demand_version(ClusterVersion::ETCD)?;
        if lock(&self.state).is_reserved {
            return Ok(());
        }
        let Answer::Rows { rows, .. } = self.scan(KeyRange::of_prefix(RESERVED), 1, 1).await? else {
            return Err(no_page());
        };
        // Another node may have reserved the range while the scan passed its first key.
        if !rows.is_empty() && !self.is_reserved().await? {
            return Err(Failure::Invalid(
                "the API of etcd needs all keys that begin with 17 bytes 0xff, and the cluster has such a key: move it"
                    .into(),
            ));
        }
        if rows.is_empty() {
            self.execute(Op::set(Bytes::from_static(RESERVED), Bytes::from_static(RESERVATION))).await?;
        }
        lock(&self.state).is_reserved = true;
        Ok(())
    }
}
