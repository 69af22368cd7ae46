//! Named scenarios with bad links, and with responses that reach clients late or never. Each checks all invariants, and
//! that its fault was injected.

use std::time::Duration;

use crate::support::*;
use matrixkv_sim::{
    fault::{BadLinks, CutPair, Degradation, Fault, Flapping, Isolate, Kill, Reset, Stranger, Swizzle, Who},
    knobs::{Knobs, Transport},
    plan::Plan,
    target::Target,
};

/// Returns a plan that cuts the links between `pairs` for ten seconds starting at `from`, and requires every key to be
/// served during the cut.
fn served_without(pairs: &[(usize, usize)], from: Duration) -> Plan {
    let lasts = secs(10);
    let cuts = pairs.iter().map(|&(a, b)| CutPair { a, b, lasts });
    // Allow time for elections, since the initial leaders may be unable to reach a majority.
    Plan::empty(LENGTH).with_all(from, cuts).must_serve(from + secs(3), from + lasts)
}

/// A bridge partition: two pairs of nodes cannot reach each other, but both reach the fifth node. Aims at liveness.
/// Seen to fail when both pre-vote and check-quorum are disabled. With only one disabled, leadership changes
/// repeatedly, but keys are served in between.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_bridge_between_two_sides() {
    let across = [(0, 3), (0, 4), (1, 3), (1, 4)];
    for seed in [13, 113] {
        must_survive(everywhere(seed), served_without(&across, secs(14)), "cut-pair", 4);
    }
}

/// Five nodes form a ring in which each reaches only its two neighbours, so only three consecutive nodes can form a
/// majority. Aims at liveness. Seen to fail without pre-vote.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn a_ring_of_overlapping_majorities() {
    let chords = [(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)];
    for seed in [14, 114] {
        must_survive(everywhere(seed), served_without(&chords, secs(14)), "cut-pair", 5);
    }
}

/// One node's links flap with the period of the election timeout. The other nodes must serve every key in every
/// two-second window. Aims at liveness. Seen to fail without pre-vote.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn links_that_flap_at_the_period_of_elections() {
    for seed in [15, 115] {
        let knobs = everywhere(seed);
        let (every, lasts) = (knobs.election_timeout(), secs(14));
        let flaps = (0..4).map(|a| Flapping { a, b: 4, every, lasts });
        let serve = |plan: Plan, from| plan.must_serve(secs(from), secs(from + 2));
        let plan = (14..26).step_by(2).fold(Plan::empty(LENGTH).with_all(secs(12), flaps), serve);
        must_survive(knobs, plan, "flapping", 4);
    }
}

/// Nodes are repeatedly isolated one by one, and reconnected in a different order. Aims at linearizability and
/// liveness.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn swizzles_over_subsets() {
    let orders: [(&[usize], &[usize]); 4] =
        [(&[0, 1, 2], &[1, 2, 0]), (&[3, 0], &[0, 3]), (&[2, 3, 1, 0], &[0, 3, 2, 1]), (&[1, 4], &[4, 1])];
    let swizzle = |n: u32| {
        let (order, back) = orders[n as usize % orders.len()];
        Swizzle { order: order.to_vec(), back: back.to_vec(), every: millis(300) }
    };
    must_survive(patient(splitting(16)), repeated(secs(6), secs(3), 8, swizzle), "swizzle", 8);
}

/// Connections break in the middle of a frame, and no partial frame is accepted. Aims at linearizability. Seen to fail
/// when a partial frame is padded with zeros and accepted.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn connections_break_in_mid_frame() {
    // Make frames span many segments, so that most resets happen inside a frame.
    let knobs = Knobs { transport: Transport::Streams, value_bytes_max: 4000, ..busy(18) };
    let nodes = knobs.nodes;
    let reset = |n: u32| Reset { a: n as usize % nodes, b: (n as usize + 1 + n as usize / nodes % 2) % nodes };
    must_survive(knobs, repeated(secs(6), millis(150), 150, reset), "reset", 150);
}

/// Writes time out and commit late, after other writes, and none may be applied twice. Aims at linearizability.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn writes_that_time_out_commit_late() {
    let knobs = Knobs { keys: 5, request_deadline: millis(500), ..crowd(patient(splitting(19))) };
    let links = matrixkv_sim::knobs::Links { late: 0.3, late_by: secs(2), ..knobs.links };
    let late = |_| BadLinks { kind: Degradation::Delay, links, lasts: secs(3) };
    let report = must_hold(knobs, repeated(secs(6), secs(5), 4, late));
    at_least(&report, "operations unknown", 50);
}

/// Leaders die one after the other, on slow links: each new leader gets reads before it has committed anything. Aims at
/// linearizability.
#[test]
#[ignore = "long: run by `just soak`"]
fn reads_on_a_leader_that_has_committed_nothing() {
    let kill = |n: u32| match n % 2 {
        0 => Fault::from(Isolate { node: Target::Leader(n as u64), lasts: millis(1800) }),
        _ => Kill { node: Target::Leader(n as u64), down: millis(400) }.into(),
    };
    let report = must_hold(crowd(patient(busy(21))), repeated(secs(6), millis(900), 26, kill));
    at_least(&report, "elections", 20);
}

/// Nodes from another cluster, or with another protocol version, keep connecting, and some connections break during the
/// handshake. Every complete handshake is rejected, and the cluster is unaffected. Aims at consistent ranges and
/// members. Seen to fail when the handshake does not compare cluster ids, and when it does not compare protocol
/// versions.
#[test]
#[ignore = "long: run by `just soak`"]
pub fn strangers_are_refused_and_nothing_changes() {
    let knobs = Knobs { transport: Transport::Streams, ..patient(splitting(50)) };
    let all = [Who::Cluster, Who::Protocol, Who::HalfFrame];
    let plan = repeated(secs(6), millis(700), 30, |n| Stranger { node: n as usize % 5, who: all[n as usize % 3] });
    let report = must_survive(knobs, plan, "stranger", 25);
    at_least(&report, "strangers refused", 15);
}
