//! The processes and folders of the side cluster, and the judge of their exits.

use std::{sync::Arc, time::Duration};

use madsim::{runtime::Handle, task::NodeId, time::sleep};
use matrixkv::{
    config::Config,
    env::Raise,
    node::{NodeError, NodeOptions},
    types::{ClusterVersion, Fact, ReplicaId, ShardId},
};

use super::{Failure, Judged, SideCluster};
use crate::{
    check::Invariant,
    env::{Image, KillKind, SimDisk, SimEnv, SimEnvSetup, run_node},
    knobs::{HTTP_PORT, Knobs, Place},
};

/// The number of the first node in the network. It is a multiple of each number of zones that seeds have.
const FIRST_NODE: usize = 30;

/// The machines of a drill have numbers that are so much higher.
const TO_DRILL: usize = 10;

/// How long the destructors of a dead process may take.
const KILL_WAIT: Duration = Duration::from_millis(1);

/// What is demanded of a node, by its folder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// It must not exit.
    Sound,
    /// It may be refused and exit. Whatever it answers to clients must be right.
    Stale,
    /// It has a majority of its own, which no rule can keep from serving. Clients do not ask it.
    Rival,
}

pub(super) struct Node {
    disk: SimDisk,
    config: Config,
    trust: Trust,
    process: Option<Process>,
}

struct Process {
    machine: NodeId,
    stop: Raise,
    is_stopping: bool,
    /// The replica of Prophet's group that it has opened last.
    member: Option<ReplicaId>,
}

/// The machine on which the copy of `node` runs in a drill.
pub fn in_drill(node: usize) -> usize {
    node + TO_DRILL
}

pub fn http_address(node: usize) -> String {
    format!("{}:{HTTP_PORT}", Knobs::host(node))
}

impl SideCluster {
    /// All nodes but those of a drill.
    pub fn nodes(&self) -> Vec<usize> {
        (FIRST_NODE..FIRST_NODE + self.knobs.nodes).collect()
    }

    /// All nodes but `those`.
    pub fn others(&self, those: &[usize]) -> Vec<usize> {
        self.nodes().into_iter().filter(|node| !those.contains(node)).collect()
    }

    /// The nodes that are to be members of Prophet.
    pub fn members(&self) -> Vec<usize> {
        (FIRST_NODE..FIRST_NODE + self.knobs.prophet_nodes).collect()
    }

    /// The nodes that run, and that clients ask.
    pub fn serving(&self) -> Vec<usize> {
        let serves = |node: &usize| self.runs(*node) && self.with_node(*node, |own| own.trust != Trust::Rival);
        self.nodes().into_iter().filter(serves).collect()
    }

    pub fn runs(&self, node: usize) -> bool {
        self.with_node(node, |own| own.process.is_some())
    }

    /// The replica of Prophet's group that runs on `node`.
    pub fn member_on(&self, node: usize) -> Option<ReplicaId> {
        self.with_node(node, |own| own.process.as_ref()?.member)
    }

    pub fn disk(&self, node: usize) -> SimDisk {
        self.with_node(node, |own| own.disk.clone())
    }

    /// Changes the configuration for the next starts of `node`.
    pub fn configure(&self, node: usize, change: impl FnOnce(&mut Config)) {
        self.with_node(node, |own| change(&mut own.config));
    }

    pub fn set_trust(&self, node: usize, trust: Trust) {
        self.with_node(node, |own| own.trust = trust);
    }

    fn with_node<T>(&self, node: usize, work: impl FnOnce(&mut Node) -> T) -> T {
        work(self.state().nodes.entry(node).or_insert_with(|| self.new_node(node)))
    }

    /// A node of a drill has the name of its original, and lists only the other machines of the drill.
    fn new_node(&self, node: usize) -> Node {
        let index = node % TO_DRILL;
        let mut config = self.knobs.config(index, &|other| Place::simulated(node - index + other));
        config.prophet.name = Knobs::host(FIRST_NODE + index);
        Node { disk: self.world.spare_disk(node).0, config, trust: Trust::Sound, process: None }
    }

    /// A snapshot of the volume of `node`, which may run.
    pub fn snapshot(&self, node: usize) -> Image {
        self.note(format!("the folder of node{node} is copied"));
        self.disk(node).image()
    }

    /// Gives `node` a copy, which may lack what was not synced.
    pub fn put_back(&self, node: usize, image: &Image, trust: Trust) {
        assert!(!self.runs(node), "node{node} still runs");
        self.note(format!("node{node} gets a copy as its folder"));
        self.disk(node).put_back(image);
        self.disk(node).power_loss();
        self.set_trust(node, trust);
    }

