//! Fault injection for real processes: stops, kills and pauses nodes, and cuts, resets and delays their links.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use matrixkv::client::Keys;
use rustix::process::Signal;

use super::{POLL_INTERVAL, ProcessCluster, lock};
use crate::{
    chaos::places::{BIND_OFFSET, RAFT},
    check::Invariant,
    cluster::Cluster,
    env::NodeState,
    fault::Breakable,
    knobs::Links,
    show,
    target::Target,
    world::ClientLinks,
};

/// How long a node may take to exit after it is signalled to stop.
const STOPPING_MAX: Duration = Duration::from_secs(15);

impl Breakable for ProcessCluster {
    async fn resolve(&self, target: Target) -> Option<usize> {
        match target {
            Target::Node(node) => Some(node),
            Target::Leader(group) => {
                let leaders = self.leaders(|_| true).await;
                leaders.get(group.checked_rem(leaders.len() as u64)? as usize).copied()
            }
            Target::ProphetLeader => self.prophet_leader().await,
        }
    }

    async fn leader_of(&self, key: &str) -> Option<usize> {
        self.leaders(|range| Keys::range(&range.start, &range.end).contains(key)).await.pop()
    }

    fn change_client_links(&self, change: impl FnOnce(&mut ClientLinks)) -> bool {
        self.client_links().as_mut().map(change).is_some()
    }

    fn request_stop(&self, node: usize) -> bool {
        let mut nodes = lock(&self.0.nodes);
        let process = &mut nodes[node];
        if process.state != NodeState::Up || process.is_stopping {
            return false;
        }
        process.is_stopping = true;
        process.signal(Signal::TERM);
        true
    }

    async fn wait_until_gone(&self, node: usize) {
        let deadline = Instant::now() + STOPPING_MAX;
        while lock(&self.0.nodes)[node].exists() {
            if Instant::now() > deadline {
                let message = format!("node{node} still runs {} after it was asked to stop", show::time(STOPPING_MAX));
                self.0.record.violation(Invariant::Stopped, self.now(), message);
                lock(&self.0.nodes)[node].signal(Signal::KILL);
                return;
            }
            self.0.env.sleep(POLL_INTERVAL).await;
        }
    }

    async fn kill(&self, node: usize) -> bool {
        {
            let mut nodes = lock(&self.0.nodes);
            if !nodes[node].exists() || nodes[node].is_stopping {
                return false;
            }
            nodes[node].is_stopping = true;
            nodes[node].signal(Signal::KILL);
        }
        self.wait_until_gone(node).await;
        true
    }

    fn restart(&self, node: usize) {
        self.start(node);
    }

    fn pause(&self, node: usize) -> Option<u64> {
        let mut nodes = lock(&self.0.nodes);
        let process = &mut nodes[node];
        if process.state != NodeState::Up || process.is_stopping {
            return None;
        }
        process.state = NodeState::Paused;
        process.signal(Signal::STOP);
        self.record_state(node, NodeState::Paused);
        Some(0)
    }

    fn resume(&self, node: usize, _incarnation: u64) {
        let mut nodes = lock(&self.0.nodes);
        let process = &mut nodes[node];
        process.signal(Signal::CONT);
        if process.state == NodeState::Paused {
            process.state = NodeState::Up;
            self.record_state(node, NodeState::Up);
        }
    }

    fn cut(&self, from: usize, to: usize) {
        self.change(from, to, true);
    }

    fn mend(&self, from: usize, to: usize) {
        self.change(from, to, false);
    }

    async fn reset(&self, a: usize, b: usize) -> bool {
        let up = self.nodes_up();
        if a == b || !up.contains(&a) || !up.contains(&b) {
            return false;
        }
        self.0.proxies.reset(a, b);
        true
    }

    /// Returns whether the proxies can produce `links`. They can only add latency, so the loss, duplication and
    /// reordering rates must be zero, or equal to those in the knobs: generated faults copy these, and real links
    /// ignore them.
    fn can_have(&self, links: &Links) -> bool {
        let chances = |links: &Links| [links.loss, links.duplicate, links.late];
        [[0.0; 3], chances(&self.0.knobs.links)].contains(&chances(links))
    }

    fn set_links(&self, usual: Links, single: BTreeMap<(usize, usize), Links>) {
        let mut latencies = BTreeMap::new();
        for from in 0..self.0.knobs.nodes {
            for to in 0..self.0.knobs.nodes {
                let latency = single.get(&(from, to)).unwrap_or(&usual).latency;
                // A latency equal to the knobs' means that no fault affects this link, so add no delay.
                if from != to && latency != self.0.knobs.links.latency {
                    latencies.insert((from, to), latency);
                }
            }
        }
        self.0.proxies.set_latencies(latencies);
    }

    /// Returns the node's own port, not its proxy's, because the proxy accepts connections even while the node is down.
    fn peer_address(&self, node: usize) -> String {
        self.0.places.address(node, RAFT + BIND_OFFSET)
    }
}

impl ProcessCluster {
    /// Mends every link.
    pub fn mend_all(&self) {
        let cut = self.0.proxies.mend_all();
        let now = self.now().as_nanos() as u64;
        lock(&self.0.recording).cuts.extend(cut.iter().map(|direction| (now, *direction, false)));
        self.change_client_links(|links| *links = ClientLinks::default());
    }

    fn change(&self, from: usize, to: usize, is_cut: bool) {
        if self.0.proxies.set_cut((from, to), is_cut) {
            lock(&self.0.recording).cuts.push((self.now().as_nanos() as u64, (from, to), is_cut));
        }
    }
}
