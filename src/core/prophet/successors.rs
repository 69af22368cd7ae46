//! Handles stores that are replaced by a successor. A node that has lost its data directory returns as a new store,
//! with the name and address of its old one. The old store is marked Down immediately, so that its replicas are
//! rebuilt, and is removed once it is empty.
//!
//! The old store is not declared lost, because its data directory may only be missing temporarily. A shard that has no
//! quorum without that store waits for it.
//!
//! A drain is aimed at the node, whose disk may be failing, so the successor of a draining store is drained too.

use std::collections::BTreeMap;

use super::{Command, PendingRequest, Prophet, StoreHeartbeatState};
use crate::{
    health::NodeResponsiveness,
    planted,
    probe::probe,
    types::StoreId,
    wire::{StoreInfo, StoreState},
};

impl Prophet {
    /// Maps each store whose node has restarted with another data directory to the store that the node now runs.
    pub(super) fn successors_by_replaced_store(&self) -> BTreeMap<StoreId, StoreId> {
        let in_use = || {
            self.cluster_metadata()
                .into_iter()
                .flat_map(|meta| meta.stores().values())
                .filter(|s| !s.state.is_lost_or_removed())
        };
        let mut latest: BTreeMap<_, &StoreHeartbeatState> = BTreeMap::new();
        for report in in_use().filter_map(|store| self.leader_state.view().stores.get(&store.id)) {
            let known = latest.entry(report.info.name_and_address()).or_insert(report);
            *known = if known.last_heartbeat_at < report.last_heartbeat_at { report } else { known };
        }
        let successor = |old: &StoreInfo| {
            let new = latest.get(&old.name_and_address()).filter(|new| new.info.id != old.id)?;
            // Require that the old store's heartbeats stopped before the new store's began. Otherwise these may be two
            // live nodes that were given the same name and address.
            let has_ended = self
                .leader_state
                .view()
                .stores
                .get(&old.id)
                .is_none_or(|old| old.last_heartbeat_at < new.first_heartbeat_at);
            // The store that replaces `old` normally has a higher id. It has a lower one if the node was restarted on a
            // data directory that it used before `old`. In that case wait until `old` has timed out, because the
            // heartbeat of `new` may just be a delayed one from that earlier use.
            let has_timed_out = self.store_responsiveness(old.id) != NodeResponsiveness::Responsive
                && self.leader_state.view().is_alive(new.info.id, self.now);
            (has_ended && new.info.id > old.id || has_timed_out).then_some((old.id, new.info.id))
        };
        in_use().filter_map(successor).collect()
    }

    /// Returns the state in which to register the store `new`: Draining if the same node's previous store is being
    /// drained, and Up otherwise. Returns `None` while a command to drain the previous store may be in the log but not
    /// applied yet. The state is set by the registration itself, so there is no moment at which a store that should be
    /// draining could receive a replica.
    pub(super) fn initial_store_state(&self, new: &StoreInfo) -> Option<StoreState> {
        let stores = self.cluster_metadata()?.stores().values();
        let earlier =
            stores.filter(|old| !old.state.is_lost_or_removed() && old.name_and_address() == new.name_and_address());
        let successors = self.successors_by_replaced_store();
        // If the node has had stores before, the new store inherits the draining state of the most recent one, since
        // the administrator's last `drain` or `undrain` applied to that store.
        let Some(old) = earlier.max_by_key(|old| (!successors.contains_key(&old.id), old.id)) else {
            return Some(StoreState::Up);
        };
        if !self.group.has_applied_own_term()
            || self.pending_requests.values().any(|other| matches!(other, PendingRequest::Admin(_)))
        {
            return None;
        }
        let is_drained = old.state == StoreState::Draining;
        planted!(ReplacementStoreEndsDrain, let is_drained = false);
        Some(if is_drained { StoreState::Draining } else { StoreState::Up })
    }

    /// Declares `old` Down, and removes it once it is empty.
    pub(super) fn retire_replaced_store(&mut self, old: StoreId, new: StoreId) {
        let Some(meta) = self.cluster_metadata() else { return };
        let may_remove = || {
            self.store_responsiveness(old) != NodeResponsiveness::Responsive
                && self.leader_state.get().recovery_round().is_none()
                && self.check_store_removal(old).is_ok()
        };
        let state = match meta.stores()[&old].state {
            StoreState::Up => StoreState::Down,
            _ if may_remove() => StoreState::Removed,
            _ => return,
        };
        if self.propose(PendingRequest::InternalProposal, &Command::SetStoreState { store: old, state }) {
            probe!(
                Bootstrap,
                state == StoreState::Removed,
                "a store is removed whose node came back with an empty folder"
            );
            self.patrol_soon();
            self.record_decision(format!("{} is {}: {new} runs in its place", self.store_name(old), state.name()));
        }
    }
}
