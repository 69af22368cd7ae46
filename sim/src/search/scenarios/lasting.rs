//! The cluster has to live with one fault that is never healed.

use std::time::Duration;

use super::{Scenario, draft::Draft, faults::INNER_CALLS_CHANCE};
use crate::{
    knobs::{Keeper, Knobs, LastingFault},
    plan::Plan,
    workload::Damage,
};

/// A slow, distant or frozen node, a narrow link, or greedy clients.
pub(super) const SLOW_NODE: Scenario = Scenario {
    name: "slow node",
    draw: |draft| endure(draft, LastingFault::draw_slow(draft.knobs.seed)),
    audits: &["fault lasting"],
};

/// A small disk, or corruption.
pub(super) const BAD_DISK: Scenario = Scenario {
    name: "bad disk",
    draw: |draft| {
        let faults = LastingFault::draw_each_of_disk(&mut draft.rng);
        endure(draft, draft.in_turn(&faults))
    },
    audits: &["fault lasting"],
};

/// Only one node has an intact copy of a value, and something happens to that node.
pub(super) const LAST_COPY: Scenario = Scenario {
    name: "last copy",
    draw: |draft| endure(draft, LastingFault::LastCopy { keeper: draft.in_turn(Keeper::ALL) }),
    audits: &["fault lasting"],
};

/// Any of these, after the faults of a profile with `lasting-fault`.
pub(super) const ANY_LASTING_FAULT: Scenario = Scenario {
    name: "lasting fault",
    draw: |draft| {
        draft.knobs = Knobs::draw_lasting(draft.knobs.seed);
        Plan::draw(&draft.knobs, draft.length.longest(), draft.profile)
    },
    audits: &[],
};

/// The plan is empty, because the checks of a lasting fault need a cluster that other faults have left intact.
fn endure(draft: &mut Draft, fault: LastingFault) -> Plan {
    let delays_repairs = draft.rng.chance(INNER_CALLS_CHANCE);
    draft.knobs = Knobs::draw_lasting(draft.knobs.seed).enduring(fault).with(Damage { delays_repairs });
    Plan::empty(draft.length.or(Duration::from_secs(4)))
}
