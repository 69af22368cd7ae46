//! A generic fault that strikes when a node reaches a probe. Every rare situation that the product declares with a
//! probe thereby becomes a crash point too, with no further work.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use madsim::{runtime::Handle, task::NodeId};
use matrixkv::{
    probe::{self, Probe},
    types::Rng,
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Drawn, FaultType, Injected, NodeFault, Site, draw_soon, draw_span, pick};
use crate::{env::pause, knobs::Knobs, show, span, world::World};

/// A probe counts as rare for this many hits in a run.
const RARE_HITS: u64 = 20;

/// A fault that is waiting for any probe of a set.
struct Waiter {
    situations: BTreeSet<&'static str>,
    hits_left: u64,
    /// Whether only rare probes count.
    wants_rare: bool,
    machine: oneshot::Sender<(NodeId, &'static str)>,
}

thread_local! {
    /// The waiting faults of this run, which has its own thread. Thread-local rather than locked, because a probe can
    /// be reached while any of the world's locks is held.
    static WAITERS: RefCell<Vec<Waiter>> = const { RefCell::new(Vec::new()) };
    /// The hits of each probe since the first fault began to wait.
    static HITS: RefCell<probe::ProbeHitCounts> = const { RefCell::new(probe::ProbeHitCounts::new()) };
}

fn reach(situation: &'static str) {
    // Destructors reach probes after the run, outside of any task.
    if Handle::try_current().is_err() {
        return;
    }
    let hits = HITS.with_borrow_mut(|hits| *hits.entry(situation).and_modify(|count| *count += 1).or_insert(1));
    WAITERS.with_borrow_mut(|waiters| {
        let is_due = |waiter: &mut Waiter| {
            let counts = (hits <= RARE_HITS || !waiter.wants_rare) && waiter.situations.contains(situation);
            waiter.hits_left -= u64::from(counts);
            waiter.hits_left == 0
        };
        for waiter in waiters.extract_if(.., is_due) {
            // The receiver is gone if the fault has ended, or if another of its waiters fired first.
            let _ = waiter.machine.send((madsim::plugin::node(), situation));
        }
    });
}

/// Sleeps for `delay`, then waits for `hits` hits of the `probes`. Returns the machine and the probe of the last hit.
async fn wait(delay: Duration, probes: &[Probe], hits: u64, wants_rare: bool) -> (NodeId, &'static str) {
    pause(delay).await;
    let (situations, (machine, reached)) = (probes.iter().map(|probe| probe.description).collect(), oneshot::channel());
    WAITERS.with_borrow_mut(|waiters| waiters.push(Waiter { situations, hits_left: hits, wants_rare, machine }));
    reached.await.expect("a waiter is only removed by its hit")
}

/// Waits for the next rare probe of any subsystem, and returns the machine that reached it.
pub(crate) async fn next_inner_probe() -> NodeId {
    probe::set_listener(reach);
    wait(Duration::ZERO, &inner_probes(), 1, true).await.0
}

/// Returns all probes except those of routes and commands, which faults at random times hit anyway.
fn inner_probes() -> Vec<Probe> {
    let (mut probes, requests) = (probe::all_probes(), BTreeSet::from_iter(probe::route_and_command_probes()));
    probes.retain(|probe| !requests.contains(probe));
    probes
}

/// Waits for a given hit of a probe, then injects a fault into the node that reached it or into another node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtProbe {
    /// The situation, in the words of its probe.
    pub probe: String,
    /// Which of the next hits; the next one is 1.
    pub hit: u64,
    /// If that has not come after this time, a rare probe of the same area does too. After twice this time, so does
    /// any probe of that area, and any rare one. With 0 only the named probe counts.
    #[serde(with = "span", default, skip_serializing_if = "Duration::is_zero")]
    pub patience: Duration,
    /// How long after it.
    #[serde(with = "span")]
    pub delay: Duration,
    /// The victim is so many nodes further than the one that has reached the probe.
    pub further: usize,
    /// The harm.
    pub harm: NodeFault,
    /// How long it lasts.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl AtProbe {
    /// Replaces the awaited probe with a random one from `areas`.
    pub(crate) fn aim(&mut self, areas: &[probe::Subsystem], rng: &mut Rng) {
        let mut probes = probe::all_probes();
        probes.retain(|probe| areas.contains(&probe.subsystem));
        self.probe = pick(rng, &probes).description.into();
    }
}

impl FaultType for AtProbe {
    const NAMES: &'static [&'static str] = &["at-probe"];
    const WAITS: bool = true;

    /// Picks uniformly among the probes, so that a rarely reached one is targeted as often as a common one.
    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let crash = NodeFault::ArmedCrash(rng.between(1, 4));
        let usual = [
            NodeFault::Kill,
            NodeFault::PowerLoss,
            NodeFault::Pause,
            NodeFault::Isolate,
            NodeFault::Rush,
            crash,
            NodeFault::LostAnswer,
        ];
        AtProbe {
            probe: pick(rng, &inner_probes()).description.into(),
            hit: pick(rng, &[1, 1, 1, 2, 5]),
            patience: Duration::from_secs(3),
            delay: draw_soon(rng, 5),
            further: if rng.chance(0.7) { 0 } else { rng.below(knobs.nodes as u64) as usize },
            harm: if rng.chance(0.1) {
                pick(rng, &[NodeFault::SyncError, NodeFault::ReadError])
            } else {
                pick(rng, &usual)
            },
            lasts: draw_span(rng, 100, 4000),
        }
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
        let is_declared = probe::all_probes().iter().any(|probe| probe.description == self.probe);
        if is_declared {
            Ok(())
        } else {
            Err(format!("there is no probe {:?}; `sweep --seeds 0..1 --verbose` lists all", self.probe))
        }
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, mut named, others) = (&site.cluster, probe::all_probes(), inner_probes());
        probe::set_listener(reach);
        named.retain(|probe| probe.description == self.probe);
        let of_area = Vec::from_iter(
            others.iter().filter(|probe| named.iter().any(|it| it.subsystem == probe.subsystem)).copied(),
        );
        let has_others = !self.patience.is_zero();
        let (machine, situation) = tokio::select! {
            biased;
            hit = wait(Duration::ZERO, &named, self.hit, false) => hit,
            hit = wait(self.patience, &of_area, 1, true), if has_others => hit,
            hit = wait(self.patience * 2, &of_area, 1, false), if has_others => hit,
            hit = wait(self.patience * 2, &others, 1, true), if has_others => hit,
        };
        // The Rust client has probes too, but does not run on a node.
        let node = world.node_on(machine).ok_or("a client has reached the probe, and no node")?;
        if situation != self.probe {
            world.record().observer.reporter().fault(
                world.now(),
                Duration::ZERO,
                format!("at-probe takes \"{situation}\" instead"),
            );
        }
        pause(self.delay).await;
        self.harm.inflict(site, (node + self.further) % world.knobs().nodes, self.lasts).await
    }
}
