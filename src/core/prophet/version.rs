//! The version of the cluster rises in two steps. When all stores run a build that knows the next version, they write
//! it into their data folders, and from then on no older build opens these. When all have done that, the cluster has
//! the new version. Until the first step begins, each node can go back to its older build.

use super::{Command, MetaMachine, Prophet, Waiting};
use crate::{probe::probe, types::ClusterVersion};

impl Prophet {
    /// The version that the data folders must get.
    pub(super) fn folder_version(&self) -> ClusterVersion {
        let Some(meta) = self.meta() else { return ClusterVersion::FIRST };
        meta.lowest_version(|store| store.build).max(meta.version())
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
