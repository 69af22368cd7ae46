//! The version of a cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Numbers the additions to messages, commands and rows. A build knows all versions up to its own. The version of a
/// cluster is one that all its nodes know, and they send nothing that a later one has added. It grows by itself after
/// all nodes got a newer build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The version of a data directory whose node has not registered with Prophet yet.
    pub const FIRST: ClusterVersion = ClusterVersion(1);

    /// The version of the previous release, 0.1.7. A cluster upgrades node by node only from this version, and an older
    /// one is migrated after a full stop. So every node of a running cluster knows it, and code asks only for later ones.
    pub const OLDEST: ClusterVersion = ClusterVersion(17);

    /// All rows and messages that release 0.2.0 adds.
    pub const SAFE_DEFAULTS: ClusterVersion = ClusterVersion(18);

    /// The newest version that this build knows.
    pub const BUILD: ClusterVersion = ClusterVersion::SAFE_DEFAULTS;
}

/// The remedy for a cluster below [`ClusterVersion::OLDEST`].
pub const FULL_STOP: &str = "stop all nodes, copy their data directories for a way back, and start all of them with this \
    build; see docs/upgrades.md";

/// A running cluster whose version is below [`ClusterVersion::OLDEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster's version is below {}, that of release 0.1.7: {FULL_STOP}", ClusterVersion::OLDEST.0)]
pub struct OldCluster;

impl ClusterVersion {
    /// Fails unless this build can work with a running cluster of this version.
    pub fn demand_supported(self) -> Result<(), OldCluster> {
        if self < ClusterVersion::OLDEST { Err(OldCluster) } else { Ok(()) }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        ClusterVersion::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster version {}", self.0)
    }
}
