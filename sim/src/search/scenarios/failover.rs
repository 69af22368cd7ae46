//! The cluster serves again in time after a single fault.

use std::time::Duration;

use super::{Scenario, draft::FEW, faults::Pace, features};
use crate::{knobs::pick, plan::Plan};

/// The kinds whose healing only a trial can check, because other runs break all connections when they heal.
const CONNECTION_FAULTS: [&str; 6] =
    ["cut-link", "names-lag", "names-swap", "names-fail", "names-slow", "wrong-address"];

/// A trial with a fault that its features prefer.
pub(super) const FAILOVER: Scenario = Scenario {
    name: "failover",
    draw: |draft| {
        draft.aim(&["kill-leader", "cut-leader"], &[]);
        draft.cross(&[], FEW);
        let kind = pick(&mut draft.rng, &draft.faults);
        draft.trial(kind)
    },
    audits: &["leaders lost at the end", "faults that the status named"],
};

/// A trial with a cut link, a wrong address, or a faulty name server.
pub(super) const CONNECTIONS: Scenario = Scenario {
    name: "connections",
    draw: |draft| {
        draft.cross(&[&features::LOCKS], FEW);
        draft.trial(draft.in_turn(&CONNECTION_FAULTS))
    },
    audits: &["holders that outlasted an outage"],
};

/// One node stays faulty, and the others must serve every key.
pub(super) const FAULTY_MINORITY: Scenario = Scenario {
    name: "faulty minority",
    draw: |draft| {
        draft.cross(&[], 0.0);
        let empty = Plan::empty(draft.length.or(Duration::from_secs(42)));
        let plan = empty.with_drawn_faults(&draft.knobs, &draft.profile.only_minority());
        draft.add_inner_calls(plan, Pace::SPARSE)
    },
    audits: &["service beside a faulty minority in ms"],
};
