//! The optional second phase of a run, which tests liveness. The faults of the first phase are healed, and once the
//! cluster is fully replicated, a minority of the nodes fails until the final healing. All other nodes must make
//! progress meanwhile.

use std::{ops::Range, time::Duration};

use serde::{Deserialize, Serialize};

use super::Plan;
use crate::{
    fault::{BadLink, CutOneWay, Isolate, Kill, SlowDisk},
    knobs::{Knobs, Links, seeded_rng},
    span,
    target::Target,
};

/// The minimum time that the cluster gets to become fully replicated before the minority fails.
const CONVERGED_WITHIN: Duration = Duration::from_secs(5);

/// The time for sending requests to each healthy node in turn, not counting elections and timeouts.
const REQUESTS: Duration = Duration::from_secs(10);

/// The liveness phase of a plan.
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
    /// The node receives no messages from its peers, but its own arrive.
    Deaf,
    /// The node's messages are lost, but it receives those of its peers.
    Mute,
    /// The node is isolated in both directions.
    CutOff,
    /// The node's latency grows in both directions, until a round trip exceeds two election timeouts. Its disk is slow
    /// too.
    Slow,
    /// The node is killed.
    Dead,
}

impl Liveness {
    /// Returns the time within which all healthy nodes must serve again. After it, every request for any key must
    /// succeed on the first attempt.
    pub fn patience(knobs: &Knobs) -> Duration {
        knobs.election_timeout() * 10 + knobs.request_deadline * 2 + REQUESTS
    }

    /// Returns the nodes that must keep serving.
    pub fn healthy(&self, knobs: &Knobs) -> Vec<usize> {
        (0..knobs.nodes).filter(|node| !self.faulty.contains(node)).collect()
    }
}

impl Plan {
    /// Adds a liveness phase with probability `chance`, if the plan is long enough. The phase takes the last two thirds
    /// of the run. Returns the failing node and how it fails.
    pub(super) fn draw_liveness(&mut self, knobs: &Knobs, chance: f64) -> Option<(usize, Failing)> {
        let mut rng = seeded_rng(knobs.seed, "liveness");
        let (from, heal_at) = (self.end_at / 3, self.end_at * 11 / 12);
        let fits = from + CONVERGED_WITHIN + Liveness::patience(knobs) <= heal_at;
        let drawn = rng.chance(chance);
        let (node, failing) = (rng.below(knobs.nodes as u64) as usize, rng.below(Failing::ALL.len() as u64) as usize);
        // With fewer than three replicas, one node is not a minority.
        if !drawn || !fits || knobs.replicas < 3 {
            return None;
        }
        self.heal_at = heal_at;
        self.liveness = Some(Liveness { from, faulty: vec![node] });
        Some((node, Failing::ALL[failing]))
    }

    /// Adds the faults that make `node` fail in the given way, from `at` on.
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
                // Slow the links down in steps. A sudden change would look like silence, and the node would lose its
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
    /// All ways in which a node can fail.
    pub const ALL: &[Failing] = <Self as strum::VariantArray>::VARIANTS;

    const SLOW_DISK: Duration = Duration::from_millis(200);

    /// The time until the links reach their final latency.
    const ONSET: Duration = Duration::from_secs(2);

    /// Returns links whose latency is in the range of `percent` of the election timeout.
    fn slow_links(knobs: &Knobs, percent: Range<u32>) -> Links {
        let part = |percent| knobs.election_timeout() * percent / 100;
        let latency = (part(percent.start), part(percent.end));
        Links { latency, loss: 0.0, duplicate: 0.0, late: 0.0, late_by: Duration::ZERO }
    }
}
