//! Reads and writes of a keyspace for `ctl restore`, which reaches a node through its HTTP port. The node has already
//! checked that the caller is an administrator.

use bytes::Bytes;
use futures_util::future::try_join_all;
use matrixkv_base::types::{KeyRange, abbreviate_key};
use prost::Message;

use super::{layer::EtcdLayer, validate};
use crate::{
    format::{
        Code, Error, Status,
        call::{Command, GuardedWrite},
        proto::{DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest},
        rows::Head,
    },
    host::SCAN_PAGE_ROWS_MAX,
    mvcc::{KeyspaceView, PageReadMode},
    write::routing,
};

/// The first keys of a range, at the latest revision of their keyspace.
pub struct KeyspacePage {
    /// The head at which the page was read.
    pub head: Head,
    /// The keys, in ascending order.
    pub kvs: Vec<KeyValue>,
    /// The start of the next page, or `None` if this is the last one.
    pub next: Option<Vec<u8>>,
    /// Those of the requested leases that exist.
    pub leases: Vec<i64>,
}

/// A put or a deletion of one key.
pub enum KeyChange {
    /// Sets the key's value and lease.
    Put(PutRequest),
    /// Deletes the key.
    Delete(Bytes),
}

impl EtcdLayer {
    /// Returns the maximum size of a write request, in bytes.
    pub fn write_bytes_max(&self) -> usize {
        self.shared_resources.limits.request_bytes_max
    }

    /// Reads the first page of `range` in the keyspace `name`, and looks up `leases`. The read writes nothing, and in
    /// particular does not reserve the layer's key range.
    pub async fn read_page(&self, name: &str, range: &KeyRange, leases: &[i64]) -> Result<KeyspacePage, Error> {
        if !self.shared_resources.is_etcd_range_reserved().await? {
            return Ok(KeyspacePage { head: Head::empty(), kvs: Vec::new(), next: None, leases: Vec::new() });
        }
        let keyspace = self.resolve_keyspace(name).await.map_err(Error::from_status)?;
        let cache = keyspace.cache();
        // Refresh the cached head, from which the read replays the log. On a node without etcd clients it may be old.
        cache.read_linearizable_head().await?;
        let view = KeyspaceView::new(cache, cache.limits().request_timeout);
        let page = view.read_first_page(range, PageReadMode::KeysWithValues(SCAN_PAGE_ROWS_MAX.get()), None).await?;
        let rows = try_join_all(leases.iter().map(|id| cache.storage().get(cache.row_keys.lease_key(*id)))).await?;
        let leases = leases.iter().zip(rows).filter(|(_, row)| row.is_some()).map(|(id, _)| *id).collect();
        Ok(KeyspacePage { head: view.head_row().await?.clone(), kvs: page.kvs, next: page.next_page_start, leases })
    }

    /// Applies `changes` to the keyspace `name` in one revision, as a [`GuardedWrite`]. Returns the keys that were
    /// skipped. The caller must have checked that the cluster version allows this command.
    pub async fn write_unless_changed(
        &self,
        name: &str,
        generation: u64,
        revision: i64,
        changes: Vec<KeyChange>,
    ) -> Result<Vec<Bytes>, Error> {
        let keyspace = self.open_keyspace(name).await.map_err(Error::from_status)?;
        let cache = keyspace.cache();
        let key_bytes_max = cache.limits().key_bytes_max.saturating_sub(cache.row_keys.key_overhead());
        let mut txn = TxnRequest::default();
        let mut bytes = 0;
        let mut previous = None;
        for change in changes {
            let mut op = RequestOp::default();
            let (key, own_bytes) = match change {
                KeyChange::Put(put) => (put.key.clone(), op.request_put.insert(put).encoded_len()),
                KeyChange::Delete(key) => {
                    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
                    (key, op.request_delete_range.insert(delete).encoded_len())
                }
            };
            let refused = |why: &str| {
                Error::refused(
                    Code::INVALID_ARGUMENT,
                    format_args!("the key {} is refused: {why}", abbreviate_key(&key)),
                )
            };
            bytes += own_bytes;
            if bytes > self.write_bytes_max() {
                return Err(refused(&Status::TOO_LARGE.message));
            }
            if previous.replace(key.clone()).is_some_and(|previous| previous >= key) {
                return Err(refused("the keys must be in ascending order"));
            }
            let mut single = TxnRequest::from_op(op);
            validate::validate_txn(&single, key_bytes_max).map_err(|status| refused(&status.message))?;
            txn.success.append(&mut single.success);
        }
        let command = Command::GuardedWrite(GuardedWrite { generation, revision, txn });
        Ok(routing::send_to_sequencer(keyspace.writer(), command).await?.keys)
    }
}
