//! The settings of the cluster, and how administrators change them.
//!
//! Stores derive their heartbeat interval from the down-times, and learn of a shorter one with the answer to their next
//! heartbeat. So each heartbeat says when the next one follows. A store is Down only after it missed several heartbeats
//! that it had promised, however short the down-time has become.
//!
//! Invariant: while a down-time gets shorter, the leader knows the last promise of every store. Promises are replicated
//! when they change, and a leader that has not heard from every store refuses to shorten a down-time.

use std::time::Duration;

use super::{Command, MetaMachine, Prophet, Ticket, Waiting};
use crate::{
    config::HEARTBEATS_IN_DOWN_TIME,
    planted,
    types::StoreId,
    wire::{ProphetReply, StoreInfo, StoreState},
};

impl Prophet {
    /// `None` if the answer follows when the change is decided.
    pub(super) fn set_setting(&mut self, ticket: Ticket, key: String, value: String) -> Option<ProphetReply> {
        if self.meta()?.has_own_settings() {
            return Some(ProphetReply::Later("Prophet's members have not shared their settings yet".into()));
        }
        let settings = self.meta()?.settings();
        let mut changed = settings.clone();
        let proposed = match changed.set(&key, &value).and_then(|()| settings.proposed_text(&key, &value)) {
            Ok(proposed) => proposed,
            Err(why) => return Some(ProphetReply::Refused(why)),
        };
        let is_shorter = changed.max_store_down_time < settings.max_store_down_time;
        if let Some(store) = self.unheard_store().filter(|_| is_shorter) {
            let why = format!("Prophet's leader is new and waits for a heartbeat of {store}");
            return Some(ProphetReply::Later(why));
        }
        self.decide(format!("{key} is to be {value}: an administrator asked for it"));
        self.propose_for_admin(ticket, &Command::SetSetting { key, value: proposed })
    }

    /// After a migration from data format 6, the settings of the first leader become those of the cluster.
    pub(super) fn share_settings(&mut self) {
        let Some(meta) = self.meta().filter(|meta| meta.has_own_settings()) else { return };
        self.propose(Waiting::NoRequest, &Command::ShareSettings(Box::new(meta.settings().clone())));
    }

    /// A store that may be alive although this leader has not heard from it yet.
    fn unheard_store(&self) -> Option<StoreId> {
        let meta = self.meta().filter(|_| self.now.since(self.leader.view().since) <= self.patience())?;
        let mut used = meta.stores().values().filter(|store| store.state != StoreState::Down && !store.state.is_gone());
        used.find(|store| !self.leader.view().stores.contains_key(&store.id)).map(|store| store.id)
    }

    /// The silence after which the store is Down.
    pub(super) fn store_down_time(&self, meta: &MetaMachine, store: &StoreInfo) -> Duration {
        let promised =
            self.leader.view().stores.get(&store.id).map_or(store.heartbeat(), |heard| heard.info.heartbeat());
        planted!(IgnorePromise, let promised = self.store_heartbeat_interval());
        meta.settings().max_store_down_time.max(promised.saturating_mul(HEARTBEATS_IN_DOWN_TIME))
    }

    /// The longest time that a new leader waits for heartbeats.
    pub(super) fn patience(&self) -> Duration {
        self.store_heartbeat_interval().max(self.shard_heartbeat_interval()) * 3
    }

    /// The interval between heartbeats of a store that is configured like this member.
    pub(super) fn store_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval(self.config.store_heartbeat)
    }

    /// The interval between heartbeats of a shard, likewise.
    pub(super) fn shard_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval(self.config.shard_heartbeat)
    }

    fn heartbeat_interval(&self, configured: Duration) -> Duration {
        self.meta().map_or(configured, |meta| meta.settings().heartbeat(configured))
    }
}
