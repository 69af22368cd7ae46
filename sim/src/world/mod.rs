//! The simulated world: nodes, their disks, the network between them, and the checks. A node is a madsim node that runs
//! [`matrixkv::node::run`], the server's own code, on a [`Platform`]. It can be killed and restarted on the same disk.
//!
//! Invariants:
//! - A node is always killed in the same order: its disk is fenced, the network forgets it, and then its tasks are
//!   dropped. So the destructors of a dead process cannot write anything.
//! - A killed process reports nothing more. A process may exit on its own only for a reason that the world knows about,
//!   such as a shutdown request, a disk failure or a lost data directory. Any other exit is a violation.
//! - A fault on a node that is down has no effect.
//! - Every node of a run, including those of [other clusters](others), is started by a world and observed by its
//!   checkers.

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

use self::{machines::Machines, witness::MessageChecks};
use crate::{
    check::{ClusterModel, Intents, Invariant, settings::Settings},
    env::{Clock, Cpu, HostSetup, Net, SimDisk, Trace, WallClock},
    knobs::{HTTP_PORT, Knobs, LastingFault, Links, Place, READERS, Transport},
    record::{Record, lock},
    target::Target,
};

pub use self::{machines::ClientLinks, places::Advertised};

/// Client `n` has the number `FIRST_CLIENT + n` in the network and in the trace.
pub const FIRST_CLIENT: usize = 100;

/// How often a blocked client checks whether it may continue.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The lifecycle state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node has never been started.
    NotStarted,
    /// The node is running.
    Up,
    /// The node's process is paused.
    Paused,
    /// The node has been told to shut down gracefully.
    Stopping,
    /// The node is not running, and may be restarted.
    Down,
    /// The node is not running, and healing does not restart it, for example because its data directory is unusable.
    Gone,
}

type Edit = Arc<dyn Fn(&mut NodeOptions) + Send + Sync>;

struct Node {
    machine: Option<NodeId>,
    disk: SimDisk,
    /// An administrator's changes to the node's configuration.
    edits: Vec<Edit>,
    cpu: Cpu,
    /// The HTTP port. The node's other ports are at fixed offsets from it.
    port: u16,
    /// The advertised address that is misconfigured, if any.
    wrong_address: Option<Advertised>,
    /// Whether the configuration allows the node to bootstrap a new cluster.
    may_found: bool,
    /// Whether the configuration lists members to join even if this is the first node.
    joins: bool,
    /// Whether an administrator may have removed the node's store. `was_refused` is set once the node exits for that
    /// reason.
    is_dismissed: bool,
    was_refused: bool,
    state: State,
    /// When the node was last paused.
    paused_at: Duration,
    /// Increases at each start and kill, so that a late report from an earlier process can be recognised.
    incarnation: u64,
    stop: SignalSender,
    lost_data_dir: bool,
    /// Whether the data directory was replaced by an old copy.
    is_old_copy: bool,
    /// Whether peers may detect that the data directory is stale, and make the node exit. Unlike with `is_old_copy`,
    /// healing does not remove the node.
    may_be_refused: bool,
    /// Whether a file was corrupted on disk, which may cause the permanent loss of the store.
    has_corrupt_file: bool,
    /// Whether the last incarnation exited on its own, for example after a disk stall, and should be restarted.
    gave_up: bool,
    starts: u64,
    /// Whether the node has opened a shard replica since it started. From then on, peers may send it anything that the
    /// cluster version allows.
    is_store: bool,
}

/// A simulated cluster and its environment. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct World(Arc<Inner>);

struct Inner {
    knobs: Knobs,
    net: Net,
    trace: Trace,
    record: Record,
    began: time::Instant,
    /// The network number of this world's node 0.
    first: usize,
    /// The worlds derived from this one.
    others: Mutex<Vec<World>>,
    nodes: Mutex<Vec<Node>>,
    /// The machine from which the simulator queries the cluster.
    watcher: NodeHandle,
    /// Wakes all clients from their think time.
    rush: Notify,
    /// Clients skip their think time until this time.
    flooded_until: Mutex<Duration>,
    agenda: Mutex<Agenda>,
    message_checks: Mutex<MessageChecks>,
    machines: Mutex<Machines>,
    /// How many more think times the clients skip.
    burst_left: AtomicU64,
}

