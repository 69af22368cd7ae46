//! Starts, stops and monitors the node processes of a run, and sends requests to them. [`faults`] injects faults into
//! them.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

mod faults;

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::{Duration, Instant},
};

use matrixkv::env::{Platform, real::RealEnv};
use rustix::process::Signal;

use super::{
    Options, ended,
    places::Places,
    process::{Process, make_folder},
    proxies::{self, Proxies},
    reaper::Reaper,
    software::Software,
};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::{Call, Called},
    },
    env::{NodeState, Recording},
    fault::Breakable,
    foreign::ForeignStore,
    knobs::{Knobs, redis_address},
    record::{Record, lock},
    world::ClientLinks,
};

/// How often to poll for process exits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster of real processes. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct ProcessCluster(Arc<Inner>);

struct Inner {
    knobs: Knobs,
    software: Software,
    places: Places,
    record: Record,
    env: Platform,
    began: OnceLock<Instant>,
    nodes: Mutex<Vec<Process>>,
    /// `None` once the run is over. Lock order: `nodes` first, then this.
    reaper: Mutex<Option<Reaper>>,
    proxies: Proxies,
    /// Faults between a user's command and the nodes. `None` if no such command is running.
    client_links: Mutex<Option<ClientLinks>>,
    recording: Mutex<Recording>,
}

impl ProcessCluster {
    /// Creates the cluster that `options` describes and writes the nodes' files, but starts no node. `print` receives
    /// progress messages.
    pub fn new(options: &Options, print: fn(&str)) -> Result<Self, String> {
        let Options { knobs, software, folder, .. } = options;
        make_folder(folder)?;
        let places = Places::find(knobs.nodes, folder)?;
        software.prepare(knobs, &places)?;
        let reaper = Reaper::start(software.mark(knobs.seed)).map_err(|error| format!("cannot start sh: {error}"))?;
        let inner = Inner {
            knobs: knobs.clone(),
            software: software.clone(),
            places,
            record: Record::aloud(print),
            env: RealEnv::new().into_platform(),
            began: OnceLock::new(),
            nodes: Mutex::new((0..knobs.nodes).map(|_| Process::new()).collect()),
            reaper: Mutex::new(Some(reaper)),
            proxies: Proxies::default(),
            client_links: Mutex::default(),
            recording: Mutex::default(),
        };
        Ok(ProcessCluster(Arc::new(inner)))
    }

    /// Opens the proxies between the nodes, schedules each node's start, and begins to monitor the processes.
    pub async fn begin(&self) -> Result<(), String> {
        for node in 0..self.0.knobs.nodes {
            for (proxy_port, node_port) in self.0.software.proxied_ports(node, &self.0.places) {
                proxies::open(self, node, proxy_port, node_port).await?;
            }
        }
        for (node, at) in self.0.knobs.starts.iter().copied().enumerate() {
            let cluster = self.clone();
            self.0.env.spawn("start", async move {
                cluster.sleep_until(at).await;
                cluster.start(node);
            });
        }
        let cluster = self.clone();
        self.0.env.spawn("watch", async move { cluster.watch().await });
        Ok(())
    }

    /// Starts the plan's clock, which reads zero until this is called.
    pub fn begin_plan(&self) {
        self.0.began.get_or_init(Instant::now);
    }

    /// Starts `node`, unless its process already exists or the run is over.
    pub fn start(&self, node: usize) {
        let mut nodes = lock(&self.0.nodes);
        if nodes[node].exists() || lock(&self.0.reaper).is_none() {
            return;
        }
        let Inner { knobs, places, software, .. } = &*self.0;
        let command = software.command(node, knobs, places, !nodes[node].was_started);
        match command.and_then(|command| nodes[node].start(command, &places.log(node))) {
            Ok(()) => {
                self.tell_reaper(&nodes);
                self.0.record.observer.reporter().event(self.now(), format!("node{node} starts"));
                self.record_state(node, NodeState::Up);
            }
            Err(why) => self.0.record.violation(Invariant::Stopped, self.now(), why),
        }
    }

    fn tell_reaper(&self, nodes: &[Process]) {
        if let Some(reaper) = &mut *lock(&self.0.reaper) {
            reaper.set_groups(nodes.iter().filter_map(Process::group));
        }
    }

