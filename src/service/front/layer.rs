//! The parts of the front that only the etcd layer uses.

use bytes::Bytes;

use super::{Front, subject::Subject};
use crate::{
    env::Env,
    error::Error,
    etcd_layer::Space,
    wire::{Program, Ran},
};

impl<E: Env> Front<E> {
    /// Runs a program on the rows of the layer. It is no request of a client, and the layer keeps the limits itself.
    pub(crate) async fn transact_for_layer(&self, program: Program, space: Space) -> Result<Ran, Error> {
        self.router.demand_store()?;
        let run = self.transactions.prepare(program, None, |_, _| Ok(()))?;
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
