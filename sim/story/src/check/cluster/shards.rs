//! The shards and their replicas: descriptors, merges, recoveries, and the node that has each replica.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{Epoch, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId, TraceEvent};

use crate::{check::ReplicaKey, show};

/// All descriptors that were reported.
#[derive(Clone, Default)]
pub struct Shards {
    newest: BTreeMap<ShardId, Shard>,
    reported: BTreeMap<(ShardId, u64, u64), Shard>,
    epochs: BTreeMap<ReplicaKey, Epoch>,
    /// The replica of each shard on a node.
    living: BTreeMap<(usize, ShardId), ReplicaId>,
    /// Replicas that were lost with their data directories.
    lost: BTreeSet<ReplicaId>,
    /// Shards that are frozen for a merge that has not completed. They accept no more writes.
    frozen: BTreeSet<ShardId>,
    /// Shards whose merge is committed. Their replicas may be destroyed before any replica has applied the merge.
    absorbed: BTreeSet<ShardId>,
    /// The last descriptors of the shards whose keys another shard has taken over by a merge.
    ended: BTreeMap<ShardId, Shard>,
    /// Shards that were split off only on nodes that are now lost, and whose keys a recovery has taken back.
    vanished: BTreeSet<ShardId>,
    /// For each shard that has absorbed others, their highest quorum loss count. The shard inherits that count.
    inherited: BTreeMap<ShardId, u64>,
    /// The quorum loss count of each shard after its own last recovery.
    recoveries: BTreeMap<ShardId, u64>,
    stores: BTreeMap<ReplicaId, StoreId>,
    range_changes: u64,
}

impl Shards {
    /// Returns the running members of Prophet by node.
    pub fn prophet_members(&self) -> BTreeMap<usize, ReplicaId> {
        let members = self.living.iter().filter(|((_, shard), _)| *shard == ShardId::METADATA);
        members.map(|((node, _), replica)| (*node, *replica)).collect()
    }

