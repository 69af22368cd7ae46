//! Cluster version upgrades, in two steps. Once all stores run a build that supports the next version, they write that
//! version into their data directories, which older builds then cannot open. Once all stores have done so, the cluster
//! version is raised. Until the first step begins, any node can be rolled back to its older build.

use super::{Command, MetaMachine, PendingRequest, Prophet};
use crate::{migrate, probe::probe, types::ClusterVersion, wire::ProphetRequest};

impl Prophet {
    /// Returns the cluster version that stores must write into their data directories: the newest one that the builds
    /// of all stores support.
    pub(super) fn data_dir_version(&self) -> ClusterVersion {
        let Some(meta) = self.cluster_metadata() else { return ClusterVersion::FIRST };
        meta.lowest_store_version(|store| store.supported_cluster_version).max(meta.version())
    }

    /// Whether the metadata still has the cluster version of an older release. Until the version is raised, the leader
    /// serves no requests and makes no decisions, because commands would be applied with that release's rules.
    pub(super) fn is_migrating(&self) -> bool {
        self.cluster_metadata().is_some_and(|meta| migrate::version_needs_migration(meta.version()))
    }

    /// Whether this member is the leader and may serve `request`. While metadata from an older release is being
    /// migrated, no requests are served. The exception is the registration of the first store, without which the
    /// migration cannot finish.
    pub(super) fn may_serve_as_leader(&self, request: &ProphetRequest) -> bool {
        let Some(meta) = self.cluster_metadata().filter(|_| self.group.is_leader()) else { return false };
        !self.is_migrating() || meta.stores().is_empty() && matches!(request, ProphetRequest::Register(_))
    }

    /// Proposes the commands that complete the [migration](migrate) of an older release's metadata, once all log
    /// entries from that release are applied.
    pub(super) fn finish_migration(&mut self) {
        let Some(meta) = self.cluster_metadata().filter(|meta| !meta.stores().is_empty()) else { return };
        if !self.group.has_applied_own_term() {
            return;
        }
        let stores = migrate::stores_marked_as_migrated(meta.stores().values());
        if self.propose(PendingRequest::InternalProposal, &Command::PutStores(stores)) {
            self.propose(PendingRequest::InternalProposal, &Command::RaiseClusterVersion);
        }
    }

    /// Proposes to raise the cluster version once every store that is not lost or removed has upgraded its data
    /// directory to a newer version.
    pub(super) fn maybe_raise_cluster_version(&mut self) {
        let next = self.cluster_metadata().and_then(MetaMachine::next_cluster_version);
        if let Some(version) = next
            && self.propose(PendingRequest::InternalProposal, &Command::RaiseClusterVersion)
        {
            probe!(Upgrades, "the version of the cluster rises");
            self.record_decision(format!("all nodes know {version}, and the cluster uses it from now on"));
        }
    }
}
