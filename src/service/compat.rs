//! Facades for the items that release 28b82ad offered. The node itself calls none of them.

use std::sync::Arc;

use crate::{
    access::Access,
    client::Failure,
    config::Limits,
    coordinator::{health::HealthChecker, recovery::RecoveryCoordinator},
    env::{Env, Signal},
    error::{Cause, Error},
    front::{Front, Services},
    metrics::Metrics,
    router::Router,
    types::KeyRange,
    wire::{Answer, Health, Op, ProphetReply, ProphetRequest},
};

/// An error as the variant that the Rust client would make of it.
fn failure(error: Error) -> Failure {
    let variant = match error.cause() {
        _ if error.is_unknown() => Failure::Unknown,
        _ if error.is_transient() => Failure::NotNow,
        Cause::Unauthenticated => Failure::Unauthenticated,
        Cause::Denied => Failure::Denied,
        _ => Failure::Invalid,
    };
    variant(error.to_string())
}

impl<E: Env> Router<E> {
    /// Sends `op` to the shard of its key, until the deadline of `[limits] request-deadline`.
    pub async fn execute(&self, op: Op) -> Result<Answer, Failure> {
        self.send(op).await.map_err(failure)
    }

    /// The rows from `range.start` on: at most `rows_max` rows and about `bytes_max` bytes.
    pub async fn scan(&self, range: KeyRange, rows_max: usize, bytes_max: usize) -> Result<Answer, Failure> {
        let page = self.rows(range, rows_max, bytes_max).await.map_err(failure)?;
        Ok(Answer::Rows { rows: page.rows, next: page.next })
    }

    /// Sends a request to Prophet's leader.
    pub async fn ask_prophet_for(&self, request: ProphetRequest) -> Result<ProphetReply, Failure> {
        self.send_to_prophet(request).await.map_err(failure)
    }

    /// The health of the cluster.
    pub async fn health(&self) -> Health {
        HealthChecker::new(self.clone()).diagnose().await.health()
    }

    /// If Prophet has lost its majority with the nodes of these names, a member that is left goes on alone.
    pub async fn recover_prophet(&self, lost: &[String]) -> Result<(), Failure> {
        RecoveryCoordinator::new(self.clone()).recover_prophet(lost, None).await.map_err(failure)
    }
}

impl<E: Env> Front<E> {
    /// Sends requests to `router`. Call it once for a router and clone the result, so that ids of transactions differ.
    pub fn new(
        env: E,
        router: Router<E>,
        limits: &Limits,
        access: Arc<Access>,
        metrics: Arc<Metrics>,
        stop: Signal,
    ) -> Front<E> {
        let services = Services::new(router, limits, access, metrics, stop);
        Front::over(env, services, limits)
    }
}
