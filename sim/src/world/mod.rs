//! The simulated world: nodes, their disks, the network between them, and the checks. A node is a madsim node that runs
//! [`matrixkv::node::run`], the server's own code, over a [`SimEnv`]. It can die and come back on the same disk.
//!
//! Invariants:
//! - a node dies in one order: the disk is fenced, the network forgets the node, its tasks are dropped. So no
//!   destructor of a dead process writes anything;
//! - a process that was killed reports nothing more. A process that ended by itself must have had a reason that the
//!   world knows (it was asked to, its disk failed, its folder was lost). Otherwise that is a violation;
//! - a fault on a node that is away has no effect.

pub(crate) mod annex;
mod counters;
mod given_up;
mod machines;
mod places;
mod processes;
mod tap;
mod truth;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use madsim::{
    runtime::{Handle, NodeHandle},
    task::NodeId,
    time,
};
use matrixkv::{
    env::{Raise, Signal},
    types::{ClusterVersion, Fact, ShardId},
};
use tokio::sync::Notify;

use self::machines::Machines;
use crate::{
    check::Invariant,
    env::{Clock, Cpu, Net, SimDisk, SimEnv, SimEnvSetup, Trace},
    knobs::{HTTP_PORT, Knobs, Links, READERS, Transport},
    record::Record,
    target::Target,
};

pub use self::{machines::ClientLinks, places::Advertised, truth::Truth};

/// Client `n` is the node `FIRST_CLIENT + n` of the network and of the trace.
pub const FIRST_CLIENT: usize = 100;

/// The interval at which a client that must wait looks whether it may go on.
const WAITING_GLANCE: Duration = Duration::from_millis(50);

/// Where a node is in its incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It was never started.
    NotStarted,
    /// It runs.
    Up,
    /// It stands still.
    Paused,
    /// It was asked to stop.
    Stopping,
    /// It is away and may come back.
    Down,
    /// It refused to go on with an empty folder, and stays out.
    Gone,
}

struct Node {
    machine: Option<NodeId>,
    disk: SimDisk,
    /// The folder of a store that was given up, while the machine runs on that instead.
    given_up_disk: Option<SimDisk>,
    cpu: Cpu,
    /// Where it serves HTTP; its other ports follow.
    port: u16,
    /// The address that its configuration has wrong, if there is one.
    wrong_address: Option<Advertised>,
    /// Whether it may found a cluster, by its configuration.
    may_found: bool,
    /// Whether its configuration names members to join although it is the first node.
    joins: bool,
    /// Whether an administrator may have removed its store, and whether it has ended for that.
    is_dismissed: bool,
    was_refused: bool,
    state: State,
    /// When it was paused the last time.
    paused_at: Duration,
    /// Counts its starts, so that a late report of an earlier run is told apart.
    incarnation: u64,
    stop: Raise,
    lost_folder: bool,
    /// Its folder is an old copy.
    is_old_copy: bool,
    /// Something of its files changed at rest: it may be lost for good.
    spoiled: bool,
    /// Its last incarnation ended by itself because its disk stood still.
    gave_up: bool,
    starts: u64,
    /// Whether it has opened a replica since its start: others may send it anything that the cluster knows.
    is_store: bool,
}

/// The world. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct World(Arc<Inner>);

struct Inner {
    knobs: Knobs,
    net: Net,
    trace: Trace,
    record: Record,
    began: time::Instant,
    nodes: Mutex<Vec<Node>>,
    /// The machine from which the run looks at the cluster.
    watcher: NodeHandle,
    /// Wakes all clients that think.
    rush: Notify,
    /// Until when clients do not think at all.
    flooded_until: Mutex<Duration>,
    truth: Mutex<Truth>,
    machines: Mutex<Machines>,
    /// How many pauses clients leave out.
    burst_left: AtomicU64,
}

impl World {
    /// Frees disks and messages when the run is over. madsim never drops the tasks that still wait, and they hold the
    /// world.
    pub(crate) fn release(&self) {
        self.nodes().clear();
        self.0.net.release();
    }

