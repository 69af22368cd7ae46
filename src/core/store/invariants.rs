//! Checks the state that several files change together, after each turn. An `assert!` that fails ends the node, whose
//! next start reads everything from disk. Only simulations evaluate the recounts.

use super::{
    Store,
    feature::context,
    lifecycle::replica::{Replica, State},
};
use crate::{
    invariant::{self, invariant},
    types::{Shard, ShardId},
};

/// Ticks between two recounts. A wrong count stays wrong, and a recount in each turn would slow the seeds down.
const RECOUNT_TICKS: u64 = 4;

impl Store {
    /// `turned` are the shards whose groups had output.
    pub(super) fn assert_invariants(&self, turned: &[ShardId]) {
        self.assert_reservations();
        turned.iter().for_each(|shard| self.assert_keys(*shard));
        if invariant::is_checked() {
            turned.iter().for_each(|shard| self.assert_requests(*shard));
        }
    }

    /// Before a tick: counters and indexes agree with the collections that they describe.
    pub(super) fn check_counts(&mut self) {
        if !invariant::is_checked() || !self.peers.ticks.is_multiple_of(RECOUNT_TICKS) {
            return;
        }
        self.features.check(&context!(self));
        let aside = self.features.locks.requests().chain(self.features.cuts.paused_writes());
        self.waiting.check(aside.chain(self.throttle.writes()).collect());
        for shard in self.tokens.shards().chain(self.waiting.in_groups().map(|request| request.shard)) {
            invariant!(self.replicas.group(shard).is_some(), "{shard}: a result is awaited from a group that is gone");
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
        invariant!(here <= in_group, "{shard}: {here} requests wait for {in_group} results");
    }
}
