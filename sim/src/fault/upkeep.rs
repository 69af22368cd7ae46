//! An administrator restarts nodes or replaces their disks one at a time, as docs/operations.md describes. The
//! cluster's own responses decide when the next node may be taken down. Other faults continue meanwhile.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{
    Breakable, Drawn, FaultType, Injected, Site,
    admin::store_of,
    draw_node,
    procedure::{LASTS, Procedure},
};
use crate::{
    cluster::{Cluster, call::Call, health},
    knobs::Knobs,
    show, span,
    world::{State, World},
};

/// Takes nodes down one at a time, each as soon as the cluster reports that this is safe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Upkeep {
    /// Which nodes, in this order.
    pub nodes: Vec<usize>,
    /// Whether each comes back with an empty folder.
    #[serde(default)]
    pub replaces_disks: bool,
    /// Whether the administrator asks if the node can stop, and not if it is strictly ready and the cluster healthy.
    #[serde(default)]
    pub asks_for_node: bool,
    /// How long each is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for Upkeep {
    const NAMES: &'static [&'static str] = &["rolling-restart", "replace-disks"];
    const WAITS: bool = true;
    const TAKES_A_VOTER: bool = true;

    fn name(&self) -> &'static str {
        Self::NAMES[usize::from(self.replaces_disks)]
    }

    /// Keeps the downtime short, so that heartbeats from before the restart can still make the node look alive.
    fn draw(name: &str, Drawn { down, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let first = draw_node(knobs, rng);
        // An upgrade finishes only when every node has restarted.
        let count = if knobs.old_builds { knobs.nodes } else { knobs.nodes.min(3) };
        let nodes = (first..first + count).map(|node| node % knobs.nodes).collect();
        Upkeep { nodes, replaces_disks: name == Self::NAMES[1], asks_for_node: rng.chance(0.5), down: down / 4 }
    }

    fn lasts(&self) -> Duration {
        (LASTS + self.down) * self.nodes.len() as u32
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, upkeep) = (&site.cluster, self.clone());
        Procedure::wait_for_turn(world).await;
        if world.fewest_replicas() < 3 {
            return Err("it needs three replicas of each shard");
        }
        let what = if self.replaces_disks { "replaces the disks of" } else { "restarts" };
        site.report(Duration::ZERO, &format!("an administrator {what} {}, one after the other", self.words()));
        Procedure::begin(world, async move |mut procedure| {
            for node in &upkeep.nodes {
                while procedure.world.nodes_in(State::NotStarted).contains(node) {
                    procedure.wait(format!("waits for the first start of node{node}")).await;
                }
                procedure.wait_for_leave(upkeep.asks_for_node.then_some(*node)).await;
                let store = store_of(&procedure.world, *node).await;
                upkeep.take_down(&procedure, *node).await;
                procedure.insist_at(*node, Call::get("/ready")).await;
                if !upkeep.asks_for_node {
                    procedure.wait_until_rejoined(*node, store.filter(|_| upkeep.replaces_disks)).await;
                }
            }
        });
        Ok(())
    }
}

impl Upkeep {
    async fn take_down(&self, procedure: &Procedure, node: usize) {
        let world = &procedure.world;
        let text = format!("{}: node{node} goes for {}", self.name(), show::time(self.down));
        world.record().observer.reporter().fault(world.now(), self.down, text);
        if self.replaces_disks {
            procedure.wipe(node).await;
        } else if world.request_stop(node) {
            world.wait_until_gone(node).await;
        }
        world.sleep(self.down).await;
        world.restart(node);
        world.record().count(if self.replaces_disks { "disks replaced" } else { "nodes restarted in turn" }, 1);
    }
}

impl Procedure {
    /// Waits until the cluster reports that `to_stop` can stop. Without `to_stop`, waits until it reports itself
    /// healthy, with no warning about the loss of one node.
    async fn wait_for_leave(&mut self, to_stop: Option<usize>) {
        loop {
            let Some(node) = self.next_node() else {
                self.wait("waits for a node that runs".into()).await;
                continue;
            };
            let called = health::ask(&self.world, node, to_stop).await;
            let view = called.json();
            let is_redundant = view["healthy"] == true && !called.text().contains("the loss of one");
            if to_stop.map_or(is_redundant, |_| view["can-stop"]["yes"] == true) {
                return;
            }
            self.wait(format!("waits until a node may go, and gets {called}")).await;
        }
    }

    /// Waits until `node` is strictly ready, and checks that no shard still has a voter on the `lost` store. An
    /// orchestrator would take down the next node at this point.
    async fn wait_until_rejoined(&self, node: usize, lost: Option<u64>) {
        self.insist_at(node, Call::get("/ready?strict=true")).await;
        let observer = &self.world.record().observer;
        let mut shards = observer.model().shards.unabsorbed().into_iter();
        if let Some(shard) = shards.find(|shard| shard.voters().any(|peer| Some(peer.store.0) == lost)) {
            self.world.report_wrong_admin_response(format!(
                "node{node} is strictly ready, and {} has a voter on its lost disk",
                shard.id
            ));
        }
    }
}
