//! Mock stores without data. They report shards to Prophet and execute its commands instantly, so that only Prophet
//! takes time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::{
    prophet::{Input, ReplyTicket},
    types::{
        ClusterVersion, Epoch, Incarnation, NodeToken, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute, StoreId,
    },
    wire::{OperatorCommand, ProphetRequest, ShardHeartbeat, ShardStep, StoreHeartbeat, StoreInfo, StoreState},
};

/// Ticks between heartbeats of a store.
const STORE_HEARTBEAT_TICKS: u64 = 100;
/// Ticks between two requests with which a store fetches commands.
const FETCH_TICKS: u64 = 5;
/// Size of each shard. It is too small for Prophet to throttle snapshots.
const SHARD_BYTES: u64 = 512 << 10;
/// First replica id that the mocks assign. Prophet's own ids never get this high.
const FIRST_REPLICA: u64 = 1 << 40;
/// How long leaders report lost replicas as silent. It is too short for Prophet to replace them before their store is
/// Down.
const SILENCE: Duration = Duration::from_secs(5);

/// The stores and their shards.
#[derive(Default)]
pub struct Stores {
    /// The live stores, each with the token of its data directory.
    pub living: BTreeMap<StoreId, NodeToken>,
    /// The shards as their leaders report them.
    shards: BTreeMap<ShardId, ShardHeartbeat>,
    led: BTreeSet<(StoreId, ShardId)>,
    /// Shards that have a lost replica, or that do not consist of exactly three voters.
    pub unhealthy: BTreeSet<ShardId>,
    /// Shards to report at the next tick.
    changed: BTreeSet<ShardId>,
    /// Number of shard heartbeats sent so far.
    pub heartbeats: u64,
}

/// Returns the information that a store reports about itself.
pub fn info(id: StoreId, node: NodeToken) -> StoreInfo {
    StoreInfo {
        id,
        node,
        incarnation: Incarnation(1),
        name: format!("node{}", node.0),
        raft_address: format!("host{}:1", node.0),
        client_address: format!("host{}:2", node.0),
        supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
        data_dir_version: ClusterVersion::FIRST,
        disk_capacity_bytes: 1 << 40,
        available_disk_bytes: 1 << 39,
        heartbeat_interval_ms: STORE_HEARTBEAT_TICKS * super::TICK.as_millis() as u64,
        state: StoreState::Up,
        ..StoreInfo::default()
    }
}

/// Returns the peers of the `n`-th shard. All stores get equally many replicas, and each shares shards with many
/// others.
fn peers(stores: &[StoreId], n: usize) -> Vec<Peer> {
    let (round, others) = (n / stores.len(), stores.len() - 1);
    let offsets = [0, 1 + 2 * round % others, 1 + (2 * round + 1) % others];
    let peer = |(index, offset)| Peer {
        replica: ReplicaId(FIRST_REPLICA + (3 * n + index) as u64),
        store: stores[(n + offset) % stores.len()],
        role: PeerRole::Voter,
    };
    offsets.into_iter().enumerate().map(peer).collect()
}

impl Stores {
    /// Creates the stores, and gives each of the newly `created` shards three replicas, as if replication had finished.
    pub fn new(living: BTreeMap<StoreId, NodeToken>, created: Vec<Shard>) -> Stores {
        let stores: Vec<_> = living.keys().copied().collect();
        let mut all = Stores { living, ..Stores::default() };
        for (n, shard) in created.into_iter().enumerate() {
            let shard = Shard { peers: peers(&stores, n), epoch: Epoch { conf_ver: 5, ..shard.epoch }, ..shard };
            let (id, route) = (shard.id, ShardRoute { shard, leader: None, term: 5 });
            all.shards.insert(
                id,
                ShardHeartbeat { route, caught_up_replicas: vec![], down_replicas: vec![], size_bytes: SHARD_BYTES },
            );
            all.change(id, |_| {});
        }
        all.changed.clear();
        all
    }

