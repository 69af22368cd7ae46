//! Corruption and read errors, beside other faults.

use matrixkv::probe::Subsystem;

use super::{Scenario, draft::FEW};
use crate::{
    knobs::{millis, pick},
    workload::Keys,
};

/// Corruption is noticed before a response depends on it, and is repaired without an administrator.
pub(super) const CORRUPTION: Scenario = Scenario {
    name: "corruption",
    draw: |draft| {
        let kind = draft.in_turn(&["bit-rot", "bit-flip", "read-errors", "bit-rot", "damage"]);
        let faults = ["kill", "isolate", "add-replica", "split-at", "transfer-leader", "drain", "disk-error"];
        draft.aim(&faults, &[Subsystem::Corruption, Subsystem::QuarantineRecovery]);
        draft.cross(&[], FEW);
        let (knobs, rng) = (&mut draft.knobs, &mut draft.rng);
        (knobs.clients, knobs.think_max) = (8, millis(200));
        knobs.scrub_interval = millis(pick(rng, &[0, 4_000, 8_000]));
        // Values are long enough for their own file, a small WAL brings them there soon, and half of them stay there.
        knobs.journal_bytes_max = 8 << 10;
        (knobs.keys, knobs.value_bytes_max) = (pick(rng, &[16, 60]), pick(rng, &[200, 200, 4000]));
        knobs.shard_capacity = knobs.shard_capacity.max(64 << 10);
        knobs.set(Keys { cold_every: 2, ..knobs.get() });
        if kind == "read-errors" && rng.chance(0.5) {
            // The tree then has more pages than a start reads, so that a running node meets an error too.
            (knobs.keys, knobs.skew, knobs.value_bytes_max) = (300, 1, 60);
        }
        let fault = draft.fault(kind);
        draft.long_fault(fault)
    },
    audits: &["verifications that found all data sound"],
};
