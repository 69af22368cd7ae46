//! A running node: the drivers of Store and Prophet, and the tasks around them. This module connects the state machines
//! to the clock, the disk and the network.
//!
//! Invariants:
//! - the new incarnation is durable before the node sends the first byte (by construction);
//! - a message from another node reaches the store, Prophet or a pending call only through [`inbound::admission`] (test
//!   `strangers_are_refused_and_nothing_changes`);
//! - a node that a running cluster has contacted never founds another cluster (check R);
//! - the node exits if its disk fails or hangs, whereas corruption is handled by [`damage`] (test
//!   `a_read_that_hangs_is_noticed`, check `stopped`).

mod context;
mod damage;
mod data;
mod driver;
mod first_clients;
mod inbound;
mod join;
mod monitor;
mod start;
mod store_tasks;

#[doc(hidden)]
pub use damage::take_back::{TakenBack, take_back};
#[doc(hidden)]
pub use data::folder::doubt_of_folder;
pub use data::folder::{check_folder, is_own_file};
pub use start::run;

use crate::{
    config::Config,
    engine::{BadRead, EngineError},
    env::ReadFault,
    types::{ClusterVersion, OldCluster},
    wire::ProphetRefusal,
};

/// The options for starting a node with [`run`].
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The node's configuration.
    pub config: Config,
    /// `--addr`: the address of the HTTP API.
    pub http_address: String,
    /// The newest cluster version that the node supports: [`ClusterVersion::BUILD`], or an older one in a simulation.
    pub build: ClusterVersion,
}

/// The reason why a node exited without being told to stop.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NodeError {
    /// The node cannot start with this configuration. The message includes the remedy.
    #[error("{0}")]
    Start(String),
    /// The disk failed.
    #[error("disk: {0}")]
    Disk(String),
    /// A file is corrupt or unreadable. [`run`] never returns this variant, but converts it to [`Self::Damaged`] or
    /// [`Self::Disk`].
    #[doc(hidden)]
    #[error("disk: {1}")]
    BadFile(ReadFault, BadRead),
    /// The disk hangs: a driver turn has not finished within the given time (`limits.disk-stall-max`).
    #[error("disk: a turn has not ended for {0:?} (limits.disk-stall-max)")]
    DiskStalled(std::time::Duration),
    /// The node must not participate with this data directory, for example because it is a stale copy.
    #[error("{0}")]
    Identity(String),
    /// The store in this data directory was permanently removed from its cluster.
    #[error("{0}")]
    Dismissed(String),
    /// A file is corrupt, and other nodes have its data. The caller should restart the node immediately.
    #[error("disk: {why}")]
    Damaged {
        /// The message of the error that revealed the corruption.
        why: String,
        /// Whether the files were abandoned, so that the next start quarantines them and rejoins as a new store.
        is_given_up: bool,
    },
}

impl NodeError {
    /// Returns whether the store in this data directory was permanently removed from its cluster.
    pub fn is_dismissal(&self) -> bool {
        matches!(self, NodeError::Dismissed(_))
    }

    /// Creates the error for a store whose registration or heartbeat Prophet has rejected.
    fn refused(cause: Option<ProphetRefusal>, why: &str) -> NodeError {
        let text = format!("Prophet refuses: {why}");
        if cause == Some(ProphetRefusal::StoreRemoved) { NodeError::Dismissed(text) } else { NodeError::Identity(text) }
    }

    fn disk(error: std::io::Error) -> NodeError {
        NodeError::Disk(error.to_string())
    }
}

impl From<EngineError> for NodeError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Format { .. } => NodeError::Start(error.to_string()),
            EngineError::BadFile(fault, why) => NodeError::BadFile(fault, why),
            // A mere read error also marks a value as corrupt, so this error does not prove that its bytes are wrong.
            EngineError::DamagedValue(_) => NodeError::BadFile(
                ReadFault::Unreadable,
                BadRead { why: error.to_string(), is_zeroed: false, shard: None },
            ),
            EngineError::Disk(_) | EngineError::Damaged(_) | EngineError::Cold(_) => NodeError::Disk(error.to_string()),
        }
    }
}

impl From<OldCluster> for NodeError {
    fn from(old: OldCluster) -> Self {
        NodeError::Start(old.to_string())
    }
}

/// A signal that shuts a node down gracefully when it is raised.
pub type Stop = crate::env::Signal;
