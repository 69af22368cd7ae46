//! Decides whether a store may give up rows. The rule is one for all of them: a shard with a leader serves each key.
//! Neither the id of a shard nor its first key proves that, since a replica that has missed a split has the keys of
//! several shards.
//!
//! Invariants:
//! - a removed replica is told so only if some of its keys are served, and its store keeps the others as a remnant. A
//!   replica that would lose more by that stays whole until all are served
//!   (test `a_removed_replica_stays_until_its_keys_are_served`);
//! - a remnant loses only keys whose leader has reported after Prophet heard of that remnant, since a store that has
//!   just died counts as alive for some heartbeats (test `a_remnant_goes_as_far_as_leaders_report_its_keys`).

use super::{HeardStore, Prophet};
use crate::{
    planted,
    probe::probe,
    types::{Epoch, Instant, KeyRange, NodeToken, ReplicaId, Shard, StoreId},
    wire::{Leaderless, MembershipAsk, Removal, ServedKeys},
};

impl Prophet {
    /// The parts of `range` whose leaders live and have reported since that time, with rows that replace those of
    /// `epoch`.
    fn served_parts(&self, range: &KeyRange, epoch: Epoch, since: Instant) -> Vec<KeyRange> {
        let (Some(meta), view) = (self.meta(), self.leader.view()) else { return Vec::new() };
        let first = meta.shard_of(&range.start).filter(|first| first.range.start < range.start);
        let served = first.into_iter().chain(meta.beginning_in(range)).filter_map(|owner| {
            let route = &view.shards.get(&owner.id)?.route;
            let is_led = view.is_alive(route.leader?.store, self.now) && self.had_leader(owner.id, since);
            let is_served = is_led && route.shard.epoch.supersedes_rows_of(epoch) && !self.is_being_recovered(owner.id);
            route.shard.range.shared_with(range).filter(|_| is_served)
        });
        served.collect()
    }

    /// The keys that may go of the remnants in the last heartbeat of `store`.
    pub(super) fn served_keys(&self, store: StoreId) -> Vec<ServedKeys> {
        let Some(HeardStore { remnants, at, .. }) = self.leader.view().stores.get(&store) else { return Vec::new() };
        let mut served = Vec::new();
        for Leaderless { replica, shard, .. } in remnants {
            let parts = self.served_parts(&shard.range, shard.epoch, *at);
            served.extend(parts.into_iter().map(|range| ServedKeys { replica: *replica, range }));
        }
        served
    }

    /// Those of the asking replicas that a newer membership lacks, and that may go. Replicas of unknown shards are never
    /// removed.
    pub(super) fn removed(&self, node: NodeToken, asks: &[MembershipAsk]) -> Vec<Removal> {
        let store = self.meta().and_then(|meta| meta.store_of(node)).map(|store| store.id);
        let heard = store.and_then(|store| self.leader.view().stores.get(&store));
        let judge = |ask: &MembershipAsk| {
            let MembershipAsk { shard, replica, conf_ver } = *ask;
            let led = self.leader.view().shards.get(&shard).map(|heartbeat| &heartbeat.route.shard);
            if self.is_being_recovered(shard) {
                // The replica may have the data.
                return None;
            }
            let dropped = self.meta()?.dropped(shard);
            planted!(ForgetDropped, let dropped = None);
            if let Some(start) = dropped {
                probe!(Prophet, "a replica of a merged shard asks Prophet");
                let replica = if replica.is_none() { self.last_replica()? } else { replica };
                let may_go = self.may_go(replica, heard, &KeyRange::of_key(start));
                return may_go.then_some(Removal { shard, replica, epoch: Epoch::ENDED });
            }
            if replica.is_none() {
                return self.removed_all(store?, led?);
            }
            planted!(ObeyUnknown if led.is_none() && !self.meta()?.shards().contains_key(&shard), {
                return Some(Removal { shard, replica, epoch: Epoch { conf_ver: 1 << 40, version: 1 << 40 } });
            });
            let known = led.or_else(|| self.meta()?.shards().get(&shard))?;
            let is_removed = known.peer(replica).is_none()
                && known.epoch.conf_ver > conf_ver
                && self.may_go(replica, heard, &known.range);
            probe!(Prophet, is_removed, "a replica learns of its removal from Prophet");
            is_removed.then_some(Removal { shard, replica, epoch: known.epoch })
        };
        asks.iter().filter_map(judge).collect()
    }

    /// Whether a replica that is no member may be destroyed. Its keys are those that its store has reported in `heard`,
    /// or else at least `known`.
    fn may_go(&self, replica: ReplicaId, heard: Option<&HeardStore>, known: &KeyRange) -> bool {
        let reported = heard.and_then(|heard| heard.leaderless.iter().find(|own| own.replica == replica));
        // A remnant lacks the entries that were not applied, and a restore promises the writes in them.
        let needs_log = self.is_restoring() && self.meta().is_some_and(|meta| meta.is_fenced(replica));
        planted!(RestoreAbsorberFirst, let needs_log = false);
        let (range, epoch) = match reported {
            Some(own) => (&own.shard.range, own.shard.epoch),
            None if needs_log => return false,
            None => (known, Epoch::NONE),
        };
        planted!(RemoveUnprovenKeys, let range = known);
        let served = self.served_parts(range, epoch, Instant::default());
        if !needs_log {
            return !served.is_empty();
        }
        range.without(served).is_empty()
    }

    /// The store cannot read which replica of the shard it has. If the membership has none there, the replica is one of
    /// the earlier ones, and the last id that was given is higher than its own. If Prophet has not heard of a replica
    /// that was just added there, nothing is lost either: it can never serve, and will be replaced.
    fn removed_all(&self, store: StoreId, known: &Shard) -> Option<Removal> {
        let removal = Removal { shard: known.id, replica: self.last_replica()?, epoch: known.epoch };
        known.peer_on(store).is_none().then_some(removal)
    }

    /// The last id that was given.
    fn last_replica(&self) -> Option<ReplicaId> {
        self.leader.get().ids().start.checked_sub(1).map(ReplicaId)
    }
}
