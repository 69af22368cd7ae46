//! Connects [slow-store detection](super::slow_detector) to Prophet, so that leaders move off a slow store and stay
//! away from it.

use std::time::Duration;

use super::{Prophet, cluster::LeaderPenalty, slow_detector::LeaderPreference};
use crate::{
    planted,
    probe::probe,
    wire::{NodeSlownessReport, ProphetReply, StoreState},
};

/// Minimum interval between attempts to transfer Prophet's own leadership.
const LEADER_TRANSFER_INTERVAL: Duration = Duration::from_secs(10);

impl Prophet {
    /// Records a store's latency report, and responds with all stores that are marked slow.
    pub(super) fn handle_latency_report(&mut self, condition: Option<NodeSlownessReport>) -> ProphetReply {
        let is_known = |own: &NodeSlownessReport| {
            self.cluster_metadata().is_some_and(|meta| meta.stores().contains_key(&own.store))
        };
        planted!(IgnoreSlowStores, let condition = None);
        if let Some(condition) = condition.filter(is_known) {
            self.leader_state.view_mut().slow_detector.record_report(condition, self.now);
        }
        ProphetReply::SlowStores(self.leader_state.view().slow_detector.slow_stores(self.now))
    }

    /// Re-evaluates which stores are slow, and transfers Prophet's own leadership if this node should not lead.
    pub(super) fn update_slow_stores(&mut self) {
        let Some(cluster) = self.scheduling_view() else { return };
        let settings = &cluster.settings;
        let has_preference = !settings.prefer_leaders.is_empty();
        // While the setting `prefer-leaders` is in effect, no store is marked slow for long network round trips. It is
        // in effect only if some preferred store is fit to lead. Otherwise the non-preferred stores lead, so the normal
        // latency limit must apply to them.
        let is_preference_met =
            has_preference && cluster.usable_stores().any(|store| cluster.leader_penalty(store) == LeaderPenalty::None);
        let mut stores = Vec::new();
        // Include all stores in the state Up, even those that have not sent a heartbeat yet. A new Prophet leader
        // receives the stores' latency reports long before their heartbeats.
        for info in cluster.stores.values().filter(|info| info.state == StoreState::Up) {
            let preference = if settings.avoid_leaders.contains(&info.name) {
                LeaderPreference::Avoided
            } else if is_preference_met || has_preference && settings.is_preferred_for_leaders(&info.labels) {
                LeaderPreference::ExplicitlyConfigured
            } else {
                LeaderPreference::Neutral
            };
            stores.push((info.id, preference));
        }
        for (store, slow_mark) in self.leader_state.view_mut().slow_detector.evaluate(&stores, self.now) {
            probe!(Prophet, slow_mark.is_some(), "Prophet finds a slow store");
            let name = self.store_name(store);
            self.record_decision(match slow_mark {
                Some(slow) => format!("leaders leave {name}, which has a {slow}"),
                None => format!("{name} no longer counts as slow"),
            });
        }
        self.transfer_leadership_if_penalised();
    }

    /// Transfers Prophet's own leadership to a fitter member if this node is slow or listed in `avoid-leaders`.
    fn transfer_leadership_if_penalised(&mut self) {
        let Some((cluster, meta)) = self.scheduling_view().zip(self.cluster_metadata()) else { return };
        let penalty_of = |replica| {
            let store = meta.store_of(meta.member(replica)?.node)?.id;
            Some((cluster.leader_penalty(store), cluster.view.slow_detector.is_suspect(store), replica))
        };
        let own = penalty_of(self.group.replica())
            .filter(|(own, ..)| matches!(own, LeaderPenalty::Slow | LeaderPenalty::InAvoidLeadersList));
        // Do not transfer Prophet's leadership right after an election. The previous leader may have stepped down so
        // that it can be removed from the group, and must not get the leadership back before that removal.
        let earliest_transfer = self
            .leader_state
            .view()
            .slow_detector
            .next_prophet_transfer_at
            .max(self.leader_state.view().leader_since + LEADER_TRANSFER_INTERVAL / 2);
        planted!(TransferProphetLeaderAtOnce, let earliest_transfer = self.leader_state.view().slow_detector.next_prophet_transfer_at);
        let Some((own, ..)) = own.filter(|_| self.now >= earliest_transfer) else { return };
        let voters = self.group.voters();
        let fit = self.group.status().caught_up_replicas;
        let best = fit.into_iter().filter(|replica| voters.contains(replica)).filter_map(penalty_of).min();
        if let Some((_, _, successor)) = best.filter(|(other, ..)| *other < own && cluster.settings.leader_limit > 0) {
            probe!(Prophet, "Prophet's leader leaves a node that should not lead");
            self.leader_state.view_mut().slow_detector.next_prophet_transfer_at = self.now + LEADER_TRANSFER_INTERVAL;
            self.group.transfer_leadership(successor);
        }
    }
}
