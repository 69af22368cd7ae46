//! The context that all tasks of a node share: identity, configuration, storage and network. Other mutable state
//! belongs to a single feature, and only the tasks that need it get a handle.

use std::{
    future::Future,
    sync::{Arc, Mutex, MutexGuard},
};

use matrixkv_base::{config::Config, mutex::lock, types::ClusterVersion};
use matrixkv_core::{
    engine::{Engine, EngineError},
    fencing::Fencing,
    migrate,
};
use matrixkv_env::{Platform, SharedNodeIdentity, Transport};
use tokio::sync::mpsc;

use super::{NodeError, data::address_book::SavedAddressBook, driver::watchdog::Watchdog};
use crate::{
    metrics::Metrics,
    router::{AddressBook, Router},
    status::NodeStatus,
};

pub(super) struct Context {
    pub env: Platform,
    pub config: Config,
    /// The client protocols that this node serves.
    pub protocols: &'static [&'static dyn crate::Protocol],
    /// The newest cluster version that this build supports.
    pub newest_supported_version: ClusterVersion,
    pub identity: SharedNodeIdentity,
    /// The store's engine, which also holds the node's own metadata rows.
    pub engine: Engine,
    pub saved_address_book: SavedAddressBook,
    pub fencing: Mutex<Fencing>,
    pub network: Transport,
    pub router: Router,
    pub metrics: Arc<Metrics>,
    /// The channel for fatal errors. Sending an error makes the node exit.
    pub fatal_error_sender: mpsc::Sender<NodeError>,
}

impl Context {
    pub fn status(&self) -> &Arc<NodeStatus> {
        self.router.node_status()
    }

    pub fn address_book(&self) -> MutexGuard<'_, AddressBook> {
        self.router.address_book()
    }

    pub fn fencing(&self) -> MutexGuard<'_, Fencing> {
        lock(&self.fencing)
    }

    /// Updates whether this node locks out builds older than [`ClusterVersion::OLDEST_SUPPORTED`], by opening its
    /// connections with a hello message that they reject. The lockout lasts while the address book lists an active
    /// store that may still run such a build.
    pub fn update_old_build_lockout(&self) {
        self.identity.set_locks_out_old_builds(migrate::must_lock_out_old_builds(self.address_book().stores.values()));
    }

    /// Persists the address book together with the current fencing state (what this node knows to detect stale copies
    /// of data directories), if either has changed.
    pub async fn save_fencing_state(&self) -> Result<(), EngineError> {
        let versions = self.fencing().to_saved_state();
        self.address_book().versions = versions.clone();
        let address_book = self.address_book().persistent_part();
        let saved = self.saved_address_book.address_book().clone();
        if address_book == saved {
            return Ok(());
        }
        let before = self.identity.durable_batch_count();
        self.save_address_book().await?;
        // This node announces its count of durable write batches, and saves the counts that its peers announce in
        // `versions`. If nothing else has changed, do not count the batch that saved them. Otherwise each peer would
        // save this node's new count, raising its own in turn, and idle nodes would keep each other writing forever.
        if address_book == (AddressBook { versions, ..saved }) {
            self.identity.omit_batch_from_announced_count(before);
        }
        Ok(())
    }

    /// Persists the address book.
    pub async fn save_address_book(&self) -> Result<(), EngineError> {
        self.saved_address_book
            .write(&self.env, &self.engine, Vec::new(), || (self.address_book().persistent_part(), self.identity.get()))
            .await
    }

    /// Spawns `task`. If the task fails, the node exits with its error.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = Result<(), NodeError>> + Send + 'static) {
        self.env.spawn(name, self.exit_on_error(task));
    }

    /// Wraps `task` so that the node exits with its error if it fails.
    fn exit_on_error<F: Future<Output = Result<(), NodeError>>>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let fatal = self.fatal_error_sender.clone();
        async move {
            if let Err(error) = task.await {
                // A full queue means that the node is already exiting.
                let _ = fatal.try_send(error);
            }
        }
    }

    /// Starts a watchdog that exits the node if a disk operation hangs. Returns the handle for registering operations.
    pub fn start_watchdog(&self, name: &'static str) -> Watchdog {
        let watchdog = Watchdog::default();
        let task = watchdog.clone().run(self.env.clone(), self.config.limits.disk_stall_max);
        self.env.spawn_isolated(name, self.exit_on_error(task));
        watchdog
    }
}
