//! Changes to the cluster settings, and the timeouts derived from them.
//!
//! Stores derive their heartbeat interval from the down-time settings, and learn of a shorter down-time only in the
//! response to their next heartbeat. Each heartbeat therefore announces the interval until the next one. A store is
//! marked Down only after missing several heartbeats at its announced interval, however short the down-time has become.
//!
//! Invariant: when a down-time is shortened, the leader knows the last announced interval of every store. Intervals are
//! replicated when they change, and a leader that lacks a heartbeat from some store refuses to shorten a down-time.

use std::time::Duration;

use super::{Command, MetaMachine, PendingRequest, Prophet, ReplyTicket};
use crate::{
    config::HEARTBEATS_PER_DOWN_TIME_MIN,
    types::StoreId,
    wire::{ProphetReply, StoreInfo, StoreState},
};

impl Prophet {
    /// Changes one cluster setting. Returns `None` if the response is deferred until the proposal completes.
    pub(super) fn set_setting(&mut self, ticket: ReplyTicket, key: String, value: String) -> Option<ProphetReply> {
        if self.cluster_metadata()?.uses_config_file_settings() {
            return Some(ProphetReply::RetryLater("Prophet's members have not shared their settings yet".into()));
        }
        let settings = self.cluster_metadata()?.settings();
        let mut changed = settings.clone();
        let proposed = match changed.set(&key, &value).and_then(|()| settings.normalize_for_proposal(&key, &value)) {
            Ok(proposed) => proposed,
            Err(error) => return Some(ProphetReply::Refused(error.to_string())),
        };
        let is_shorter = changed.max_store_down_time < settings.max_store_down_time;
        if let Some(store) = self.store_awaiting_first_heartbeat().filter(|_| is_shorter) {
            let reason = format!("Prophet's leader is new and waits for a heartbeat of {store}");
            return Some(ProphetReply::RetryLater(reason));
        }
        self.record_decision(format!("setting {key} to {value}: an administrator asked for it"));
        self.propose_for_admin(ticket, &Command::SetSetting { key, value: proposed })
    }

    /// Proposes this leader's own settings as the settings of the whole cluster, if the members still use those of
    /// their configuration files. That is the case after a migration from data format 6, which did not store cluster
    /// settings.
    pub(super) fn replicate_migrated_settings(&mut self) {
        let Some(meta) = self.cluster_metadata().filter(|meta| meta.uses_config_file_settings()) else { return };
        self.propose(
            PendingRequest::InternalProposal,
            &Command::InitializeSharedSettings(Box::new(meta.settings().clone())),
        );
    }

    /// Returns a store that may be alive but has not sent this new leader a heartbeat yet, if any.
    fn store_awaiting_first_heartbeat(&self) -> Option<StoreId> {
        let meta = self
            .cluster_metadata()
            .filter(|_| self.now.since(self.leader_state.view().leader_since) <= self.leader_warmup_timeout())?;
        let mut used =
            meta.stores().values().filter(|store| store.state != StoreState::Down && !store.state.is_lost_or_removed());
        used.find(|store| !self.leader_state.view().stores.contains_key(&store.id)).map(|store| store.id)
    }

    /// Returns how long the store may go without a heartbeat before it is marked Down.
    pub(super) fn store_down_timeout(&self, meta: &MetaMachine, store: &StoreInfo) -> Duration {
        let announced_interval = self
            .leader_state
            .view()
            .stores
            .get(&store.id)
            .map_or(store.heartbeat_interval(), |report| report.info.heartbeat_interval());
        meta.settings().max_store_down_time.max(announced_interval.saturating_mul(HEARTBEATS_PER_DOWN_TIME_MIN))
    }

    /// Returns the maximum time that a newly elected Prophet leader waits for the first heartbeats of the stores and
    /// shards.
    pub(super) fn leader_warmup_timeout(&self) -> Duration {
        self.store_heartbeat_interval().max(self.shard_heartbeat_interval()) * 3
    }

    /// Returns the effective store heartbeat interval, assuming that stores are configured like this member.
    pub(super) fn store_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval(self.config.store_heartbeat_interval)
    }

    /// Returns the effective shard heartbeat interval, assuming that stores are configured like this member.
    pub(super) fn shard_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval(self.config.shard_heartbeat_interval)
    }

    fn heartbeat_interval(&self, configured: Duration) -> Duration {
        self.cluster_metadata().map_or(configured, |meta| meta.settings().heartbeat_interval(configured))
    }
}
