//! Stores turned by hand, and the commands that a story may use:
//!
//! - `gone A B`: store A finds that nothing listens at the address of store B;
//! - `quiet N`: before the stores are made: groups go quiet after N ticks without anything to do; `appends N`: an
//!   append carries N bytes of entries at the most, or one entry;
//! - `stores N`: stores 1 to N, each with an engine of its own; `shard A B ...`: a shard of all keys with replicas on
//!   those stores (replica 10 on store 1, and so on), `shard A B but C`: with one on store C never created; `halves A
//!   B ...`: two shards, cut at `m`;
//! - `upgrade`: the cluster gets the version in which followers answer reads; before that it has the first one;
//! - `tick N S ...`: N ticks of those stores; `deliver`: messages travel until none is left;
//! - `cut S`, `mend S`: nothing gets to or from that store; `restart S`: opened again from its engine; `die S`: it
//!   makes a turn, and dies when its first messages have left and nothing of the turn is on its disk; then as `restart
//!   S`;
//! - `set S KEY VALUE`, `get S KEY`, `delete S KEY`: a request to that store; `late S KEY VALUE`: a set that waited in
//!   the inbox until its sender gave up;
//! - `split S KEY`: a request to that store; Prophet gives the ids 9, and 11, 21 and so on for the replicas;
//! - `order S learner|voter|remove|again|drop|lead T [conf_ver]`: Prophet wants of the first shard a learner on store
//!   T, a voter, none; a learner under a new id, or not that one; or that the replica there leads;
//! - `recover S KEY`: the majority of the first shard is lost, and Prophet decides that it goes on with the data of
//!   store S, as two shards that are cut at KEY;
//! - `damage S row|entry|applied|install|snapshot`: on the disk of store S, the first shard's row does not decode, or
//!   an entry of its log, or its applied index is one that cannot be, or its installation does not decode, or what raft
//!   is to take at the end of it; to be seen after a restart; `damage S value`: the row of the key `z`;
//! - `left S`: what there is on the disk of store S; `rows S`: its shards and the rows of all;
//! - `slow S`: that store turns no more by itself; `turn S N`: it makes N turns; `quick S`: by itself again;
//! - `lose N`: the next chunk N of a snapshot is lost; `deaf N`: no acknowledgement of N chunks or more arrives any
//!   more, and `hearing`: they do again; `overtake`: the next two chunks that travel together change places;
//! - `edit S KEY put X`, `append X` or `add N`, and `for MS`: a write that depends on the old value; `fetch S KEY`: a
//!   read with the lifetime; `wait MS`: time goes by, and nothing happens;
//! - `compact S N`: N writes of the key `x` on store S, so that the log is compacted;
//! - `garble N`: from now on each message comes in garbled copies as well, from an rng with seed N;
//! - `duplicate S`: the raft messages that store S got since `record` arrive once more, even over a cut;
//! - `learn S`: from now on requests name shards as store S knows them;
//! - `hush`, `loud`: whether messages are written down.

use std::{collections::BTreeMap, fmt::Write, path::Path, time::Duration};

use bytes::Bytes;
use matrixkv::{
    config::{ClusterSettings, Config},
    engine::{Batch, Engine, Table, group_key, log_key},
    raft::{GroupConfig, GroupRow},
    store::{Input, Rescued, Send, Store, StoreConfig, Ticket, rescue},
    types::{
        ClusterVersion, Epoch, Fact, Incarnation, Instant, KeyRange, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId,
        StoreId,
    },
    wire::{
        Change, DataReply, DataRequest, Edit, Exported, Fetched, HeldView, Judged, Lifetime, Op, RaftMessage, Recovery,
        Refusal, ShardOrder, ShardStep, SnapshotAck, SnapshotId, SnapshotState, StoreOrders, Update, Updated,
        Versioned, When, WriteId, decode, encode,
    },
};
use protobuf::Message as _;

use crate::{garbled, memory::MemoryDisk};

const SHARD: ShardId = ShardId(7);
/// The right half, where there are two.
const RIGHT: ShardId = ShardId(8);
/// More turns than any story needs: a cluster that talks for ever is a bug.
const TURNS_MAX: usize = 2000;

struct Node {
    engine: Engine,
    store: Store,
    incarnation: u64,
}

