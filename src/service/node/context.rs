//! What a node is, and how it reaches the world. All its tasks have this. State that tasks change belongs to one job,
//! and a task gets a handle of it only if it needs one.

use std::{
    future::Future,
    sync::{Arc, Mutex, MutexGuard},
};

use tokio::sync::mpsc;

use super::{NodeError, data::address_book::Saved, driver::watchdog::Watch};
use crate::{
    admission::Admission,
    config::Config,
    engine::{Engine, EngineError},
    env::{Env, Restricted, SharedIdentity},
    metrics::Metrics,
    migrate,
    mutex::lock,
    router::{AddressBook, Router},
    status::NodeStatus,
    types::ClusterVersion,
};

pub(super) struct Context<E: Env> {
    pub env: E,
    pub config: Config,
    /// The newest version that this build knows.
    pub build: ClusterVersion,
    pub identity: SharedIdentity,
    /// The engine of the store, which has the node's own rows too.
    pub engine: Engine,
    pub saved: Saved,
    pub admission: Mutex<Admission>,
    pub network: Restricted<E::Network>,
    pub router: Router<E>,
    pub metrics: Arc<Metrics>,
    /// An error ends the node.
    pub fatal: mpsc::Sender<NodeError>,
}

impl<E: Env> Context<E> {
    pub fn status(&self) -> &Arc<NodeStatus> {
        self.router.node()
    }

    pub fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.router.address_book()
    }

    pub fn admission(&self) -> MutexGuard<'_, Admission> {
        lock(&self.admission)
    }

    /// Shuts older builds out while a store of the address book may run one.
    pub fn update_hello(&self) {
        self.identity.shut_out_old_builds(migrate::must_shut_out_old_builds(self.address_book().stores.values()));
    }

    /// Makes the address book durable with admission's present memory, if either has changed.
    pub async fn save_memory(&self) -> Result<(), EngineError> {
        let versions = self.admission().to_save();
        self.address_book().versions = versions.clone();
        let book = self.address_book().essence();
        let saved = self.saved.address_book().clone();
        if book == saved {
            return Ok(());
        }
        let before = self.identity.batches();
        self.save_address_book().await?;
        // Other nodes save each number that this one announces, so idle nodes would keep each other writing.
        if book == (AddressBook { versions, ..saved }) {
            self.identity.hide_batch_after(before);
        }
        Ok(())
    }

    /// Makes the address book durable.
    pub async fn save_address_book(&self) -> Result<(), EngineError> {
        self.saved
            .write(&self.env, &self.engine, Vec::new(), || (self.address_book().essence(), self.identity.get()))
            .await
    }

    /// Runs `task`. Its error ends the node.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = Result<(), NodeError>> + Send + 'static) {
        self.env.spawn(name, self.or_end(task));
    }

    /// `task`, whose error ends the node.
    fn or_end<F: Future<Output = Result<(), NodeError>>>(&self, task: F) -> impl Future<Output = ()> + use<E, F> {
        let fatal = self.fatal.clone();
        async move {
            if let Err(error) = task.await {
                // A full queue means that the node is ending already.
                let _ = fatal.try_send(error);
            }
        }
    }

    /// A watch over the turns of one driver.
    pub fn watched(&self, name: &'static str) -> Watch {
        let watch = Watch::default();
        let task = watch.clone().watch(self.env.clone(), self.config.limits.disk_stall_max);
        self.env.spawn_apart(name, self.or_end(task));
        watch
    }
}
