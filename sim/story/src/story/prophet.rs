//! The stand-in for Prophet in a story: the orders that commands issue in its name, and its responses to the stores.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::{
    store::{Input, Send, stored_orphaned_ranges},
    types::{ClusterVersion, Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute, StoreId},
    wire::{
        LeaderlessReplica, MembershipQuery, OperatorCommand, OrphanedKeysServedElsewhere, ReplicaRemovalNotice,
        ShardRecoveryCommand, ShardStep, StoreHeartbeatResponse,
    },
};

use super::{Cluster, RIGHT, SHARD};

/// The sender id of Prophet's messages.
const PROPHET: u64 = 0;

/// New ids are above this, so that they do not collide with those of the first shards and replicas.
const FIRST_ID: u64 = 100;

/// The state of Prophet in a story with checks.
#[derive(Default)]
pub(super) struct Prophet {
    /// The newest descriptors, according to the heartbeats of leaders.
    shards: BTreeMap<ShardId, Shard>,
    ids_given: u64,
    /// The orders of `recover-all`.
    recoveries: Vec<ShardRecoveryCommand>,
    /// Whether the story has used the command `seek`.
    is_seeking: bool,
}

impl Prophet {
    fn new_id(&mut self) -> u64 {
        self.ids_given += 1;
        FIRST_ID + self.ids_given
    }

    fn learn(&mut self, shard: Shard) {
        if self.shards.get(&shard.id).is_none_or(|known| known.epoch.is_older_than(shard.epoch)) {
            self.shards.insert(shard.id, shard);
        }
    }

    fn removal(&self, MembershipQuery { shard, replica, conf_ver }: MembershipQuery) -> Option<ReplicaRemovalNotice> {
        let known = self.shards.get(&shard)?;
        // A shard keeps its start key for as long as it exists, so a newer shard with that key has absorbed it.
        let has_absorbed =
            |left: &Shard| left.epoch.version > known.epoch.version && left.range.contains(&known.range.start);
        if self.shards.values().any(has_absorbed) {
            return Some(ReplicaRemovalNotice { shard, replica, epoch: Epoch::MERGED });
        }
        let is_removed = known.peer(replica).is_none() && known.epoch.conf_ver > conf_ver;
        is_removed.then_some(ReplicaRemovalNotice { shard, replica, epoch: known.epoch })
    }
}

/// Returns the first replica on `store`, whose id is ten times the store's id.
fn peer(store: u64, role: PeerRole) -> Peer {
    Peer { replica: ReplicaId(store * 10), store: StoreId(store), role }
}

/// Returns `shard` after a recovery from a quorum loss, with `replica` on `store` as its only voter.
fn recovered(shard: Shard, store: u64, replica: u64) -> Shard {
    let peers = vec![Peer { replica: ReplicaId(replica), ..peer(store, PeerRole::Voter) }];
    Shard { epoch: shard.epoch.after_quorum_loss(), peers, ..shard }
}

/// Returns a shard in its first epoch, with the first replica on each of `stores`.
fn first_shard<'a>(id: ShardId, range: KeyRange, stores: impl IntoIterator<Item = &'a u64>) -> Shard {
    let peers = stores.into_iter().map(|store| peer(*store, PeerRole::Voter)).collect();
    Shard { id, range, epoch: Epoch::FIRST, peers }
}

impl Cluster {
    /// Returns a heartbeat response without any orders.
    fn orders(&self) -> StoreHeartbeatResponse {
        StoreHeartbeatResponse {
            stores: vec![],
            members: vec![],
            shards_to_create: vec![],
            recoveries_to_run: vec![],
            lost_quorum_shards: vec![],
            version: ClusterVersion::NEWEST_SUPPORTED,
            target_data_dir_version: ClusterVersion::NEWEST_SUPPORTED,
            settings: Box::new(self.settings.config.settings.clone()),
        }
    }

    /// Creates a shard that has all keys. The stores in `absent` are members, but their replicas are not created.
    pub(super) fn create_whole(&mut self, on: &[u64], absent: &[u64]) {
        self.create(first_shard(SHARD, KeyRange::all(), on.iter().chain(absent)), on);
    }

    pub(super) fn create_halves(&mut self, on: &[u64]) {
        self.requests.has_halves = true;
        let halves = KeyRange::all().split_at_keys(&[b"m".to_vec()]);
        self.create(first_shard(SHARD, halves[0].clone(), on), on);
        let mut right = first_shard(RIGHT, halves[1].clone(), on);
        right.peers.iter_mut().for_each(|peer| peer.replica.0 += 1);
        // A store pins the boundary of a shard with the first epoch, and Prophet could then never merge the halves.
        right.epoch.conf_ver += 1;
        self.create(right, on);
    }