#[derive(Default)]
pub struct Cluster {
    nodes: BTreeMap<u64, Node>,
    queue: Vec<(u64, u64, Input)>,
    /// The raft messages that have arrived since `record`.
    recorded: Option<Vec<RaftMessage>>,
    cut: Vec<u64>,
    slow: Vec<u64>,
    lost: Option<u32>,
    deaf: Option<u32>,
    overtake: bool,
    tickets: u64,
    now: u64,
    hush: bool,
    garble: Option<Rng>,
    quiet: u64,
    appends: Option<u64>,
    halves: bool,
    /// The store whose rows were damaged, so that they differ from its counters.
    damaged: Option<u64>,
    router: Option<u64>,
}

/// Longer than any story lasts.
const SELDOM: Duration = Duration::from_secs(1 << 20);

/// Bytes that a store keeps free, once it knows what its disk has.
const RESERVE: u64 = 1600;

fn settings() -> ClusterSettings {
    let (max_peer_down_time, max_store_down_time) = (SELDOM * 5, SELDOM * 5);
    ClusterSettings { max_peer_down_time, max_store_down_time, shard_capacity: 1 << 20, ..Config::default().cluster }
}

fn config(quiet_after_ticks: u64, appends: Option<u64>) -> StoreConfig {
    StoreConfig {
        group: GroupConfig {
            heartbeat_ticks: 2,
            election_ticks: 10,
            max_size_per_msg: appends.unwrap_or(1 << 20),
            max_inflight_msgs: 16,
            batch_bytes_max: 1 << 16,
            max_entry_bytes: 1 << 20,
            compact_threshold: 8,
            keep_replicated: 1,
            compact_bytes: 1 << 20,
            proposals_max: 100,
            reads_max: 100,
            quiet_after_ticks,
            sends_commits: false,
            tick: std::time::Duration::from_millis(100),
        },
        store_heartbeat: SELDOM,
        shard_heartbeat: SELDOM,
        settings: settings(),
        key_bytes_max: 64,
        value_bytes_max: 1024,
        requests_max: 100,
        requests_bytes_max: 1 << 30,
        answers_bytes_max: 1 << 20,
        snapshot_chunk_bytes: 68,
        snapshots_max: 64,
        snapshot_chunks_max: 4,
        disk_reserve: RESERVE,
        membership_check: SELDOM,
    }
}

/// Empty orders from Prophet.
fn orders(version: ClusterVersion) -> StoreOrders {
    StoreOrders {
        stores: vec![],
        members: vec![],
        create: vec![],
        recover: vec![],
        seek: vec![],
        version,
        folder: version,
        settings: Box::new(settings()),
    }
}

fn peer(store: u64, role: PeerRole) -> Peer {
    Peer { replica: ReplicaId(store * 10), store: StoreId(store), role }
}

fn open(id: u64, incarnation: u64, config: StoreConfig, engine: &Engine) -> Store {
    Store::open(StoreId(id), Incarnation(incarnation), config, Rng::new(id), &engine.view()).unwrap()
}

