//! Compatibility: public methods that `Router` had in earlier releases. The node itself calls none of them.

use super::{
    health::HealthChecker,
    recovery::{Preview, RecoveryCoordinator},
};
use crate::{
    client::Failure,
    env::Env,
    health::Diagnosis,
    router::Router,
    types::StoreId,
    wire::{Health, Traffic},
};

impl<E: Env> Router<E> {
    /// See [`HealthChecker::diagnose`].
    pub async fn health(&self) -> Health {
        HealthChecker::new(self.clone()).diagnose().await.health()
    }

    /// See [`HealthChecker::diagnose`].
    pub async fn diagnose(&self) -> Diagnosis {
        HealthChecker::new(self.clone()).diagnose().await
    }

    /// See [`HealthChecker::traffic`].
    pub async fn traffic(&self) -> Vec<(StoreId, Option<Traffic>)> {
        HealthChecker::new(self.clone()).traffic().await
    }

    /// See [`RecoveryCoordinator::preview`].
    pub async fn preview(&self, lost: &[String]) -> Result<Option<Preview>, Failure> {
        RecoveryCoordinator::new(self.clone()).preview(lost).await
    }

    /// See [`RecoveryCoordinator::recover_prophet`].
    pub async fn recover_prophet(&self, lost: &[String]) -> Result<(), Failure> {
        self.recover_prophet_without(lost, None).await
    }

    /// See [`RecoveryCoordinator::recover_prophet`].
    pub async fn recover_prophet_without(&self, lost: &[String], stores: Option<&[StoreId]>) -> Result<(), Failure> {
        RecoveryCoordinator::new(self.clone()).recover_prophet(lost, stores).await
    }
}
