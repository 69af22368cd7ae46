//! The version of the cluster rises in two steps. When all stores run a build that knows the next version, they write
//! it into their data folders, and from then on no older build opens these. When all have done that, the cluster has
//! the new version. Until the first step begins, each node can go back to its older build.

use super::{Command, MetaMachine, Prophet, Waiting};
use crate::{migrate, probe::probe, types::ClusterVersion, wire::ProphetRequest};

impl Prophet {
    /// The version that the data folders must get.
    pub(super) fn folder_version(&self) -> ClusterVersion {
        let Some(meta) = self.meta() else { return ClusterVersion::FIRST };
        meta.lowest_version(|store| store.build).max(meta.version())
    }

    /// Whether the metadata still have the version of an older release. Until that has risen, the leader serves no
    /// request and decides nothing, because commands would follow the rules of that release.
    pub(super) fn is_migrating(&self) -> bool {
        self.meta().is_some_and(|meta| migrate::is_old(meta.version()))
    }

    /// Whether the leader may serve `request`. The version rises only with a store, so a cluster that was stopped before
    /// it had one takes a registration.
    pub(super) fn may_serve(&self, request: &ProphetRequest) -> bool {
        let Some(meta) = self.meta().filter(|_| self.group.leads()) else { return false };
        !self.is_migrating() || meta.stores().is_empty() && matches!(request, ProphetRequest::Register(_))
    }

    /// Proposes the end of a [migration](migrate), once all commands of the older release are applied.
    pub(super) fn finish_migration(&mut self) {
        let Some(meta) = self.meta().filter(|meta| !meta.stores().is_empty()) else { return };
        if !self.group.has_applied_own_term() {
            return;
        }
        let stores = migrate::raised_stores(meta.stores().values());
        if self.propose(Waiting::NoRequest, &Command::PutStores(stores)) {
            self.propose(Waiting::NoRequest, &Command::RaiseVersion);
        }
    }

    /// Proposes the next version of the cluster when all data folders have it.
    pub(super) fn raise_version(&mut self) {
        let next = self.meta().and_then(MetaMachine::next_version);
        if let Some(version) = next
            && self.propose(Waiting::NoRequest, &Command::RaiseVersion)
        {
            probe!(Upgrades, "the version of the cluster rises");
            self.decide(format!("all nodes know {version}, and the cluster uses it from now on"));
        }
    }
}