    fn create(&mut self, shard: Shard, on: &[u64]) {
        for &id in on {
            let orders = StoreHeartbeatResponse { shards_to_create: vec![shard.clone()], ..self.orders() };
            self.input(id, Input::StoreHeartbeatResponse(orders));
        }
    }

    fn order_recoveries(&mut self, id: u64, recoveries_to_run: Vec<ShardRecoveryCommand>) {
        self.input(id, Input::StoreHeartbeatResponse(StoreHeartbeatResponse { recoveries_to_run, ..self.orders() }));
    }

    pub(super) fn recover(&mut self, id: u64, key: &str) {
        let halves = KeyRange::all().split_at_keys(&[key.into()]).into_iter().zip([SHARD, ShardId(9)]);
        let into = halves.map(|(range, shard)| recovered(first_shard(shard, range, []), id, FIRST_ID + shard.0));
        let recovery = ShardRecoveryCommand { shard: SHARD, replica: ReplicaId(id * 10), new_shards: into.collect() };
        self.order_recoveries(id, vec![recovery]);
    }

    /// Orders store `id` to recover each of its orphaned ranges as a separate shard.
    pub(super) fn recover_orphaned_ranges(&mut self, id: u64) {
        for LeaderlessReplica { replica, shard, .. } in stored_orphaned_ranges(&self.nodes[&id].disk.view()).unwrap() {
            let mut into = recovered(shard.clone(), id, self.prophet.new_id());
            into.id = ShardId(self.prophet.new_id());
            let recovery = ShardRecoveryCommand { shard: shard.id, replica, new_shards: vec![into] };
            self.order_recoveries(id, vec![recovery]);
        }
    }

    /// Tells store `id` that these keys of its first replica are served elsewhere.
    pub(super) fn serve_keys(&mut self, id: u64, range: KeyRange) {
        let served = OrphanedKeysServedElsewhere { replica: ReplicaId(id * 10), range };
        self.input(id, Input::OrphanedKeysServedElsewhere(vec![served]));
    }

    /// Orders store `id` to recover each shard from its own replica. The first call makes the plan, and later calls
    /// resend it.
    pub(super) fn recover_all(&mut self, id: u64) {
        if self.prophet.recoveries.is_empty() {
            for ShardRoute { shard, .. } in self.store(id).status().routes {
                let replica = shard.peer_on(StoreId(id)).expect("the store is a member").replica;
                let into = recovered(shard, id, self.prophet.new_id());
                self.prophet.recoveries.push(ShardRecoveryCommand { shard: into.id, replica, new_shards: vec![into] });
            }
        }
        self.order_recoveries(id, self.prophet.recoveries.clone());
    }

    /// Requests that store `id` report its data of the first shard. From then on, store heartbeats are only printed,
    /// and get no response.
    pub(super) fn seek(&mut self, id: u64) {
        let orders = StoreHeartbeatResponse { lost_quorum_shards: vec![SHARD], ..self.orders() };
        self.input(id, Input::StoreHeartbeatResponse(orders));
        self.prophet.is_seeking = true;
    }

    /// Orders store `id` to recreate the first shard empty, as if no replica with data were left.
    pub(super) fn recover_empty(&mut self, id: u64) {
        let shard = recovered(first_shard(SHARD, KeyRange::all(), []), id, FIRST_ID + SHARD.0);
        let recovery = ShardRecoveryCommand { shard: SHARD, replica: ReplicaId::NONE, new_shards: vec![shard] };
        self.order_recoveries(id, vec![recovery]);
    }

    /// Gives store `id` an order for its first shard, bypassing the network. The order concerns a replica with a fixed
    /// id on store `on`.
    pub(super) fn order(&mut self, id: u64, what: &str, on: u64, conf_ver: Option<u64>) {
        let second = Peer { replica: ReplicaId(on * 10 + 7), ..peer(on, PeerRole::Learner) };
        let step = match what {
            "learner" => ShardStep::PutPeer(peer(on, PeerRole::Learner)),
            "voter" => ShardStep::PutPeer(peer(on, PeerRole::Voter)),
            "remove" => ShardStep::Remove(peer(on, PeerRole::Voter)),
            "again" => ShardStep::PutPeer(second),
            "drop" => ShardStep::Remove(second),
            "lead" => ShardStep::TransferLeader(peer(on, PeerRole::Voter)),
            other => panic!("no such order: {other}"),
        };
        let shard = self.store(id).status().routes.remove(0).shard;
        let conf_ver = conf_ver.unwrap_or(shard.epoch.conf_ver);
        self.input(id, Input::OperatorCommands(vec![OperatorCommand { shard: shard.id, conf_ver, step }]));
    }

