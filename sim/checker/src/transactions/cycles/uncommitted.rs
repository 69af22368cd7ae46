//! Derives the dependencies under read uncommitted: write-write edges between acknowledged transactions.
//!
//! A dirty read shows appends that may be rolled back. After a read of `[1 2]`, where the transaction that appended 2
//! timed out, a correct store may return `[1 3]`. So a read does not prove that a transaction committed, and the
//! longest read need not be the latest. Only the acknowledged appends in each read reveal an order.

use super::{builder::Builder, graph::Kind};
use crate::hash::HashSet;
use crate::{
    history::Outcome,
    transactions::{
        transaction::Workload,
        versions::{Key, Read, Versions, Write},
    },
};

/// Adds the edges. Returns false if a list was left out because its reads disagree on the acknowledged appends.
pub fn add(builder: &mut Builder, versions: &Versions<'_>) -> bool {
    // No read shows the order of two writes of a register, so the writes fit any order of the transactions.
    if versions.workload == Workload::RwRegister {
        return true;
    }
    let is_acknowledged = |write: &Write| versions.history.transactions[write.transaction].outcome == Outcome::Done;
    let mut is_complete = true;
    for key in &versions.keys {
        let Some(order) = order(key, is_acknowledged) else {
            is_complete = false;
            continue;
        };
        for pair in order.windows(2) {
            builder.add(Kind::WriteWrite, pair[0], pair[1]);
        }
        let Some(last) = order.last() else { continue };
        let shown: HashSet<_> = order.iter().collect();
        for unread in key.writes.iter().filter(|write| is_acknowledged(write) && !shown.contains(&write.place())) {
            builder.add(Kind::WriteWrite, *last, unread.place());
        }
    }
    is_complete
}

/// Returns the positions of the acknowledged appends that reads observed, in list order. Returns `None` if two reads
/// disagree on that order.
fn order(key: &Key<'_>, is_acknowledged: impl Fn(&Write) -> bool) -> Option<Vec<[usize; 2]>> {
    let mut order = Vec::new();
    for Read { elements, .. } in key.telling_reads() {
        let appends = elements.iter().filter_map(|element| key.write(element)).filter(&is_acknowledged);
        for (position, append) in appends.enumerate() {
            match order.get(position) {
                None => order.push(append.place()),
                Some(known) if *known == append.place() => {}
                Some(_) => return None,
            }
        }
    }
    Some(order)
}