impl Cluster {
    pub fn command(&mut self, line: &str, out: &mut String) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |i: usize| words[i].parse::<u64>().unwrap_or_else(|_| panic!("{line}: word {i} is no number"));
        match words[0] {
            "stores" => (1..=number(1)).for_each(|id| self.add(id)),
            "shard" => {
                let but = words.iter().position(|word| *word == "but");
                let absent = but.map_or(vec![], |but| (but + 1..words.len()).map(number).collect());
                self.create((1..but.unwrap_or(words.len())).map(number).collect(), absent, out);
            }
            "halves" => self.halve((1..words.len()).map(number).collect(), out),
            "upgrade" => {
                let ids: Vec<u64> = self.nodes.keys().copied().collect();
                ids.into_iter()
                    .for_each(|id| self.input(id, Input::StoreOrders(orders(ClusterVersion::FOLLOWER_READS)), out));
            }
            "damage" => self.damage(number(1), words[2]),
            "left" => self.left(number(1), out),
            "rows" => self.rows(number(1), out),
            "recover" => self.recover(number(1), words[2], out),
            "tick" => {
                for _ in 0..number(1) {
                    (2..words.len()).for_each(|i| self.input(number(i), Input::Tick, out));
                }
            }
            "deliver" => self.deliver(out),
            "record" => self.recorded = Some(Vec::new()),
            "duplicate" => {
                let recorded = self.recorded.take().expect("`record` comes first");
                for message in recorded.into_iter().filter(|message| message.to.store.0 == number(1)) {
                    self.input(number(1), Input::Raft(message), out);
                }
            }
            "gone" => self.input(number(1), Input::Gone(StoreId(number(2))), out),
            "cut" => self.cut.push(number(1)),
            "mend" => self.cut.retain(|id| *id != number(1)),
            "slow" => self.slow.push(number(1)),
            "quick" => {
                self.slow.retain(|id| *id != number(1));
                self.turn(number(1), out);
            }
            "turn" => (0..number(2)).for_each(|_| assert!(self.turn_once(number(1), out), "{line}: nothing to do")),
            "deaf" => self.deaf = Some(number(1) as u32),
            "hearing" => self.deaf = None,
            "overtake" => self.overtake = true,
            "lose" => self.lost = Some(number(1) as u32),
            "restart" => self.restart(number(1), out),
            "die" => self.die(number(1), out),
            "set" => self.request(number(1), set(words[2], words[3]), out),
            "late" => {
                let mut request = self.new_request(set(words[2], words[3]));
                request.deduct_wait(Instant(self.now) + SELDOM);
                self.input(number(1), request, out);
            }
            "split" => self.request(number(1), Op::Split { key: bytes(words[2]) }, out),
            "get" => self.request(number(1), Op::Get { key: bytes(words[2]) }, out),
            "delete" => self.request(number(1), Op::Delete { key: bytes(words[2]) }, out),
            "read" => self.request(number(1), Op::Read { key: bytes(words[2]) }, out),
            "write" => {
                let (key, change) = (bytes(words[2]), Change::Put(bytes(words[3])));
                self.request(number(1), Op::Write { key, when: when(words[5]), change }, out);
            }
            "remove" => {
                let (key, change) = (bytes(words[2]), Change::Remove);
                self.request(number(1), Op::Write { key, when: when(words[4]), change }, out);
            }
            "once" => {
                let change = if words[3] == "remove" { Change::Remove } else { Change::Put(bytes(words[3])) };
                let (when, lifetime) = (When::Always, Lifetime::Forever);
                let id = WriteId::of(words[5].as_bytes(), when, &change, lifetime);
                let write = Op::WriteOnce { key: bytes(words[2]), when, change, lifetime, id };
                self.request(number(1), write, out);
            }
            "edit" => {
                let edit = match words[3] {
                    "put" => Edit::Put(bytes(words[4])),
                    "append" => Edit::Append(bytes(words[4])),
                    "add" => Edit::Add(words[4].parse().unwrap()),
                    other => panic!("{other} is no edit"),
                };
                let lifetime = match words.get(6) {
                    Some(millis) => Lifetime::Millis(millis.parse().unwrap()),
                    None => Lifetime::Keep,
                };
                let update = Update { when: When::Always, edit, lifetime };
                self.request(number(1), Op::Update { key: bytes(words[2]), update, wants_old: true }, out);
            }
            "fetch" => self.request(number(1), Op::Fetch { key: bytes(words[2]) }, out),
            "wait" => self.now += number(1) * 1_000_000,
            "export" => {
                let (store, incarnation) = (StoreId(number(1)), Incarnation(self.nodes[&number(1)].incarnation));
                let view = (words.len() > 3).then(|| HeldView { store, incarnation, number: number(3) });
                self.request(number(1), Op::Export { from: bytes(words[2]), view, bytes_max: 1 }, out);
            }
            "order" => {
                let on = number(3);
                let step = match words[2] {
                    "voter" => ShardStep::Put(peer(on, PeerRole::Voter)),
                    "remove" => ShardStep::Remove(peer(on, PeerRole::Voter)),
                    "drop" => {
                        ShardStep::Remove(Peer { replica: ReplicaId(on * 10 + 7), ..peer(on, PeerRole::Learner) })
                    }
                    "again" => ShardStep::Put(Peer { replica: ReplicaId(on * 10 + 7), ..peer(on, PeerRole::Learner) }),
                    "lead" => ShardStep::Lead(peer(on, PeerRole::Voter)),
                    "learner" => ShardStep::Put(peer(on, PeerRole::Learner)),
                    other => panic!("no such order: {other}"),
                };
                let conf_ver = words.get(4).map(|word| word.parse().unwrap());
                self.order(number(1), step, conf_ver, out);
            }
            "compact" => {
                for i in 0..number(2) {
                    self.request(number(1), set("x", &i.to_string()), out);
                    self.deliver(out);
                }
            }
            "quiet" => self.quiet = number(1),
            "appends" => self.appends = Some(number(1)),
            "garble" => self.garble = Some(Rng::new(number(1))),
            "free" => self.input(number(1), Input::Space { capacity: 1 << 30, available: number(2) }, out),
            "learn" => self.router = Some(number(1)),
            "hush" => self.hush = true,
            "loud" => self.hush = false,
            other => panic!("no such command: {other}"),
        }
    }

    fn add(&mut self, id: u64) {
        let engine = Engine::open(&MemoryDisk::default(), Path::new("/store/store.redb")).unwrap();
        let store = open(id, 1, config(self.quiet, self.appends), &engine);
        self.nodes.insert(id, Node { engine, store, incarnation: 1 });
    }

    fn halve(&mut self, on: Vec<u64>, out: &mut String) {
        self.halves = true;
        let halves = KeyRange::all().cut(&[b"m".to_vec()]);
        let peers: Vec<_> = on.iter().map(|id| peer(*id, PeerRole::Voter)).collect();
        let right = peers.iter().map(|peer| Peer { replica: ReplicaId(peer.replica.0 + 1), ..*peer }).collect();
        self.create_shard(SHARD, halves[0].clone(), peers, &on, out);
        self.create_shard(RIGHT, halves[1].clone(), right, &on, out);
    }

    fn damage(&mut self, id: u64, what: &str) {
        let engine = self.nodes[&id].engine.clone();
        let mut batch = Batch::new(engine.view());
        let row = GroupRow::read(batch.view(), SHARD).unwrap().unwrap();
        let last = batch.scan(Table::Log, &log_key(SHARD, 0), &log_key(RIGHT, 0)).unwrap().last();
        let rubbish = Bytes::from_static(b"rubbish");
        match what {
            "row" => batch.put(Table::Group, group_key(SHARD), rubbish),
            "entry" => batch.put(Table::Log, last.expect("there is an entry").unwrap().0, rubbish),
            "applied" => {
                let row = GroupRow { applied: row.truncated - 1, ..row };
                batch.put(Table::Group, group_key(SHARD), encode(&row).into());
            }
            "value" => {
                self.damaged = Some(id);
                batch.put(Table::Data, b"z".to_vec(), rubbish);
            }
            "install" => batch.put(Table::Install, group_key(SHARD), rubbish),
            "snapshot" => {
                let row = batch.get(Table::Install, &group_key(SHARD)).unwrap().expect("it is being installed");
                // As the store writes it: raft's message, which snapshot it is, where its rows are, how far it is.
                let (mut head, id, stage, is_cleared): (RaftMessage, SnapshotId, u64, bool) = decode(&row).unwrap();
                let mut inner = raft::eraftpb::Message::parse_from_bytes(&head.message).unwrap();
                inner.mut_snapshot().data = rubbish;
                head.message = inner.write_to_bytes().unwrap().into();
                batch.put(Table::Install, group_key(SHARD), encode(&(head, id, stage, is_cleared)).into());
            }
            other => panic!("no such damage: {other}"),
        }
        engine.commit(batch).unwrap();
    }

    fn left(&self, id: u64, out: &mut String) {
        let view = self.nodes[&id].engine.view();
        let count = |table| view.scan(table, &[], &[]).unwrap().count();
        let [replicas, log, installs, stages, data] =
            [Table::Group, Table::Log, Table::Install, Table::Stage, Table::Data].map(count);
        writeln!(out, "  {id} has {replicas} replicas, {log} entries, {installs} installations").unwrap();
        writeln!(out, "  {id} has {data} rows, and {stages} put aside").unwrap();
    }

    fn rows(&self, id: u64, out: &mut String) {
        for route in self.nodes[&id].store.status().routes {
            writeln!(out, "  {id} has {} {:?} with {:?}", route.shard.id, route.shard.range, route.shard.peers)
                .unwrap();
        }
        let write_row = |row| match row {
            Rescued::Row(key, value) => {
                writeln!(out, "  {id} has {}={}", key.escape_ascii(), value.escape_ascii()).unwrap();
            }
            other => panic!("{other:?}"),
        };
        rescue(&self.nodes[&id].engine.view(), write_row).unwrap();
    }

    fn recover(&mut self, id: u64, key: &str, out: &mut String) {
        let ranges = KeyRange::all().cut(&[key.into()]);
        let epoch = Epoch::FIRST.after_loss();
        let into = ranges.into_iter().zip([SHARD, ShardId(9)]).map(|(range, shard)| {
            let replica = ReplicaId(100 + shard.0);
            Shard { id: shard, range, epoch, peers: vec![Peer { replica, ..peer(id, PeerRole::Voter) }] }
        });
        let recovery = Recovery { shard: SHARD, replica: ReplicaId(id * 10), into: into.collect() };
        let orders = StoreOrders { recover: vec![recovery], ..orders(ClusterVersion::FIRST) };
        self.input(id, Input::StoreOrders(orders), out);
    }

    fn create(&mut self, on: Vec<u64>, absent: Vec<u64>, out: &mut String) {
        let peers = on.iter().chain(&absent).map(|id| peer(*id, PeerRole::Voter)).collect();
        self.create_shard(SHARD, KeyRange::all(), peers, &on, out);
    }

    fn create_shard(&mut self, id: ShardId, range: KeyRange, peers: Vec<Peer>, on: &[u64], out: &mut String) {
        let shard = Shard { id, range, epoch: Epoch::FIRST, peers };
        for &id in on {
            let orders = StoreOrders { create: vec![shard.clone()], ..orders(ClusterVersion::FIRST) };
            self.input(id, Input::StoreOrders(orders), out);
        }
    }

    fn restart(&mut self, id: u64, out: &mut String) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.incarnation += 1;
        node.store = open(id, node.incarnation, config(self.quiet, self.appends), &node.engine);
        if !self.slow.contains(&id) {
            self.turn(id, out);
        }
    }

    fn die(&mut self, id: u64, out: &mut String) {
        let node = self.nodes.get_mut(&id).unwrap();
        let mut batch = Batch::new(node.engine.view());
        let ready = node.store.ready(&mut batch).unwrap();
        ready.send_before_commit.into_iter().for_each(|send| self.dispatch(id, send, out));
        self.restart(id, out);
    }

    fn request(&mut self, id: u64, op: Op, out: &mut String) {
        let request = self.new_request(op);
        self.input(id, request, out);
    }

    pub fn store(&self, id: u64) -> &Store {
        &self.nodes[&id].store
    }

    pub fn new_request(&mut self, op: Op) -> Input {
        self.tickets += 1;
        let shard = if self.halves && op.key() >= &b"m"[..] { RIGHT } else { SHARD };
        let routes = self.router.map(|id| self.nodes[&id].store.status().routes).unwrap_or_default();
        let known = routes.iter().find(|route| route.shard.range.contains(op.key()));
        let (shard, epoch) = known.map_or((shard, Epoch::FIRST), |route| (route.shard.id, route.shard.epoch));
        let request = DataRequest { shard, epoch, timeout: SELDOM, op };
        Input::Request { ticket: Ticket(self.tickets), arrived: Instant(self.now), request }
    }

    fn order(&mut self, id: u64, step: ShardStep, conf_ver: Option<u64>, out: &mut String) {
        let shard = self.nodes[&id].store.status().routes.remove(0).shard;
        let conf_ver = conf_ver.unwrap_or(shard.epoch.conf_ver);
        let order = ShardOrder { shard: shard.id, conf_ver, step };
        self.input(id, Input::ShardOrders(vec![order]), out);
    }

    pub fn input(&mut self, id: u64, input: Input, out: &mut String) {
        self.now += 1;
        self.nodes.get_mut(&id).unwrap().store.step(Instant(self.now), input);
        if !self.slow.contains(&id) {
            self.turn(id, out);
        }
    }

    /// Turns a store until it has nothing to do.
    fn turn(&mut self, id: u64, out: &mut String) {
        for _ in 0..TURNS_MAX {
            if !self.turn_once(id, out) {
                return;
            }
        }
        panic!("store {id} has work for ever");
    }

    /// False if there is nothing to do.
    fn turn_once(&mut self, id: u64, out: &mut String) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.store.has_work() {
            return false;
        }
        let mut batch = Batch::new(node.engine.view());
        let ready = node.store.ready(&mut batch).unwrap();
        node.engine.commit(batch).unwrap();
        let released = node.store.advance();
        // A garbled entry may split with any counters.
        if self.garble.is_none() && self.damaged != Some(id) {
            assert_eq!(node.store.recount(&node.engine.view()).unwrap(), [], "counters of store {id}");
        }
        ready.facts.iter().for_each(|fact| write_fact(id, fact, out));
        for send in ready.send_before_commit.into_iter().chain(ready.send_after_commit).chain(released) {
            self.dispatch(id, send, out);
        }
        true
    }

    fn dispatch(&mut self, id: u64, send: Send, out: &mut String) {
        match send {
            Send::Raft { to, message, .. } => {
                if !self.hush {
                    writeln!(out, "  {id} -> {}: {}", to.0, describe(&message)).unwrap();
                }
                self.queue.push((id, to.0, Input::Raft(message)));
            }
            Send::Chunk { to, chunk } => {
                let last = if chunk.is_last { ", the last one" } else { "" };
                writeln!(out, "  {id} -> {}: chunk {}{last}", to.0, chunk.number).unwrap();
                self.queue.push((id, to.0, Input::Chunk(chunk)));
            }
            Send::ChunkAck { to, ack } => {
                writeln!(out, "  {id} -> {}: snapshot {:?}", to.0, ack.state).unwrap();
                self.queue.push((id, to.0, Input::ChunkAck(ack)));
            }
            Send::Reply { ticket, reply } => writeln!(out, "  {id}: request {} {}", ticket.0, answer(&reply)).unwrap(),
            Send::Removed { to, removal } => {
                writeln!(out, "  {id} tells {}: {} is removed", to.0, removal.replica).unwrap();
                self.queue.push((id, to.0, Input::Removed(removal)));
            }
            Send::AskSplitIds { shard, replicas } => {
                writeln!(out, "  {id} asks for ids to split {shard}").unwrap();
                let ids = Some((ShardId(9), (1..=replicas.into()).map(|n| ReplicaId(10 * n + 1)).collect()));
                self.queue.push((0, id, Input::SplitIds { shard, ids }));
            }
            Send::ShardHeartbeats(heartbeats) => {
                for (replica, silent) in heartbeats.iter().flat_map(|heartbeat| &heartbeat.down) {
                    writeln!(out, "  {id} tells Prophet: {replica} has been silent for {silent:?}").unwrap();
                }
            }
            Send::StoreHeartbeat(_) | Send::AskMembership(_) | Send::Status(_) | Send::Alive { .. } => {}
        }
    }

    fn is_unheard(&self, input: &Input) -> bool {
        let Input::ChunkAck(SnapshotAck { state: SnapshotState::Has(number), .. }) = input else { return false };
        self.deaf.is_some_and(|from| *number >= from)
    }

    fn overtaken(&mut self, mut messages: Vec<(u64, u64, Input)>) -> Vec<(u64, u64, Input)> {
        let is_chunk = |(_, _, input): &(u64, u64, Input)| matches!(input, Input::Chunk(_));
        let pair = messages.windows(2).position(|pair| pair.iter().all(is_chunk));
        if let Some(first) = pair.filter(|_| self.overtake) {
            self.overtake = false;
            messages.swap(first, first + 1);
        }
        messages
    }

    fn deliver(&mut self, out: &mut String) {
        for _ in 0..TURNS_MAX {
            let messages = std::mem::take(&mut self.queue);
            if messages.is_empty() {
                return;
            }
            for (from, to, input) in self.overtaken(messages) {
                if matches!(&input, Input::Chunk(chunk) if Some(chunk.number) == self.lost) {
                    self.lost = None;
                    writeln!(out, "  the chunk is lost").unwrap();
                } else if self.is_unheard(&input) {
                    writeln!(out, "  the acknowledgement is lost").unwrap();
                } else if self.nodes.contains_key(&to) && !self.cut.contains(&from) && !self.cut.contains(&to) {
                    // A replica that was removed does not know its own store any more: replies to it are dropped.
                    let garbled = self.garble.as_mut().map(|rng| garbled::copies(&input, rng)).unwrap_or_default();
                    garbled.into_iter().for_each(|copy| self.input(to, copy, out));
                    if let (Some(recorded), Input::Raft(message)) = (&mut self.recorded, &input) {
                        recorded.push(message.clone());
                    }
                    self.input(to, input, out);
                }
            }
        }
        panic!("the cluster talks for ever");
    }
}

