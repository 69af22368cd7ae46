//! A running node: the drivers of Store and Prophet, and the tasks around them. Time, disk and network meet here.
//!
//! Invariants:
//! - the new incarnation is durable before the node sends the first byte (by construction);
//! - a message of another node reaches the store, Prophet or a waiting call only through [`inbound::admission`]
//!   (test `strangers_are_refused_and_nothing_changes`);
//! - a node that was called by a running cluster never founds another one (check R);
//! - a disk that fails or hangs ends the node. Damage does not: see [`damage`] (test `a_read_that_hangs_is_noticed`,
//!   check `stopped`).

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

/// The options of a node.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Its configuration.
    pub config: Config,
    /// `--addr`: the address of the HTTP API.
    pub http_address: String,
    /// The newest version of a cluster that it knows: [`ClusterVersion::BUILD`], or an older one in a simulation.
    pub build: ClusterVersion,
}

/// The reason why a node ended by itself.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NodeError {
    /// It cannot start with this configuration. The text has the remedy.
    #[error("{0}")]
    Start(String),
    /// The disk failed.
    #[error("disk: {0}")]
    Disk(String),
    /// A file cannot be read as it was written. No node ends with this: it becomes [`Self::Damaged`] or [`Self::Disk`].
    #[doc(hidden)]
    #[error("disk: {1}")]
    BadFile(ReadFault, BadRead),
    /// The disk hangs: a turn did not end.
    #[error("disk: a turn has not ended for {0:?} (limits.disk-stall-max)")]
    DiskStalled(std::time::Duration),
    /// This node may not take part with this data folder.
    #[error("{0}")]
    Identity(String),
    /// The store of this data folder was taken out of its cluster for good.
    #[error("{0}")]
    Dismissed(String),
    /// A file is damaged, and other nodes have its data. The node is to be started again at once.
    #[error("disk: {why}")]
    Damaged {
        /// The error that has shown it.
        why: String,
        /// Whether the next start sets the files aside, and returns as a new store.
        is_given_up: bool,
    },
}

impl NodeError {
    /// Whether the store of this data folder was taken out of its cluster for good.
    pub fn is_dismissal(&self) -> bool {
        matches!(self, NodeError::Dismissed(_))
    }

    /// Prophet refuses this node's store.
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
            // A read error makes a value count as damaged too, so this proves nothing.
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

/// Stops a node when it is raised.
pub type Stop = crate::env::Signal;
