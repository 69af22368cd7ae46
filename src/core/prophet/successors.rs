//! A node that has lost its data folder returns as a new store, under the name and at the address of its old one. The
//! old store is Down at once, so that its replicas are rebuilt, and is removed when it is empty.
//!
//! It is not given up: its folder may only have been missing, and a shard that has no majority without it waits for it.
//!
//! A drain is meant for the node, whose disk may be failing. So the successor of a drained store is drained too.

use std::collections::BTreeMap;

use super::{Command, HeardStore, Prophet, Waiting};
use crate::{
    health::Contact,
    planted,
    probe::probe,
    types::StoreId,
    wire::{StoreInfo, StoreState},
};

impl Prophet {
    /// The stores in whose place another one runs, each with that one.
    pub(super) fn successors(&self) -> BTreeMap<StoreId, StoreId> {
        let in_use = || self.meta().into_iter().flat_map(|meta| meta.stores().values()).filter(|s| !s.state.is_gone());
        let mut latest: BTreeMap<_, &HeardStore> = BTreeMap::new();
        for heard in in_use().filter_map(|store| self.leader.view().stores.get(&store.id)) {
            let known = latest.entry(heard.info.seat()).or_insert(heard);
            *known = if known.at < heard.at { heard } else { known };
        }
        let successor = |old: &StoreInfo| {
            let new = latest.get(&old.seat()).filter(|new| new.info.id != old.id)?;
            // Two nodes that run with the same configuration both go on sending heartbeats.
            let has_ended = self.leader.view().stores.get(&old.id).is_none_or(|old| old.at < new.first_at);
            // An earlier folder may return, but its last heartbeat may also be all that is left of it.
            let is_missed =
                self.contact(old.id) != Contact::Answers && self.leader.view().is_alive(new.info.id, self.now);
            (has_ended && new.info.id > old.id || is_missed).then_some((old.id, new.info.id))
        };
        in_use().filter_map(successor).collect()
    }

    /// The state with which `new` is registered. `None` while a drain of its predecessor may be in the log and not
    /// applied. The state is part of the registration, so no replica comes to the store before it.
    pub(super) fn first_state(&self, new: &StoreInfo) -> Option<StoreState> {
        let stores = self.meta()?.stores().values();
        let earlier = stores.filter(|old| !old.state.is_gone() && old.seat() == new.seat());
        let successors = self.successors();
        // The administrator's last word was for the store that ran last.
        let Some(old) = earlier.max_by_key(|old| (!successors.contains_key(&old.id), old.id)) else {
            return Some(StoreState::Up);
        };
        if !self.group.has_applied_own_term() || self.waiting.values().any(|other| matches!(other, Waiting::Admin(_))) {
            return None;
        }
        let is_drained = old.state == StoreState::Draining;
        planted!(RefillEndsDrain, let is_drained = false);
        Some(if is_drained { StoreState::Draining } else { StoreState::Up })
    }

    /// Declares `old` Down, and removes it once it is empty.
    pub(super) fn retire(&mut self, old: StoreId, new: StoreId) {
        let Some(meta) = self.meta() else { return };
        let may_go = || {
            self.contact(old) != Contact::Answers
                && self.leader.get().search().is_none()
                && self.check_store_removal(old).is_ok()
        };
        let state = match meta.stores()[&old].state {
            StoreState::Up => StoreState::Down,
            _ if may_go() => StoreState::Removed,
            _ => return,
        };
        if self.propose(Waiting::NoRequest, &Command::SetStoreState { store: old, state }) {
            probe!(
                Founding,
                state == StoreState::Removed,
                "a store is removed whose node came back with an empty folder"
            );
            self.patrol_soon();
            self.decide(format!("{} is {}: {new} runs in its place", self.name_of(old), state.name()));
        }
    }
}
