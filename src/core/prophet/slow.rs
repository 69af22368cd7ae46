//! Prophet's answers to the [conditions](super::conditions) of the stores, so that leaders leave a slow one and stay
//! away.

use std::time::Duration;

use super::{Prophet, cluster::Handicap};
use crate::{
    planted::{Bug, planted},
    probe::probe,
    wire::{Condition, ProphetReply, StoreState},
};

/// The pause between two tries to move Prophet's own leader.
const HAND_OVER_EVERY: Duration = Duration::from_secs(10);

impl Prophet {
    /// Takes the condition of a store, and answers with all verdicts.
    pub(super) fn hear_condition(&mut self, condition: Option<Condition>) -> ProphetReply {
        let is_known = |own: &Condition| self.meta().is_some_and(|meta| meta.stores().contains_key(&own.store));
        let condition = if planted(Bug::IgnoreSlowStores) { None } else { condition };
        if let Some(condition) = condition.filter(is_known) {
            self.view.conditions.hear(condition, self.now);
        }
        ProphetReply::SlowStores(self.view.conditions.verdicts(self.now))
    }

    /// Follows the reports with verdicts, and leaves a node that should not lead.
    pub(super) fn judge_conditions(&mut self) {
        let Some(cluster) = self.look() else { return };
        let has_preference = !cluster.settings.prefer_leaders.is_empty();
        let is_preferred = |store| has_preference && cluster.settings.prefers(&cluster.stores[&store].labels);
        // A new leader knows the conditions long before the heartbeats.
        let in_use = cluster.stores.values().filter(|info| info.state == StoreState::Up);
        let stores: Vec<_> = in_use.map(|info| (info.id, is_preferred(info.id))).collect();
        for (store, verdict) in self.view.conditions.judge(&stores, self.now) {
            probe!(verdict.is_some(), "Prophet finds a slow store");
            let name = self.name_of(store);
            self.decide(match verdict {
                Some(slow) => format!("leaders leave {name}, which has a {slow}"),
                None => format!("{name} is quick again, and may lead"),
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
        // The last leader may have handed over in order to be removed, and must not get the leadership back before.
        let due = self.view.conditions.next_hand_over.max(self.view.since + HAND_OVER_EVERY / 2);
        let due = if planted(Bug::HandBackAtOnce) { self.view.conditions.next_hand_over } else { due };
        let Some((own, ..)) = own.filter(|_| self.now >= due) else { return };
        let (voters, fit) = (self.group.voters(), self.group.status().caught_up);
        let best = fit.into_iter().filter(|replica| voters.contains(replica)).filter_map(handicap).min();
        if let Some((_, _, successor)) = best.filter(|(other, ..)| *other < own && cluster.settings.leader_limit > 0) {
            probe!("Prophet's leader leaves a node that should not lead");
            self.view.conditions.next_hand_over = self.now + HAND_OVER_EVERY;
            self.group.transfer(successor);
        }
    }
}