/// The state of a run's long-running faults.
#[derive(Default)]
pub struct Agenda {
    /// The current step of an administrator's procedure. The procedure continues after healing, and the cluster does
    /// not count as converged until it ends.
    pub procedure: Option<String>,
    /// Whether the loss of a majority has been prepared.
    pub has_disaster: bool,
    /// Clients start no requests until this time.
    pub clients_wait_until: Duration,
}

impl World {
    /// Frees disks and messages at the end of the run. They would otherwise leak, because madsim never drops pending
    /// tasks, and those hold references to the world.
    pub(crate) fn release(&self) {
        self.nodes().clear();
        self.0.net.release();
        for other in std::mem::take(&mut *lock(&self.0.others)) {
            other.release();
            other.record().observer.release();
        }
    }

    /// Creates a world with no node started yet. Must be called inside the madsim runtime.
    pub fn new(knobs: Knobs, trace: Trace, record: Record) -> Self {
        Self::founded(knobs, trace, record, time::Instant::now())
    }

    /// Creates a new cluster on its own network, in a run that started at `began`.
    fn founded(knobs: Knobs, trace: Trace, record: Record, began: time::Instant) -> Self {
        let net = Net::new(knobs.seed, trace.clone());
        net.set_default_policy(knobs.links.policy());
        if knobs.transport == Transport::Datagrams {
            net.degrade_envelopes();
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
            message_checks: Mutex::new(MessageChecks::new(knobs.seed)),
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

    /// Locks and returns the state of the long-running faults.
    pub fn agenda(&self) -> MutexGuard<'_, Agenda> {
        lock(&self.0.agenda)
    }

    /// Returns the checkers' model of the cluster.
    pub fn model(&self) -> RwLockReadGuard<'_, ClusterModel> {
        self.0.record.observer.model()
    }

    /// Tells the model what a fault or an administrator does on purpose, so that the checks can allow for it.
    pub fn intend<T>(&self, change: impl FnOnce(&mut Intents) -> T) -> T {
        self.0.record.observer.intend(change)
    }

    /// Returns the lowest value that `max-replicas` may currently have.
    pub fn fewest_replicas(&self) -> usize {
        let fewest = self.model().intents.settings.numbers("max-replicas", self.now()).min();
        fewest.map_or(self.knobs().replicas, |fewest| fewest as usize)
    }

    /// Reports a violation: an administrative request got a wrong response or had a wrong effect.
    pub fn report_wrong_admin_response(&self, message: String) {
        self.record().violation(Invariant::Administration, self.now(), message);
    }

    /// Adds a line to the event log in the failure report.
    pub fn event(&self, text: String) {
        self.record().observer.reporter().event(self.now(), text);
    }

    /// Returns the knobs of the run.
    pub fn knobs(&self) -> &Knobs {
        &self.0.knobs
    }

    /// Returns the network between the nodes.
    pub fn net(&self) -> &Net {
        &self.0.net
    }

    /// Returns the record of the run.
    pub fn record(&self) -> &Record {
        &self.0.record
    }

    /// Returns the time since the start of the run.
    pub fn now(&self) -> Duration {
        time::Instant::now().duration_since(self.0.began)
    }

    /// Sleeps until `at`, measured from the start of the run.
    pub async fn sleep_until(&self, at: Duration) {
        time::sleep(at.saturating_sub(self.now())).await;
    }

