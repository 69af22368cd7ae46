//! Transactions over shards, with far more of them than a seed has.

use matrixkv_sim::{
    check::Moment,
    fault::{AtMoment, Harm},
    knobs::{KeyShape, Knobs, Links, Workload},
    plan::Plan,
};

use crate::support::*;

/// Three nodes, and hardly any other requests than transactions, which leave no pause. Their keys soon have a shard each.
fn dense(seed: u64) -> Knobs {
    let knobs = patient(busy(seed));
    let links = Links { latency: (millis(1), millis(10)), loss: 0.0, duplicate: 0.0, late: 0.0, ..knobs.links };
    let knobs = Knobs {
        nodes: 3,
        starts: vec![millis(0); 3],
        clients: 1,
        think_max: secs(2),
        keys: 1,
        shards: 1,
        links,
        ..knobs
    };
    let knobs = Knobs { shard_capacity: 64 << 20, key_shape: KeyShape::Short, request_deadline: secs(2), ..knobs };
    Knobs { workloads: [Workload::Transactions].into(), transaction_round: millis(20), ..knobs }
}

/// Without faults no transaction is refused, however hot its keys are.
#[test]
pub fn hot_keys_in_a_calm_cluster() {
    let report = must_hold(dense(1), Plan { heal_at: secs(3), ..Plan::empty(secs(25)) });
    at_least(&report, "transactions done", 300);
}

/// Nodes stand still and go deaf just when a transaction holds or writes a key.
#[test]
pub fn coordinators_and_leaders_fail() {
    let plan = repeated(secs(5), millis(2000), 12, |n| {
        let (moment, harm) =
            ([Moment::Held, Moment::Settled][n as usize % 2], [Harm::Deaf, Harm::Pause, Harm::Kill][n as usize % 3]);
        AtMoment { moment, delay: millis(0), victim: None, harm, lasts: millis(1200) }
    });
    let report = must_hold(dense(2), plan);
    at_least(&report, "transactions done", 200);
}
