//! Faults that a user's program must tolerate: those between the program and the nodes, and those of its own machines.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{Breakable, Drawn, FaultType, Injected, Site, draw_span, skip};
use crate::{
    knobs::{Knobs, pick},
    span,
    world::World,
};

/// The exclusive upper bound of the number with which a drawn fault picks a machine.
const MACHINES: u64 = 60;

/// Cuts all links between nodes. Clients still reach every node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CutAll {
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for CutAll {
    const NAMES: &'static [&'static str] = &["cut-all"];
    const IS_FOR_PROGRAMS: bool = true;

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        CutAll { lasts: rng.duration(knobs.request_deadline, knobs.request_deadline * 3) }
    }

    fn words(&self) -> String {
        "no node hears another one".into()
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let nodes = 0..site.cluster.knobs().nodes;
        let pairs = nodes.clone().flat_map(|from| nodes.clone().map(move |to| (from, to)));
        let directions: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
        site.report(self.lasts, &self.words());
        site.cut_for(&directions, self.lasts).await
    }
}

/// Breaks the program's connections just before their responses arrive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LostAnswers {
    /// The chance that an answer is lost, 0 to 1.
    pub share: f64,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for LostAnswers {
    const NAMES: &'static [&'static str] = &["lost-answers"];
    const IS_FOR_PROGRAMS: bool = true;

    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        LostAnswers { share: pick(rng, &[0.2, 0.5]), lasts: draw_span(rng, 500, 4000) }
    }

    fn words(&self) -> String {
        format!("{:.0} % of the answers to the program are lost", self.share * 100.0)
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if (0.0..=1.0).contains(&self.share) { Ok(()) } else { Err("share: must be 0 to 1".into()) }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.cluster
            .change_client_links(|links| _ = links.losses.insert(site.number, self.share))
            .ok_or(skip::NO_PROGRAM)?;
        site.report(self.lasts, &self.words());
        site.cluster.sleep(self.lasts).await;
        site.cluster.change_client_links(|links| _ = links.losses.remove(&site.number));
        Ok(())
    }
}

/// Partitions the program from all nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CutClients {
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for CutClients {
    const NAMES: &'static [&'static str] = &["cut-clients"];
    const IS_FOR_PROGRAMS: bool = true;

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, _: &Knobs, _: &mut Rng) -> Self {
        CutClients { lasts }
    }

    fn words(&self) -> String {
        "the program reaches no node".into()
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        site.cluster.change_client_links(|links| _ = links.cuts.insert(site.number)).ok_or(skip::NO_PROGRAM)?;
        site.report(self.lasts, &self.words());
        site.cluster.sleep(self.lasts).await;
        site.cluster.change_client_links(|links| _ = links.cuts.remove(&site.number));
        Ok(())
    }
}

/// Kills one of the program's machines, and restarts it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CrashMachine {
    /// Picks one of the machines, which count from 0 in the order of their starts.
    pub machine: usize,
    /// How long it is away.
    #[serde(with = "span")]
    pub down: Duration,
}

impl FaultType for CrashMachine {
    const NAMES: &'static [&'static str] = &["crash-machine"];
    const IS_FOR_PROGRAMS: bool = true;

    fn draw(_: &str, Drawn { down, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        CrashMachine { machine: rng.below(MACHINES) as usize, down }
    }

    fn words(&self) -> String {
        "a machine of the program".into()
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let machine =
            world.pick_machine(self.machine).filter(|machine| world.crash_machine(*machine)).ok_or(skip::NO_MACHINE)?;
        site.report(self.down, &world.machine_name(machine));
        madsim::time::sleep(self.down).await;
        world.restart_machine(machine);
        Ok(())
    }
}

/// Pauses one of the program's machines, while its clock keeps running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseMachine {
    /// Picks one of the machines, which count from 0 in the order of their starts.
    pub machine: usize,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for PauseMachine {
    const NAMES: &'static [&'static str] = &["pause-machine"];
    const IS_FOR_PROGRAMS: bool = true;

    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        PauseMachine { machine: rng.below(MACHINES) as usize, lasts: draw_span(rng, 1500, 12_000) }
    }

    fn words(&self) -> String {
        "a machine of the program".into()
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let machine =
            world.pick_machine(self.machine).filter(|machine| world.pause_machine(*machine)).ok_or(skip::NO_MACHINE)?;
        site.report(self.lasts, &world.machine_name(machine));
        madsim::time::sleep(self.lasts).await;
        world.resume_machine(machine);
        Ok(())
    }
}
