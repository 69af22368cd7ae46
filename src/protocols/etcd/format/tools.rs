//! Adds the removal of a keyspace's fencing tokens to the transactions of admin tools, because an older release of a
//! tool may not know about the rows that hold them.

use matrixkv_base::wire::{Edit, Program, Step, Ttl};

use super::rows::RowKeyBuilder;

/// Extends an admin tool's `program` so that it stops all appliers (the tasks that copy a keyspace's log to its per-key
/// rows) from writing.
///
/// A tool closes a keyspace by removing its [applier row](RowKeyBuilder::applier_id_key). An applier's writes are
/// conditional not on that row but on the tokens in its [fence rows](RowKeyBuilder::fencing_token_keys), so those must
/// be removed in the same transaction. Fence rows are also never restored from a backup, because an old token would let
/// a delayed write from that time succeed.
pub fn fence_off_log_appliers(mut program: Program) -> Program {
    let mut lanes = Vec::new();
    for step in &mut program.then {
        let Step::Write(key, edit, _) = step else { continue };
        let Some(row_keys) = RowKeyBuilder::keyspace_of(key).map(RowKeyBuilder::for_keyspace) else { continue };
        if *key == row_keys.applier_id_key() {
            lanes.extend(row_keys.fencing_token_keys());
        } else if key.starts_with(&row_keys.legacy_fencing_token_key()) {
            *edit = Edit::Remove;
        }
    }
    program.then.extend(lanes.into_iter().map(|lane| Step::Write(lane, Edit::Remove, Ttl::Forever)));
    program
}
