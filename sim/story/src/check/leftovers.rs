//! Checks for leaked disk space: an idle store has no staged snapshot, no installation and no garbage on its disk. A
//! store that has lost track of such rows reports no pending work, so only its disk reveals them.

use matrixkv::engine::{Table, View};

/// The tables that have rows only while some work is in progress.
const TEMPORARY: [Table; 3] = [Table::Stage, Table::Install, Table::Garbage];

/// Describes the first temporary table that has rows in `view`, if any. The text is meant to follow the store's name.
pub fn find(view: &View) -> Option<String> {
    for table in TEMPORARY {
        match view.scan(table, &[], &[]).and_then(|mut rows| rows.next().transpose()) {
            Ok(None) => {}
            Ok(Some(_)) => return Some(format!("still has rows in its table {table:?}")),
            Err(error) => return Some(format!("cannot read its table {table:?}: {error}")),
        }
    }
    None
}