fn bytes(word: &str) -> Bytes {
    Bytes::copy_from_slice(word.as_bytes())
}

fn when(word: &str) -> When {
    match word {
        "absent" => When::Absent,
        "present" => When::Present,
        version => When::Version(version.parse().unwrap()),
    }
}

fn set(key: &str, value: &str) -> Op {
    Op::Set { key: bytes(key), value: bytes(value) }
}

fn describe(message: &RaftMessage) -> String {
    let inner = raft::eraftpb::Message::parse_from_bytes(&message.message).unwrap();
    let mut text =
        format!("{:?} term {} index {} commit {}", inner.get_msg_type(), inner.term, inner.index, inner.commit);
    if !inner.entries.is_empty() {
        write!(text, " entries {}", inner.entries.len()).unwrap();
    }
    if inner.reject {
        text.push_str(" rejected");
    }
    text
}

fn write_fact(id: u64, fact: &Fact, out: &mut String) {
    match fact {
        Fact::Opened { index, .. } => writeln!(out, "  {id} opened at {index}").unwrap(),
        Fact::BecameLeader { term, .. } => writeln!(out, "  {id} leads term {term}").unwrap(),
        Fact::Applied { index, term, .. } => writeln!(out, "  {id} applied {index} of term {term}").unwrap(),
        Fact::Installed { index, .. } => writeln!(out, "  {id} installed a snapshot at {index}").unwrap(),
        Fact::Split { left, right, .. } => {
            writeln!(out, "  {id} splits {} {:?} from {} {:?}", right.id, right.range, left.id, left.range).unwrap()
        }
        Fact::Destroyed { replica, .. } => writeln!(out, "  {id} destroys {replica}").unwrap(),
        Fact::Quarantined { replica, why, .. } => writeln!(out, "  {id} quarantines {replica}: {why}").unwrap(),
        _ => {}
    }
}

