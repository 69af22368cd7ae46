//! Adapts the transactions of tools to rows that their release may not know.

use matrixkv_base::wire::{Edit, Program, Step, Ttl};

use super::rows::Rows;

/// Extends a tool's `program` so that no applier outlasts it.
///
/// A tool closes a keyspace by removing its applier row. Writes in a lane do not demand that row, so the lanes must go
/// at the same moment. And a copy of a lane from a backup would let a late write of that time pass again.
pub fn fence_appliers(mut program: Program) -> Program {
    let mut lanes = Vec::new();
    for step in &mut program.then {
        let Step::Write(key, edit, _) = step else { continue };
        let Some(rows) = Rows::name_in(key).map(Rows::of) else { continue };
        if *key == rows.applier() {
            lanes.extend(rows.lanes());
        } else if key.starts_with(&rows.step()) {
            *edit = Edit::Remove;
        }
    }
    program.then.extend(lanes.into_iter().map(|lane| Step::Write(lane, Edit::Remove, Ttl::Forever)));
    program
}
