//! Metadata invariants, which simulations check after each command. A member serves from memory, so without these
//! checks a wrong row or a missing id would surface only after a restart and an election.

use super::{Command, MetaMachine};
use crate::{
    invariant::invariant,
    migrate,
    types::Role,
    wire::{StoreInfo, StoreState},
};

/// A copy of the metadata taken before a command, for checking invariants afterwards.
pub(super) struct MetadataBeforeCommand {
    machine: MetaMachine,
    command_sets_store_state: bool,
}

impl MetadataBeforeCommand {
    pub fn new(machine: &MetaMachine, command: &Command) -> MetadataBeforeCommand {
        MetadataBeforeCommand {
            machine: machine.clone(),
            command_sets_store_state: matches!(command, Command::SetStoreState { .. }),
        }
    }

    /// Checks the invariants of Prophet's metadata by comparing its state before a command (`self`) with its state
    /// after that command (`new`).
    pub fn check_invariants(&self, new: &MetaMachine) {
        let old = &self.machine;
        new.verify_checksum();
        invariant!(old.header.next_id <= new.header.next_id, "Prophet's id counter decreased");
        invariant!(old.header.version <= new.header.version, "the cluster version decreased");
        let has_admin = new.users.iter().any(|user| user.role == Role::Admin);
        invariant!(has_admin || new.users.is_empty(), "no user is an administrator");
        for id in old.removed_members.keys() {
            invariant!(
                new.removed_members.contains_key(id) && !new.members.contains_key(id),
                "removed member {id} reappeared"
            );
        }
        for id in old.dropped_shards.keys() {
            invariant!(new.dropped_shards.contains_key(id) && !new.shards.contains_key(id), "merged {id} reappeared");
        }
        for (id, shard) in &new.shards {
            let is_older = old.shards.get(id).is_some_and(|known| shard.epoch.is_older_than(known.epoch));
            invariant!(!is_older, "the epoch in Prophet's descriptor of {id} decreased");
        }
        for store in old.stores.values() {
            self.check_store_transition(store, new);
        }
        let is_same_policy = old.users == new.users && old.header.settings == new.header.settings;
        invariant!(
            is_same_policy || self.has_new_policy_version(new),
            "users or settings changed without advancing the id counter"
        );
    }

    /// Whether the command advanced the policy version, which orders the changes of users, settings and drains. Always
    /// true at cluster versions that have no policy version. See [`MetaMachine::bump_policy_version`].
    fn has_new_policy_version(&self, new: &MetaMachine) -> bool {
        self.machine.header.next_id < new.header.next_id || !migrate::policy_changes_allocate_ids(new.header.version)
    }

    fn check_store_transition(&self, old: &StoreInfo, new: &MetaMachine) {
        let id = old.id;
        let store = new.stores.get(&id).filter(|store| store.node == old.node);
        invariant!(store.is_some(), "{id} disappeared or changed its data directory");
        let Some(state) = store.map(|store| store.state).filter(|state| *state != old.state) else { return };
        invariant!(self.command_sets_store_state, "{id} became {state:?} without a SetStoreState command");
        invariant!(
            !old.state.is_lost_or_removed() || state == StoreState::Removed,
            "{id} was lost or removed, but became {state:?}"
        );
        let is_drain = [old.state, state].contains(&StoreState::Draining);
        invariant!(
            !is_drain || self.has_new_policy_version(new),
            "the drain of {id} changed without advancing the id counter"
        );
    }
}
