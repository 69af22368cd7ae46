//! No leak of disk space: a store without work has no staged snapshot, no installation and no garbage on its disk. A
//! store that has lost track of such rows reports no work, so only its disk shows them.

use matrixkv::engine::{Table, View};

/// The tables whose rows last only as long as some work does.
const TEMPORARY: [Table; 3] = [Table::Stage, Table::Install, Table::Garbage];

/// The first of these tables that has rows in a `view` of a store's file, in words that follow the store's name.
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
