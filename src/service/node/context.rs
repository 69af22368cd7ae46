//! The context that all tasks of a node share: identity, configuration, storage and network. Other mutable state
//! belongs to a single feature, and only the tasks that need it get a handle.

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
    /// The newest cluster version that this build supports.
    pub build: ClusterVersion,
    pub identity: SharedIdentity,
    /// The store's engine, which also holds the node's own metadata rows.
    pub engine: Engine,
    pub saved: Saved,
    pub admission: Mutex<Admission>,
    pub network: Restricted<E::Network>,
    pub router: Router<E>,
    pub metrics: Arc<Metrics>,
    /// The channel for fatal errors. Sending an error makes the node exit.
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

    /// Updates whether the connection hello locks out unsupported builds. It does so while the address book lists a
    /// store in use whose last known build is older than [`ClusterVersion::OLDEST`].
    pub fn update_hello(&self) {
        self.identity.shut_out_old_builds(migrate::must_shut_out_old_builds(self.address_book().stores.values()));
    }

    /// Persists the address book together with the current fencing state, if either has changed.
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
        // Do not announce a batch that only recorded the peers' versions. Peers persist each batch number that this
        // node announces, so idle nodes would keep each other writing.
        if book == (AddressBook { versions, ..saved }) {
            self.identity.hide_batch_after(before);
        }
        Ok(())
    }

    /// Persists the address book.
    pub async fn save_address_book(&self) -> Result<(), EngineError> {
        self.saved
            .write(&self.env, &self.engine, Vec::new(), || (self.address_book().essence(), self.identity.get()))
            .await
    }

    /// Spawns `task`. If the task fails, the node exits with its error.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = Result<(), NodeError>> + Send + 'static) {
        self.env.spawn(name, self.or_end(task));
    }

    /// Wraps `task` so that the node exits with its error if it fails.
    fn or_end<F: Future<Output = Result<(), NodeError>>>(&self, task: F) -> impl Future<Output = ()> + use<E, F> {
        let fatal = self.fatal.clone();
        async move {
            if let Err(error) = task.await {
                // A full queue means that the node is already exiting.
                let _ = fatal.try_send(error);
            }
        }
    }

    /// Starts a watchdog that exits the node if a disk operation hangs. Returns the handle for registering operations.
    pub fn watched(&self, name: &'static str) -> Watch {
        let watch = Watch::default();
        let task = watch.clone().watch(self.env.clone(), self.config.limits.disk_stall_max);
        self.env.spawn_apart(name, self.or_end(task));
        watch
    }
}
