//! A running node: the drivers of Store and Prophet, the router, transactions, watches, and the [`gateway`] through
//! which client protocols reach them. The node knows no protocol by name, see [`Protocol`].
//!
//! [`run`] starts a node. It reaches the clock, tasks, network and disk only through a `Platform`, so the same compiled
//! code runs on tokio and in the simulator.
//!
//! # Example: `POST /set` on a node that does not lead the key's shard
//!
//! ```text
//! node A:  Port -> http -> Gateway -> Router -> RpcClient -> Transport
//! node B:  Transport -> Dispatcher -> driver and Store -> Outbox -> Transport
//! ```
//!
//! 1. **Accept.** A's `Port` accepts the connection and reads the request. `ApiHandler::route` authenticates the
//!    client, and calls `json_keys::set`.
//! 2. **Parse.** `json_keys::write` reserves memory for the body, and parses it into an `Op::Write`. `Gateway::admit`
//!    rejects the request if too many are in flight.
//! 3. **Authorize.** `Gateway::execute` checks that the user may write the key, and measures the request. The gateway's
//!    router is private, so the HTTP and Redis handlers cannot skip these steps.
//! 4. **Route.** `Router::send_with_time_limits` runs the retry loop. Each attempt looks up the key's shard and its
//!    leader in the `RouteCache`, and builds a `DataRequest` with the shard's epoch.
//! 5. **Send.** `RpcClient::call_until` registers a call id, passes the request to the `Transport`, and waits. If A
//!    were the leader, the request would take an in-process channel instead.
//! 6. **Dispatch.** On B, `queue_in_store` records under a ticket where the response must go, and puts the request into
//!    the store's inbox. A full inbox rejects the request.
//! 7. **Replicate.** `driver::drive::drive` passes the request to `Store::step` and runs the store's ready cycles, each
//!    of which commits one write batch. `Outbox::deliver` sends the resulting raft messages. The page of
//!    `matrixkv-core` follows this step in detail.
//! 8. **Respond.** Once a quorum has the entry and B has applied it, `Outbox::reply` sends the result to the ticket's
//!    sender. The call on A returns, and `key_response` builds the HTTP response.
//!
//! If B rejects the request because it is no longer the leader or the shard has split, the router updates its cache
//! from the rejection and repeats step 4. If the connection breaks after the request was sent, the write may have taken
//! effect. The router then retries only a write that has an id, such as an `Idempotency-Key`. Otherwise it returns an
//! `error::Error` with an unknown outcome.
//!
//! The futures that several protocols await, such as those of the router and of transactions, are boxed. An `async fn`
//! is compiled again in each crate that awaits it, together with all that it awaits.
//!
//! Invariants:
//! - the new incarnation (start count) is durable before the node sends the first byte (by construction);
//! - a message from another node reaches the store, Prophet or a pending call only through [`inbound::fencing`] (test
//!   `strangers_are_refused_and_nothing_changes`);
//! - a node that a running cluster has contacted never bootstraps another cluster (simulator check `Ranges`);
//! - the node exits if its disk fails or hangs, whereas corruption is handled by [`corruption`] (test
//!   `watchdog_detects_a_hung_read`, simulator check `Stopped`).

mod accept_delay;
pub mod access;
pub mod budget;
mod context;
pub mod coordinator;
mod corruption;
mod data;
mod discovery;
mod driver;
pub mod error;
pub mod gateway;
mod inbound;
mod join;
mod keyspaces;
pub mod metrics;
mod monitor;
pub mod port;
mod protocol;
pub mod router;
mod start;
pub mod status;
mod store_tasks;
pub mod txn;
pub mod watch;

