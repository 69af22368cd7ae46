//! Copies of data directories run beside their cluster, or replace its nodes.

use matrixkv::probe::Subsystem;

use super::{
    Scenario,
    draft::{Draft, FEW},
};
use crate::{
    plan::Plan,
    workload::{Copies, copies::PutBack},
};

/// Copies of all disks start at new addresses, and must never call their originals.
pub(super) const DRILL: Scenario = Scenario {
    name: "drill",
    draw: |draft| {
        draft.knobs.set(Copies { has_drill: true, put_back: PutBack::Nothing });
        draft.aim(&["restart", "kill", "pause"], &[Subsystem::Fencing]);
        draft.cross(&[], FEW);
        let fault = draft.fault("new-ports");
        draft.long_fault(fault)
    },
    audits: &["drills"],
};

/// Some nodes return with data directories that are out of date.
pub(super) const OLD_COPIES: Scenario = Scenario {
    name: "old copies",
    draw: |draft| {
        use PutBack::{DrilledCopy, DroppedMember, GivenUpFolders, LateMount, OlderCopies, QuietCopy, RecoveredCopy};
        let cases = [DrilledCopy, RecoveredCopy, OlderCopies, QuietCopy, GivenUpFolders, LateMount, DroppedMember];
        put_back(draft, &cases)
    },
    audits: &[
        "folders put back: drilled-copy",
        "folders put back: recovered-copy",
        "folders put back: older-copies",
        "folders put back: quiet-copy",
        "folders put back: given-up-folders",
        "folders put back: late-mount",
        "folders put back: dropped-member",
    ],
};

/// All nodes return from snapshots of their volumes, which were taken at different times.
pub(super) const VOLUME_SNAPSHOTS: Scenario = Scenario {
    name: "volume snapshots",
    draw: |draft| put_back(draft, &[PutBack::Snapshots, PutBack::SnapshotsWithoutKey, PutBack::Snapshots]),
    audits: &["folders put back: snapshots", "folders put back: snapshots-without-key"],
};

/// Each case runs in a second cluster, so the first one has almost nothing to do.
fn put_back(draft: &mut Draft, cases: &[PutBack]) -> Plan {
    draft.set_nodes(3, 3);
    (draft.knobs.shards, draft.knobs.clients) = (1, 1);
    draft.knobs.set(Copies { has_drill: false, put_back: draft.in_turn(cases) });
    draft.no_faults()
}
