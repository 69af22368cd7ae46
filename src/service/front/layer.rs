//! The parts of the front that only the etcd layer uses.

use std::sync::Arc;

use bytes::Bytes;

use super::{Front, subject::Subject};
use crate::{
    client::Failure,
    env::Env,
    wire::{Program, Ran, TxnOp},
};

impl<E: Env> Front<E> {
    /// Runs a program on the rows of the layer. It is no request of a client, and the layer keeps the limits itself.
    pub(crate) async fn transact_for_layer(&self, program: Program) -> Result<Ran, Failure> {
        if self.router.store().is_none() {
            return Err(Failure::NotNow("this node is not registered with Prophet yet".into()));
        }
        let is_one_command = {
            let uses = program.sorted_uses();
            self.router.is_one_shard(uses[0].0, uses[uses.len() - 1].0)
        };
        self.run(&Arc::new(TxnOp::Run(program, None)), None, is_one_command).await
    }

    /// Measures a request with this first key and so many bytes, whose answer is encoded.
    pub(crate) fn measured_with(
        &self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        request: impl Future<Output = Result<Bytes, Failure>>,
    ) -> impl Future<Output = Result<Bytes, Failure>> {
        self.measured_on(kind, Subject(key, bytes), Bytes::len, request)
    }

    /// Counts watchers that have come or gone, and events that were sent.
    pub(crate) fn count_watches(&self, watchers: i64, events: u64) {
        self.metrics.watchers(watchers);
        self.metrics.watch_events(events, 0);
    }
}
