//! Facades for the items that release 28b82ad offered, which `tests/releases/28b82ad/items.rs` pins. The node itself
//! calls none of them.

use std::sync::Arc;

use crate::{
    access::Access,
    client::Failure,
    config::Limits,
    coordinator::{health::HealthChecker, recovery::RecoveryCoordinator},
    env::{Env, Signal},
    front::{Front, Services},
    metrics::Metrics,
    router::Router,
    wire::{Health, ProphetReply, ProphetRequest},
};

impl<E: Env> Router<E> {
    /// Sends a request to Prophet's leader.
    pub async fn ask_prophet_for(&self, request: ProphetRequest) -> Result<ProphetReply, Failure> {
        self.send_to_prophet(request).await
    }

    /// The health of the cluster.
    pub async fn health(&self) -> Health {
        HealthChecker::new(self.clone()).diagnose().await.health()
    }

    /// If Prophet has lost its majority with the nodes of these names, a member that is left goes on alone.
    pub async fn recover_prophet(&self, lost: &[String]) -> Result<(), Failure> {
        RecoveryCoordinator::new(self.clone()).recover_prophet(lost, None).await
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
