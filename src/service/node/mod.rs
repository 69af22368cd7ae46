//! A running node: the drivers of Store and Prophet, and the tasks around them. This module connects the state machines
//! to the clock, the disk and the network.
//!
//! Invariants:
//! - the new incarnation is durable before the node sends the first byte (by construction);
//! - a message from another node reaches the store, Prophet or a pending call only through [`inbound::fencing`] (test
//!   `strangers_are_refused_and_nothing_changes`);
//! - a node that a running cluster has contacted never founds another cluster (check R);
//! - the node exits if its disk fails or hangs, whereas corruption is handled by [`corruption`] (test
//!   `a_read_that_hangs_is_noticed`, check `stopped`).

mod accept_delay;
mod context;
mod corruption;
mod data;
mod driver;
mod inbound;
mod join;
mod monitor;
mod start;
mod store_tasks;

#[doc(hidden)]
pub use corruption::take_back::{TakenBack, take_back};
#[doc(hidden)]
pub use data::data_dir::data_dir_warning;
pub use data::data_dir::{check_data_dir, is_own_file};
pub use start::run;

use crate::{
    config::Config,
    engine::{EngineError, FailedRead},
    env::ReadFault,
    types::{ClusterVersion, UnsupportedVersion},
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
    /// A file is corrupt or unreadable. [`run`] never returns this variant, but converts it to [`Self::Corrupt`] or
    /// [`Self::Disk`].
    #[doc(hidden)]
    #[error("disk: {1}")]
    BadFile(ReadFault, FailedRead),
    /// The disk hangs: one iteration of a driver loop, or a background read, has not finished within the given time
    /// (`limits.disk-stall-max`).
    #[error("disk: a turn has not ended for {0:?} (limits.disk-stall-max)")]
    DiskStalled(std::time::Duration),
    /// The node must not participate with this data directory, for example because it is a stale copy.
    #[error("{0}")]
    Identity(String),
    /// The store in this data directory was permanently removed from its cluster.
    #[error("{0}")]
    StoreRemoved(String),
    /// A file is corrupt, and other nodes have its data. The caller should restart the node immediately.
    #[error("disk: {why}")]
    Corrupt {
        /// The message of the error that revealed the corruption.
        why: String,
        /// Whether the files were abandoned, so that the next start quarantines them and rejoins as a new store.
        is_abandoned: bool,
    },
}

impl NodeError {
    /// Returns whether the store in this data directory was permanently removed from its cluster.
    pub fn is_store_removed(&self) -> bool {
        matches!(self, NodeError::StoreRemoved(_))
    }

    /// Creates the error for a store whose registration or heartbeat Prophet has rejected.
    fn rejected_by_prophet(cause: Option<ProphetRefusal>, why: &str) -> NodeError {
        let text = format!("Prophet refuses: {why}");
        if cause == Some(ProphetRefusal::StoreRemoved) {
            NodeError::StoreRemoved(text)
        } else {
            NodeError::Identity(text)
        }
    }

    fn disk(error: std::io::Error) -> NodeError {
        NodeError::Disk(error.to_string())
    }
}

impl From<EngineError> for NodeError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::UnsupportedFormat { .. } => NodeError::Start(error.to_string()),
            EngineError::CorruptFile(fault, why) => NodeError::BadFile(fault, why),
            // A mere read error also marks a value as corrupt, so this error does not prove that its bytes are wrong.
            EngineError::CorruptValue(_) => NodeError::BadFile(
                ReadFault::Unreadable,
                FailedRead { message: error.to_string(), is_zeroed: false, shard: None },
            ),
            EngineError::Disk(_) | EngineError::CorruptRow(_) | EngineError::NotCached(_) => {
                NodeError::Disk(error.to_string())
            }
        }
    }
}

impl From<UnsupportedVersion> for NodeError {
    fn from(old: UnsupportedVersion) -> Self {
        NodeError::Start(old.to_string())
    }
}

/// A signal that shuts a node down gracefully when it is raised.
pub type StopSignal = crate::env::Signal;
