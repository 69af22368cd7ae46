//! Lets the node's router and gateway ask the etcd layer about its keyspaces.

use std::sync::Weak;

use futures_util::future::BoxFuture;
use matrixkv_base::wire::Program;
use matrixkv_client::api::keyspaces::Keyspace;
use matrixkv_etcd::{
    EtcdLayer, KeyspaceReport, fence_off_log_appliers,
    rows::{self, RESTORE_REVISION_BUMP},
};
use matrixkv_node::{
    Keyspaces,
    error::{Cause, Error},
};

/// Gives the node access to the keyspaces of the etcd layer. The reference is weak to avoid a cycle: the layer holds
/// the router, and the router holds this value.
pub(super) struct EtcdKeyspacesHandle(pub Weak<EtcdLayer>);

impl Keyspaces for EtcdKeyspacesHandle {
    fn cluster_wide_report(&self) -> BoxFuture<'_, Result<Vec<Keyspace>, Error>> {
        Box::pin(async {
            let Some(layer) = self.0.upgrade() else { return Ok(Vec::new()) };
            let reports = layer.keyspace_reports().await.map_err(to_unavailable_error)?;
            Ok(reports.into_iter().map(keyspace_stats).collect())
        })
    }

    fn local_stats(&self) -> Vec<Keyspace> {
        self.0.upgrade().iter().flat_map(|layer| layer.local_report()).map(keyspace_stats).collect()
    }

    fn wait_for_post_restore_repair(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            let Some(layer) = self.0.upgrade() else { return Ok(()) };
            layer.wait_for_repair_after_restore().await.map_err(to_unavailable_error)
        })
    }

    fn is_keyspace_row(&self, key: &[u8], value: &[u8]) -> bool {
        rows::is_keyspace_row(key, value)
    }

    fn with_etcd_write_fence(&self, program: Program) -> Program {
        fence_off_log_appliers(program)
    }
}

fn to_unavailable_error(error: matrixkv_etcd::Error) -> Error {
    Error::new(Cause::Unavailable, error.to_string())
}

fn keyspace_stats(KeyspaceReport { name, head_row: head, sizes, watchers, sequencer }: KeyspaceReport) -> Keyspace {
    Keyspace {
        name: if name.is_empty() { Keyspace::DEFAULT.into() } else { name },
        revision: head.revision,
        compacted: head.compacted,
        key_bytes: sizes.map(|sizes| sizes.key_bytes),
        history_bytes: sizes.map(|sizes| sizes.history_bytes),
        leases: sizes.map(|sizes| sizes.leases),
        watchers,
        // A restore skips at least `RESTORE_REVISION_BUMP` revisions, and sets `compacted` to the new revision. The
        // skipped revisions have no events, so after such a jump, measure the lag from `compacted`.
        lag: head.revision
            - if head.revision - head.applied >= RESTORE_REVISION_BUMP { head.compacted } else { head.applied },
        sequencer,
    }
}
