//! Keeps an upgrade reversible, by holding back the cluster version. Prophet raises the cluster version once all stores
//! report that their build supports a higher one. Prophet's leader may still run the old build, so the nodes implement
//! the hold: a node with `hold-upgrade` reports that its build supports only the current cluster version.
//!
//! The old cluster version has no message to release the hold. Instead, the node that receives the administrator's
//! command sets a flag in its heartbeats, and each holding node sees that flag in the store list that Prophet returns.

use std::sync::Mutex;

use matrixkv_base::{log, mutex::lock, probe::probe, types::ClusterVersion, wire::StoreInfo};

/// Tracks whether this node keeps the cluster version from rising (`hold-upgrade`), or is asking all nodes to release
/// that hold on an administrator's command. Not persisted: a restart reads the configuration again.
#[derive(Default)]
pub struct UpgradeHold(Mutex<UpgradeHoldState>);

#[derive(Default)]
struct UpgradeHoldState {
    build_version: ClusterVersion,
    phase: UpgradeHoldPhase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum UpgradeHoldPhase {
    /// The node does not keep the cluster at an old version: it reports the newest cluster version that its build
    /// supports.
    #[default]
    NotHoldingBackVersion,
    /// The node reports the current cluster version as the newest one that its build supports. That keeps Prophet from
    /// raising the cluster version.
    HoldingBackVersion,
    /// An administrator has asked this node to finish the upgrade. It reports the newest cluster version that its build
    /// supports, and asks the nodes that have `hold-upgrade` set to report theirs too, so that Prophet can raise the
    /// cluster version.
    FinishingUpgrade,
}

impl UpgradeHold {
    /// Initializes the state at startup, with the node's `build_version` and whether it `holds` back the cluster
    /// version (`hold-upgrade`).
    pub fn initialize(&self, build_version: ClusterVersion, holds: bool) {
        *lock(&self.0) = UpgradeHoldState {
            build_version,
            phase: if holds { UpgradeHoldPhase::HoldingBackVersion } else { UpgradeHoldPhase::NotHoldingBackVersion },
        };
    }

    /// Returns the newest cluster version that this node supports.
    pub fn newest_supported_version(&self) -> ClusterVersion {
        lock(&self.0).build_version
    }

    /// Finishes the upgrade at an administrator's request. This node's heartbeats then ask all other nodes to stop
    /// holding back the cluster version.
    pub fn finish_upgrade(&self) {
        lock(&self.0).phase = UpgradeHoldPhase::FinishingUpgrade;
    }

    /// Returns whether an administrator has asked this node to finish the upgrade.
    pub fn is_finish_requested(&self) -> bool {
        lock(&self.0).phase == UpgradeHoldPhase::FinishingUpgrade
    }

    /// Adjusts this node's heartbeat `info` during an upgrade. While the node holds back the upgrade, it reports an
    /// older supported version, so that the cluster version cannot rise. While it finishes the upgrade, it sets
    /// `upgrade_target`, which tells the other nodes to stop holding back. `version` is the current cluster version.
    pub fn apply_to_store_heartbeat(&self, info: &mut StoreInfo, version: ClusterVersion) {
        let UpgradeHoldState { build_version, phase } = *lock(&self.0);
        // To hold back an upgrade, the node reports the current cluster version instead of the newest that its build
        // supports. Never report less than the data directory's version, because an upgraded data directory cannot be
        // downgraded.
        let kept = version.max(info.data_dir_version);
        match phase {
            UpgradeHoldPhase::HoldingBackVersion if kept < build_version => {
                info.supported_cluster_version = kept;
                info.supported_version_without_hold = Some(build_version);
            }
            UpgradeHoldPhase::FinishingUpgrade if version < build_version => info.upgrade_target = Some(build_version),
            _ => {}
        }
    }

    /// Releases this node's `hold-upgrade`, which keeps the cluster version from rising, if one of `stores` reports
    /// that an administrator is finishing the upgrade. `stores` comes from Prophet's heartbeat response.
    pub fn on_heartbeat_response(&self, stores: &[StoreInfo]) {
        let mut state = lock(&self.0);
        let finishes = |store: &StoreInfo| store.upgrade_target == Some(state.build_version);
        if state.phase == UpgradeHoldPhase::HoldingBackVersion
            && stores.iter().any(|store| !store.state.is_lost_or_removed() && finishes(store))
        {
            probe!(Upgrades, "a node ends its hold of an upgrade");
            log::info!("an administrator is finishing the upgrade: releasing hold-upgrade on this node");
            state.phase = UpgradeHoldPhase::NotHoldingBackVersion;
        }
    }
}