    /// Polls for processes that have exited, and reports those that were not signalled to stop.
    async fn watch(&self) {
        loop {
            for node in 0..self.0.knobs.nodes {
                let mut nodes = lock(&self.0.nodes);
                let Some(status) = nodes[node].has_ended() else { continue };
                self.tell_reaper(&nodes);
                let was_asked = nodes[node].is_stopping;
                nodes[node].state = NodeState::Down;
                drop(nodes);
                self.record_state(node, NodeState::Down);
                if !was_asked {
                    ended(self, node, &status.to_string());
                }
            }
            self.0.env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Signals all running nodes to stop, and waits until they exit.
    pub async fn stop_all(&self) {
        let asked: Vec<_> = (0..self.0.knobs.nodes).filter(|node| self.request_stop(*node)).collect();
        for node in asked {
            self.wait_until_gone(node).await;
        }
    }

    /// Kills all remaining processes. No node can start after this.
    pub async fn kill_all(&self) {
        let Some(mut reaper) = lock(&self.0.reaper).take() else { return };
        for process in lock(&self.0.nodes).iter_mut() {
            process.is_stopping = true;
            process.signal(Signal::KILL);
        }
        reaper.set_groups(std::iter::empty());
        for node in 0..self.0.knobs.nodes {
            self.wait_until_gone(node).await;
        }
        reaper.finish().await;
    }

    /// Returns whether `node` was started and has since exited.
    pub fn has_ended(&self, node: usize) -> bool {
        let node = &lock(&self.0.nodes)[node];
        node.was_started && !node.exists()
    }

    /// Returns the last line of a node's log.
    pub fn last_log_line(&self, node: usize) -> String {
        let log = std::fs::read_to_string(self.0.places.log(node)).unwrap_or_default();
        log.lines().last().unwrap_or("nothing").to_owned()
    }

    /// Searches the nodes' logs for panics, because a panic does not always make the process exit.
    pub fn look_for_panics(&self) {
        for node in 0..self.0.knobs.nodes {
            let log = std::fs::read_to_string(self.0.places.log(node)).unwrap_or_default();
            if let Some(line) = log.lines().find(|line| line.contains("panicked at")) {
                self.0.record.violation(Invariant::Panic, self.now(), format!("node{node}: {line}"));
            }
        }
    }

    fn record_state(&self, node: usize, state: NodeState) {
        lock(&self.0.recording).states.push((self.now().as_nanos() as u64, node, state));
    }

    /// Takes the recorded node states and link cuts, for the run's HTML page.
    pub fn take_recording(&self) -> Recording {
        std::mem::take(&mut *lock(&self.0.recording))
    }

    /// Waits until the plan's clock reads `at`.
    pub async fn sleep_until(&self, at: Duration) {
        self.0.env.sleep(at.saturating_sub(self.now())).await;
    }

    /// Returns the seed of the run.
    pub fn seed(&self) -> u64 {
        self.0.knobs.seed
    }

    /// Returns the nodes' ports and file paths.
    pub fn places(&self) -> &Places {
        &self.0.places
    }

    /// Returns the proxies between the nodes.
    pub fn proxies(&self) -> &Proxies {
        &self.0.proxies
    }

    /// Locks the faults on the links between a user's command and the nodes. They are `None` if there is no such
    /// command yet.
    pub fn client_links(&self) -> MutexGuard<'_, Option<ClientLinks>> {
        lock(&self.0.client_links)
    }

    /// Returns each node's process group id, or `None` for a node that is not running.
    pub fn groups(&self) -> Vec<Option<i32>> {
        lock(&self.0.nodes).iter().map(Process::group).collect()
    }

    /// Spawns `task` in the background.
    pub fn run(&self, task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
        tokio::spawn(task)
    }
}

impl Cluster for ProcessCluster {
    fn may_tear_scans(&self) -> bool {
        self.knobs().old_builds
    }

    fn client_env(&self, _number: usize) -> Platform {
        self.0.env.clone()
    }

    fn knobs(&self) -> &Knobs {
        &self.0.knobs
    }

    fn record(&self) -> &Record {
        &self.0.record
    }

    /// Returns the time since the plan began.
    fn now(&self) -> Duration {
        self.0.began.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    fn nodes_up(&self) -> Vec<usize> {
        let nodes = lock(&self.0.nodes);
        (0..nodes.len()).filter(|node| nodes[*node].state == NodeState::Up && !nodes[*node].is_stopping).collect()
    }

    fn http_address(&self, node: usize) -> String {
        self.0.places.address(node, 0)
    }

    fn redis_address(&self, node: usize) -> String {
        let address = self.http_address(node);
        if self.foreign().is_some() { address } else { redis_address(&address) }
    }

    fn foreign(&self) -> Option<Arc<ForeignStore>> {
        match &self.0.software {
            Software::Foreign(store) => Some(store.clone()),
            Software::Own(_) => None,
        }
    }

    async fn sleep(&self, duration: Duration) {
        self.0.env.sleep(duration).await;
    }

    async fn think(&self, duration: Duration) {
        self.0.env.sleep(duration).await;
    }

    fn spawn<T: Send + 'static>(
        &self,
        number: usize,
        task: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send + 'static {
        let running = tokio::spawn(task);
        async move { running.await.map_err(|error| format!("client {number} died: {error}")) }
    }

    async fn send(&self, call: &Call, address: String, timeout: Duration) -> Called {
        call.exchange(&self.0.env, &address, timeout).await
    }

    fn lost_a_data_dir(&self) -> bool {
        false
    }
}
