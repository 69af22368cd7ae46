//! Any cluster under faults at random times, which overlap and also strike while the cluster is being founded.

use super::{Scenario, draft::FEW};
use crate::{knobs::Knobs, plan::Plan, workload::Keys};

/// Each kind of fault has the chance that the profile gives it.
pub(super) const RANDOM: Scenario = Scenario {
    name: "random",
    draw: |draft| {
        draft.knobs = Knobs::draw(draft.knobs.seed).with(Keys::draw(&mut draft.rng));
        draft.cross(&[], FEW);
        let divisor = if draft.rng.chance(draft.profile.short) { 2 } else { 1 };
        Plan::draw(&draft.knobs, draft.length.part(divisor), draft.profile)
    },
    audits: &[],
};
