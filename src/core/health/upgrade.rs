//! Notices about an upgrade in progress.

use std::collections::BTreeSet;

use super::{NodeResponsiveness, ObservedCluster, ObservedStore};
use crate::wire::{Problem, ProblemCode, Severity};

impl ObservedCluster {
    /// Reports the nodes that run an older build than the others.
    pub(super) fn mixed_builds_problem(&self) -> Option<Problem> {
        let newest = self.stores.values().map(|store| store.info.newest_supported_version()).max()?;
        // A store is behind if it runs an older build. It is also behind if it has the new build, but became
        // unresponsive before it reported the new cluster version for its data directory. The cluster switches to that
        // version only after every store has reported it.
        let is_behind = |store: &&ObservedStore| {
            // `data_dir_version` is not known until the store's first heartbeat. That heartbeat also sets the disk
            // capacity, so a nonzero capacity shows that the version is known.
            let has_old_data_dir = store.info.data_dir_version < newest
                && store.info.disk_capacity_bytes > 0
                && !is_holding_back_upgrade(store);
            store.info.newest_supported_version() < newest
                || store.responsiveness != NodeResponsiveness::Responsive && has_old_data_dir
        };
        let older = self.stores.values().filter(is_behind).map(|store| store.info.id).collect();
        let behind = self.store_names(&older);
        (!older.is_empty()).then(|| Problem {
            code: ProblemCode::UpgradeWaits,
            severity: Severity::Notice,
            what: format!("the upgrade to a newer build waits for {behind}"),
            since_ms: None,
            under_way: "all requests are served, but the newer build's features are off".into(),
            remedy: "start these nodes with the newer build, or `matrixkv ctl remove-store` those that are gone".into(),
        })
    }

    /// Reports the nodes that hold the cluster at its old version, so that a rollback remains possible.
    pub(super) fn upgrade_on_hold_problem(&self) -> Option<Problem> {
        let holding: BTreeSet<_> =
            self.stores.values().filter(|store| is_holding_back_upgrade(store)).map(|store| store.info.id).collect();
        (!holding.is_empty()).then(|| Problem {
            code: ProblemCode::UpgradeHeld,
            severity: Severity::Notice,
            what: format!("the upgrade to a newer build is held open by {}", self.store_names(&holding)),
            since_ms: None,
            under_way: "all requests are served, but the newer build's features are off".into(),
            remedy: "`matrixkv ctl upgrade --finish`, or roll the nodes back, see docs/upgrades.md".into(),
        })
    }
}

fn is_holding_back_upgrade(store: &ObservedStore) -> bool {
    store.info.supported_version_without_hold.is_some()
}
