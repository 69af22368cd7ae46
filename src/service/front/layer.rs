//! Gateway methods that only the etcd layer uses, and the statistics of its keyspaces.

use std::sync::Arc;

use bytes::Bytes;

use super::{Front, subject::Subject};
use crate::{
    api::keyspaces::Keyspace,
    env::Env,
    error::{Cause, Error},
    etcd_layer::{Layer, Report, Space, rows::RESTORE_RAISE},
    txn::Length,
    wire::{Program, Ran},
};

fn figures(Report { name, head, sizes, watchers, sequencer }: Report) -> Keyspace {
    Keyspace {
        name: if name.is_empty() { Keyspace::DEFAULT.into() } else { name },
        revision: head.revision,
        compacted: head.compacted,
        key_bytes: sizes.map(|sizes| sizes.key_bytes),
        history_bytes: sizes.map(|sizes| sizes.history_bytes),
        leases: sizes.map(|sizes| sizes.leases),
        watchers,
        // Do not count the revisions that a restore skipped as lag, because they have no events.
        lag: head.revision - if head.revision - head.applied >= RESTORE_RAISE { head.compacted } else { head.applied },
        sequencer,
    }
}

impl<E: Env> Front<E> {
    pub(crate) fn set_layer(&self, layer: &Arc<Layer>) {
        self.layer.get_or_init(|| Arc::downgrade(layer));
    }

    /// Returns the statistics of all etcd keyspaces in the cluster.
    pub(super) async fn all_keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        let Some(layer) = self.layer.get().and_then(|layer| layer.upgrade()) else { return Ok(Vec::new()) };
        let reports = layer.report().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))?;
        Ok(reports.into_iter().map(figures).collect())
    }

    /// Waits until the keyspaces are repaired after a restore; see [`Layer::wait_for_repair`]. A tool must not write
    /// before then, or the repair would mistake its rows for restored ones.
    pub(super) async fn wait_for_keyspaces(&self) -> Result<(), Error> {
        let Some(layer) = self.layer.get().and_then(|layer| layer.upgrade()) else { return Ok(()) };
        layer.wait_for_repair().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))
    }

    /// Returns the keyspace statistics that this node has locally; see [`Layer::own_report`].
    pub(super) fn own_keyspaces(&self) -> Vec<Keyspace> {
        let layer = self.layer.get().and_then(|layer| layer.upgrade());
        layer.iter().flat_map(|layer| layer.own_report()).map(figures).collect()
    }

    /// Runs a transaction on the etcd layer's rows. This internal request skips the client checks, because the layer
    /// enforces limits itself.
    pub(crate) async fn transact_for_layer(&self, program: Program, space: Space) -> Result<Ran, Error> {
        self.router.demand_store()?;
        let run = self.transactions.prepare(program, None, Length::Long, |_, _| Ok(()))?;
        match space {
            Space::Free => self.transactions.run(&run).await,
            Space::Reserve => Box::pin(self.transactions.run_with_reserve(&run)).await,
        }
    }

    /// Runs `request` and records its metrics, for a protocol whose response is already encoded. `key` is the request's
    /// first key, and `bytes` its size.
    pub(crate) fn measured_with(
        &self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        request: impl Future<Output = Result<Bytes, Error>>,
    ) -> impl Future<Output = Result<Bytes, Error>> {
        self.measured_on(kind, Subject(key, bytes), Bytes::len, request)
    }

    /// Updates the watch metrics: `watchers` is the change in the number of watchers, and `events` the number of events
    /// sent.
    pub(crate) fn count_watches(&self, watchers: i64, events: u64) {
        self.metrics.watchers(watchers);
        self.metrics.watch_events(events, 0);
    }
}
