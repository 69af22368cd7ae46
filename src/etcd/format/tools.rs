//! Adapts the transactions of admin tools to fence rows that an older release of the tool may not know about.

use matrixkv_base::wire::{Edit, Program, Step, Ttl};

use super::rows::RowKeys;

/// Extends an admin tool's `program` so that it fences off all running appliers.
///
/// A tool closes a keyspace by removing its applier row. Writes in a lane are not conditional on that row, so the
/// lanes' fence rows must be removed in the same transaction. Fence rows are also never restored from a backup, because
/// an old token would let a delayed write from that time succeed.
pub fn fence_appliers(mut program: Program) -> Program {
    let mut lanes = Vec::new();
    for step in &mut program.then {
        let Step::Write(key, edit, _) = step else { continue };
        let Some(rows) = RowKeys::keyspace_of(key).map(RowKeys::for_keyspace) else { continue };
        if *key == rows.applier() {
            lanes.extend(rows.lane_fences());
        } else if key.starts_with(&rows.legacy_fence()) {
            *edit = Edit::Remove;
        }
    }
    program.then.extend(lanes.into_iter().map(|lane| Step::Write(lane, Edit::Remove, Ttl::Forever)));
    program
}
