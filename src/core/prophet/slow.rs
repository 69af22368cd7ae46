//! Connects [slow-store detection](super::conditions) to Prophet, so that leaders move off a slow store and stay away
//! from it.

use std::time::Duration;

use super::{Prophet, cluster::Handicap, conditions::Placement};
use crate::{
    planted,
    probe::probe,
    wire::{Condition, ProphetReply, StoreState},
};

/// Minimum interval between attempts to transfer Prophet's own leadership.
const HAND_OVER_EVERY: Duration = Duration::from_secs(10);

impl Prophet {
    /// Records a store's latency report, and responds with all stores that are marked slow.
    pub(super) fn hear_condition(&mut self, condition: Option<Condition>) -> ProphetReply {
        let is_known = |own: &Condition| self.meta().is_some_and(|meta| meta.stores().contains_key(&own.store));
        planted!(IgnoreSlowStores, let condition = None);
        if let Some(condition) = condition.filter(is_known) {
            self.leader.view_mut().conditions.hear(condition, self.now);
        }
        ProphetReply::SlowStores(self.leader.view().conditions.verdicts(self.now))
    }

    /// Re-evaluates which stores are slow, and transfers Prophet's own leadership if this node should not lead.
    pub(super) fn judge_conditions(&mut self) {
        let Some(cluster) = self.look() else { return };
        let settings = &cluster.settings;
        let has_preference = !settings.prefer_leaders.is_empty();
        // If no preferred store is fit to lead, the other stores lead, and network latency must count for them again.
        let is_preference_met =
            has_preference && cluster.usable().any(|store| cluster.handicap(store) == Handicap::None);
        let mut stores = Vec::new();
        // Include all Up stores, not just live ones: a new leader gets latency reports long before heartbeats.
        for info in cluster.stores.values().filter(|info| info.state == StoreState::Up) {
            let placement = if settings.avoid_leaders.contains(&info.name) {
                Placement::Avoided
            } else if is_preference_met || has_preference && settings.prefers(&info.labels) {
                Placement::ByPreference
            } else {
                Placement::Free
            };
            stores.push((info.id, placement));
        }
        for (store, verdict) in self.leader.view_mut().conditions.judge(&stores, self.now) {
            probe!(Prophet, verdict.is_some(), "Prophet finds a slow store");
            let name = self.name_of(store);
            self.decide(match verdict {
                Some(slow) => format!("leaders leave {name}, which has a {slow}"),
                None => format!("{name} no longer counts as slow"),
            });
        }
        self.leave_unfit_node();
    }

    fn leave_unfit_node(&mut self) {
        let Some((cluster, meta)) = self.look().zip(self.meta()) else { return };
        let handicap = |replica| {
            let store = meta.store_of(meta.member(replica)?.node)?.id;
            Some((cluster.handicap(store), cluster.view.conditions.is_suspect(store), replica))
        };
        let own = handicap(self.group.replica()).filter(|(own, ..)| matches!(own, Handicap::Slow | Handicap::Avoided));
        // Wait after an election: the previous leader may have stepped down to be removed, and must not get the
        // leadership back first.
        let due = self.leader.view().conditions.next_hand_over.max(self.leader.view().since + HAND_OVER_EVERY / 2);
        planted!(HandBackAtOnce, let due = self.leader.view().conditions.next_hand_over);
        let Some((own, ..)) = own.filter(|_| self.now >= due) else { return };
        let (voters, fit) = (self.group.voters(), self.group.status().caught_up);
        let best = fit.into_iter().filter(|replica| voters.contains(replica)).filter_map(handicap).min();
        if let Some((_, _, successor)) = best.filter(|(other, ..)| *other < own && cluster.settings.leader_limit > 0) {
            probe!(Prophet, "Prophet's leader leaves a node that should not lead");
            self.leader.view_mut().conditions.next_hand_over = self.now + HAND_OVER_EVERY;
            self.group.transfer(successor);
        }
    }
}
