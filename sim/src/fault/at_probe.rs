//! The general fault: it strikes when a node reaches a probe. So each rare situation that the product declares is also
//! a place for a crash, from its first day.

use std::{cell::RefCell, time::Duration};

use madsim::{runtime::Handle, task::NodeId};
use matrixkv::{probe, types::Rng};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Drawn, FaultType, Harm, Injected, Site, draw_soon, draw_span, pick};
use crate::{env::pause, knobs::Knobs, show, span, world::World};

/// A fault that waits for its probe.
struct Waiter {
    situation: String,
    hits_left: u64,
    machine: oneshot::Sender<NodeId>,
}

thread_local! {
    /// Each run has a thread of its own. A probe may be reached under any lock of the world, so this takes none.
    static WAITERS: RefCell<Vec<Waiter>> = const { RefCell::new(Vec::new()) };
}

fn reach(situation: &'static str) {
    // Destructors reach probes after the run, outside of any task.
    if Handle::try_current().is_err() {
        return;
    }
    WAITERS.with_borrow_mut(|waiters| {
        let is_due = |waiter: &mut Waiter| {
            waiter.hits_left -= u64::from(waiter.situation == situation);
            waiter.hits_left == 0
        };
        for waiter in waiters.extract_if(.., is_due) {
            // The faults may have ended.
            let _ = waiter.machine.send(madsim::plugin::node());
        }
    });
}

/// Waits until nodes have reached a probe so often, and harms the last one of them or its neighbour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtProbe {
    /// The situation, in the words of its probe.
    pub probe: String,
    /// Which of the next hits; the next one is 1.
    pub hit: u64,
    /// How long after it.
    #[serde(with = "span")]
    pub delay: Duration,
    /// The victim is so many nodes further than the one that has reached the probe.
    pub further: usize,
    /// The harm.
    pub harm: Harm,
    /// How long it lasts.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for AtProbe {
    const NAMES: &'static [&'static str] = &["at-probe"];
    const WAITS: bool = true;

    /// All probes have the same chance, so a rare one is struck in as many seeds as it can be. Routes and commands are
    /// left out, since faults at any time meet them.
    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let (mut probes, requests) = (probe::declared(), probe::requests());
        probes.retain(|probe| !requests.contains(probe));
        let crash = Harm::ArmedCrash(rng.between(1, 4));
        let usual = [Harm::Kill, Harm::PowerLoss, Harm::Pause, Harm::Isolate, Harm::Rush, crash];
        AtProbe {
            probe: pick(rng, &probes).situation.into(),
            hit: pick(rng, &[1, 1, 1, 2, 5]),
            delay: draw_soon(rng, 5),
            further: if rng.chance(0.7) { 0 } else { rng.below(knobs.nodes as u64) as usize },
            harm: if rng.chance(0.1) { pick(rng, &[Harm::SyncError, Harm::ReadError]) } else { pick(rng, &usual) },
            lasts: draw_span(rng, 100, 4000),
        }
    }

    fn lasts(&self) -> Duration {
        self.lasts
    }

    fn words(&self) -> String {
        let AtProbe { probe, hit, further, harm, .. } = self;
        let victim = if *further == 0 { String::new() } else { format!(" {further} nodes further") };
        format!("{harm}{victim}, {} after hit {hit} of \"{probe}\"", show::time(self.delay))
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        if self.hit == 0 {
            return Err("hit: the first one is 1".into());
        }
        let is_declared = probe::declared().iter().any(|probe| probe.situation == self.probe);
        if is_declared {
            Ok(())
        } else {
            Err(format!("there is no probe {:?}; `sweep --seeds 0..1` lists all", self.probe))
        }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, (machine, reached)) = (&site.cluster, oneshot::channel());
        probe::report_to(reach);
        let waiter = Waiter { situation: self.probe.clone(), hits_left: self.hit, machine };
        WAITERS.with_borrow_mut(|waiters| waiters.push(waiter));
        // The Rust client has probes too, and runs on no node.
        let Some(node) = reached.await.ok().and_then(|machine| world.node_on(machine)) else {
            return Injected::Skipped;
        };
        pause(self.delay).await;
        self.harm.inflict(site, (node + self.further) % world.knobs().nodes, self.lasts).await
    }
}