#[doc(hidden)]
pub use corruption::take_back::{RestoredQuarantinedFiles, UnquarantineError, restore_quarantined_files};
#[doc(hidden)]
pub use data::data_dir::data_dir_warning;
pub use data::data_dir::{check_data_dir, is_node_owned_file};
pub use keyspaces::Keyspaces;
use matrixkv_base::{
    config::Config,
    types::{ClusterVersion, UnsupportedVersion},
    wire::ProphetRefusal,
};
use matrixkv_core::engine::{EngineError, FailedRead};
use matrixkv_env::ReadFault;
pub use protocol::{NodeHandles, PeerResponse, Protocol, Service};
pub use start::run;

/// The options for starting a node with [`run`].
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The node's configuration.
    pub config: Config,
    /// `--addr`: the address of the HTTP API.
    pub http_address: String,
    /// The newest cluster version that the node supports: [`ClusterVersion::NEWEST_SUPPORTED`], or an older one in a
    /// simulation.
    pub newest_supported_version: ClusterVersion,
}

/// The reason why a node exited without being told to stop.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NodeError {
    /// The node cannot start with this configuration. The message includes the remedy.
    #[error("{0}")]
    StartupFailed(String),
    /// The disk failed.
    #[error("disk: {0}")]
    Disk(String),
    /// A file is corrupt or unreadable. [`run`] never returns this variant, but converts it to [`Self::Corrupt`] or
    /// [`Self::Disk`].
    #[doc(hidden)]
    #[error("disk: {1}")]
    CorruptOrUnreadableFile(ReadFault, FailedRead),
    /// The disk hangs: one ready cycle, or a background read, has not finished within the given time
    /// (`limits.disk-stall-max`).
    #[error("disk: an operation has not finished within {0:?} (limits.disk-stall-max)")]
    DiskStalled(std::time::Duration),
    /// The node must not participate with this data directory, for example because it is a stale copy.
    #[error("{0}")]
    DataDirRejected(String),
    /// The store in this data directory was permanently removed from its cluster.
    #[error("{0}")]
    StoreRemoved(String),
    /// A file is corrupt, and other nodes have its data. The caller should restart the node immediately.
    #[error("disk: {reason}")]
    Corrupt {
        /// The message of the error that revealed the corruption.
        reason: String,
        /// Whether the node has given up on its data files. If so, its next start quarantines them, and the node
        /// rejoins as a new store.
        is_abandoned: bool,
    },
}

impl NodeError {
    /// Returns whether the store in this data directory was permanently removed from its cluster.
    pub fn is_store_removed(&self) -> bool {
        matches!(self, NodeError::StoreRemoved(_))
    }

    /// Creates the error for a store whose registration or heartbeat Prophet has rejected.
    fn rejected_by_prophet(cause: Option<ProphetRefusal>, reason: &str) -> NodeError {
        let text = format!("Prophet refuses: {reason}");
        if cause == Some(ProphetRefusal::StoreRemoved) {
            NodeError::StoreRemoved(text)
        } else {
            NodeError::DataDirRejected(text)
        }
    }

    fn from_disk_error(error: std::io::Error) -> NodeError {
        NodeError::Disk(error.to_string())
    }
}

impl From<EngineError> for NodeError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::UnsupportedFormat { .. } => NodeError::StartupFailed(error.to_string()),
            EngineError::CorruptFile(fault, reason) => NodeError::CorruptOrUnreadableFile(fault, reason),
            // A value is also reported as corrupt if the disk merely failed to read it. So classify the fault as
            // unreadable: this error does not prove that the stored bytes are wrong.
            EngineError::CorruptValue(_) => NodeError::CorruptOrUnreadableFile(
                ReadFault::Unreadable,
                FailedRead { message: error.to_string(), is_block_zeroed: false, shard: None },
            ),
            EngineError::Disk(_) | EngineError::CorruptRow(_) | EngineError::NotCached(_) => {
                NodeError::Disk(error.to_string())
            }
        }
    }
}

impl From<UnsupportedVersion> for NodeError {
    fn from(old: UnsupportedVersion) -> Self {
        NodeError::StartupFailed(old.to_string())
    }
}

/// A signal that shuts a node down gracefully when it is raised.
pub type StopSignal = matrixkv_env::Signal;
