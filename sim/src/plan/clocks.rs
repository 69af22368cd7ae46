//! The effect of a plan on the clocks of the nodes.

use std::time::Duration;

use super::{Plan, Timed};
use crate::{check::model::FastClocks, fault::Fault};

/// How much later than planned a fault may act.
const TIMER: Duration = Duration::from_millis(5);

/// Returns when, and by how much, the faults of `plan` make clocks run ahead.
pub fn fast_clocks(plan: &Plan) -> FastClocks {
    let gain = |fault: &Fault| match fault {
        Fault::ClockJump(jump) => Some(jump.by),
        Fault::ClockDrift(drift) => Some(drift.lasts * u32::try_from(drift.millionths).ok()? / 1_000_000),
        _ => None,
    };
    // Faults of the liveness phase wait for the cluster to be ready, so they may act at any later time.
    let acts = |timed: &Timed| match &plan.liveness {
        Some(liveness) if timed.at >= liveness.from => timed.at..Duration::MAX,
        _ => timed.at..timed.at + timed.fault.lasts() + TIMER,
    };
    FastClocks(plan.faults.iter().filter_map(|timed| Some((acts(timed), gain(&timed.fault)?))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fault::ClockJump, target::Target};

    #[test]
    fn a_jump_shortens_only_the_ttls_that_it_falls_into() {
        let secs = Duration::from_secs;
        let plan = Plan::empty(secs(60)).with(secs(10), ClockJump { node: Target::Node(1), by: secs(3) });
        assert!(plan.has_wrong_clocks());
        let gains = [(0, 9), (9, 11), (11, 60)].map(|(from, until)| fast_clocks(&plan).gain(secs(from), secs(until)));
        assert_eq!(gains, [secs(0), secs(3), secs(0)]);
    }
}
