//! Runs that consist of episodes. In each episode an administrator splits a shard and drains a store, or merges
//! two shards and splits them again beside a paused node. A fault waits for one step of these changes. Faults at random
//! times seldom meet such a step, which takes milliseconds.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::types::Rng;

use crate::{
    check::Moment,
    fault::{AtMoment, Drain, Fault, Harm, draw_soon},
    knobs::{KeyShape, Knobs, Links, pick},
    plan::Plan,
    target::Target,
};

/// The time for a new cluster to replicate its shards.
const FIRST: Duration = Duration::from_secs(5);

/// The time of an episode: its fault, and an election after it.
pub const PERIOD: Duration = Duration::from_millis(1500);

/// The steps of a merge.
const MERGE: &[Moment] = &[Moment::Frozen, Moment::Absorbing, Moment::Merged];

/// The steps of a merge, of a split, and of a move.
const MOMENTS: [&[Moment]; 3] = [
    MERGE,
    &[Moment::Proposed, Moment::Applied],
    &[Moment::Receiving, Moment::Installing, Moment::Promoted, Moment::Transferring, Moment::Voted, Moment::Removed],
];

const HARMS: [Harm; 6] = [Harm::Kill, Harm::PowerLoss, Harm::Pause, Harm::Isolate, Harm::DiskStall, Harm::Deaf];

/// Kinds of faults that may act beside the one that waits.
const BESIDE: [&str; 8] =
    ["loss", "delay", "duplicate", "reorder", "bad-link", "cut-one-way", "reset", "transfer-leader"];

/// The node that an episode harms.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    /// The node that makes the step.
    Actor,
    ProphetLeader,
    Any,
}

/// The choices that make an episode. Nodes, keys and times are drawn anew whenever it is used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Episode {
    moment: Moment,
    victim: Victim,
    harm: Harm,
    beside: Option<&'static str>,
}

impl Episode {
    pub fn draw(rng: &mut Rng) -> Episode {
        let steps = pick(rng, &MOMENTS);
        Episode {
            moment: pick(rng, steps),
            victim: pick(rng, &[Victim::Actor, Victim::ProphetLeader, Victim::Any]),
            harm: pick(rng, &HARMS),
            beside: rng.chance(0.5).then(|| pick(rng, &BESIDE)),
        }
    }

    /// This episode with one of its choices drawn again.
    pub fn vary(self, rng: &mut Rng) -> Episode {
        let Episode { moment, victim, harm, beside } = Episode::draw(rng);
        match rng.below(4) {
            0 => Episode { moment, ..self },
            1 => Episode { victim, ..self },
            2 => Episode { harm, ..self },
            _ => Episode { beside, ..self },
        }
    }

    /// Its faults, which begin at the same time.
    pub fn faults(self, knobs: &Knobs, rng: &mut Rng) -> Vec<Fault> {
        let Episode { moment, victim, harm, beside } = self;
        let victim = match victim {
            Victim::Actor => None,
            Victim::ProphetLeader => Some(Target::ProphetLeader),
            Victim::Any => Some(Target::Node(rng.below(knobs.nodes as u64) as usize)),
        };
        // Some groups have a new leader when the victim returns, and some have not.
        let lasts = knobs.election_timeout() * rng.between(10, 25) as u32 / 10;
        let waiting = AtMoment { moment, delay: draw_soon(rng, 7), victim, harm, lasts };
        let drain = Drain { node: rng.below(knobs.nodes as u64) as usize, lasts: PERIOD / 2 };
        let kinds = Fault::kinds().into_iter();
        let change = if MERGE.contains(&moment) { "merge-and-split" } else { "split-at" };
        let kinds = kinds.filter(|kind| [change, "rush"].contains(&kind.name) || Some(kind.name) == beside);
        [waiting.into(), drain.into()].into_iter().chain(kinds.map(|kind| kind.draw(knobs, rng))).collect()
    }
}

/// The times at which the episodes of a plan begin.
pub fn starts(plan: &Plan) -> Vec<Duration> {
    (0..).map(|nth| FIRST + PERIOD * nth).take_while(|at| *at < plan.heal_at).collect()
}

/// The knobs of `seed`, changed so that the cluster gets through an episode in its time.
pub fn knobs(seed: u64) -> Knobs {
    let drawn = Knobs::draw_plain(seed);
    let millis = Duration::from_millis;
    Knobs {
        starts: vec![Duration::ZERO; drawn.nodes],
        tick: millis(40),
        shard_heartbeat: millis(300),
        store_heartbeat: millis(300),
        // A drained store's replicas have a place to go to.
        replicas: 3,
        // Only the administrator splits, and has keys left for that until the end.
        shard_capacity: 64 << 20,
        shards: 3,
        keys: 32,
        // Clients ask for every key, also while some of them wait for the victim.
        clients: 24,
        think_max: millis(400),
        requests_max: 4096,
        skew: 1,
        // Messages take long enough for a fault to fall between two of them.
        links: Links { latency: (millis(1), millis(15)), ..drawn.links },
        // Long rows and more workloads cost time, and other runs have them.
        workloads: BTreeSet::new(),
        key_shape: KeyShape::Short,
        value_bytes_max: 24,
        large_value_bytes: 0,
        ..drawn
    }
}
