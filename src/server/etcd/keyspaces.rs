//! Lets the node's router and gateway ask the etcd layer about its keyspaces.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use matrixkv_base::{types::KeyRange, wire::Program};
use matrixkv_client::api::keyspaces::{
    Base64, Keyspace, KeyspaceChange, KeyspaceKey, KeyspacePage, KeyspaceRead, KeyspaceWrite, KeyspaceWritten,
};
use matrixkv_etcd::{
    Code, ErrorCause, EtcdLayer, KeyChange, KeyspaceReport, Status, fence_off_log_appliers,
    proto::{KeyValue, PutRequest},
    rows::{self, RESTORE_REVISION_BUMP},
};
use matrixkv_node::{
    Keyspaces,
    error::{Cause, Error},
};

/// Gives the node access to the keyspaces of the etcd layer. The reference is weak to avoid a cycle: the layer holds
/// the router, and the router holds this value.
pub(super) struct EtcdKeyspacesHandle(pub Weak<EtcdLayer>);

impl EtcdKeyspacesHandle {
    fn layer(&self) -> Result<Arc<EtcdLayer>, Error> {
        self.0.upgrade().ok_or_else(|| Error::new(Cause::Stopping, "this node is stopping"))
    }
}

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

    fn read(&self, request: KeyspaceRead) -> BoxFuture<'_, Result<KeyspacePage, Error>> {
        Box::pin(async move {
            let layer = self.layer()?;
            let range = KeyRange { start: request.start.0.into(), end: request.end.0.into() };
            let page = layer.read_page(internal_name(&request.keyspace), &range, &request.leases).await;
            let page = page.map_err(to_admin_error)?;
            let key = |KeyValue { key, value, lease, mod_revision, .. }| KeyspaceKey {
                key: Base64(key),
                value: Base64(value),
                lease,
                mod_revision,
            };
            Ok(KeyspacePage {
                generation: page.head.generation,
                revision: page.head.revision,
                keys: page.kvs.into_iter().map(key).collect(),
                next: page.next.map(|next| Base64(next.into())),
                leases: page.leases,
                write_bytes_max: layer.write_bytes_max(),
                error: String::new(),
            })
        })
    }

    fn write(&self, request: KeyspaceWrite) -> BoxFuture<'_, Result<KeyspaceWritten, Error>> {
        Box::pin(async move {
            let KeyspaceWrite { keyspace, generation, revision, changes } = request;
            let change = |KeyspaceChange { key: Base64(key), value, lease }| match value {
                Some(Base64(value)) => KeyChange::Put(PutRequest { key, value, lease, ..PutRequest::default() }),
                None => KeyChange::Delete(key),
            };
            let changes = changes.into_iter().map(change).collect();
            match self.layer()?.write_unless_changed(internal_name(&keyspace), generation, revision, changes).await {
                Ok(skipped) => {
                    Ok(KeyspaceWritten { skipped: skipped.into_iter().map(Base64).collect(), ..Default::default() })
                }
                Err(error) if error.may_have_happened() => {
                    Err(Error::unknown_outcome(Cause::Unavailable, "the keyspace's sequencer did not respond in time"))
                }
                Err(error) if error.is(ErrorCause::Compacted) || error.is(ErrorCause::LeaseNotFound) => {
                    Ok(KeyspaceWritten { stale: true, ..Default::default() })
                }
                Err(error) => Err(to_admin_error(error)),
            }
        })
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

/// Returns the name under which the layer stores the keyspace that the API calls `name`.
fn internal_name(name: &str) -> &str {
    if name == Keyspace::DEFAULT { "" } else { name }
}

/// Converts the error of an administrator's read or write that had no effect. A closed keyspace is a permanent error,
/// because the tool that closed it replaces all keys, or has failed and left it closed.
fn to_admin_error(error: matrixkv_etcd::Error) -> Error {
    let code = Status::from(error.clone()).code;
    let is_permanent = [Code::INVALID_ARGUMENT, Code::FAILED_PRECONDITION, Code::DATA_LOSS].contains(&code);
    if is_permanent || error.is(ErrorCause::KeyspaceClosed) {
        Error::invalid(error)
    } else {
        to_unavailable_error(error)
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
