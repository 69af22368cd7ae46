//! The parts of a node that its tasks share.

use std::{
    future::Future,
    sync::{Arc, Mutex},
};

use tokio::sync::{Mutex as AsyncMutex, mpsc};

use super::{
    NodeError,
    disk_state::DiskState,
    folder::Folder,
    inboxes::{Inbox, Inboxes, Sender, inbox},
    peers::Peers,
    tickets::Tickets,
    versions::LastVersions,
    watchdog::Watch,
};
use crate::{
    access::Access,
    config::{ClusterSettings, Config},
    engine::Engine,
    env::{Env, Restricted, SharedIdentity, Signal},
    metrics::Metrics,
    redis::Cursors,
    router::{AddressBook, ProphetClient, Router, Rpc},
    status::NodeStatus,
    txn::Transactions,
    types::ClusterVersion,
    watch::Watches,
    wire::Policy,
};

/// The parts that the tasks of a node share.
pub(super) struct Parts<E: Env> {
    pub env: E,
    pub config: Config,
    /// The newest version that this build knows.
    pub build: ClusterVersion,
    pub engine: Engine,
    pub folder: AsyncMutex<Folder>,
    pub disk_state: DiskState,
    pub identity: SharedIdentity,
    pub network: Restricted<E::Network>,
    pub peers: Peers,
    pub rpc: Rpc<E>,
    pub prophet: ProphetClient<E>,
    pub router: Router<E>,
    pub status: Arc<NodeStatus>,
    pub cursors: Arc<Cursors>,
    pub transactions: Arc<Transactions<E>>,
    pub watches: Arc<Watches<E>>,
    pub address_book: Arc<Mutex<AddressBook>>,
    pub access: Arc<Access>,
    /// The decisions of administrators, as Prophet sent them last.
    pub policy: Mutex<Option<Policy>>,
    /// Held from a question for the policy until its answer is in use.
    pub policy_question: AsyncMutex<()>,
    pub versions: LastVersions,
    /// Raised when the data folder is known to be no old copy.
    pub may_start: Signal,
    pub inboxes: Inboxes,
    pub metrics: Arc<Metrics>,
    pub store_tickets: Tickets,
    pub prophet_tickets: Tickets,
    /// An error ends the node.
    pub fatal: mpsc::Sender<NodeError>,
}

impl<E: Env> Parts<E> {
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

    /// An inbox for one of the node's state machines.
    pub fn new_inbox<I>(&self) -> (Sender<I>, Inbox<I>) {
        let limits = &self.config.limits;
        inbox(limits.inbox_messages_max, limits.inbox_bytes_max())
    }

    /// A watch over the turns of one driver.
    pub fn watched(&self, name: &'static str) -> Watch {
        let watch = Watch::default();
        let task = watch.clone().watch(self.env.clone(), self.config.limits.disk_stall_max);
        self.env.spawn_apart(name, self.or_end(task));
        watch
    }

    /// The decisions of administrators, if this node has them.
    pub fn policy(&self) -> Option<Policy> {
        self.policy.lock().expect("no holder panics").clone()
    }

    /// The settings of the cluster as this node heard them last. Without any it splits no shard.
    pub fn last_settings(&self) -> ClusterSettings {
        let known = self.address_book.lock().expect("no holder panics").settings.clone();
        known.unwrap_or_else(|| ClusterSettings { shard_capacity: u64::MAX, ..self.config.cluster.clone() })
    }
}
