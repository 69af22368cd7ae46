//! The parts of the front that only the etcd layer uses, and the figures of its keyspaces.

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
        // The revisions by which a restore has raised the keyspace have no events.
        lag: head.revision - if head.revision - head.applied >= RESTORE_RAISE { head.compacted } else { head.applied },
        sequencer,
    }
}

impl<E: Env> Front<E> {
    pub(crate) fn set_layer(&self, layer: &Arc<Layer>) {
        self.layer.get_or_init(|| Arc::downgrade(layer));
    }

    /// The keyspaces of the cluster.
    pub(super) async fn all_keyspaces(&self) -> Result<Vec<Keyspace>, Error> {
        let Some(layer) = self.layer.get().and_then(|layer| layer.upgrade()) else { return Ok(Vec::new()) };
        let reports = layer.report().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))?;
        Ok(reports.into_iter().map(figures).collect())
    }

    /// See [`Layer::wait_for_repair`]. The repair would take the rows that a tool writes before it for restored ones.
    pub(super) async fn wait_for_keyspaces(&self) -> Result<(), Error> {
        let Some(layer) = self.layer.get().and_then(|layer| layer.upgrade()) else { return Ok(()) };
        layer.wait_for_repair().await.map_err(|why| Error::new(Cause::Unavailable, why.to_string()))
    }

    /// The keyspaces as this node knows them, see [`Layer::own_report`].
    pub(super) fn own_keyspaces(&self) -> Vec<Keyspace> {
        let layer = self.layer.get().and_then(|layer| layer.upgrade());
        layer.iter().flat_map(|layer| layer.own_report()).map(figures).collect()
    }

    /// Runs a program on the rows of the layer. It is no request of a client, and the layer keeps the limits itself.
    pub(crate) async fn transact_for_layer(&self, program: Program, space: Space) -> Result<Ran, Error> {
        self.router.demand_store()?;
        let run = self.transactions.prepare(program, None, Length::Long, |_, _| Ok(()))?;
        match space {
            Space::Free => self.transactions.run(&run).await,
            Space::Reserve => Box::pin(self.transactions.run_with_reserve(&run)).await,
        }
    }

    /// Measures a request with this first key and so many bytes, whose answer is encoded.
    pub(crate) fn measured_with(
        &self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        request: impl Future<Output = Result<Bytes, Error>>,
    ) -> impl Future<Output = Result<Bytes, Error>> {
        self.measured_on(kind, Subject(key, bytes), Bytes::len, request)
    }

    /// Counts watchers that have come or gone, and events that were sent.
    pub(crate) fn count_watches(&self, watchers: i64, events: u64) {
        self.metrics.watchers(watchers);
        self.metrics.watch_events(events, 0);
    }
}
