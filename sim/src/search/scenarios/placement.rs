//! Prophet places the replicas of many small shards, in a cluster without faults.

use std::time::Duration;

use super::Scenario;
use crate::{
    knobs::{PROPHET_NODES, millis, pick},
    workload::{
        Placement,
        placement::PlacementChange::{Drain, FullDisk, NoSpace, SmallWrites},
    },
};

/// Replicas leave a store that is drained or out of space, and a small write moves none.
pub(super) const PLACEMENT: Scenario = Scenario {
    name: "placement",
    draw: |draft| {
        let nodes = draft.rng.between(4, 6) as usize;
        draft.set_nodes(nodes, PROPHET_NODES);
        draft.make_fast();
        let placement_change = draft.in_turn(&[NoSpace, SmallWrites, NoSpace, Drain, NoSpace, SmallWrites, FullDisk]);
        let (knobs, rng) = (&mut draft.knobs, &mut draft.rng);
        knobs.shards = rng.between(4, 12) as usize;
        knobs.keys = knobs.shards;
        knobs.zones = pick(rng, &[0, 0, 2, 3]);
        // Idle shards quiesce, which keeps the run cheap.
        (knobs.clients, knobs.think_max) = (1, Duration::from_secs(3));
        (knobs.quiet_after_ticks, knobs.tick) = (2, millis(100));
        knobs.set(Placement { placement_change });
        draft.no_faults()
    },
    audits: &[
        "placements judged",
        "balanced placements",
        "shards that regained a majority with disk space",
        "small writes that moved no replica",
    ],
};
