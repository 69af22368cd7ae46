//! More nodes than replicas, and many shards.

use super::{
    Scenario,
    draft::{Draft, FEW},
    faults::Pace,
    features,
};
use crate::knobs::{PROPHET_NODES, pick};

/// Clients ask nodes that have no replica, and a node that returns installs several snapshots while it serves them.
pub(super) const WIDE: Scenario = Scenario {
    name: "wide",
    draw: |draft| {
        draft.make_busy();
        widen(draft);
        if draft.rng.chance(0.3) {
            // Prophet avoids a disk above 70 %, and refuses one above 80 %. Three nodes are left for the replicas.
            let choices = |node| if node < 3 { [0, 0, 75] } else { [0, 75, 90] };
            draft.knobs.disks_used = (0..draft.knobs.nodes).map(|node| pick(&mut draft.rng, &choices(node))).collect();
        } else if draft.rng.chance(0.4) {
            // With three voters, the leader and any follower are a majority, which hides a wrong count.
            draft.knobs.replicas = pick(&mut draft.rng, &[4, 5, 5]);
        }
        draft.cross(&[&features::SNAPSHOTS], FEW * 2.0);
        let pace = pick(&mut draft.rng, &[Pace::DENSE, Pace::SPARSE]);
        draft.short_faults(pace)
    },
    audits: &["snapshots installed"],
};

/// Gives the cluster five to seven nodes, and four to seven shards.
pub(super) fn widen(draft: &mut Draft) {
    let nodes = pick(&mut draft.rng, &[5, 5, 5, 6, 7]);
    let prophet_nodes = pick(&mut draft.rng, &[PROPHET_NODES, PROPHET_NODES, 5]);
    draft.set_nodes(nodes, prophet_nodes);
    let (knobs, rng) = (&mut draft.knobs, &mut draft.rng);
    knobs.keys = rng.between(10, 16) as usize;
    knobs.shards = rng.between(4, 7) as usize;
    knobs.compact_threshold = pick(rng, &[4, 4, 16]);
    // Idle shards would otherwise take most of the run's time.
    knobs.quiet_after_ticks = pick(rng, &[2, 10]);
    knobs.zones = knobs.zones.max(pick(rng, &[0, 0, 2, 3]));
}
