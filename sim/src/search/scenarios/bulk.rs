//! More data than a crossed run can afford.

use matrixkv::probe::Subsystem;

use super::{Scenario, faults::Pace};
use crate::{
    knobs::{KeyShape, millis, pick},
    workload::Bulk,
};

/// Thousands of keys are loaded, expire and are deleted at once, or clients write values of up to a megabyte.
pub(super) const BULK: Scenario = Scenario {
    name: "bulk",
    draw: |draft| {
        use Subsystem::{DiskSpace, Engine, Overload, RangeDeletions, Reads};
        let faults = ["kill", "power-loss", "add-replica", "checkpoint-crash", "armed-crash", "slow-disk", "overload"];
        draft.aim(&faults, &[Engine, DiskSpace, RangeDeletions, Overload, Reads]);
        let has_many_keys = draft.in_turn(&[true, false]);
        let (knobs, rng) = (&mut draft.knobs, &mut draft.rng);
        knobs.allow_heavy_load();
        (knobs.key_shape, knobs.batch_bytes_max) = (KeyShape::Short, 256 << 10);
        (knobs.inflight_max, knobs.short_queues) = (knobs.inflight_max.max(16), false);
        knobs.journal_bytes_max = knobs.journal_bytes_max.max(32 << 10);
        knobs.request_deadline = millis(2000);
        if has_many_keys {
            knobs.set(Bulk { bulk_keys: rng.between(1000, 2500) as usize });
        } else {
            (knobs.clients, knobs.think_max) = (6, millis(100));
            knobs.large_value_bytes = pick(rng, &[300 << 10, 1_200_000]);
        }
        draft.short_faults(Pace::SPARSE)
    },
    audits: &["keys in bursts", "scans of thousands of keys"],
};