    /// Returns the node that has opened `replica` since it last started.
    pub fn node_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.living.iter().find(|(key, living)| (key.1, **living) == (shard, replica)).map(|((node, _), _)| *node)
    }

    /// Returns the newest descriptor of `shard`.
    pub fn newest(&self, shard: ShardId) -> Option<&Shard> {
        self.newest.get(&shard)
    }

    /// Returns the descriptor that `shard` had in `epoch`.
    pub fn reported(&self, shard: ShardId, epoch: Epoch) -> Option<&Shard> {
        self.reported.get(&(shard, epoch.conf_ver, epoch.version))
    }

    /// Returns the newest descriptor of every shard.
    pub fn iter(&self) -> impl Iterator<Item = &Shard> {
        self.newest.values()
    }

    /// Returns whether this member of `shard` is on a store whose data directory is lost.
    pub fn is_lost(&self, shard: &Shard, peer: &Peer) -> bool {
        let is_on_its_store = |lost| self.stores.get(lost) == Some(&peer.store);
        self.node_of(shard.id, peer.replica).is_none() && self.lost.iter().any(is_on_its_store)
    }

    /// Returns whether any replica was lost with its data directory.
    pub(crate) fn has_lost_replicas(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Returns whether a merge of `shard` into its neighbour is committed.
    pub fn is_absorbed(&self, shard: ShardId) -> bool {
        self.absorbed.contains(&shard)
    }

    /// Returns whether a replica of `shard` is frozen, and the merge has not completed.
    pub fn is_frozen(&self, shard: ShardId) -> bool {
        self.frozen.contains(&shard)
    }

    /// Returns how many shards have been merged away.
    pub fn merged(&self) -> usize {
        self.ended.len()
    }

    /// Returns the shards that are frozen, or are merged away but still have a replica.
    pub fn merging(&self) -> Vec<Shard> {
        let left_over = self.living.keys().filter_map(|(_, shard)| self.ended.get(shard));
        self.frozen.iter().filter_map(|shard| self.newest.get(shard)).chain(left_over).cloned().collect()
    }

    /// Returns whether a shard that has absorbed another has a member that no node hosts. Such a shard cannot confirm
    /// the merge, so it is not split, and the replicas of the absorbed shard stay.
    pub fn has_stuck_merge(&self) -> bool {
        let mut grown = self.inherited.keys().filter_map(|shard| self.newest.get(shard));
        grown.any(|shard| shard.peers.iter().any(|peer| self.node_of(shard.id, peer.replica).is_none()))
    }

    /// Returns whether `shard` has been recovered from a quorum loss since it had this descriptor.
    pub fn is_recovered_since(&self, shard: &Shard) -> bool {
        let has_more_losses = |losses: &u64| *losses > shard.epoch.quorum_loss_count();
        self.has_vanished(shard.id) || self.recoveries.get(&shard.id).is_some_and(has_more_losses)
    }

    /// Returns whether the keys of `shard` have returned to the shard from which it was split.
    pub fn has_vanished(&self, shard: ShardId) -> bool {
        self.vanished.contains(&shard) && !self.newest.contains_key(&shard)
    }

    /// Describes a replica that is still on its node although it was removed or its shard was merged away, if any.
    pub fn lingering(&self) -> Option<String> {
        self.living.iter().find_map(|((node, shard), replica)| {
            if let Some(ended) = self.ended.get(shard) {
                let message = || format!("{replica} is still on node{node} after the merge of {}", show::shard(ended));
                return (!self.has_stuck_merge()).then(message);
            }
            let newest = self.newest.get(shard)?;
            let lingers = newest.peer(*replica).is_none();
            lingers.then(|| format!("{replica} was removed, and is still on node{node}: {}", show::shard(newest)))
        })
    }

    /// Returns the number of learners on `node`, according to the newest descriptors.
    pub fn learners_on(&self, node: usize) -> usize {
        let here = self.living.iter().filter(|((home, _), _)| *home == node);
        let is_learner = |shard, replica| {
            let peer = self.newest.get(shard).and_then(|shard: &Shard| shard.peer(replica));
            peer.is_some_and(|peer| peer.role == PeerRole::Learner)
        };
        here.filter(|((_, shard), replica)| is_learner(shard, **replica)).count()
    }

    /// Returns how many shards were recovered from a permanent quorum loss.
    pub fn recovered(&self) -> usize {
        self.recoveries.len()
    }

    /// Returns the number of shards.
    pub fn count(&self) -> usize {
        self.newest.len()
    }

    /// Returns a copy of the newest descriptor of every shard.
    pub fn descriptors(&self) -> Vec<Shard> {
        self.iter().cloned().collect()
    }

    /// Returns the newest descriptors, except those of shards whose merge is committed.
    pub fn unabsorbed(&self) -> Vec<Shard> {
        self.iter().filter(|shard| !self.is_absorbed(shard.id)).cloned().collect()
    }

    /// Returns whether a member of any shard was lost with its data directory, and has not been replaced yet.
    pub fn misses_a_replica(&self) -> bool {
        self.iter().any(|shard| shard.peers.iter().any(|peer| self.is_lost(shard, peer)))
    }

    /// Returns the last descriptor of `shard`, if another shard has taken over its keys.
    pub fn ended(&self, shard: ShardId) -> Option<&Shard> {
        self.ended.get(&shard)
    }

    /// Returns the epoch that a replica last reported.
    pub fn epoch_of(&self, replica: ReplicaKey) -> Option<Epoch> {
        self.epochs.get(&replica).copied()
    }

    /// Returns the open replicas, by node and shard.
    pub fn living(&self) -> &BTreeMap<(usize, ShardId), ReplicaId> {
        &self.living
    }

    /// Returns how many voters of `shard` were lost with their data directories.
    pub fn lost_voters(&self, shard: &Shard) -> usize {
        shard.voters().filter(|peer| self.lost.contains(&peer.replica)).count()
    }

    /// Returns how many times a shard has appeared or changed its range.
    pub fn range_changes(&self) -> u64 {
        self.range_changes
    }

    /// Returns whether this descriptor would become the newest of its shard. The descriptor of a shard that was merged
    /// away never does, although its members may still change, and a recovery may copy the shard so that it can offer
    /// its rows again.
    pub fn is_newer(&self, shard: &Shard) -> bool {
        self.newest(shard.id).is_none_or(|known| known.epoch.is_older_than(shard.epoch))
            && !self.ended.contains_key(&shard.id)
    }

    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, event: &TraceEvent) {
        match event {
            TraceEvent::ReplicaOpened { shard, replica, .. } => {
                self.lost.remove(replica);
                self.living.insert((node, *shard), *replica);
            }
            TraceEvent::DescriptorChanged { replica, shard, .. } => self.described(node, *replica, shard),
            TraceEvent::Split { replica, left, right, .. } => {
                self.described(node, *replica, left);
                self.learn(right);
            }
            TraceEvent::ShardFrozen { replica, shard } => {
                self.described(node, *replica, shard);
                if self.newest(shard.id).is_some_and(|now| now.epoch.version == shard.epoch.version) {
                    self.frozen.insert(shard.id);
                }
            }
            TraceEvent::ShardMerging { shard, right } => self.absorb(*shard, right),
            TraceEvent::Merged { replica, left, right, .. } => {
                self.absorb(left.id, right);
                self.described(node, *replica, left);
            }
            TraceEvent::ReplicaDestroyed { shard, .. } => {
                self.living.remove(&(node, *shard));
            }
            // A quarantined replica is still on its node.
            TraceEvent::Quarantined { shard, replica, .. } if !replica.is_none() => {
                self.living.insert((node, *shard), *replica);
            }
            _ => {}
        }
    }

    /// Forgets the replicas of `node`, which is starting and will report each of them again. That leaves out any
    /// replica that was destroyed without a trace event just before the node exited.
    pub(super) fn started(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
    }

    /// Records that `node` has lost its data directory, or has an old copy with replicas that were destroyed since.
    pub(super) fn lost_data_dir(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
        self.lost.extend(self.epochs.extract_if(.., |(home, _, _), _| *home == node).map(|((.., replica), _)| replica));
    }

    /// Forgets the shards that have no running member. They existed only in data directories from another point in
    /// time.
    pub(super) fn forget_dead(&mut self) {
        let living = &self.living;
        let is_dead = |id: &ShardId, _: &mut Shard| !living.keys().any(|(_, shard)| shard == id);
        self.vanished.extend(self.newest.extract_if(.., is_dead).map(|(id, _)| id));
        self.frozen.retain(|shard| self.newest.contains_key(shard));
        self.range_changes += 1;
    }

    fn absorb(&mut self, left: ShardId, right: &Shard) {
        self.absorbed.insert(right.id);
        let inherited = self.inherited.entry(left).or_default();
        *inherited = right.epoch.quorum_loss_count().max(*inherited);
        self.learn(right);
    }

    fn described(&mut self, node: usize, replica: ReplicaId, shard: &Shard) {
        self.epochs.insert((node, shard.id, replica), shard.epoch);
        self.learn(shard);
    }

    fn learn(&mut self, shard: &Shard) {
        let Epoch { conf_ver, version } = shard.epoch;
        let first = self.reported.entry((shard.id, conf_ver, version)).or_insert_with(|| shard.clone());
        if first != shard || !self.is_newer(shard) {
            return;
        }
        self.end_absorbed(shard);
        self.forget_vanished(shard);
        let before = self.newest.insert(shard.id, shard.clone());
        self.note_recovery(before.as_ref(), shard);
        if before.is_none_or(|before| before.range != shard.range) {
            self.range_changes += 1;
        }
        for peer in &shard.peers {
            self.stores.entry(peer.replica).or_insert(peer.store);
        }
    }

    /// Marks the absorbed shards that `owner` covers as merged away. A node may crash before it reports a merge, so any
    /// descriptor that shows the merge counts.
    fn end_absorbed(&mut self, owner: &Shard) {
        let is_ended = |id: &ShardId, other: &mut Shard| {
            let is_taken = other.epoch.version < owner.epoch.version && owner.range.contains(&other.range.start);
            *id != owner.id && is_taken && self.absorbed.contains(id)
        };
        for (id, ended) in self.newest.extract_if(.., is_ended) {
            self.frozen.remove(&id);
            self.ended.insert(id, ended);
        }
    }

    fn note_recovery(&mut self, before: Option<&Shard>, shard: &Shard) {
        let inherited = self.inherited.get(&shard.id).copied().unwrap_or_default();
        if before
            .is_some_and(|before| before.epoch.quorum_loss_count().max(inherited) < shard.epoch.quorum_loss_count())
        {
            self.recoveries.insert(shard.id, shard.epoch.quorum_loss_count());
            // The replica from which the shard is recovered may have missed the freeze.
            self.frozen.remove(&shard.id);
        }
    }

    /// Forgets the shards that were split off only on lost nodes, since the recovery takes their keys back. If a
    /// replica of such a shard appears after all, it shows up as an overlap.
    fn forget_vanished(&mut self, recovered: &Shard) {
        let (living, epochs) = (&self.living, &self.epochs);
        let vanished = self.newest.extract_if(.., |id, other| {
            let is_taken = other.epoch.quorum_loss_count() < recovered.epoch.quorum_loss_count()
                && recovered.range.covers(&other.range);
            let exists = || living.keys().any(|key| key.1 == *id) || epochs.keys().any(|key| key.1 == *id);
            *id != recovered.id && is_taken && !exists()
        });
        self.vanished.extend(vanished.map(|(id, _)| id));
    }
}
