//! Extends an admin tool's transaction on a keyspace so that it also deletes the keyspace's fencing tokens. The server
//! does this because an older release of the tool may not know about the rows that hold the tokens.

use matrixkv_base::wire::{Edit, Program, Step, Ttl};

use super::rows::RowKeyBuilder;

/// Extends an admin tool's `program` so that, if it closes a keyspace, it also stops that keyspace's appliers (the
/// tasks that copy its log to its per-key rows) from writing.
///
/// A tool closes a keyspace by removing its [applier row](RowKeyBuilder::applier_id_key). That alone stops no applier,
/// whose writes are conditional only on the tokens in the [fence rows](RowKeyBuilder::fencing_token_keys), so this
/// function adds the removal of those rows. It also turns any write of a fence row, as in a restore from a backup, into
/// a removal: restoring an old token would let a delayed write that carries it succeed.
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
