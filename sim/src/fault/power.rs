//! Power failures. Data that was not synced may be lost, kept or torn.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, POLL_INTERVAL, Site, draw_span, running, skip};
use crate::{
    cluster::Cluster,
    env::{Among, KillKind},
    knobs::Knobs,
    show, span,
    target::Target,
    world::{State, World},
};

/// How long an armed crash waits for its disk operation. After that, it waits as long again for any operation.
const ARMED_MAX: Duration = Duration::from_millis(2500);

/// Cuts a node's power.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PowerLoss {
    /// Which node.
    pub node: Target,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for PowerLoss {
    const NAMES: &'static [&'static str] = &["power-loss"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        PowerLoss { node, down }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = world.resolve(self.node).ok_or(skip::NO_LEADER)?;
        world.kill(node, KillKind::Power).await.ok_or(skip::NODE_AWAY)?;
        world.lose_power(node);
        site.report(self.down, &format!("node{node} loses power"));
        world.sleep(self.down).await;
        world.restart(node);
        Ok(())
    }
}

/// Cuts the power of all nodes at once, including those that are down. Each node restarts after its own delay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PowerLossAll {
    /// How long each is away.
    #[serde(with = "span::many")]
    pub down: Vec<Duration>,
}

impl FaultType for PowerLossAll {
    const NAMES: &'static [&'static str] = &["power-loss-all"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        PowerLossAll { down: (0..knobs.nodes).map(|_| draw_span(rng, 100, 4000)).collect() }
    }

    fn words(&self) -> String {
        format!("all nodes, back after {}", show::list(self.down.iter().copied().map(show::time)))
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if self.down.len() == knobs.nodes { Ok(()) } else { Err("down: one time for each node".into()) }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, down) = (&site.cluster, &self.down);
        let nodes = lose_power_everywhere(world).await;
        if nodes.is_empty() {
            return Err(skip::NODE_AWAY);
        }
        let lasts = nodes.iter().map(|node| down[*node]).max().unwrap_or_default();
        site.report(lasts, &format!("{} lose power", show::nodes(&nodes)));
        let mut back: Vec<_> = nodes.iter().map(|node| (world.now() + down[*node], *node)).collect();
        back.sort();
        for (at, node) in back {
            world.sleep_until(at).await;
            world.restart(node);
        }
        Ok(())
    }
}

/// Cuts the power of all nodes, including those that are down. Returns the nodes that were running.
pub(super) async fn lose_power_everywhere(world: &World) -> Vec<usize> {
    let nodes: Vec<_> = (0..world.knobs().nodes).filter(|node| world.end(*node, KillKind::Power)).collect();
    if !nodes.is_empty() {
        world.sleep(POLL_INTERVAL).await;
        world.nodes_in(State::Down).into_iter().for_each(|node| world.lose_power(node));
    }
    nodes
}

/// Cuts a node's power in the middle of one of its next disk operations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArmedCrash {
    /// Which node.
    pub node: Target,
    /// Inside which operation from now.
    pub operation: u64,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for ArmedCrash {
    const NAMES: &'static [&'static str] = &["armed-crash"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        ArmedCrash { node, operation: rng.between(1, 300), down }
    }

    fn words(&self) -> String {
        format!("{}, inside disk operation {} from then", self.node.words(), self.operation)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let node = running(&site.cluster, self.node)?;
        site.cluster.disk(node).arm_crash(self.operation);
        crash_as_armed(site, node, &format!("node{node} loses power inside a disk operation"), self.down).await
    }
}

/// Cuts a node's power in the middle of a checkpoint, which is when redb's file is written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckpointCrash {
    /// Which node.
    pub node: Target,
    /// Inside which operation on such a file from now.
    pub operation: u64,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for CheckpointCrash {
    const NAMES: &'static [&'static str] = &["checkpoint-crash"];

    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        CheckpointCrash { node, operation: rng.between(1, 60), down }
    }

    fn words(&self) -> String {
        format!("{}, inside operation {} of a checkpoint", self.node.words(), self.operation)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let node = running(&site.cluster, self.node)?;
        site.cluster.disk(node).arm_crash_among(Among::Files(".redb"), self.operation);
        crash_as_armed(site, node, &format!("node{node} loses power inside a checkpoint"), self.down).await
    }
}

/// Waits until the armed crash of `node`'s disk fires, then kills the node and restarts it after `down`.
async fn crash_as_armed(site: &Site<World>, node: usize, what: &str, down: Duration) -> Injected {
    let world = &site.cluster;
    let disk = world.disk(node);
    let timeout = world.now() + ARMED_MAX;
    while !disk.crashed() {
        if world.state(node) != State::Up || world.now() > timeout + ARMED_MAX {
            disk.disarm();
            return Err(skip::DISK_UNUSED);
        }
        if world.now() > timeout {
            disk.hasten_crash();
        }
        world.sleep(POLL_INTERVAL).await;
    }
    world.kill(node, KillKind::Power).await;
    site.report(down, what);
    world.sleep(down).await;
    world.restart(node);
    Ok(())
}
