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

    /// Calls `find_move` on each store until one yields a move, skipping stores on which earlier scheduling rounds
    /// found nothing to move. `stores` pairs each store with its replica count. The replicas of a store that yields no
    /// move count towards `SCANNED_REPLICAS_PER_ROUND_MAX`, at which the round's search stops.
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
