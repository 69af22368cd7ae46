//! Invariants of a store, checked after each turn: the state that several files change together. An assertion that
//! fails ends the node. Its next start reads everything from disk.

use super::{
    Store,
    lifecycle::replica::{Replica, State},
};
use crate::types::{Shard, ShardId};

impl Store {
    /// `turned` are the shards whose groups had output.
    pub(super) fn assert_invariants(&self, turned: &[ShardId]) {
        self.assert_reservations();
        turned.iter().for_each(|shard| self.assert_keys(*shard));
        if cfg!(debug_assertions) {
            turned.iter().for_each(|shard| self.assert_requests(*shard));
        }
    }

    /// Keys are reserved for a snapshot that arrives, or whose installation is not done.
    fn assert_reservations(&self) {
        for shard in self.keys.reserved() {
            let is_installing = match self.replicas.get(shard) {
                Some(Replica::Installing(..)) => true,
                Some(Replica::Quarantined(quarantined)) => quarantined.stage.is_some(),
                _ => false,
            };
            assert!(
                is_installing || self.features.receiving.has(shard),
                "{shard}: keys are reserved without a snapshot"
            );
        }
    }

    /// A replica holds the keys of its descriptor.
    fn assert_keys(&self, shard: ShardId) {
        let Some(Shard { range, .. }) = self.replicas.descriptor(shard) else { return };
        assert!(!self.replicas.is(shard, State::AwaitingSnapshot), "{shard} got data without an installation");
        assert_eq!(self.keys.held_by(shard), Some(range), "{shard} holds other keys than its own");
    }

    /// A request that waits here has its proposal or read in the group.
    fn assert_requests(&self, shard: ShardId) {
        let here = self.waiting.count_of(shard);
        let in_group = self.replicas.group(shard).map_or(0, |group| group.unanswered());
        assert!(here <= in_group, "{shard}: {here} requests wait for {in_group} results");
    }
}