    /// Sends store `id` an order for the shard of `key`, concerning the replica on store `on`. The order is based on
    /// the descriptor that store `id` has, and nothing is sent if the change does not apply to it.
    pub(super) fn change(&mut self, id: u64, key: &str, what: &str, on: u64) {
        let Some(shard) = self.route(id, key.as_bytes()).map(|route| route.shard) else { return };
        let step = match (what, shard.peer_on(StoreId(on)).copied()) {
            ("add", None) if self.nodes.contains_key(&on) => {
                ShardStep::PutPeer(Peer { replica: ReplicaId(self.prophet.new_id()), ..peer(on, PeerRole::Learner) })
            }
            ("promote", Some(peer)) if peer.role == PeerRole::Learner => {
                ShardStep::PutPeer(Peer { role: PeerRole::Voter, ..peer })
            }
            ("remove", Some(peer)) => ShardStep::Remove(peer),
            ("lead", Some(peer)) if peer.role == PeerRole::Voter => ShardStep::TransferLeader(peer),
            ("add" | "promote" | "remove" | "lead", _) => return,
            (other, _) => panic!("no such change: {other}"),
        };
        let order = OperatorCommand { shard: shard.id, conf_ver: shard.epoch.conf_ver, step };
        self.network.send(PROPHET, id, Input::OperatorCommands(vec![order]));
    }

    /// Handles a message from store `id` to Prophet. In a story without checks, Prophet responds only to requests for
    /// split ids, and with fixed ids.
    pub(super) fn send_to_prophet(&mut self, id: u64, send: Send) {
        match send {
            Send::RequestSplitIds { shard, replicas } => {
                let ids = Some(self.split_ids(replicas.into()));
                self.network.send(PROPHET, id, Input::SplitIdsResponse { shard, ids });
            }
            Send::AbsorbRequest { shard, right, is_status_check, start } => {
                if let Some(route) = self.route(id, &start).filter(|route| route.shard.id == shard) {
                    self.prophet.learn(route.shard);
                }
                self.add_offer(id, shard, *right, is_status_check, &start);
            }
            Send::StoreHeartbeat(heartbeat) if self.prophet.is_seeking => {
                for LeaderlessReplica { replica, last_log_term_and_index: (_, index), .. } in
                    &heartbeat.leaderless_replicas
                {
                    self.write_line(|| format!("{id} tells Prophet: {replica} has data up to {index}"));
                }
            }
            _ if self.checks.is_none() || self.is_cut(id) => {}
            Send::StoreHeartbeat(heartbeat) => {
                // A story with checks never loses a shard, so every orphaned range is served elsewhere.
                let served = heartbeat
                    .orphaned_ranges
                    .into_iter()
                    .map(|kept| OrphanedKeysServedElsewhere { replica: kept.replica, range: kept.shard.range });
                if served.len() > 0 {
                    self.network.send(PROPHET, id, Input::OrphanedKeysServedElsewhere(served.collect()));
                }
                self.network.send(PROPHET, id, Input::StoreHeartbeatResponse(self.orders()));
            }
            Send::ShardHeartbeats(heartbeats) => {
                heartbeats.into_iter().for_each(|heartbeat| self.prophet.learn(heartbeat.route.shard));
            }
            Send::CheckMembership(asks) => {
                let removals = asks.into_iter().filter_map(|query| self.prophet.removal(query));
                removals.for_each(|removal| self.network.send(PROPHET, id, Input::RemovedByProphet(removal)));
            }
            _ => {}
        }
    }

    fn split_ids(&mut self, replicas: u64) -> (ShardId, Vec<ReplicaId>) {
        if self.checks.is_none() {
            // A merge may have removed the shard of an earlier split, and its ids must not be reused.
            let merges = self.requests.offers.iter().map(|offer| offer.shard).collect::<BTreeSet<_>>().len() as u64;
            return (ShardId(9 + merges), (1..=replicas).map(|n| ReplicaId(10 * n + 1 + merges)).collect());
        }
        (ShardId(self.prophet.new_id()), (0..replicas).map(|_| ReplicaId(self.prophet.new_id())).collect())
    }
}