    /// A world in which nothing was started yet. To be called inside the runtime.
    pub fn new(knobs: Knobs, trace: Trace, record: Record) -> Self {
        let net = Net::new(knobs.seed, trace.clone());
        net.set_default_policy(knobs.links.policy());
        if knobs.transport == Transport::Datagrams {
            net.harm_envelopes();
        }
        for (a, b) in knobs.distant_pairs() {
            net.set_distance(a, b, knobs.zone_distance);
        }
        let removals = knobs.thresholds.get("remembered-removals").map(|count| *count as usize);
        record.observer.set_retention(knobs.sure_history_bytes(), removals);
        let nodes = (0..knobs.nodes).map(|node| Node::new(&knobs, node, &trace)).collect();
        let watcher = client_machine(knobs.clients + READERS);
        record.observer.checks().members.want(knobs.replicas.min(knobs.nodes));
        record.observer.checks().pauses.lasts_max = Some(knobs.longest_pause());
        for key in knobs.split_keys() {
            let command = record.observer.checks().borders.may_split(&key, Duration::ZERO);
            record.observer.checks().borders.done(command, Duration::ZERO);
        }
        let (began, nodes) = (time::Instant::now(), Mutex::new(nodes));
        let (rush, flooded_until) = (Notify::new(), Mutex::default());
        let truth = Mutex::new(Truth::new(&knobs));
        World(Arc::new(Inner {
            knobs,
            net,
            trace,
            record,
            began,
            nodes,
            watcher,
            rush,
            flooded_until,
            truth,
            machines: Mutex::default(),
            burst_left: AtomicU64::new(0),
        }))
    }

    fn nodes(&self) -> MutexGuard<'_, Vec<Node>> {
        self.0.nodes.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The knobs of the run.
    pub fn knobs(&self) -> &Knobs {
        &self.0.knobs
    }

    /// The network between the nodes.
    pub fn net(&self) -> &Net {
        &self.0.net
    }

    /// The record of the run.
    pub fn record(&self) -> &Record {
        &self.0.record
    }

    /// Since the start of the run.
    pub fn now(&self) -> Duration {
        time::Instant::now().duration_since(self.0.began)
    }

    /// Resolves at `at` since the start of the run.
    pub async fn sleep_until(&self, at: Duration) {
        time::sleep(at.saturating_sub(self.now())).await;
    }

    /// Sleeps for this long, or until the next [`Self::rush`].
    pub async fn think(&self, pause: Duration) {
        let skip = |left: u64| left.checked_sub(1);
        let is_burst = self.0.burst_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok();
        // A client that finds no node to ask may wait for nothing else, and time would stand still.
        if self.now() >= *self.flooded() && !is_burst || !self.has_node_to_ask() {
            // Whichever comes first; that it was the time is no error here.
            let _ = time::timeout(pause, self.0.rush.notified()).await;
        }
        while self.now() < self.truth().clients_wait_until {
            time::sleep(WAITING_GLANCE).await;
        }
    }

    fn has_node_to_ask(&self) -> bool {
        self.nodes_in(State::Up).into_iter().any(|node| !self.may_have_forgotten(node))
    }

    fn flooded(&self) -> MutexGuard<'_, Duration> {
        self.0.flooded_until.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// No client thinks for so long.
    pub fn flood(&self, lasts: Duration) {
        *self.flooded() = self.now() + lasts;
        self.rush();
    }

    /// No client thinks before one of the next `requests`.
    pub fn burst(&self, requests: u64) {
        self.0.burst_left.store(requests, Ordering::Relaxed);
        self.rush();
    }

    /// Breaks all connections between nodes; they are made anew at once.
    pub fn break_connections(&self) {
        let nodes = self.0.knobs.nodes;
        let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
        pairs.for_each(|(a, b)| self.0.net.reset(a, b));
    }

    /// From now on the links lose nothing.
    pub fn end_losses(&self) {
        self.0.net.set_default_policy(Links { loss: 0.0, ..self.0.knobs.links }.policy());
    }

    /// Wakes all clients that pause between requests.
    pub fn rush(&self) {
        self.0.rush.notify_waiters();
    }

