//! The simulated world: nodes, their disks, the network between them, and the checks. A node is a madsim node that runs
//! [`matrixkv::node::run`], the server's own code, over a [`Platform`]. It can die and come back on the same disk.
//!
//! Invariants:
//! - a node dies in one order: the disk is fenced, the network forgets the node, its tasks are dropped. So no
//!   destructor of a dead process writes anything;
//! - a process that was killed reports nothing more. A process that ended by itself must have had a reason that the
//!   world knows (it was asked to, its disk failed, its folder was lost). Otherwise that is a violation;
//! - a fault on a node that is away has no effect;
//! - every node of a run is started by a world and heard by its judges, also those of [other clusters](others).

mod counters;
mod machines;
mod others;
mod places;
mod processes;
mod witness;

use std::{
    sync::{
        Arc, Mutex, MutexGuard, RwLockReadGuard,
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
    env::{Platform, Signal, SignalSender},
    node::NodeOptions,
    types::{ClusterVersion, ShardId},
};
use tokio::sync::Notify;

use self::{machines::Machines, witness::Tapped};
use crate::{
    check::{ClusterModel, Intents, Invariant, settings::Settings},
    env::{Clock, Cpu, HostSetup, Net, SimDisk, Trace, WallClock},
    knobs::{HTTP_PORT, Knobs, LastingFault, Links, Place, READERS, Transport},
    record::{Record, lock},
    target::Target,
};

pub use self::{machines::ClientLinks, places::Advertised};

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

type Edit = Arc<dyn Fn(&mut NodeOptions) + Send + Sync>;

struct Node {
    machine: Option<NodeId>,
    disk: SimDisk,
    /// The changes that an administrator has made to its configuration.
    edits: Vec<Edit>,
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
    stop: SignalSender,
    lost_folder: bool,
    /// Its folder is an old copy.
    is_old_copy: bool,
    /// Others may know better than its folder, and make it exit. Unlike an old copy it outlasts the healing.
    may_be_refused: bool,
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
    /// The number of its node 0 in the network.
    first: usize,
    /// The worlds that were made from this one.
    others: Mutex<Vec<World>>,
    nodes: Mutex<Vec<Node>>,
    /// The machine from which the run looks at the cluster.
    watcher: NodeHandle,
    /// Wakes all clients that think.
    rush: Notify,
    /// Until when clients do not think at all.
    flooded_until: Mutex<Duration>,
    agenda: Mutex<Agenda>,
    tapped: Mutex<Tapped>,
    machines: Mutex<Machines>,
    /// How many pauses clients leave out.
    burst_left: AtomicU64,
}

/// What the faults of a run have under way.
#[derive(Default)]
pub struct Agenda {
    /// The step at which an administrator's procedure stands. It goes on after the healing, and the cluster has not
    /// converged before its end.
    pub procedure: Option<String>,
    /// Whether the loss of a majority has been prepared.
    pub has_disaster: bool,
    /// Until when clients begin no request.
    pub clients_wait_until: Duration,
}

impl World {
    /// Frees disks and messages when the run is over. madsim never drops the tasks that still wait, and they hold the
    /// world.
    pub(crate) fn release(&self) {
        self.nodes().clear();
        self.0.net.release();
        for other in std::mem::take(&mut *lock(&self.0.others)) {
            other.release();
            other.record().observer.release();
        }
    }

    /// A world in which nothing was started yet. To be called inside the runtime.
    pub fn new(knobs: Knobs, trace: Trace, record: Record) -> Self {
        Self::founded(knobs, trace, record, time::Instant::now())
    }

    /// A new cluster on a network of its own, in a run that `began` then.
    fn founded(knobs: Knobs, trace: Trace, record: Record, began: time::Instant) -> Self {
        let net = Net::new(knobs.seed, trace.clone());
        net.set_default_policy(knobs.links.policy());
        if knobs.transport == Transport::Datagrams {
            net.harm_envelopes();
        }
        for (a, b) in knobs.distant_pairs() {
            net.set_distance(a, b, knobs.zone_distance);
        }
        record.observer.intend(|intents| *intents = first_intents(&knobs));
        let world = Self::on(net, 0, knobs, trace, record, began);
        world.nodes().iter().zip(&world.knobs().disks_used).for_each(|(node, used)| node.disk.set_foreign_share(*used));
        world
    }

    fn on(net: Net, first: usize, knobs: Knobs, trace: Trace, record: Record, began: time::Instant) -> Self {
        let removals = knobs.thresholds.get("remembered-removals").map(|count| *count as usize);
        record.observer.set_retention(knobs.sure_history_bytes(), removals);
        World(Arc::new(Inner {
            nodes: Mutex::new((0..knobs.nodes).map(|node| Node::new(&knobs, first + node, &trace)).collect()),
            watcher: client_machine(knobs.clients + READERS),
            tapped: Mutex::new(Tapped::new(knobs.seed)),
            knobs,
            net,
            trace,
            record,
            began,
            first,
            others: Mutex::default(),
            rush: Notify::new(),
            flooded_until: Mutex::default(),
            agenda: Mutex::default(),
            machines: Mutex::default(),
            burst_left: AtomicU64::new(0),
        }))
    }

    fn nodes(&self) -> MutexGuard<'_, Vec<Node>> {
        lock(&self.0.nodes)
    }

    /// What the faults have under way.
    pub fn agenda(&self) -> MutexGuard<'_, Agenda> {
        lock(&self.0.agenda)
    }

    /// The state of the cluster.
    pub fn model(&self) -> RwLockReadGuard<'_, ClusterModel> {
        self.0.record.observer.model()
    }

    /// Tells the model what a fault or an administrator does on purpose.
    pub fn intend<T>(&self, change: impl FnOnce(&mut Intents) -> T) -> T {
        self.0.record.observer.intend(change)
    }

    /// The lowest `max-replicas` that the cluster may have now.
    pub fn fewest_replicas(&self) -> usize {
        let fewest = self.model().intents.settings.numbers("max-replicas", self.now()).min();
        fewest.map_or(self.knobs().replicas, |fewest| fewest as usize)
    }

    /// An answer to an administrator, or the effect of a command, is wrong.
    pub fn misleads(&self, message: String) {
        self.record().violation(Invariant::Administration, self.now(), message);
    }

    /// Adds a line to the events that the report of a failure shows.
    pub fn event(&self, text: String) {
        self.record().observer.reporter().event(self.now(), text);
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
        let is_burst = self.0.burst_left.try_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok();
        // A client that finds no node to ask may wait for nothing else, and time would stand still.
        if self.now() >= *self.flooded() && !is_burst || !self.has_node_to_ask() {
            // Whichever comes first; that it was the time is no error here.
            let _ = time::timeout(pause, self.0.rush.notified()).await;
        }
        while self.now() < self.agenda().clients_wait_until {
            time::sleep(WAITING_GLANCE).await;
        }
    }

    fn has_node_to_ask(&self) -> bool {
        self.nodes_in(State::Up).into_iter().any(|node| !self.may_have_forgotten(node))
    }

    fn flooded(&self) -> MutexGuard<'_, Duration> {
        lock(&self.0.flooded_until)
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

    /// Whether one more folder may be lost, once everything has all its voters: what was on the last one is rebuilt
    /// elsewhere only where a silent store is eventually declared down.
    pub fn may_lose_a_folder(&self) -> bool {
        !self.lost_a_folder() || !self.0.knobs.forgives_silence() && self.0.knobs.replicas <= self.0.knobs.nodes
    }

    /// The clock of the incarnation that `node` has now.
    pub fn clock(&self, node: usize) -> Option<Clock> {
        self.0.net.clock(self.0.first + node).filter(|_| self.state(node) == State::Up)
    }

    /// The wall clock of `node`'s machine.
    pub fn wall_clock(&self, node: usize) -> WallClock {
        self.0.net.wall_clock(self.0.first + node)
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
    pub fn watcher_env(&self) -> Platform {
        self.env(self.watcher_number())
    }

    /// Starts the watcher's machine like [`Self::watcher_env`], optionally with a wall clock of its own. Also returns the
    /// machine's disk.
    pub fn watcher_env_and_disk(&self, wall_clock: Option<WallClock>) -> (Platform, SimDisk) {
        let number = self.watcher_number();
        let disk = new_disk(&self.0.knobs, number, &self.0.trace);
        (self.setup(number, disk.clone()).start_client(wall_clock), disk)
    }

    /// Its number in the network.
    pub fn watcher_number(&self) -> usize {
        FIRST_CLIENT + self.0.knobs.clients + READERS
    }

    /// The number of the incarnation that `node` has, or had last.
    pub fn incarnation(&self, node: usize) -> u64 {
        self.nodes()[node].incarnation
    }

    /// The trace of the run.
    pub(crate) fn trace(&self) -> &Trace {
        &self.0.trace
    }

    /// The Env of the client with this `number` in the network, made on its own machine.
    pub fn env(&self, number: usize) -> Platform {
        self.env_with(number, new_disk(&self.0.knobs, number, &self.0.trace))
    }

    /// The same with this `disk`.
    pub(crate) fn env_with(&self, number: usize, disk: SimDisk) -> Platform {
        self.setup(number, disk).start_client(None)
    }

    fn setup(&self, node: usize, disk: SimDisk) -> HostSetup {
        HostSetup { node, seed: self.0.knobs.seed, disk, net: self.0.net.clone(), trace: self.0.trace.clone() }
    }
}

