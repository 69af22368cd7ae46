//! The node's interface to the etcd layer, which stores its keyspaces in a [reserved
//! range](matrixkv_base::types::reserved). The router and the gateway guard that range, but only the layer understands
//! its rows.

use futures_util::future::BoxFuture;
use matrixkv_base::wire::Program;
use matrixkv_client::api::keyspaces::{Keyspace, KeyspacePage, KeyspaceRead, KeyspaceWrite, KeyspaceWritten};

use crate::error::Error;

/// The node's interface to the etcd layer, which stores its keyspaces in a reserved key range.
pub trait Keyspaces: Send + Sync {
    /// Returns the statistics of all keyspaces in the cluster.
    fn cluster_wide_report(&self) -> BoxFuture<'_, Result<Vec<Keyspace>, Error>>;

    /// Returns the statistics of the keyspaces as far as this node knows them, without querying other nodes.
    fn local_stats(&self) -> Vec<Keyspace>;

    /// Reads a page of a keyspace's keys for an administrator.
    fn read(&self, request: KeyspaceRead) -> BoxFuture<'_, Result<KeyspacePage, Error>>;

    /// Puts and deletes keys of a keyspace for an administrator. Requires cluster version 18.
    fn write(&self, request: KeyspaceWrite) -> BoxFuture<'_, Result<KeyspaceWritten, Error>>;

    /// Waits until the etcd keyspaces have been repaired after a restore of the cluster from volume snapshots. An admin
    /// tool must not write to a keyspace before then, or the repair would mistake the tool's rows for restored ones.
    fn wait_for_post_restore_repair(&self) -> BoxFuture<'_, Result<(), Error>>;

    /// Returns whether `key` and `value` are a valid row of a keyspace, which proves that the range is reserved.
    fn is_keyspace_row(&self, key: &[u8], value: &[u8]) -> bool;

    /// Adds fencing to `program`, an admin tool's transaction on an etcd keyspace. Any writes that the etcd layer still
    /// has in flight for that keyspace then fail, instead of overwriting what the tool has written.
    fn with_etcd_write_fence(&self, program: Program) -> Program;
}
