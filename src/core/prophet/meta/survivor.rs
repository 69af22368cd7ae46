//! The metadata of a member that goes on alone, and the policy that nodes keep for that case.

use super::{MetaMachine, rows::MEMBER};
use crate::{
    engine::{Batch, EngineError},
    migrate,
    probe::probe,
    types::Layout,
    wire::{Knowledge, MemberInfo, Policy, StoreInfo, StoreState},
};

/// More ids than Prophet gives while a member is behind.
const IDS_SKIPPED: u64 = 1 << 32;

impl MetaMachine {
    /// The decisions of administrators.
    pub(in crate::prophet) fn policy(&self) -> Policy {
        let draining = self.stores.values().filter(|store| store.state == StoreState::Draining);
        Policy {
            stamp: self.head.next_id,
            users: self.users.clone(),
            settings: self.head.settings.clone(),
            draining: draining.map(|store| store.id).collect(),
        }
    }

    /// Gives the policy a new stamp.
    pub(super) fn policy_changed(&mut self) {
        if migrate::stamps_policy(self.version()) {
            self.take_id();
        }
    }

    /// The cluster by these metadata.
    pub(in crate::prophet) fn knowledge(&self) -> Knowledge {
        Knowledge {
            stores: self.stores.values().cloned().collect(),
            shards: self.shards.values().cloned().collect(),
            members: self.members(),
            version: self.version(),
            policy: migrate::stamps_policy(self.version()).then(|| self.policy()),
        }
    }

    /// Whether a member has ever gone on alone. Then a descriptor may be older than any number of moves.
    pub(in crate::prophet) fn may_have_forgotten(&self) -> bool {
        self.head.next_id >= IDS_SKIPPED
    }

    /// The other members are lost for good. They may have given ids that this one did not hear of.
    pub(in crate::prophet) fn lose_all_but(&mut self, own: &MemberInfo, batch: &mut Batch) -> Result<(), EngineError> {
        self.put(MEMBER, own.id.0, own, batch)?;
        self.members.insert(own.id, own.clone());
        let others: Vec<_> = self.members.keys().copied().filter(|id| *id != own.id).collect();
        for id in others {
            self.replace_member(id, batch)?;
        }
        self.head.next_id += IDS_SKIPPED;
        // Each recovery and each restore ends here. They are no commands, so no other check follows them.
        self.check_rows();
        Ok(())
    }

    /// Takes over all that the nodes know and this member has missed.
    pub(in crate::prophet) fn catch_up(&mut self, heard: Knowledge, batch: &mut Batch) -> Result<(), EngineError> {
        let mut known = self.knowledge();
        probe!(Recovery, heard.stamp() > known.stamp(), "a member of Prophet that goes on alone gets a newer policy");
        known.merge(heard);
        let Knowledge { stores, mut shards, version, policy, .. } = known;
        self.head.version = version;
        let is_draining = |store: &StoreInfo| match &policy {
            Some(policy) => policy.draining.contains(&store.id),
            None => store.state == StoreState::Draining,
        };
        for store in stores {
            probe!(
                Recovery,
                !self.stores.contains_key(&store.id),
                "a member of Prophet that goes on alone hears of a new store"
            );
            let state = match store.state {
                StoreState::Lost | StoreState::Removed => store.state,
                _ if is_draining(&store) => StoreState::Draining,
                StoreState::Down => StoreState::Down,
                StoreState::Up | StoreState::Draining => StoreState::Up,
            };
            self.put_store(StoreInfo { state, ..store }, batch)?;
        }
        // A route cache may still have a shard whose keys an earlier recovery has given to another one.
        let mut current: Vec<_> = Layout::new(&shards).shards.into_iter().map(|shard| shard.id).collect();
        current.sort_unstable();
        shards.retain(|shard| current.binary_search(&shard.id).is_ok());
        probe!(Recovery, shards.len() > self.shards.len(), "a member of Prophet that goes on alone hears of a split");
        self.put_shards(shards, batch)?;
        if let Some(Policy { stamp, users, settings, .. }) = policy {
            self.set_users(users, batch)?;
            self.head.settings = settings;
            self.head.next_id = self.head.next_id.max(stamp);
        }
        self.count_places();
        Ok(())
    }
}
