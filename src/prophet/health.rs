//! The cluster's health by heartbeats. Each question looks at all shards.

use std::time::Duration;

use super::{Prophet, operator::Kind};
use crate::{
    health::{Contact, Leader, Observed, ObservedStore, ShardCounts},
    types::{Peer, Shard, StoreId},
    wire::{Health, StoreInfo},
};

/// After this time without a heartbeat, and three heartbeats of a quiet shard, a shard counts as leaderless.
const LEADER_SILENCE: Duration = Duration::from_secs(60);

impl Prophet {
    /// The health of the cluster, if this member leads.
    pub fn survey(&self) -> Option<Health> {
        (self.group.leads() && self.meta().is_some()).then(|| self.health())
    }

    pub(super) fn health(&self) -> Health {
        let (meta, silent) = (self.meta().expect("checked by request"), self.group.status().silent);
        let stores = self.stores().into_iter().filter(|store| !store.state.is_gone());
        let members = meta.members().into_iter().filter(|member| member.voter).map(|member| {
            let silence = silent.iter().find(|(id, _)| *id == member.id);
            (member.name, silence.map_or(Contact::Answers, |(_, silence)| Contact::Silent(Some(*silence))))
        });
        let leader = if self.has_heard_enough() {
            let blocked = self.view.blocked.first_key_value().map(|(shard, why)| (*shard, why.clone()));
            Leader::Acts { repairs: self.view.operators.count(Kind::Repair), blocked }
        } else {
            Leader::Waits
        };
        let mut shards = ShardCounts::new(meta.settings().max_replicas);
        meta.shards().values().for_each(|shard| self.count(shard, &mut shards));
        let stores = stores.map(|info| (info.id, self.observe(info))).collect();
        let down_time = meta.settings().max_store_down_time;
        Observed { leader, stores, members: members.collect(), shards, down_time }.health()
    }

    fn observe(&self, info: StoreInfo) -> ObservedStore {
        let quarantined = self.view.stores.get(&info.id).map_or(0, |heard| heard.quarantined.len());
        let (contact, replicas) = (self.contact(info.id), self.view.load(info.id).replicas);
        ObservedStore { info, contact, replicas, quarantined }
    }

    fn count(&self, known: &Shard, shards: &mut ShardCounts) {
        let heartbeat = self.view.shards.get(&known.id);
        let shard = heartbeat.map_or(known, |heartbeat| &heartbeat.route.shard);
        let answers = |peer: &Peer| self.contact(peer.store) == Contact::Answers;
        let has_leader = match heartbeat {
            Some(heartbeat) => {
                // Only a leader sends heartbeats, and that of a quiet shard sends few.
                let heard = self.view.shards_heard.get(&known.id).copied().unwrap_or_default();
                let is_overdue = self.now.since(heard) > LEADER_SILENCE.max(self.shard_heartbeat_interval() * 24);
                heartbeat.route.leader.as_ref().is_some_and(answers) && !is_overdue
            }
            // A new leader of Prophet lacks the heartbeats of some shards.
            None => self.now.since(self.view.since) <= self.patience(),
        };
        shards.add(shard, has_leader, |peer| answers(peer) && !self.view.is_quarantined(known.id, peer));
    }

    /// A new leader of Prophet waits for a store as if it had just been heard.
    pub(super) fn contact(&self, store: StoreId) -> Contact {
        let silence = self.view.silence(store, self.now);
        let known = self.meta().and_then(|meta| meta.stores().get(&store));
        let is_silent = known.is_none_or(|known| silence > known.silence_max());
        if is_silent { Contact::Silent(Some(silence)) } else { Contact::Answers }
    }
}
