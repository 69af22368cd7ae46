//! The typical run: a small and busy cluster, with many features at once and one short fault after the other.

use super::{Scenario, faults::Pace};
use crate::{knobs::pick, workload::Restarts};

/// Each feature and each tiny threshold is drawn independently, as in swarm testing. So a new feature does not make
/// the others rarer, and it meets each of them.
pub(super) const CROSSED: Scenario = Scenario {
    name: "crossed",
    draw: |draft| {
        draft.make_busy();
        let pace = pick(&mut draft.rng, &[Pace::DENSE, Pace::SPARSE, Pace::MILD]);
        if pace != Pace::DENSE || draft.rng.chance(0.5) {
            draft.make_fast();
        }
        draft.knobs.set(Restarts { rehearses_restarts: draft.rng.chance(0.5) });
        draft.cross(&[], 1.0);
        draft.short_faults(pace)
    },
    audits: &[],
};
