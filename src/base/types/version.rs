//! Cluster versions, which gate new message and storage formats during a rolling upgrade.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version number for additions to messages, commands and stored rows. A build supports all versions up to its own. A
/// cluster runs at a version that all of its nodes support, and they send nothing that a later version added. The
/// version is raised automatically once all nodes run a newer build.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The version of a data directory whose node has not registered with Prophet yet.
    pub const FIRST: ClusterVersion = ClusterVersion(1);

    /// The version of the previous release, 0.1.7. Rolling upgrades are supported only from this version, and an older
    /// cluster is migrated after a full stop. Every node of a running cluster therefore supports it, and only later
    /// versions need feature gates.
    pub const OLDEST_SUPPORTED: ClusterVersion = ClusterVersion(17);

    /// The version that enables all rows and messages added by release 0.2.0.
    pub const RELEASE_0_2_0: ClusterVersion = ClusterVersion(18);

    /// The newest version that this build supports.
    pub const NEWEST_SUPPORTED: ClusterVersion = ClusterVersion::RELEASE_0_2_0;
}

/// The upgrade instructions shown in errors about a cluster below [`ClusterVersion::OLDEST_SUPPORTED`].
pub const OFFLINE_UPGRADE_ADVICE: &str = "stop all nodes, copy their data directories for a way back, and start all of them with this \
    build; see docs/upgrades.md";

/// The error for a running cluster whose version is below [`ClusterVersion::OLDEST_SUPPORTED`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster's version is below {}, that of release 0.1.7: {OFFLINE_UPGRADE_ADVICE}", ClusterVersion::OLDEST_SUPPORTED.0)]
pub struct UnsupportedVersion;

impl ClusterVersion {
    /// Fails unless this build can work with a running cluster of this version.
    pub fn ensure_supported(self) -> Result<(), UnsupportedVersion> {
        if self < ClusterVersion::OLDEST_SUPPORTED { Err(UnsupportedVersion) } else { Ok(()) }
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
