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
    /// Replicas that have gone with their folders.
    lost: BTreeSet<ReplicaId>,
    /// Shards that take no more writes, and have not ended.
    frozen: BTreeSet<ShardId>,
    /// Shards whose merge is committed. Their replicas may go before any replica has applied it.
    absorbed: BTreeSet<ShardId>,
    /// The last descriptors of the shards whose keys another one has.
    ended: BTreeMap<ShardId, Shard>,
    /// Shards that were split off on lost nodes alone, and whose keys a recovery has taken back.
    vanished: BTreeSet<ShardId>,
    /// The most losses of a shard that each one has absorbed. It counts them as its own.
    inherited: BTreeMap<ShardId, u64>,
    /// The losses of each shard after its own last recovery.
    recoveries: BTreeMap<ShardId, u64>,
    stores: BTreeMap<ReplicaId, StoreId>,
    range_changes: u64,
}

impl Shards {
    /// The running members of Prophet by node.
    pub fn prophet_members(&self) -> BTreeMap<usize, ReplicaId> {
        let members = self.living.iter().filter(|((_, shard), _)| *shard == ShardId::METADATA);
        members.map(|((node, _), replica)| (*node, *replica)).collect()
    }

    /// The node that has opened `replica` since its last start.
    pub fn node_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.living.iter().find(|(key, living)| (key.1, **living) == (shard, replica)).map(|((node, _), _)| *node)
    }

    /// The newest descriptor of `shard`.
    pub fn newest(&self, shard: ShardId) -> Option<&Shard> {
        self.newest.get(&shard)
    }

    /// The descriptor that `shard` had in `epoch`.
    pub fn reported(&self, shard: ShardId, epoch: Epoch) -> Option<&Shard> {
        self.reported.get(&(shard, epoch.conf_ver, epoch.version))
    }

    /// The newest descriptor of every shard.
    pub fn iter(&self) -> impl Iterator<Item = &Shard> {
        self.newest.values()
    }

    /// Whether this member of `shard` is on a store whose folder is lost.
    pub fn is_lost(&self, shard: &Shard, peer: &Peer) -> bool {
        let is_on_its_store = |lost| self.stores.get(lost) == Some(&peer.store);
        self.node_of(shard.id, peer.replica).is_none() && self.lost.iter().any(is_on_its_store)
    }

    /// Whether any replica has gone with its folder.
    pub(crate) fn has_lost_replicas(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Whether a merge of `shard` into its neighbour is committed.
    pub fn is_absorbed(&self, shard: ShardId) -> bool {
        self.absorbed.contains(&shard)
    }

    /// Whether a replica of `shard` is frozen, and the shard has not ended.
    pub fn is_frozen(&self, shard: ShardId) -> bool {
        self.frozen.contains(&shard)
    }

    /// How many shards have ended.
    pub fn merged(&self) -> usize {
        self.ended.len()
    }

    /// The shards that are frozen, or have ended and still have a replica.
    pub fn merging(&self) -> Vec<Shard> {
        let left_over = self.living.keys().filter_map(|(_, shard)| self.ended.get(shard));
        self.frozen.iter().filter_map(|shard| self.newest.get(shard)).chain(left_over).cloned().collect()
    }

    /// Whether a shard that has absorbed another one has a member on no node. It cannot confirm that merge, so it is
    /// not split, and the replicas of the other one stay.
    pub fn has_stuck_merge(&self) -> bool {
        let mut grown = self.inherited.keys().filter_map(|shard| self.newest.get(shard));
        grown.any(|shard| shard.peers.iter().any(|peer| self.node_of(shard.id, peer.replica).is_none()))
    }

    /// Whether `shard` has gone on without its majority since it had this descriptor.
    pub fn is_recovered_since(&self, shard: &Shard) -> bool {
        let has_more_losses = |losses: &u64| *losses > shard.epoch.quorum_loss_count();
        self.has_vanished(shard.id) || self.recoveries.get(&shard.id).is_some_and(has_more_losses)
    }

    /// Whether the keys of `shard` have gone on in the shard that it was split off.
    pub fn has_vanished(&self, shard: ShardId) -> bool {
        self.vanished.contains(&shard) && !self.newest.contains_key(&shard)
    }

    /// A replica on a node that the newest membership of its shard lacks, or whose shard has ended.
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

    /// Learners on `node`, as far as the newest descriptors say.
    pub fn learners_on(&self, node: usize) -> usize {
        let here = self.living.iter().filter(|((home, _), _)| *home == node);
        let is_learner = |shard, replica| {
            let peer = self.newest.get(shard).and_then(|shard: &Shard| shard.peer(replica));
            peer.is_some_and(|peer| peer.role == PeerRole::Learner)
        };
        here.filter(|((_, shard), replica)| is_learner(shard, **replica)).count()
    }

    /// How many shards went on after they had lost their majority for good.
    pub fn recovered(&self) -> usize {
        self.recoveries.len()
    }

    /// How many shards there are.
    pub fn count(&self) -> usize {
        self.newest.len()
    }

    /// A copy of the newest descriptor of every shard.
    pub fn descriptors(&self) -> Vec<Shard> {
        self.iter().cloned().collect()
    }

    /// Those descriptors, without the shards whose merge is committed.
    pub fn unabsorbed(&self) -> Vec<Shard> {
        self.iter().filter(|shard| !self.is_absorbed(shard.id)).cloned().collect()
    }

    /// Whether a member of some shard has gone with its folder, and is not replaced yet.
    pub fn misses_a_replica(&self) -> bool {
        self.iter().any(|shard| shard.peers.iter().any(|peer| self.is_lost(shard, peer)))
    }

    /// The last descriptor of `shard`, if another shard has taken its keys.
    pub fn ended(&self, shard: ShardId) -> Option<&Shard> {
        self.ended.get(&shard)
    }

    /// The epoch that a replica has reported last.
    pub fn epoch_of(&self, replica: ReplicaKey) -> Option<Epoch> {
        self.epochs.get(&replica).copied()
    }

    /// The replica of each shard on a node.
    pub fn living(&self) -> &BTreeMap<(usize, ShardId), ReplicaId> {
        &self.living
    }

    /// How many voters of `shard` have gone with their folders.
    pub fn lost_voters(&self, shard: &Shard) -> usize {
        shard.voters().filter(|peer| self.lost.contains(&peer.replica)).count()
    }

    /// How often a shard has appeared, or has got another range.
    pub fn range_changes(&self) -> u64 {
        self.range_changes
    }

    /// Whether this descriptor would become the newest of its shard. That of a shard which has ended does not, although
    /// its members may still change, and a recovery may copy it so that it can offer its rows again.
    pub fn is_newer(&self, shard: &Shard) -> bool {
        self.newest(shard.id).is_none_or(|known| known.epoch.is_older_than(shard.epoch))
            && !self.ended.contains_key(&shard.id)
    }

    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, fact: &TraceEvent) {
        match fact {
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
            // The replica is out of service, and still on its node.
            TraceEvent::Quarantined { shard, replica, .. } if !replica.is_none() => {
                self.living.insert((node, *shard), *replica);
            }
            _ => {}
        }
    }

    /// `node` starts, and will report each of its replicas. A replica that was destroyed just before the last end,
    /// without a report, is not among them.
    pub(super) fn started(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
    }

    /// `node` has lost its folder, or has an old copy with replicas that were destroyed since.
    pub(super) fn lost_folder(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
        self.lost.extend(self.epochs.extract_if(.., |(home, _, _), _| *home == node).map(|((.., replica), _)| replica));
    }

    /// Forgets the shards of which no member runs. They were only in folders of another moment.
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

    /// A node may die before it reports a merge, so any descriptor that shows one counts.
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
            // The replica that it goes on with may have missed the freeze.
            self.frozen.remove(&shard.id);
        }
    }

    /// A recovery takes the keys back from a shard that was split off on the lost nodes alone. If a replica of that
    /// shard shows up after all, it overlaps.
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
