//! Host names and addresses that lead nowhere, or to the wrong node. A node resolves a name only when it connects, so
//! each of these faults begins with a restart, as happens when containers are moved.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, draw_lasting, pick, running, variant};
use crate::{
    cluster::Cluster,
    env::{KillKind, NameTrouble},
    knobs::Knobs,
    span,
    target::Target,
    world::{Advertised, World},
};

/// How long a node is down during a restart.
const DOWN: Duration = Duration::from_millis(20);

/// The way in which name resolution fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum NamesDo {
    /// The nodes have new addresses, and their names lead to the old ones, where nothing answers.
    Lag,
    /// The nodes have each other's addresses, and their names lead to the old ones.
    Swap,
    /// The nodes can resolve no name.
    Fail,
    /// The first name server of the nodes is dead, so that each look-up takes five seconds.
    Slow,
}

/// Kills and immediately restarts some nodes, and breaks name resolution for a while.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BadNames {
    /// How they are wrong. The fault is counted under this name.
    pub kind: NamesDo,
    /// The nodes.
    pub nodes: Vec<usize>,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for BadNames {
    const NAMES: &'static [&'static str] = &["names-lag", "names-swap", "names-fail", "names-slow"];

    fn name(&self) -> &'static str {
        Self::NAMES[self.kind as usize]
    }

    /// Draws at least two consecutive nodes, and all nodes in half of the faults.
    fn draw(name: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let kind = variant(Self::NAMES, name);
        let all = knobs.nodes as u64;
        let (first, count) = (rng.below(all), if rng.chance(0.5) { all } else { rng.between(2, all) });
        let nodes = (first..first + count).map(|node| (node % all) as usize).collect();
        BadNames { kind, nodes, lasts: if kind == NamesDo::Slow { draw_lasting(rng) } else { lasts } }
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        let fewest = if self.kind == NamesDo::Swap { 2 } else { 1 };
        let is_sound = self.nodes.len() >= fewest && BTreeSet::from_iter(&self.nodes).len() == self.nodes.len();
        if is_sound { Ok(()) } else { Err(format!("nodes: must list {fewest} or more, each once")) }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let (trouble, words) = match self.kind {
            NamesDo::Lag => (NameTrouble::Lag, "their names lead nowhere"),
            NamesDo::Swap => (NameTrouble::Swap, "their names lead to each other"),
            NamesDo::Fail => (NameTrouble::Fail, "they resolve no name"),
            NamesDo::Slow => (NameTrouble::Slow, "they resolve names slowly"),
        };
        site.report(self.lasts, &format!("{} restart, and {words}", self.words()));
        world.net().degrade_names(site.number, trouble, self.nodes.clone());
        restart(world, &self.nodes).await;
        world.sleep(self.lasts).await;
        world.net().mend_names(site.number);
        Ok(())
    }
}

/// Restarts a node with an advertised address at which nothing listens, and later with the correct one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WrongAddress {
    /// Which node.
    pub node: Target,
    /// Which of its addresses.
    pub address: Advertised,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for WrongAddress {
    const NAMES: &'static [&'static str] = &["wrong-address"];

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        WrongAddress { node, address: pick(rng, &[Advertised::Raft, Advertised::Client]), lasts: draw_lasting(rng) }
    }

    fn words(&self) -> String {
        format!("{}: {}", self.node.words(), self.address.key())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = running(world, self.node)?;
        site.report(self.lasts, &format!("node{node} restarts with a wrong {}", self.address.key()));
        world.advertise_wrongly(node, Some(self.address));
        restart(world, &[node]).await;
        world.sleep(self.lasts).await;
        world.advertise_wrongly(node, None);
        restart(world, &[node]).await;
        Ok(())
    }
}

/// Kills those of `nodes` that run, and starts them again.
async fn restart(world: &World, nodes: &[usize]) {
    let killed: Vec<_> = nodes.iter().copied().filter(|node| world.end(*node, KillKind::Process)).collect();
    world.sleep(DOWN).await;
    killed.into_iter().for_each(|node| world.restart(node));
}