    /// Pauses `node` in the midst of a workload's `request`, and records that as a fault. Gives its incarnation.
    pub(crate) fn pause_under(&self, node: usize, request: &str) -> Option<u64> {
        let incarnation = self.pause(node)?;
        self.record().fault("pause", self.now(), Duration::ZERO, &format!("node{node} stands still under {request}"));
        Some(incarnation)
    }

    /// The disk of `node`.
    pub fn disk(&self, node: usize) -> SimDisk {
        self.nodes()[node].disk.clone()
    }

    /// The CPU of `node`.
    pub fn cpu(&self, node: usize) -> Cpu {
        self.nodes()[node].cpu.clone()
    }

    /// Where `node` is in its incarnation.
    pub fn state(&self, node: usize) -> State {
        self.nodes()[node].state
    }

    /// The nodes in this state, ascending.
    pub fn nodes_in(&self, state: State) -> Vec<usize> {
        let nodes = self.nodes();
        (0..nodes.len()).filter(|node| nodes[*node].state == state).collect()
    }

    /// Whether some node's folder was lost for good.
    pub fn lost_a_folder(&self) -> bool {
        self.nodes().iter().any(|node| node.lost_folder)
    }

    /// Whether the folder of `node` was lost for good.
    pub fn lost_its_folder(&self, node: usize) -> bool {
        self.nodes()[node].lost_folder
    }

    /// Whether a lost folder has left a gap: a node that stays out, or a replica that is not replaced. A check that
    /// needs a whole cluster is left out then.
    pub fn is_incomplete(&self) -> bool {
        let has_gap = || {
            self.nodes_in(State::Up).len() < self.0.knobs.nodes
                || self.0.record.observer.model().shards.misses_a_replica()
        };
        self.lost_a_folder() && has_gap()
    }

    /// Whether a merge waits for a member whose folder is lost, and that no other one has replaced.
    pub fn has_stuck_merge(&self) -> bool {
        self.lost_a_folder() && self.0.record.observer.model().shards.has_stuck_merge()
    }

    /// A replica that is behind another one of its shard, in words.
    pub fn laggard(&self) -> Option<String> {
        let observer = &self.0.record.observer;
        observer.checks().log.laggard(&observer.model().shards)
    }

    /// Whether one more folder may be lost, once everything has all its voters: what was on the last one is rebuilt
    /// elsewhere only where a silent store is eventually declared down.
    pub fn may_lose_a_folder(&self) -> bool {
        !self.lost_a_folder() || !self.0.knobs.forgives_silence() && self.0.knobs.replicas <= self.0.knobs.nodes
    }

    /// The clock of the incarnation that `node` has now.
    pub fn clock(&self, node: usize) -> Option<Clock> {
        self.0.net.clock(node).filter(|_| self.state(node) == State::Up)
    }

    /// How `node`'s clock runs from now on, in millionths too fast, in this incarnation.
    pub fn set_drift(&self, clock: &Clock, millionths: i32) {
        clock.set_drift(crate::env::now().expect("faults happen inside of the run"), millionths);
    }

    /// The node that is meant right now; `None` where the group has no leader yet.
    pub fn resolve(&self, target: Target) -> Option<usize> {
        let leaders = self.0.record.observer.model().leaders();
        match target {
            Target::Node(node) => Some(node),
            Target::ProphetLeader => {
                leaders.iter().find(|(shard, _)| *shard == ShardId::METADATA).map(|(_, leader)| leader.node)
            }
            Target::Leader(_) if leaders.is_empty() => None,
            Target::Leader(group) => Some(leaders[group as usize % leaders.len()].1.node),
        }
    }

    /// The machine from which the run looks at the cluster.
    pub fn watcher(&self) -> &NodeHandle {
        &self.0.watcher
    }

    /// Its Env, to be made on it.
    pub fn watcher_env(&self) -> SimEnv {
        self.env(self.watcher_number())
    }

    /// Its number in the network.
    pub fn watcher_number(&self) -> usize {
        FIRST_CLIENT + self.0.knobs.clients + READERS
    }

    /// An empty disk, and the trace of the run, for a machine that is no node of the cluster.
    pub fn spare_disk(&self, node: usize) -> (SimDisk, Trace) {
        assert!(node >= self.0.knobs.nodes, "node{node} has a disk");
        (new_disk(&self.0.knobs, node, &self.0.trace), self.0.trace.clone())
    }

