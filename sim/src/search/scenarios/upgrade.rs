//! A rolling upgrade from the previous release, with rollbacks.

use matrixkv::probe::Subsystem;

use super::{Scenario, draft::FEW};
use crate::workload::Upgrades;

/// Half of these runs hold the upgrade open, and half of them migrate the data directories of a release in the end.
pub(super) const UPGRADE: Scenario = Scenario {
    name: "upgrade",
    draw: |draft| {
        let (holds_upgrade, migrates) = draft.in_turn(&[(true, false), (false, true), (true, true), (false, false)]);
        (draft.knobs.old_builds, draft.knobs.holds_upgrade) = (true, holds_upgrade);
        draft.knobs.set(Upgrades { migrates });
        draft.aim(&["restart", "kill", "kill-loop"], &[Subsystem::Upgrades]);
        draft.cross(&[], FEW);
        let fault = draft.fault("rolling-restart");
        draft.long_fault(fault)
    },
    audits: &["nodes restarted in turn", "held upgrades that have ended", "clusters migrated"],
};
