//! Restarts nodes at other addresses. Their configuration files name the new addresses, as docs/disasters.md requires.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, skip};
use crate::{
    cluster::{Cluster, probe},
    env::KillKind,
    knobs::Knobs,
    show, span,
    target::Target,
    world::World,
};

/// Kills one node, or all nodes at once, and restarts them on other ports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewPorts {
    /// Which node; all if none is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Target>,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for NewPorts {
    const NAMES: &'static [&'static str] = &["new-ports"];
    const AIMS_AT_LEADERS: bool = true;

    /// Never draws all nodes. An old copy of a data directory would then know no valid address at which its node could
    /// ask the others for its latest version.
    fn draw(_: &str, Drawn { node, down, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        NewPorts { node: Some(node), down }
    }

    fn words(&self) -> String {
        self.node.map_or_else(|| "all nodes".into(), Target::words)
    }

    /// Skips the fault unless Prophet's group has all its voters. A new member without data does not report its
    /// address, so the leader would look for it at the old address forever.
    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        if probe::has_all_members(world).await.is_err() {
            return Err("Prophet lacks a member");
        }
        let nodes: Vec<usize> = match self.node {
            Some(node) => world.resolve(node).into_iter().collect(),
            None => (0..world.knobs().nodes).collect(),
        };
        let killed: Vec<_> = nodes.iter().copied().filter(|node| world.end(*node, KillKind::Process)).collect();
        if killed.is_empty() {
            return Err(skip::NODE_AWAY);
        }
        nodes.into_iter().for_each(|node| world.change_ports(node));
        site.report(self.down, &format!("{}: killed, and started again at other ports", show::nodes(&killed)));
        world.sleep(self.down).await;
        killed.into_iter().for_each(|node| world.restart(node));
        Ok(())
    }
}