/// The intents of those who found a cluster with these knobs.
fn first_intents(knobs: &Knobs) -> Intents {
    let mut intents = Intents {
        voters: knobs.replicas.min(knobs.nodes),
        members: (0..knobs.prophet_nodes).collect(),
        settings: Settings::new(&knobs.config(0, &Place::simulated).cluster),
        peers: knobs.uses_peers().then_some(knobs.prophet_nodes),
        waits_for_replicas: knobs.role_files_wait(),
        holds_upgrade: knobs.is_upgrade_held(),
        pause_max: Some(knobs.longest_pause()),
        ..Intents::default()
    };
    intents.damage.destroys_values = matches!(knobs.lasting_fault, Some(LastingFault::LostValues { .. }));
    for key in knobs.split_keys() {
        let command = intents.boundaries.begin(&key, true, Duration::ZERO);
        intents.boundaries.done(&key, command, Duration::ZERO);
    }
    intents
}

impl Node {
    fn new(knobs: &Knobs, node: usize, trace: &Trace) -> Self {
        let cpu = Cpu::default();
        cpu.set_slowdown(knobs.cpu_slowdown);
        Node {
            cpu,
            machine: None,
            disk: new_disk(knobs, node, trace),
            edits: Vec::new(),
            port: HTTP_PORT,
            wrong_address: None,
            may_found: true,
            joins: false,
            is_dismissed: false,
            was_refused: false,
            state: State::NotStarted,
            incarnation: 0,
            stop: SignalSender::new(),
            lost_folder: false,
            is_old_copy: false,
            may_be_refused: false,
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
            _ => ClusterVersion::NEWEST_SUPPORTED,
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
        self.stop = SignalSender::new();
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
