//! Clock faults. A fault of the monotonic clock affects only the node's current incarnation, so a restart corrects it.
//! A wrong wall clock stays wrong across restarts.

use std::{ops::RangeInclusive, time::Duration};

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, skip};
use crate::{
    cluster::Cluster,
    knobs::{Knobs, pick},
    show, span,
    target::Target,
    world::World,
};

/// The allowed clock drift, in parts per million. A positive drift makes the clock run fast.
const DRIFTS: RangeInclusive<i32> = -500_000..=1_000_000;

/// A store stops using its last reading of a silent store's wall clock within this time.
const READINGS_EXPIRE: Duration = Duration::from_secs(3);

/// The drift of a frozen clock.
pub(crate) const STILL: i32 = -1_000_000;

/// Makes a node's monotonic clock jump ahead.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClockJump {
    /// Which node.
    pub node: Target,
    /// By how much.
    #[serde(with = "span")]
    pub by: Duration,
}

impl FaultType for ClockJump {
    const NAMES: &'static [&'static str] = &["clock-jump"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        ClockJump { node, by: Duration::from_millis(2 << rng.below(21)) }
    }

    fn words(&self) -> String {
        format!("{}, {} ahead", self.node.words(), show::time(self.by))
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let node = site.cluster.resolve(self.node).ok_or(skip::NO_LEADER)?;
        let clock = site.cluster.clock(node).ok_or(skip::NODE_AWAY)?;
        clock.jump(self.by);
        site.report(Duration::ZERO, &format!("the clock of node{node} goes {} ahead", show::time(self.by)));
        Ok(())
    }
}

/// Makes a node's monotonic clock run too fast or too slow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClockDrift {
    /// Which node.
    pub node: Target,
    /// How many millionths too fast, or too slow if below zero.
    pub millionths: i32,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl ClockDrift {
    fn how(&self) -> String {
        let percent = f64::from(self.millionths.abs()) / 1e4;
        format!("{percent} % too {}", if self.millionths < 0 { "slow" } else { "fast" })
    }
}

impl FaultType for ClockDrift {
    const NAMES: &'static [&'static str] = &["clock-drift"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        let millionths = rng.between(1000, 100_000) as i32;
        ClockDrift { node, millionths: if rng.chance(0.5) { millionths } else { -millionths }, lasts }
    }

    fn words(&self) -> String {
        format!("{}, {}", self.node.words(), self.how())
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if DRIFTS.contains(&self.millionths) { Ok(()) } else { Err("millionths: -500000 to 1000000".into()) }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        run_wrong(site, self.node, self.millionths, self.lasts, &format!("runs {}", self.how())).await
    }
}

/// Freezes a node's monotonic clock, and with it the node's timers. The node still handles incoming messages.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClockFreeze {
    /// Which node.
    pub node: Target,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for ClockFreeze {
    const NAMES: &'static [&'static str] = &["clock-freeze"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, lasts, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        ClockFreeze { node, lasts }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        run_wrong(site, self.node, STILL, self.lasts, "stands still").await
    }
}

/// Steps a node's wall clock. The clock stays wrong until the next such fault, which corrects it first because the
/// product tolerates only one wrong wall clock at a time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WallClockStep {
    /// Which node.
    pub node: Target,
    /// How many seconds it is ahead afterwards, or behind if below zero. It never shows a time before 1970.
    pub seconds: i32,
}

impl WallClockStep {
    /// The clock errors that seeds draw, in seconds: from a small offset to a clock that was reset to 1970.
    pub(crate) const SECONDS: [i32; 8] = [2, -2, 40, -40, 3600, -3600, i32::MAX, i32::MIN];

    /// Corrects all wrong wall clocks, and waits until no node uses their last readings.
    pub(crate) async fn correct_all(world: &World) {
        let wrong =
            || (0..world.knobs().nodes).map(|node| world.wall_clock(node)).find(|clock| clock.error_millis() != 0);
        while let Some(clock) = wrong() {
            clock.set_error_millis(0);
            world.sleep(READINGS_EXPIRE).await;
        }
    }
}

impl FaultType for WallClockStep {
    const NAMES: &'static [&'static str] = &["wall-clock-step"];
    const AIMS_AT_LEADERS: bool = true;

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        WallClockStep { node, seconds: pick(rng, &Self::SECONDS) }
    }

    fn words(&self) -> String {
        format!("{}, to an error of {} s", self.node.words(), self.seconds)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        Self::correct_all(world).await;
        let node = world.resolve(self.node).ok_or(skip::NO_LEADER)?;
        // The shards of a new cluster have a single voter at first.
        let voters = world.model().shards.descriptors().iter().map(|shard| shard.voters().count()).min();
        if world.fewest_replicas() < 3 || voters < Some(3) {
            return Err("with fewer than three replicas, a shard has to trust each wall clock");
        }
        world.wall_clock(node).set_error_millis(i64::from(self.seconds) * 1000);
        site.report(Duration::ZERO, &format!("the wall clock of node{node} steps to an error of {} s", self.seconds));
        Ok(())
    }
}

async fn run_wrong(site: &Site<World>, node: Target, millionths: i32, lasts: Duration, how: &str) -> Injected {
    let world = &site.cluster;
    let node = world.resolve(node).ok_or(skip::NO_LEADER)?;
    let clock = world.clock(node).ok_or(skip::NODE_AWAY)?;
    world.set_drift(&clock, millionths);
    site.report(lasts, &format!("the clock of node{node} {how}"));
    world.sleep(lasts).await;
    world.set_drift(&clock, 0);
    Ok(())
}
