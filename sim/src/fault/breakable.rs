//! The interface through which faults act on the processes and links of a cluster, simulated or real.

use std::{collections::BTreeMap, time::Duration};

use super::POLL_INTERVAL;
use crate::{
    cluster::{Cluster, wait_until},
    env::KillKind,
    knobs::Links,
    target::Target,
    world::{ClientLinks, State, World},
};

/// How long a graceful shutdown may take before the node is killed.
const STOPPING_MAX: Duration = Duration::from_secs(10);

/// A cluster into whose processes and links faults can be injected.
pub trait Breakable: Cluster {
    /// Returns the node that `target` currently refers to, if any.
    fn resolve(&self, target: Target) -> impl Future<Output = Option<usize>> + Send;

    /// Returns the node that currently leads the shard of `key`, if any.
    fn leader_of(&self, key: &str) -> impl Future<Output = Option<usize>> + Send;

    /// Changes the links between a user's program and the nodes. Returns false if the run has no such program.
    fn change_client_links(&self, change: impl FnOnce(&mut ClientLinks)) -> bool;

    /// Begins a graceful shutdown of a node. Returns whether the node was running.
    fn request_stop(&self, node: usize) -> bool;

    /// Waits until a node that is shutting down has exited. Kills it if that takes too long.
    fn wait_until_gone(&self, node: usize) -> impl Future<Output = ()> + Send;

    /// Kills a node's process. Returns whether there was a process to kill.
    fn kill(&self, node: usize) -> impl Future<Output = bool> + Send;

    /// Starts a node that is down.
    fn restart(&self, node: usize);

    /// Pauses a node's process. Returns its incarnation, or `None` if it is not running.
    fn pause(&self, node: usize) -> Option<u64>;

    /// Resumes a paused process, if the node is still in that incarnation.
    fn resume(&self, node: usize, incarnation: u64);

    /// Blocks all further messages from `from` to `to`.
    fn cut(&self, from: usize, to: usize);

    /// Lets messages from `from` to `to` through again.
    fn mend(&self, from: usize, to: usize);

    /// Resets all connections between two nodes. Returns whether both nodes are running.
    fn reset(&self, a: usize, b: usize) -> impl Future<Output = bool> + Send;

    /// Returns whether this cluster can emulate such links.
    fn can_have(&self, links: &Links) -> bool;

    /// Applies `usual` to all links, except for the (sender, receiver) pairs that `single` overrides.
    fn set_links(&self, usual: Links, single: BTreeMap<(usize, usize), Links>);

    /// Returns the address at which `node` accepts connections from its peers.
    fn peer_address(&self, node: usize) -> String;
}

impl Breakable for World {
    async fn resolve(&self, target: Target) -> Option<usize> {
        self.resolve(target)
    }

    async fn leader_of(&self, key: &str) -> Option<usize> {
        let model = self.model();
        let shard = model.shards.descriptors().into_iter().find(|shard| shard.range.contains(key.as_bytes()))?;
        model.leaders().into_iter().find(|(led, _)| *led == shard.id).map(|(_, leader)| leader.node)
    }

    fn change_client_links(&self, change: impl FnOnce(&mut ClientLinks)) -> bool {
        self.change_client_links(change)
    }

    fn request_stop(&self, node: usize) -> bool {
        self.request_stop(node)
    }

    async fn wait_until_gone(&self, node: usize) {
        wait_until(self, self.now() + STOPPING_MAX, POLL_INTERVAL, || self.state(node) != State::Stopping).await;
        self.kill(node, KillKind::Process).await;
    }

    async fn kill(&self, node: usize) -> bool {
        let learners = self.record().observer.model().shards.learners_on(node);
        let was_there = self.kill(node, KillKind::Process).await;
        if was_there {
            self.record().count("learners killed", learners as u64);
        }
        was_there
    }

    fn restart(&self, node: usize) {
        self.restart(node);
    }

    fn pause(&self, node: usize) -> Option<u64> {
        self.pause(node)
    }

    fn resume(&self, node: usize, incarnation: u64) {
        self.resume(node, incarnation);
    }

    fn cut(&self, from: usize, to: usize) {
        self.net().cut(from, to);
    }

    fn mend(&self, from: usize, to: usize) {
        self.net().mend(from, to);
    }

    async fn reset(&self, a: usize, b: usize) -> bool {
        let injected = a != b && [a, b].iter().all(|node| self.state(*node) == State::Up);
        if injected {
            self.net().reset(a, b);
        }
        injected
    }

    fn can_have(&self, _: &Links) -> bool {
        true
    }

    fn set_links(&self, usual: Links, single: BTreeMap<(usize, usize), Links>) {
        self.net().set_default_policy(usual.policy());
        self.net().reset_policies();
        for ((from, to), links) in single {
            self.net().set_policy(from, to, links.policy());
        }
    }

    fn peer_address(&self, node: usize) -> String {
        self.config(node).addr_advertise_raft
    }
}