    /// Returns the requests of all stores for this tick. Each shard is reported every `heartbeat_ticks`, and whenever
    /// it has changed.
    pub fn requests(&mut self, tick: u64, heartbeat_ticks: u64) -> Vec<Input> {
        let mut changed: BTreeMap<StoreId, Vec<ShardId>> = BTreeMap::new();
        for shard in std::mem::take(&mut self.changed) {
            let leader = self.shards[&shard].route.leader.expect("a majority is up");
            changed.entry(leader.store).or_default().push(shard);
        }
        let mut inputs = Vec::new();
        for (store, node) in &self.living {
            let mut ask = |request| inputs.push(Input::Request { ticket: ReplyTicket(0), node: *node, request });
            let is_time = |ticks| (tick + node.0).is_multiple_of(ticks);
            if is_time(STORE_HEARTBEAT_TICKS) {
                ask(heartbeat(*store, *node));
            }
            let shards: Vec<_> = match is_time(heartbeat_ticks) {
                true => self.led.range((*store, ShardId(0))..=(*store, ShardId(u64::MAX))).map(|led| led.1).collect(),
                false => changed.remove(store).unwrap_or_default(),
            };
            if !shards.is_empty() || is_time(FETCH_TICKS) {
                self.heartbeats += shards.len() as u64;
                let heartbeats = shards.iter().map(|shard| self.shards[shard].clone()).collect();
                ask(ProphetRequest::ShardHeartbeats { store: *store, heartbeats });
            }
        }
        inputs
    }

    /// Executes a command from Prophet, unless it is stale.
    pub fn obey(&mut self, OperatorCommand { shard, conf_ver, step }: OperatorCommand) {
        let route = &self.shards[&shard].route;
        if route.shard.epoch.conf_ver != conf_ver
            || matches!(step, ShardStep::TransferLeader(peer) if route.leader == Some(peer))
        {
            return;
        }
        self.change(shard, |route| {
            let Shard { peers, epoch, .. } = &mut route.shard;
            match step {
                ShardStep::TransferLeader(peer) => return route.leader = Some(peer),
                ShardStep::PutPeer(peer) => {
                    peers.retain(|known| known.replica != peer.replica);
                    peers.push(peer);
                }
                ShardStep::Remove(peer) => peers.retain(|known| known.replica != peer.replica),
            }
            epoch.conf_ver += 1;
        });
    }

    /// Returns whether any shard of a lost store has been given a replacement replica.
    pub fn is_repair_begun(&self) -> bool {
        let heartbeats = self.unhealthy.iter().map(|shard| &self.shards[shard]);
        heartbeats
            .filter(|heartbeat| !heartbeat.down_replicas.is_empty())
            .any(|heartbeat| heartbeat.route.shard.peers.len() > 3)
    }

    /// Removes a store permanently.
    pub fn lose(&mut self, store: StoreId) {
        self.living.remove(&store);
        let held = self.shards.iter().filter(|(_, heartbeat)| heartbeat.route.shard.peer_on(store).is_some());
        let held: Vec<_> = held.map(|(shard, _)| *shard).collect();
        held.into_iter().for_each(|shard| self.change(shard, |_| {}));
    }

    /// Applies `change` to a shard's route, and picks a new leader if the old one is gone.
    fn change(&mut self, id: ShardId, change: impl FnOnce(&mut ShardRoute)) {
        let ShardHeartbeat { route, caught_up_replicas: caught_up, down_replicas: down, .. } =
            self.shards.get_mut(&id).expect("Prophet knows no others");
        let before = route.leader;
        change(route);
        let (here, lost): (Vec<_>, Vec<_>) =
            route.shard.peers.iter().copied().partition(|peer| self.living.contains_key(&peer.store));
        *caught_up = here.iter().map(|peer| peer.replica).collect();
        *down = lost.iter().map(|peer| (peer.replica, SILENCE)).collect();
        let leads = |peer: &Peer| route.leader.is_some_and(|leader| leader.replica == peer.replica);
        if !here.iter().any(leads) {
            route.leader = here.iter().copied().find(|peer| peer.role == PeerRole::Voter);
        }
        if route.leader != before {
            route.term += 1;
            before.into_iter().for_each(|leader| _ = self.led.remove(&(leader.store, id)));
            self.led.extend(route.leader.map(|leader| (leader.store, id)));
        }
        match lost.is_empty() && here.len() == 3 && here.iter().all(|peer| peer.role == PeerRole::Voter) {
            true => self.unhealthy.remove(&id),
            false => self.unhealthy.insert(id),
        };
        self.changed.insert(id);
    }
}

/// Returns a heartbeat request for `store`.
pub fn heartbeat(store: StoreId, node: NodeToken) -> ProphetRequest {
    ProphetRequest::StoreHeartbeat(Box::new(StoreHeartbeat {
        info: info(store, node),
        quarantined: vec![],
        leaderless_replicas: vec![],
        missing_shards: vec![],
    }))
}
