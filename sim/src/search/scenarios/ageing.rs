//! Minutes pass in a cluster without faults.

use matrixkv::config::Config;

use super::Scenario;
use crate::{
    knobs::{Clients, millis},
    workload::Ttls,
};

/// TTLs end on time, also after a split or a merge, and write ids expire.
pub(super) const AGEING: Scenario = Scenario {
    name: "ageing",
    draw: |draft| {
        // Minutes cost least on three nodes with one quiesced shard and rare heartbeats.
        draft.set_nodes(3, 3);
        let knobs = &mut draft.knobs;
        (knobs.shards, knobs.quiet_after_ticks, knobs.tick) = (1, 2, millis(100));
        (knobs.store_heartbeat, knobs.shard_heartbeat) = (millis(1000), millis(1000));
        // Each request must succeed, and a split of the shard on a cold disk can take longer than the short deadlines.
        knobs.request_deadline = Config::default().limits.request_deadline;
        knobs.workloads.insert(Clients::Leases);
        knobs.set(Ttls { ages: true, ..Ttls::default() });
        draft.no_faults()
    },
    audits: &[
        "runs whose locks ended on time",
        "TTLs that ended on time after a split",
        "TTLs that ended on time after a merge",
        "runs of twelve minutes",
    ],
};
