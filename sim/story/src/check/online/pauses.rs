//! Checks how long a store pauses writes for consistent snapshots: at most `limits.cut-pause-max` at a time, and at
//! most a tenth of the time overall.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{Instant, TraceEvent};

use super::{Check, Found, Invariant, Seen};
use crate::show;

/// After a pause, writes must run for this many times its length.
const REST_TIMES: u32 = 9;

/// A longer pause is caused by a fault, and counts as a pause of this length.
const COUNTED_MAX: Duration = Duration::from_secs(1);

/// The pauses of all stores.
#[derive(Clone, Default)]
pub struct Pauses {
    /// The end and the length of each node's last pause, by the clock of its current incarnation.
    last: BTreeMap<usize, (Instant, Duration)>,
}

impl Check for Pauses {
    fn on_event(&mut self, Seen { node, at, event, model }: Seen) -> Found {
        let TraceEvent::WritesResumed { since, duration } = *event else { return None };
        let before = self.last.insert(node, (since + duration, duration));
        let wrong = |why: String| Some((Invariant::Converged, format!("node{node} has paused its writes {why}")));
        let was_calm = at.checked_sub(duration).is_some_and(|began| model.is_calm_since(began));
        if let Some(max) = model.intents.pause_max.filter(|max| duration > *max && was_calm) {
            return wrong(format!("for {}, and may for {}", show::time(duration), show::time(max)));
        }
        let (rested, earlier) = before.map(|(end, earlier)| (since.since(end), earlier))?;
        if rested < earlier.min(COUNTED_MAX) * REST_TIMES {
            return wrong(format!("again, {} after a pause of {}", show::time(rested), show::time(earlier)));
        }
        None
    }

    /// Forgets the node's last pause, because a new incarnation has a new clock.
    fn started(&mut self, node: usize) {
        self.last.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::online::tests::Rig;

    #[test]
    fn a_pause_is_short_and_followed_by_a_rest() {
        let millis = Duration::from_millis;
        let mut pauses = Rig::<Pauses>::default();
        pauses.model.intents.pause_max = Some(millis(50));
        let mut is_wrong = |since, lasted, is_calm| {
            let event =
                TraceEvent::WritesResumed { since: Instant::default() + millis(since), duration: millis(lasted) };
            pauses.calm(is_calm).on_event(0, &event).is_some()
        };
        assert!(!is_wrong(0, 50, true) && !is_wrong(500, 10, true));
        assert!(is_wrong(599, 1, true));
        assert!(is_wrong(1000, 51, true) && !is_wrong(2000, 51, false));
    }
}
