//! A cluster that can be broken: its processes and its links.

use std::{collections::BTreeMap, time::Duration};

use super::GLANCE;
use crate::{
    cluster::{Cluster, wait_until},
    env::KillKind,
    knobs::Links,
    target::Target,
    world::{ClientLinks, State, World},
};

/// How long a node may take to stop when it is asked to. Then it is killed.
const STOPPING_MAX: Duration = Duration::from_secs(10);

/// A cluster whose processes and links a fault can reach.
pub trait Breakable: Cluster {
    /// The node that is meant now, if there is one.
    fn resolve(&self, target: Target) -> impl Future<Output = Option<usize>> + Send;

    /// The node that leads the shard of `key` now, if there is one.
    fn leader_of(&self, key: &str) -> impl Future<Output = Option<usize>> + Send;

    /// Changes the links between a user's program and the nodes. Whether there is such a program.
    fn change_client_links(&self, change: impl FnOnce(&mut ClientLinks)) -> bool;

    /// Asks a node to stop. Whether it runs.
    fn ask_to_stop(&self, node: usize) -> bool;

    /// Waits for the end of a node that was asked to stop. Kills it if it takes too long.
    fn wait_until_gone(&self, node: usize) -> impl Future<Output = ()> + Send;

    /// Kills a process. Whether there was one.
    fn kill(&self, node: usize) -> impl Future<Output = bool> + Send;

    /// Starts a node that is away.
    fn restart(&self, node: usize);

    /// Has a process stand still. The number of its incarnation, if it runs.
    fn pause(&self, node: usize) -> Option<u64>;

    /// Has it go on, if it is still in that incarnation.
    fn resume(&self, node: usize, incarnation: u64);

    /// Messages from `from` to `to` are lost from now on.
    fn cut(&self, from: usize, to: usize);

    /// They arrive again.
    fn mend(&self, from: usize, to: usize);

    /// Breaks all connections between two nodes. Whether both run.
    fn reset(&self, a: usize, b: usize) -> impl Future<Output = bool> + Send;

    /// Whether links can get as bad as that.
    fn can_have(&self, links: &Links) -> bool;

    /// From now on messages travel in the `usual` way, but for those from one node to another that are in `single`.
    fn set_links(&self, usual: Links, single: BTreeMap<(usize, usize), Links>);

    /// The address at which `node` hears other nodes.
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

    fn ask_to_stop(&self, node: usize) -> bool {
        self.ask_to_stop(node)
    }

    async fn wait_until_gone(&self, node: usize) {
        wait_until(self, self.now() + STOPPING_MAX, GLANCE, || self.state(node) != State::Stopping).await;
        if self.kill(node, KillKind::Process).await {
            self.record().count("stops that had to be forced", 1);
        }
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
