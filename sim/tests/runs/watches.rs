//! Named scenarios of watches. Each aims at the invariant W.

use std::time::Duration;

use matrixkv_sim::{
    fault::{BadLink, Fault, Isolate, Kill, MergeAt, Move, MoveKind, SplitAt},
    knobs::{Clients, Knobs, Links, Mix},
    plan::Plan,
    target::Target,
    workload::{Keys, Rights, Watches},
};

use crate::{merges::merging, support::*};

/// Eight watchers of keys that change all the time, also by transactions, TTLs and range deletions.
fn watched(seed: u64) -> Knobs {
    let workloads = [Clients::Tide, Clients::Leases].into();
    let knobs = Knobs { keys: 12, think_max: millis(100), workloads, ..merging(seed) };
    knobs.with(Watches { watches: 8 }).with(Keys { deletes_ranges: true, ..Keys::default() })
}

/// Shards split and change leaders, but no replica loses its change history, so no watcher may receive `read-again`.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn watches_go_on_over_splits_and_elections() {
    let knobs = Knobs { merge_after: Duration::ZERO, ..on_nodes(3, watched(600)) };
    let plan = repeated(secs(4), millis(600), 18, |n| match n % 2 {
        0 => Fault::from(SplitAt { key: n as usize * 5 / 2 % 12 }),
        _ => Move { what: MoveKind::Leader, group: n.into(), node: n as usize % 3 }.into(),
    });
    let report = must_hold(knobs, Plan { heal_at: secs(15), end_at: secs(18), ..plan });
    for (counter, times) in [("watches resumed", 20), ("events of watches: expire", 3), ("watches that caught up", 8)] {
        at_least(&report, counter, times);
    }
    at_least(&report, "events of watches: delete-range", 10);
}

/// Replicas lose their change histories through restarts, snapshots, merges and trimming, while watchers are
/// disconnected.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn watchers_learn_of_lost_history() {
    let knobs = Knobs { shards: 4, history_bytes: Some(4 << 10), compact_threshold: 4, ..watched(601) };
    let plan = repeated(secs(4), millis(800), 16, |n| match n % 4 {
        0 => Fault::from(Kill { node: Target::Leader(n.into()), down: millis(300) }),
        1 => MergeAt { group: n.into() }.into(),
        2 => Isolate { node: Target::Leader(n.into()), lasts: millis(1500) }.into(),
        _ => SplitAt { key: n as usize % 12 }.into(),
    });
    let report = must_hold(knobs, Plan { heal_at: secs(17), end_at: secs(20), ..plan });
    at_least(&report, "events of watches: read-again", 3);
    at_least(&report, "watches that caught up", 8);
}

/// One link of each node is often delayed, while the other nodes commit quickly. A watcher that lists or resumes is
/// therefore ahead of the changes that its node has received.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn watchers_are_ahead_of_their_nodes() {
    let knobs = Knobs { shard_capacity: 64 << 20, ..on_nodes(3, merging(603)) };
    let links = Links { late: 0.3, late_by: millis(400), ..knobs.links };
    let knobs =
        Knobs { keys: 3, clients: 6, think_max: millis(40), mix: Mix::Writes, ..knobs }.with(Watches { watches: 32 });
    let late = (0..3).map(|from| BadLink { from, to: (from + 1) % 3, links, lasts: secs(5) });
    let report = must_hold(knobs, Plan { heal_at: secs(7), ..Plan::empty(secs(7)) }.with_all(secs(2), late));
    at_least(&report, "watches resumed", 20);
    at_least(&report, "watches that caught up", 32);
}

/// A user watches a prefix, and loses the permission to read it. Aims at access control.
#[test]
fn a_watch_ends_with_the_rights_of_its_user() {
    let knobs = Knobs { shard_capacity: 64 << 20, ..on_nodes(3, merging(604)) };
    let knobs = Knobs { has_users: true, clients: 1, ..knobs }
        .with(Rights { changes_users: true, ..Rights::default() })
        .with(Watches { watches: 1 });
    at_least(&must_hold(knobs, Plan::empty(secs(6))), "watches that lost their rights", 1);
}

/// Values are so long that the socket of a watcher which stops reading fills up. The watcher is disconnected, and
/// resumes.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn slow_watchers_are_cut_off_and_miss_nothing() {
    let knobs = Knobs { shard_capacity: 64 << 20, ..on_nodes(3, merging(602)) };
    let knobs =
        Knobs { keys: 2, value_bytes_max: 100_000, think_max: millis(150), ..knobs }.with(Watches { watches: 16 });
    let report = must_hold(Knobs { history_bytes: Some(1 << 20), ..knobs }, Plan::empty(secs(32)));
    at_least(&report, "events of watches: slow", 1);
}
