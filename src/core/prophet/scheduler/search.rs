//! A scheduler looks for a store that can give something. In a large cluster it may look at all shards in vain, again
//! and again. So it looks at a limited number of them in a round, and the next round goes on with the other stores.

use std::collections::BTreeSet;

use crate::types::StoreId;

/// Replicas on the stores that a scheduler looks at in vain in one round: some milliseconds of work.
const IN_VAIN_MAX: u64 = 20_000;

/// How far a scheduler has come.
#[derive(Clone, Debug, Default)]
pub struct Search {
    /// Stores that earlier rounds have looked at in vain.
    passed: BTreeSet<StoreId>,
    in_vain: u64,
}

impl Search {
    /// Begins a round.
    pub fn begin(&mut self) {
        self.in_vain = 0;
    }

    /// The first result of `look` for one of `stores`, which come with the number of their replicas.
    pub fn find<T>(
        &mut self,
        stores: impl Iterator<Item = (StoreId, u64)>,
        look: impl Fn(StoreId) -> Option<T>,
    ) -> Option<T> {
        let mut passed = BTreeSet::new();
        for (store, replicas) in stores {
            if self.passed.contains(&store) {
                continue;
            }
            if self.in_vain >= IN_VAIN_MAX {
                self.passed.append(&mut passed);
                return None;
            }
            let found = look(store);
            if found.is_some() {
                return found;
            }
            self.in_vain += replicas;
            passed.insert(store);
        }
        self.passed.clear();
        None
    }
}
