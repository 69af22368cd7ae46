//! Gateway methods that only the etcd layer uses, and the statistics of its keyspaces.

use std::sync::Arc;

use bytes::Bytes;

use super::{Gateway, key_and_size::KeyAndSize};
use crate::{
    api::keyspaces::Keyspace,
    error::{Cause, Error},
    etcd_layer::{KeyspaceReport, Layer, SpacePolicy, rows::RESTORE_REVISION_BUMP},
    txn::CommitSizeLimit,
    wire::{Program, ProgramResult},
};

fn keyspace_stats(KeyspaceReport { name, head, sizes, watchers, sequencer }: KeyspaceReport) -> Keyspace {
    Keyspace {
        name: if name.is_empty() { Keyspace::DEFAULT.into() } else { name },
        revision: head.revision,
        compacted: head.compacted,
        key_bytes: sizes.map(|sizes| sizes.key_bytes),
        history_bytes: sizes.map(|sizes| sizes.history_bytes),
        leases: sizes.map(|sizes| sizes.leases),
        watchers,
        // Do not count the revisions that a restore skipped as lag, because they have no events.
        lag: head.revision
            - if head.revision - head.applied >= RESTORE_REVISION_BUMP { head.compacted } else { head.applied },
        sequencer,
    }
}

impl Gateway {
    pub(crate) fn set_etcd_layer(&self, layer: &Arc<Layer>) {
        self.etcd_layer.get_or_init(|| Arc::downgrade(layer));
    }

    /// Returns the statistics of all etcd keyspaces in the cluster.
    pub(super) async fn all_keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        let Some(layer) = self.etcd_layer.get().and_then(|layer| layer.upgrade()) else { return Ok(Vec::new()) };
        let reports = layer.report().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))?;
        Ok(reports.into_iter().map(keyspace_stats).collect())
    }

    /// Waits until the keyspaces are repaired after a restore; see [`Layer::wait_for_repair`]. A tool must not write
    /// before then, or the repair would mistake its rows for restored ones.
    pub(super) async fn wait_for_keyspace_repair(&self) -> Result<(), Error> {
        let Some(layer) = self.etcd_layer.get().and_then(|layer| layer.upgrade()) else { return Ok(()) };
        layer.wait_for_repair().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))
    }

    /// Returns the keyspace statistics that this node has locally; see [`Layer::local_report`].
    pub(super) fn local_keyspaces(&self) -> Vec<Keyspace> {
        let layer = self.etcd_layer.get().and_then(|layer| layer.upgrade());
        layer.iter().flat_map(|layer| layer.local_report()).map(keyspace_stats).collect()
    }

    /// Runs a transaction on the etcd layer's rows. This internal request skips the client checks, because the layer
    /// enforces limits itself.
    pub(crate) async fn transact_for_etcd(&self, program: Program, space: SpacePolicy) -> Result<ProgramResult, Error> {
        self.router.require_store()?;
        let run = self.transactions.prepare(program, None, CommitSizeLimit::Large, |_, _| Ok(()))?;
        match space {
            SpacePolicy::Free => self.transactions.run(&run).await,
            SpacePolicy::Reserve => Box::pin(self.transactions.run_with_disk_reserve(&run)).await,
        }
    }

    /// Runs `request` and records its metrics, for a protocol whose response is already encoded. `key` is the request's
    /// first key, and `bytes` its size.
    pub(crate) fn measure_encoded(
        &self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        request: impl Future<Output = Result<Bytes, Error>>,
    ) -> impl Future<Output = Result<Bytes, Error>> {
        self.measure_with_key(kind, KeyAndSize(key, bytes), Bytes::len, request)
    }

    /// Updates the watch metrics: `watchers` is the change in the number of watchers, and `events` the number of events
    /// sent.
    pub(crate) fn record_watch_metrics(&self, watchers: i64, events: u64) {
        self.metrics.watchers(watchers);
        self.metrics.watch_events(events, 0);
    }
}