fn answer(reply: &DataReply) -> String {
    match reply {
        DataReply::Value(Some(value)) => format!("read {}", value.escape_ascii()),
        DataReply::Value(None) => "found nothing".into(),
        DataReply::Written => "is written".into(),
        DataReply::Versioned(None) => "found nothing".into(),
        DataReply::Versioned(Some(Versioned { version, value })) => {
            format!("read {} of version {version}", value.escape_ascii())
        }
        DataReply::Judged(Judged { is_done, version }) => {
            let now = version.map_or("is missing".into(), |version| format!("has version {version}"));
            format!("{}; the key {now}", if *is_done { "is done" } else { "changes nothing" })
        }
        DataReply::Fetched(None) => "found nothing".into(),
        DataReply::Fetched(Some(Fetched { version, millis_left, value })) => {
            let left = millis_left.map_or("for ever".into(), |millis| format!("for {millis} ms"));
            format!("read {} of version {version}, which stays {left}", value.escape_ascii())
        }
        DataReply::Updated(Updated { judged: Judged { version, .. }, old, number }) => {
            let old = old.as_ref().map_or("nothing".into(), |old| old.escape_ascii().to_string());
            let version = version.unwrap_or_default();
            format!("wrote version {version} in place of {old}, with the number {number}")
        }
        DataReply::Rows { rows, .. } => format!("read {} rows", rows.len()),
        DataReply::Exported(Exported { rows, next, .. }) => {
            let rows = rows.iter().map(|(key, value)| format!("{}={} ", key.escape_ascii(), value.escape_ascii()));
            format!(
                "exported {}{}",
                rows.collect::<String>(),
                if next.is_some() { "and has more" } else { "to the end" }
            )
        }
        DataReply::Refused(Refusal::NotLeader(route)) => format!("refused: not the leader; {:?} is", route.leader),
        DataReply::Refused(refusal) => format!("refused: {refusal}"),
        DataReply::Unknown(why) => format!("unknown: {why}"),
    }
}