    /// Starts these nodes with empty folders, and with a configuration that founds no cluster.
    pub async fn start_empty(&self, nodes: &[usize]) {
        self.kill(nodes).await;
        let second = self.with_node(FIRST_NODE + 1, |own| own.config.prophet.embed_etcd.join[0].clone());
        let peer_url = |member: &usize| second.replace(&Knobs::host(FIRST_NODE), &Knobs::host(*member));
        for &node in nodes {
            self.note(format!("node{node} gets an empty folder"));
            self.with_node(node, |own| {
                own.disk = self.world.spare_disk(node).0;
                own.trust = Trust::Sound;
                own.config.prophet.embed_etcd.initial_cluster_state = "existing".into();
                if node == FIRST_NODE {
                    own.config.prophet.embed_etcd.join = self.members()[1..].iter().map(peer_url).collect();
                }
            });
        }
        self.start(nodes);
    }

    /// Starts those of `nodes` that do not run.
    pub fn start(&self, nodes: &[usize]) {
        for &node in nodes.iter().filter(|node| !self.runs(**node)) {
            self.note(format!("node{node} starts"));
            let machine = Handle::current().create_node().name(Knobs::host(node)).build();
            self.world.truth().side_nodes.insert(machine.id(), node);
            let process = Process { machine: machine.id(), stop: Raise::new(), is_stopping: false, member: None };
            let stop = process.stop.signal();
            self.with_node(node, |own| own.process = Some(process));
            self.disk(node).revive();
            let config = self.with_node(node, |own| own.config.clone());
            let options = NodeOptions { config, http_address: http_address(node), build: ClusterVersion::BUILD };
            let cluster = self.clone();
            machine.spawn(async move {
                let outcome = run_node(cluster.env(node), options, stop).await;
                cluster.judge_exit(node, outcome);
            });
        }
    }

    fn env(&self, node: usize) -> SimEnv {
        let cluster = self.clone();
        SimEnv::new(SimEnvSetup {
            node,
            seed: self.knobs.seed,
            disk: self.disk(node),
            net: self.world.net().clone(),
            trace: self.world.spare_disk(node).1,
            facts: Arc::new(move |fact| cluster.hear(node, fact)),
        })
    }

    fn hear(&self, node: usize, fact: &Fact) {
        self.state().placement.hear(fact, self.now());
        match fact {
            Fact::Opened { shard: ShardId::METADATA, replica, .. } => self.with_node(node, |own| {
                if let Some(process) = &mut own.process {
                    process.member = Some(*replica);
                }
            }),
            Fact::Quarantined { shard, why, .. } if self.with_node(node, |own| own.trust == Trust::Sound) => {
                self.fail(Failure(Invariant::Quarantined, format!("node{node} quarantines {shard}: {why}")));
            }
            _ => {}
        }
    }

    fn judge_exit(&self, node: usize, outcome: Result<(), NodeError>) {
        let Some(Process { machine, is_stopping, .. }) = self.end_process(node, KillKind::Process) else { return };
        // The remaining tasks of the process can only be dropped from outside.
        self.world.watcher().spawn(async move { Handle::current().kill(machine) });
        self.note(format!("node{node} exits with {outcome:?}"));
        let may_be_refused = self.with_node(node, |own| own.trust != Trust::Sound);
        match outcome {
            Ok(()) if is_stopping => {}
            Err(NodeError::Disk(_)) if self.disk(node).crashed() => {}
            Err(NodeError::Identity(_) | NodeError::Dismissed(_)) if may_be_refused => {
                self.count("folders that were put back and refused");
            }
            other => self.fail(Failure(Invariant::Stopped, format!("node{node} exits without cause: {other:?}"))),
        }
    }

    /// Takes disk and network from the process of `node`, so that its destructors write nothing.
    fn end_process(&self, node: usize, kind: KillKind) -> Option<Process> {
        let process = self.with_node(node, |own| own.process.take())?;
        self.disk(node).fence();
        self.world.net().kill_node(node, kind);
        Some(process)
    }

    /// Kills the processes of these nodes.
    pub async fn kill(&self, nodes: &[usize]) {
        self.end(nodes, KillKind::Process).await;
    }

    /// These nodes lose power.
    pub async fn lose_power(&self, nodes: &[usize]) {
        self.end(nodes, KillKind::Power).await;
        nodes.iter().for_each(|node| self.disk(*node).power_loss());
    }

    async fn end(&self, nodes: &[usize], kind: KillKind) {
        for &node in nodes {
            if let Some(process) = self.end_process(node, kind) {
                self.note(format!("node{node} is killed"));
                Handle::current().kill(process.machine);
            }
        }
        sleep(KILL_WAIT).await;
    }

    /// Shuts these nodes down gracefully.
    pub async fn stop(&self, nodes: &[usize]) -> Judged {
        for &node in nodes {
            self.with_node(node, |own| {
                if let Some(process) = &mut own.process {
                    process.is_stopping = true;
                    process.stop.raise();
                }
            });
        }
        self.demand_exit(nodes, "it was asked to stop").await
    }

    /// These nodes must exit, for this `reason`.
    pub async fn demand_exit(&self, nodes: &[usize], reason: &str) -> Judged {
        let look = async || match nodes.iter().find(|node| self.runs(**node)) {
            Some(node) => Err(format!("node{node} runs on, although {reason}")),
            None => Ok(()),
        };
        self.eventually(look).await.map_err(|Failure(_, why)| Failure(Invariant::Stopped, why))
    }
}