    /// The number of the incarnation that `node` has, or had last.
    pub fn incarnation(&self, node: usize) -> u64 {
        self.nodes()[node].incarnation
    }

    /// The trace of the run.
    pub(crate) fn trace(&self) -> &Trace {
        &self.0.trace
    }

    /// The Env of a node or client, made on its own machine.
    pub fn env(&self, node: usize) -> SimEnv {
        let disk = if node < FIRST_CLIENT { self.disk(node) } else { new_disk(&self.0.knobs, node, &self.0.trace) };
        let world = self.clone();
        let setup = SimEnvSetup {
            node,
            seed: self.0.knobs.seed,
            disk,
            net: self.0.net.clone(),
            trace: self.0.trace.clone(),
            facts: Arc::new(move |fact: &Fact| world.hear(node, fact)),
        };
        if node >= FIRST_CLIENT {
            return SimEnv::new(setup);
        }
        let world = self.clone();
        SimEnv::of_server(setup, self.cpu(node), Some(Arc::new(move |_, body| world.tap(node, body))))
    }

    fn hear(&self, node: usize, fact: &Fact) {
        self.0.record.observer.fact(node, self.now(), fact);
        match fact {
            Fact::Opened { shard, .. } if *shard != ShardId::METADATA => self.nodes()[node].is_store = true,
            Fact::Uses { version } => self.check_version(node, *version),
            _ => {}
        }
        self.learn(node, fact);
    }

    /// `node` got a request that only builds with `version` know. Its command may reach any other store.
    fn check_version(&self, node: usize, version: ClusterVersion) {
        let nodes = self.nodes();
        let is_behind =
            |other: &&Node| other.is_store && other.state != State::Gone && other.build(&self.0.knobs) < version;
        if let Some(behind) = nodes.iter().position(|other| is_behind(&other)) {
            drop(nodes);
            let message = format!("node{node} got a request of {version}, which node{behind} does not know");
            self.0.record.violation(Invariant::Versions, self.now(), message);
        }
    }
}

impl Node {
    fn new(knobs: &Knobs, node: usize, trace: &Trace) -> Self {
        let cpu = Cpu::default();
        cpu.set_slowdown(knobs.cpu_slowdown);
        Node {
            cpu,
            machine: None,
            disk: new_disk(knobs, node, trace),
            given_up_disk: None,
            port: HTTP_PORT,
            wrong_address: None,
            may_found: true,
            joins: false,
            is_dismissed: false,
            was_refused: false,
            state: State::NotStarted,
            incarnation: 0,
            stop: Raise::new(),
            lost_folder: false,
            is_old_copy: false,
            spoiled: false,
            gave_up: false,
            starts: 0,
            is_store: false,
            paused_at: Duration::ZERO,
        }
    }

    /// The newest version that its build knows.
    fn build(&self, knobs: &Knobs) -> ClusterVersion {
        match self.starts {
            // The new build disappoints, and the node goes back once.
            1 | 3 if knobs.old_builds => knobs.old_build(),
            _ => ClusterVersion::BUILD,
        }
    }

    /// Gets ready for a new incarnation.
    fn revive(&mut self) {
        self.is_store = false;
        self.starts += 1;
        self.disk.revive();
        self.gave_up = false;
        self.state = State::Up;
        self.incarnation += 1;
        self.stop = Raise::new();
    }

    fn incarnation(&self) -> (u64, Signal) {
        (self.incarnation, self.stop.signal())
    }
}

/// A machine for client `client`. It has no address, so a later task of the same client can get another machine.
pub fn client_machine(client: usize) -> NodeHandle {
    Handle::current().create_node().name(format!("client{client}")).build()
}

fn new_disk(knobs: &Knobs, node: usize, trace: &Trace) -> SimDisk {
    let disk = SimDisk::new(knobs.seed, node, trace.clone());
    disk.set_latency(knobs.disk_latency.0, knobs.disk_latency.1);
    if knobs.interleaves {
        disk.interleave();
    }
    disk
}

/// Nodes are 10.0.0.x.
fn address(node: usize) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1 + node as u8))
}
