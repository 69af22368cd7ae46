//! An administrator keeps changing the settings of the cluster.

use matrixkv::probe::Subsystem;

use super::{Scenario, draft::FEW, faults::Pace, features};

/// Every node must follow each change, also across restarts and elections of Prophet.
pub(super) const SETTINGS: Scenario = Scenario {
    name: "settings",
    draw: |draft| {
        draft.aim(&["configure"; 16], &[Subsystem::Prophet]);
        draft.cross(&[&features::INSPECTION], FEW);
        draft.short_faults(Pace::DENSE)
    },
    audits: &["fault configure"],
};
