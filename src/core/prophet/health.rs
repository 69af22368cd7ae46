//! Prophet's part of a diagnosis, and the cluster's health by heartbeats alone, which nodes of older builds ask for.
//! Each question looks at all shards.

use std::time::Duration;

use super::{
    Prophet,
    checker::{Verdict, replicas},
    operator::Kind,
};
use crate::{
    health::{Contact, Leader, Observed, ObservedStore, ShardCounts},
    types::{Peer, PeerRole, Shard, ShardId, StoreId},
    wire::{Health, Oversight, StoreInfo, StoreState},
};

/// After this time without a heartbeat, and three heartbeats of a quiet shard, a shard counts as leaderless.
const LEADER_SILENCE: Duration = Duration::from_secs(60);

impl Prophet {
    /// The health of the cluster, if this member leads.
    pub fn survey(&self) -> Option<Health> {
        (self.leader.is_held() && self.meta().is_some()).then(|| self.health())
    }

    pub(super) fn oversight(&self) -> Oversight {
        let meta = self.meta().expect("checked by request");
        Oversight {
            routes: self.routes(),
            stores: self.stores(),
            members: meta.members(),
            silent_members: self.group.status().silent,
            settings: meta.settings().clone(),
            repairs: self.has_heard_enough().then(|| self.leader.view().operators.count(Kind::Repair)),
            blocked: self.beyond_repair(),
        }
    }

    /// The first shard whose repair needs an administrator. A shard that waits for its turn, for a snapshot or for
    /// the first heartbeat of a store is repaired by itself.
    fn beyond_repair(&self) -> Option<(ShardId, String)> {
        let cluster = self.look()?;
        let takes_replicas =
            |store: &&StoreInfo| store.state == StoreState::Up && self.contact(store.id) == Contact::Answers;
        let takers: Vec<StoreId> = cluster.stores.values().filter(takes_replicas).map(|store| store.id).collect();
        self.leader.view().blocked.keys().filter_map(|shard| self.leader.view().shards.get(shard)).find_map(
            |heartbeat| {
                let shard = &heartbeat.route.shard;
                let has_learner = shard.peers.iter().any(|peer| peer.role == PeerRole::Learner);
                // A surplus voter goes when the others have caught up, and needs no place either.
                let has_surplus = shard.voters().count() > cluster.settings.max_replicas;
                let takes_it =
                    |store: &StoreId| shard.peer_on(*store).is_none() && cluster.has_space_for(shard, *store);
                let has_place = has_learner || has_surplus || takers.iter().any(takes_it);
                if has_place && cluster.settings.repair_limit > 0 {
                    return None;
                }
                let Verdict::Blocked(why) = replicas::check(&cluster, heartbeat) else { return None };
                Some((shard.id, why))
            },
        )
    }

    fn health(&self) -> Health {
        let (meta, silent) = (self.meta().expect("checked by request"), self.group.status().silent);
        let stores = self.stores().into_iter().filter(|store| !store.state.is_gone());
        let members = meta.members().into_iter().filter(|member| member.voter).map(|member| {
            let silence = silent.iter().find(|(id, _)| *id == member.id);
            (member.name, silence.map_or(Contact::Answers, |(_, silence)| Contact::Silent(Some(*silence))))
        });
        let leader = if self.has_heard_enough() {
            Leader::Acts { repairs: self.leader.view().operators.count(Kind::Repair), blocked: self.beyond_repair() }
        } else {
            Leader::Waits
        };
        let mut shards = ShardCounts::new(meta.settings().max_replicas);
        meta.shards().values().for_each(|shard| self.count(shard, &mut shards));
        let stores = stores.map(|info| (info.id, self.observe(info))).collect();
        let down_time = meta.settings().down_time();
        Observed { leader, stores, members: members.collect(), shards, down_time }.health()
    }

    fn observe(&self, info: StoreInfo) -> ObservedStore {
        let quarantined = self.leader.view().stores.get(&info.id).map_or(0, |heard| heard.quarantined.len());
        let (contact, replicas) = (self.contact(info.id), self.leader.view().load(info.id).replicas);
        ObservedStore { info, contact, replicas, quarantined }
    }

    fn count(&self, known: &Shard, shards: &mut ShardCounts) {
        let heartbeat = self.leader.view().shards.get(&known.id);
        let shard = heartbeat.map_or(known, |heartbeat| &heartbeat.route.shard);
        let answers = |peer: &Peer| self.contact(peer.store) == Contact::Answers;
        let has_leader = match heartbeat {
            Some(heartbeat) => {
                // Only a leader sends heartbeats, and that of a quiet shard sends few.
                let heard = self.leader.view().shards_heard.get(&known.id).copied().unwrap_or_default();
                let is_overdue = self.now.since(heard) > LEADER_SILENCE.max(self.shard_heartbeat_interval() * 24);
                heartbeat.route.leader.as_ref().is_some_and(answers) && !is_overdue
            }
            // A new leader of Prophet lacks the heartbeats of some shards.
            None => self.now.since(self.leader.view().since) <= self.patience(),
        };
        let follows =
            |peer: &Peer| !has_leader || heartbeat.is_none_or(|heard| heard.caught_up.contains(&peer.replica));
        let serves = |peer: &Peer| answers(peer) && !self.leader.view().is_quarantined(known.id, peer);
        shards.add_with_laggards(shard, has_leader, serves, follows);
    }

    /// A new leader of Prophet waits for a store as if it had just been heard.
    pub(super) fn contact(&self, store: StoreId) -> Contact {
        let silence = self.leader.view().silence(store, self.now);
        let known = self.meta().and_then(|meta| meta.stores().get(&store));
        let is_silent = known.is_none_or(|known| silence > known.silence_max());
        if is_silent { Contact::Silent(Some(silence)) } else { Contact::Answers }
    }
}
