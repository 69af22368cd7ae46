//! Aggregates leader changes for logging. A node has thousands of shards, so one line per election would drown out
//! everything else.

use std::collections::BTreeMap;

use matrixkv_base::types::{ShardId, StoreId};
use matrixkv_core::store::StoreStatusDelta;

use crate::router::AddressBook;

/// Counts the leader changes since they were last logged.
#[derive(Default)]
pub(super) struct LeaderChanges {
    /// The last known leader of each shard that has a replica on this node.
    leaders: BTreeMap<ShardId, StoreId>,
    /// The number of shards that each store has taken over from another one.
    leaderships_gained: BTreeMap<StoreId, u64>,
}

impl LeaderChanges {
    /// Counts the shards in `change` whose leader has moved to a different store.
    pub fn record(&mut self, change: &StoreStatusDelta) {
        for shard in &change.removed_shards {
            self.leaders.remove(shard);
        }
        for route in &change.changed_routes {
            // A shard has no leader during an election.
            let Some(leader) = route.leader else { continue };
            let last = self.leaders.insert(route.shard.id, leader.store);
            if last.is_some_and(|last| last != leader.store) {
                *self.leaderships_gained.entry(leader.store).or_default() += 1;
            }
        }
    }

    /// Returns a summary of how many shards each store has taken over, and resets the counts. Returns `None` if no
    /// leader has changed since the last call.
    pub fn take_summary(&mut self, address_book: &AddressBook) -> Option<String> {
        let gained = std::mem::take(&mut self.leaderships_gained).into_iter();
        let gained: Vec<_> =
            gained.map(|(store, shards)| format!("{shards} on {}", address_book.name_of(store))).collect();
        (!gained.is_empty()).then(|| gained.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardRoute};

    use super::*;

    fn led_by(store: Option<u64>, shards: std::ops::Range<u64>) -> StoreStatusDelta {
        let leader = store.map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let shard = |id| Shard { id: ShardId(id), range: KeyRange::all(), epoch: Epoch::FIRST, peers: Vec::new() };
        let changed_routes = shards.map(|id| ShardRoute { shard: shard(id), leader, term: 1 }).collect();
        StoreStatusDelta { changed_routes, ..StoreStatusDelta::default() }
    }

    #[test]
    fn leader_changes_are_summarized_in_one_line() {
        let mut elections = LeaderChanges::default();
        let address_book = AddressBook::default();
        elections.record(&led_by(Some(1), 0..1000));
        assert_eq!(elections.take_summary(&address_book), None, "the first leader that this node hears of");
        elections.record(&led_by(None, 0..1000));
        elections.record(&led_by(Some(2), 0..600));
        elections.record(&led_by(Some(3), 600..999));
        elections.record(&led_by(Some(1), 999..1000));
        assert_eq!(elections.take_summary(&address_book).as_deref(), Some("600 on store-2, 399 on store-3"));
        assert_eq!(elections.take_summary(&address_book), None);
    }
}
