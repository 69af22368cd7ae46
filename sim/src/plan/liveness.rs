//! The optional second phase of a run. The faults of the first are healed, and when the cluster is fully replicated a
//! minority fails for good. Then all others must make progress, until everything is healed.

use std::{ops::Range, time::Duration};

use serde::{Deserialize, Serialize};

use super::Plan;
use crate::{
    fault::{BadLink, CutOneWay, Isolate, Kill, SlowDisk},
    knobs::{Knobs, Links, seeded_rng},
    span,
    target::Target,
};

/// The least time that the cluster has to become fully replicated before the minority fails.
const CONVERGED_WITHIN: Duration = Duration::from_secs(5);

/// The time for requests to all other nodes, one after the other, without elections and deadlines.
const REQUESTS: Duration = Duration::from_secs(10);

/// The phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Liveness {
    /// The end of the first phase. Later faults begin when the cluster is fully replicated.
    #[serde(with = "span")]
    pub from: Duration,
    /// The nodes that fail.
    #[serde(deserialize_with = "crate::target::read_nodes")]
    pub faulty: Vec<usize>,
}

/// The way in which a node fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum Failing {
    /// It hears no other node, but is heard.
    Deaf,
    /// No other node hears it, but it hears them.
    Mute,
    /// It neither hears nor is heard.
    CutOff,
    /// Its messages take longer and longer in both directions, until an answer takes more than two election time-outs.
    /// Its disk is slow too.
    Slow,
    /// It does not run.
    Dead,
}

impl Liveness {
    /// The time within which all others must serve. After it each request for any key must succeed at the first try.
    pub fn patience(knobs: &Knobs) -> Duration {
        knobs.election_timeout() * 10 + knobs.request_deadline * 2 + REQUESTS
    }

    /// The nodes that must serve.
    pub fn healthy(&self, knobs: &Knobs) -> Vec<usize> {
        (0..knobs.nodes).filter(|node| !self.faulty.contains(node)).collect()
    }
}

impl Plan {
    /// Gives the plan such a phase with this chance, where its time is long enough: it takes the last two thirds.
    pub(super) fn draw_liveness(&mut self, knobs: &Knobs, chance: f64) -> Option<(usize, Failing)> {
        let mut rng = seeded_rng(knobs.seed, "liveness");
        let (from, heal_at) = (self.end_at / 3, self.end_at * 11 / 12);
        let fits = from + CONVERGED_WITHIN + Liveness::patience(knobs) <= heal_at;
        let drawn = rng.chance(chance);
        let (node, failing) = (rng.below(knobs.nodes as u64) as usize, rng.below(Failing::ALL.len() as u64) as usize);
        // With fewer than three replicas one node is no minority.
        if !drawn || !fits || knobs.replicas < 3 {
            return None;
        }
        self.heal_at = heal_at;
        self.liveness = Some(Liveness { from, faulty: vec![node] });
        Some((node, Failing::ALL[failing]))
    }

    /// This plan with a failing `node` from `at` on.
    pub fn fail_for_good(self, knobs: &Knobs, node: usize, failing: Failing, at: Duration, lasts: Duration) -> Self {
        let others = || (0..knobs.nodes).filter(|other| *other != node);
        match failing {
            Failing::Deaf => {
                others().fold(self, |plan, other| plan.with(at, CutOneWay { from: other, to: node, lasts }))
            }
            Failing::Mute => {
                others().fold(self, |plan, other| plan.with(at, CutOneWay { from: node, to: other, lasts }))
            }
            Failing::CutOff => self.with(at, Isolate { node: Target::Node(node), lasts }),
            Failing::Dead => self.with(at, Kill { node: Target::Node(node), down: lasts }),
            Failing::Slow => {
                let slow = SlowDisk { node: Target::Node(node), latency: Failing::SLOW_DISK, lasts };
                let plan = self.with(at, slow);
                // Links get slower by degrees: a sudden change would look like silence, and the node would lose its
                // leaderships at once.
                let (fair, bad) = (Failing::slow_links(knobs, 55..65), Failing::slow_links(knobs, 105..130));
                let later = Failing::ONSET.min(lasts / 2);
                [(at, fair), (at + later, bad)].into_iter().fold(plan, |plan, (from, links)| {
                    let late = |from, to| BadLink { from, to, links, lasts: lasts - later };
                    others().fold(plan, |plan, other| plan.with(from, late(other, node)).with(from, late(node, other)))
                })
            }
        }
    }
}

impl Failing {
    /// All of them.
    pub const ALL: &[Failing] = <Self as strum::VariantArray>::VARIANTS;

    const SLOW_DISK: Duration = Duration::from_millis(200);

    /// How long it takes until links are as slow as they get.
    const ONSET: Duration = Duration::from_secs(2);

    /// Links on which a message takes so many hundredths of the election time-out.
    fn slow_links(knobs: &Knobs, percent: Range<u32>) -> Links {
        let part = |percent| knobs.election_timeout() * percent / 100;
        let latency = (part(percent.start), part(percent.end));
        Links { latency, loss: 0.0, duplicate: 0.0, late: 0.0, late_by: Duration::ZERO }
    }
}
