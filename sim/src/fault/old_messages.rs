//! Delivers messages many election timeouts late, often to a node that receives nothing newer.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, draw_span, pick, running};
use crate::{cluster::Cluster, knobs::Knobs, show, span, target::Target, world::World};

/// The number of bursts of old messages in one fault.
const BURSTS: u32 = 6;

/// The state of a node while old messages arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Meanwhile {
    /// It hears the others, and its answers reach them.
    Connected,
    /// It is cut off from all other nodes.
    CutOff,
    /// It is cut off, and stands still until the first old messages wait for it.
    Paused,
}

/// Redelivers messages that a node received earlier. They come in several bursts, each just after all clients have sent
/// a request. Some messages may have been held back instead, and then arrive for the first time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OldMessages {
    /// Which node.
    pub node: Target,
    /// The chance of each message to be held back, and of each old one to be in a burst.
    pub share: f64,
    /// For how long messages are held back, before all else.
    #[serde(with = "span")]
    pub holds: Duration,
    /// The node's state from then on.
    pub meanwhile: Meanwhile,
    /// The time from then to the first burst.
    #[serde(with = "span")]
    pub after: Duration,
    /// The time between two bursts.
    #[serde(with = "span")]
    pub every: Duration,
}

impl FaultType for OldMessages {
    const NAMES: &'static [&'static str] = &["old-messages", "held-messages"];

    fn name(&self) -> &'static str {
        Self::NAMES[usize::from(!self.holds.is_zero())]
    }

    /// Times the bursts to span the period in which the others have elected a new leader and the old one has not yet
    /// stepped down.
    fn draw(name: &str, Drawn { node, leader, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let tenths = |tenths: u64| knobs.election_timeout() * tenths as u32 / 10;
        OldMessages {
            node: if rng.chance(0.7) { leader } else { node },
            share: pick(rng, &[0.2, 0.5, 0.9, 1.0]),
            holds: if name == "held-messages" { draw_span(rng, 20, 1500) } else { Duration::ZERO },
            meanwhile: pick(rng, &[Meanwhile::Connected, Meanwhile::CutOff, Meanwhile::CutOff, Meanwhile::Paused]),
            after: tenths(rng.between(0, 30)),
            every: tenths(rng.between(1, 5)),
        }
    }

    fn lasts(&self) -> Duration {
        self.holds + self.after + self.every * BURSTS
    }

    fn words(&self) -> String {
        self.at(&self.node.words())
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if (0.0..=1.0).contains(&self.share) { Ok(()) } else { Err("share: must be 0 to 1".into()) }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = running(world, self.node)?;
        site.report(self.lasts(), &self.at(&format!("node{node}")));
        if !self.holds.is_zero() {
            world.net().hold(node, self.share);
            world.rush();
            world.sleep(self.holds).await;
            world.net().hold(node, 0.0);
        }
        let cuts = if self.meanwhile == Meanwhile::Connected { Vec::new() } else { site.around(node) };
        site.cut(&cuts);
        self.deliver(world, node).await;
        site.mend(&cuts);
        Ok(())
    }
}

impl OldMessages {
    fn at(&self, node: &str) -> String {
        let state = match self.meanwhile {
            Meanwhile::Connected => "",
            Meanwhile::CutOff => " is cut off and",
            Meanwhile::Paused => " is cut off, stands still and",
        };
        format!("{node}{state} gets old messages after {}", show::time(self.holds + self.after))
    }

    async fn deliver(&self, world: &World, node: usize) {
        let mut paused = if self.meanwhile == Meanwhile::Paused { world.pause(node) } else { None };
        world.sleep(self.after).await;
        // Allow time for a client to connect. Its request must be pending in the node when the burst arrives.
        let asking = (world.knobs().latency_max() * 4).min(self.every);
        for _ in 0..BURSTS {
            world.rush();
            world.sleep(asking).await;
            world.net().deliver_old(node, self.share);
            if let Some(incarnation) = paused.take() {
                world.resume(node, incarnation);
            }
            world.sleep(self.every - asking).await;
        }
    }
}
