//! An upgrade that is held open. Prophet raises the cluster's version when all stores report a build that knows it,
//! and its leader may still run the old build. So a node with `hold-upgrade` goes on reporting the version that it has.
//!
//! The cluster's old version has no message to end that. The node that an administrator asks says so in its
//! heartbeats instead, and each holding node sees it in the list of stores that Prophet returns.

use std::sync::Mutex;

use crate::{log, mutex::lock, planted, probe::probe, types::ClusterVersion, wire::StoreInfo};

/// This node's part in an upgrade. A restart begins with the configuration again.
#[derive(Default)]
pub(crate) struct Upgrade(Mutex<State>);

#[derive(Default)]
struct State {
    build: ClusterVersion,
    phase: Phase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The node reports its build.
    #[default]
    Open,
    Holding,
    /// It reports its build, and asks the others to do so.
    Finishing,
}

impl Upgrade {
    /// The node starts with this build.
    pub fn begin(&self, build: ClusterVersion, holds: bool) {
        planted!(IgnoreHold, let holds = false);
        *lock(&self.0) = State { build, phase: if holds { Phase::Holding } else { Phase::Open } };
    }

    /// The newest version that this node knows.
    pub fn build(&self) -> ClusterVersion {
        lock(&self.0).build
    }

    /// An administrator finishes the upgrade.
    pub fn finish(&self) {
        lock(&self.0).phase = Phase::Finishing;
    }

    /// Whether an administrator has asked this node to finish the upgrade.
    pub fn is_finishing(&self) -> bool {
        lock(&self.0).phase == Phase::Finishing
    }

    /// Adapts this node's heartbeat, in a cluster that has `version`.
    pub fn mark(&self, info: &mut StoreInfo, version: ClusterVersion) {
        let State { build, phase } = *lock(&self.0);
        // A folder that is raised already cannot go back.
        let kept = version.max(info.folder);
        match phase {
            Phase::Holding if kept < build => {
                info.build = kept;
                info.held_build = Some(build);
            }
            Phase::Finishing if version < build => info.finishes_upgrade = Some(build),
            _ => {}
        }
    }

    /// Prophet has answered a heartbeat with these stores.
    pub fn hear(&self, stores: &[StoreInfo]) {
        let mut state = lock(&self.0);
        let finishes = |store: &StoreInfo| store.finishes_upgrade == Some(state.build);
        if state.phase == Phase::Holding && stores.iter().any(|store| !store.state.is_gone() && finishes(store)) {
            probe!(Upgrades, "a node ends its hold of an upgrade");
            log::info!("an administrator finishes the upgrade: this node holds it no longer");
            state.phase = Phase::Open;
        }
    }
}
