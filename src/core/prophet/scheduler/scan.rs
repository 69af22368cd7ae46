//! Bounds the work of a scheduler's search for a source store. In a large cluster, a scheduler could otherwise scan all
//! shards in every round without finding a move. Each round therefore scans a limited number of replicas, and the next
//! round continues with the remaining stores.

use std::collections::BTreeSet;

use crate::types::StoreId;

/// Maximum number of replicas that a scheduler scans per round without finding a move. Amounts to a few milliseconds of
/// work.
const SCANNED_REPLICAS_PER_ROUND_MAX: u64 = 20_000;

/// A scheduler's progress in scanning the stores, kept across rounds.
#[derive(Clone, Debug, Default)]
pub struct StoreScanProgress {
    /// The stores on which earlier scheduling rounds found nothing to move.
    stores_with_nothing_to_move: BTreeSet<StoreId>,
    scanned_replicas: u64,
}

impl StoreScanProgress {
    /// Starts a new scheduling round by resetting the count of scanned replicas, which is limited per round.
    pub fn begin_round(&mut self) {
        self.scanned_replicas = 0;
    }

    /// Calls `find_move` on each store that earlier scheduling rounds have not ruled out, and returns the first result.
    /// Each store comes with its replica count. If the store yields no move, that count is charged to this round's
    /// limit on scanned replicas.
    pub fn find_first_move<T>(
        &mut self,
        stores: impl Iterator<Item = (StoreId, u64)>,
        find_move: impl Fn(StoreId) -> Option<T>,
    ) -> Option<T> {
        let mut exhausted = BTreeSet::new();
        for (store, replicas) in stores {
            if self.stores_with_nothing_to_move.contains(&store) {
                continue;
            }
            if self.scanned_replicas >= SCANNED_REPLICAS_PER_ROUND_MAX {
                self.stores_with_nothing_to_move.append(&mut exhausted);
                return None;
            }
            let found = find_move(store);
            if found.is_some() {
                return found;
            }
            self.scanned_replicas += replicas;
            exhausted.insert(store);
        }
        self.stores_with_nothing_to_move.clear();
        None
    }
}