    /// Waits out a client's think time of `pause`, or until the next [`Self::rush`].
    pub async fn think(&self, pause: Duration) {
        let skip = |left: u64| left.checked_sub(1);
        let is_burst = self.0.burst_left.try_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok();
        // Always sleep if no node is available. The client might otherwise loop without waiting, and simulated time
        // would never advance.
        if self.now() >= *self.flooded() && !is_burst || !self.has_node_to_ask() {
            // Both the timeout and the notification are normal ways to wake up.
            let _ = time::timeout(pause, self.0.rush.notified()).await;
        }
        while self.now() < self.agenda().clients_wait_until {
            time::sleep(WAIT_POLL_INTERVAL).await;
        }
    }

    fn has_node_to_ask(&self) -> bool {
        self.nodes_in(State::Up).into_iter().any(|node| !self.may_have_forgotten(node))
    }

    fn flooded(&self) -> MutexGuard<'_, Duration> {
        lock(&self.0.flooded_until)
    }

    /// Makes all clients skip their think time for the duration `lasts`.
    pub fn flood(&self, lasts: Duration) {
        *self.flooded() = self.now() + lasts;
        self.rush();
    }

    /// Makes the clients skip their think time before the next `requests` requests.
    pub fn burst(&self, requests: u64) {
        self.0.burst_left.store(requests, Ordering::Relaxed);
        self.rush();
    }

    /// Resets all connections between nodes. The nodes can reconnect immediately.
    pub fn break_connections(&self) {
        let nodes = self.0.knobs.nodes;
        let pairs = (0..nodes).flat_map(|a| (a + 1..nodes).map(move |b| (a, b)));
        pairs.for_each(|(a, b)| self.0.net.reset(a, b));
    }

    /// Turns off message loss in the default link policy.
    pub fn end_losses(&self) {
        self.0.net.set_default_policy(Links { loss: 0.0, ..self.0.knobs.links }.policy());
    }

    /// Wakes all clients that pause between requests.
    pub fn rush(&self) {
        self.0.rush.notify_waiters();
    }

    /// Pauses `node` in the middle of a workload's `request`, and records that as a fault. Returns the paused
    /// incarnation.
    pub(crate) fn pause_under(&self, node: usize, request: &str) -> Option<u64> {
        let incarnation = self.pause(node)?;
        self.record().fault("pause", self.now(), Duration::ZERO, &format!("node{node} stands still under {request}"));
        Some(incarnation)
    }

    /// Returns the disk of `node`.
    pub fn disk(&self, node: usize) -> SimDisk {
        self.nodes()[node].disk.clone()
    }

    /// Returns the CPU of `node`.
    pub fn cpu(&self, node: usize) -> Cpu {
        self.nodes()[node].cpu.clone()
    }

    /// Returns the lifecycle state of `node`.
    pub fn state(&self, node: usize) -> State {
        self.nodes()[node].state
    }

    /// Returns the nodes in `state`, in ascending order.
    pub fn nodes_in(&self, state: State) -> Vec<usize> {
        let nodes = self.nodes();
        (0..nodes.len()).filter(|node| nodes[*node].state == state).collect()
    }

    /// Returns whether any node has permanently lost its data directory.
    pub fn lost_a_data_dir(&self) -> bool {
        self.nodes().iter().any(|node| node.lost_data_dir)
    }

    /// Returns whether `node` has permanently lost its data directory.
    pub fn lost_its_data_dir(&self, node: usize) -> bool {
        self.nodes()[node].lost_data_dir
    }

    /// Returns whether a lost data directory has left a node down or a replica unreplaced. Checks that need a complete
    /// cluster are skipped in that case.
    pub fn is_incomplete(&self) -> bool {
        let has_gap = || {
            self.nodes_in(State::Up).len() < self.0.knobs.nodes
                || self.0.record.observer.model().shards.misses_a_replica()
        };
        self.lost_a_data_dir() && has_gap()
    }

    /// Returns whether a merge is blocked on a replica whose data directory was lost and that has not been replaced.
    pub fn has_stuck_merge(&self) -> bool {
        self.lost_a_data_dir() && self.0.record.observer.model().shards.has_stuck_merge()
    }

    /// Returns whether another data directory may be destroyed once all groups have their voters. A second loss is safe
    /// only if the first store's replicas get rebuilt elsewhere, which requires that store to be declared down.
    pub fn may_lose_a_data_dir(&self) -> bool {
        !self.lost_a_data_dir() || !self.0.knobs.forgives_silence() && self.0.knobs.replicas <= self.0.knobs.nodes
    }

    /// Returns the clock of the current incarnation of `node`, or `None` unless the node is up.
    pub fn clock(&self, node: usize) -> Option<Clock> {
        self.0.net.clock(self.0.first + node).filter(|_| self.state(node) == State::Up)
    }

    /// Returns the wall clock of `node`'s machine.
    pub fn wall_clock(&self, node: usize) -> WallClock {
        self.0.net.wall_clock(self.0.first + node)
    }

    /// Makes `clock` run fast by `millionths` parts per million, for the rest of its incarnation.
    pub fn set_drift(&self, clock: &Clock, millionths: i32) {
        clock.set_drift(crate::env::now().expect("faults happen inside of the run"), millionths);
    }

    /// Returns the node that `target` currently refers to, or `None` if the targeted group has no leader yet.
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

    /// Returns the watcher: the machine from which the simulator queries the cluster.
    pub fn watcher(&self) -> &NodeHandle {
        &self.0.watcher
    }

    /// Creates a `Platform` for use on the watcher's machine.
    pub fn watcher_env(&self) -> Platform {
        self.env(self.watcher_number())
    }

    /// Creates a `Platform` like [`Self::watcher_env`], with a wall clock of its own.
    pub fn watcher_env_with_clock(&self, wall_clock: WallClock) -> Platform {
        let number = self.watcher_number();
        self.setup(number, new_disk(&self.0.knobs, number, &self.0.trace)).start_client(Some(wall_clock))
    }

    /// Returns the watcher's network number.
    pub fn watcher_number(&self) -> usize {
        FIRST_CLIENT + self.0.knobs.clients + READERS
    }

    /// Returns the current or most recent incarnation number of `node`.
    pub fn incarnation(&self, node: usize) -> u64 {
        self.nodes()[node].incarnation
    }

    /// Returns the trace of the run.
    pub(crate) fn trace(&self) -> &Trace {
        &self.0.trace
    }

    /// Creates a `Platform` for the client with network number `number`, for use on that client's machine.
    pub fn env(&self, number: usize) -> Platform {
        self.setup(number, new_disk(&self.0.knobs, number, &self.0.trace)).start_client(None)
    }

    fn setup(&self, node: usize, disk: SimDisk) -> HostSetup {
        HostSetup { node, disk, net: self.0.net.clone() }
    }
}

/// Returns the initial intents of a cluster that is bootstrapped with these knobs.
fn first_intents(knobs: &Knobs) -> Intents {
    let mut intents = Intents {
        voters: knobs.replicas.min(knobs.nodes),
        members: (0..knobs.prophet_nodes).collect(),
        settings: Settings::new(&knobs.config(0, &Place::simulated).cluster),
        peers: knobs.has_peers.then_some(knobs.prophet_nodes),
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
            lost_data_dir: false,
            is_old_copy: false,
            may_be_refused: false,
            has_corrupt_file: false,
            gave_up: false,
            starts: 0,
            is_store: false,
            paused_at: Duration::ZERO,
        }
    }

    /// Returns the newest cluster version that the node's current build supports.
    fn build(&self, knobs: &Knobs) -> ClusterVersion {
        match self.starts {
            // Simulate one rollback: the node runs the old build, upgrades, downgrades, and upgrades again.
            1 | 3 if knobs.old_builds => knobs.old_build(),
            _ => ClusterVersion::NEWEST_SUPPORTED,
        }
    }

    /// Resets the node's state for a new incarnation.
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

/// Creates a machine for `client`. The machine has no address, so a later task of the same client can use another one.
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
