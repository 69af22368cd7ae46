//! A fixed load on the centre: three stores as plain values, with an engine each. Every answer is checked, and
//! `.ci/instructions.sh` counts the instructions that run in [`counted`].

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use matrixkv::{
    config::Config,
    engine::{Batch, Engine},
    env::MemoryDisk,
    store::{Input, Send, Store, StoreConfig, Ticket},
    types::{
        ClusterVersion, Epoch, Incarnation, Instant, KeyRange, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId, StoreId,
    },
    wire::{DataReply, DataRequest, FoundValue, Op, OpResult, ReadDetail, StoreHeartbeatResponse, WriteResult},
};

const SHARD: ShardId = ShardId(7);
const NOW: Instant = Instant(1);

/// Each client has one operation in a round, and keys of its own. So each operation has one right answer.
const CLIENTS: u8 = 8;
const ROUNDS: u64 = 500;
/// Keys of a client.
const KEYS: u64 = 32;

/// The engine's commits are not counted: the writing of pages would hide a change of the centre.
#[inline(never)]
fn counted<T>(work: impl FnOnce() -> T) -> T {
    work()
}

struct Node {
    engine: Engine,
    store: Store,
    inbox: Vec<Input>,
}

impl Node {
    fn open(id: u64) -> Node {
        let engine = Engine::open(&MemoryDisk::default(), Path::new("/store/store.redb")).unwrap();
        let config = StoreConfig::new(&Config::default(), Config::default().cluster);
        let store = Store::open(StoreId(id), Incarnation(1), config, Rng::new(id), &engine.view()).unwrap();
        Node { engine, store, inbox: Vec::new() }
    }

    fn has_work(&self) -> bool {
        !self.inbox.is_empty() || self.store.has_work()
    }

    /// Takes all inputs and makes one turn, as a node's driver does.
    fn turn(&mut self) -> Vec<Send> {
        let Node { engine, store, inbox } = self;
        let inputs = std::mem::take(inbox);
        let mut batch = Batch::new(engine.view());
        let ready = counted(|| {
            inputs.into_iter().for_each(|input| store.step(NOW, input));
            store.ready(&mut batch).unwrap()
        });
        engine.commit(batch).unwrap();
        let released = counted(|| store.advance());
        ready.send_before_commit.into_iter().chain(ready.send_after_commit).chain(released).collect()
    }
}

/// Stores 1 to 3 with a replica each of one shard, which store 1 leads.
struct Cluster(Vec<Node>);

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster((1..=3).map(Node::open).collect());
        let peer = |id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter };
        let peers = (1..=3).map(peer).collect();
        let shard = Shard { id: SHARD, range: KeyRange::all(), epoch: Epoch::FIRST, peers };
        for node in &mut cluster.0 {
            let (create, settings) = (vec![shard.clone()], Box::new(Config::default().cluster));
            node.inbox.push(Input::StoreHeartbeatResponse(StoreHeartbeatResponse {
                stores: vec![],
                members: vec![],
                shards_to_create: create,
                recoveries_to_run: vec![],
                lost_quorum_shards: vec![],
                version: ClusterVersion::NEWEST_SUPPORTED,
                target_data_dir_version: ClusterVersion::NEWEST_SUPPORTED,
                settings,
            }));
        }
        cluster.settle();
        // A replica campaigns before it has counted two election time-outs.
        for _ in 0..2 * Config::default().raft.election_timeout_ticks {
            cluster.0[0].inbox.push(Input::Tick);
            cluster.settle();
        }
        cluster
    }

    fn request(&mut self, ticket: Ticket, op: Op) {
        let request = DataRequest::new(SHARD, Epoch::FIRST, Duration::from_secs(5), op);
        self.0[0].inbox.push(Input::Request { ticket, arrived: NOW, request });
    }

    /// Turns the stores until none has work, and gives the answers.
    fn settle(&mut self) -> BTreeMap<Ticket, DataReply> {
        let mut replies = BTreeMap::new();
        while let Some(node) = self.0.iter_mut().find(|node| node.has_work()) {
            let store = node.store.id();
            for send in node.turn() {
                match send {
                    Send::Raft { to, message, .. } => self.0[to.0 as usize - 1].inbox.push(Input::Raft(message)),
                    Send::LeadershipConfirmations { to, confirmations } => {
                        self.0[to.0 as usize - 1].inbox.push(Input::LeadershipConfirmations { store, confirmations });
                    }
                    Send::Reply { ticket, reply } => assert_eq!(replies.insert(ticket, reply), None, "{ticket:?}"),
                    // Heartbeats to Prophet and to other stores.
                    _ => {}
                }
            }
        }
        replies
    }
}

/// An operation of `client` and its answer. `rows` are those of the shard.
fn operation(client: u8, rng: &mut Rng, rows: &mut BTreeMap<Bytes, Bytes>) -> (Op, OpResult) {
    let key = Bytes::from([[client; 8], [rng.below(KEYS) as u8; 8]].concat());
    match rng.below(16) {
        0..=9 => {
            let value = Bytes::from(vec![rng.below(256) as u8; rng.between(64, 1024) as usize]);
            rows.insert(key.clone(), value.clone());
            (Op::set(key, value), OpResult::Written(WriteResult::APPLIED))
        }
        10..=11 => {
            rows.remove(&key);
            (Op::delete(key), OpResult::Written(WriteResult::APPLIED))
        }
        12..=14 => {
            let found =
                rows.get(&key).map(|value| FoundValue { value: value.clone(), version: 0, remaining_ttl_millis: None });
            (Op::get(key), OpResult::Found(found, ReadDetail::ValueOnly))
        }
        _ => {
            let range = KeyRange { start: vec![client], end: vec![client + 1] };
            let own = rows.iter().filter(|(key, _)| range.contains(key));
            let rows = own.map(|(key, value)| (key.clone(), value.clone())).collect();
            (Op::scan(range, u32::MAX, u32::MAX), OpResult::Rows { rows, next: None })
        }
    }
}

#[test]
fn each_operation_has_the_right_answer() {
    let (mut cluster, mut rng, mut rows) = (Cluster::new(), Rng::new(1), BTreeMap::new());
    for _ in 0..ROUNDS {
        let mut answers = BTreeMap::new();
        for client in 0..CLIENTS {
            let (op, answer) = operation(client, &mut rng, &mut rows);
            cluster.request(Ticket(client.into()), op);
            answers.insert(Ticket(client.into()), DataReply::Done(answer));
        }
        assert_eq!(cluster.settle(), answers);
    }
    println!("{} operations", ROUNDS * u64::from(CLIENTS));
}
