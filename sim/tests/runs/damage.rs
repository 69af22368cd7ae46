//! Scenarios with corruption and small disks that the simulator never heals, and with bit flips under load.

use std::{collections::BTreeSet, path::Path};

use matrixkv_sim::{
    fault::{BitRot, Kill, ReadErrors},
    knobs::{Clients, Keeper, KeyShape, Knobs, LastingFault},
    plan::Plan,
    plan_file::PlanFile,
    run::{Options, Report},
    target::Target,
};

use crate::support::*;

const COLD_SEED: u64 = 1_798_744_755_153;

fn endure(fault: LastingFault, seed: u64) -> Report {
    must_survive(Knobs::draw_lasting(seed).enduring(fault), Plan::empty(secs(8)), "lasting", 1)
}

/// All nodes have corrupt values at the same time, and lose power during a repair. Then a verification must find a
/// corrupt value in a snapshot that is still being received. Aims at recovery and durability.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn values_are_damaged_on_all_nodes() {
    let report = endure(LastingFault::DamagedValues { nodes: 3 }, 1);
    at_least(&report, "power cuts in repairs", 1);
    at_least(&report, "values damaged in an arriving snapshot", 1);
}

/// Two of three nodes have a corrupt page, so they must be refilled from their peers one at a time. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn files_are_damaged_on_two_nodes() {
    at_least(&endure(LastingFault::DamagedFiles { nodes: 2 }, 1), "flipped bits that were noticed", 2);
}

/// Asserts that a node that has hit a corrupt page hits it again only in a shard's turn, which makes that replica a
/// witness. Any other read of the page would put the node into a crash loop. The disks of these seeds have cache
/// misses.
fn only_ready_cycles_meet_the_page_again(seed: u64) {
    let knobs = Knobs::draw_lasting(COLD_SEED).enduring(LastingFault::DamagedFiles { nodes: 2 });
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("damage-{seed}-{}.log", std::process::id()));
    let options = Options::of_plan(Knobs { seed, ..knobs }, Plan::empty(millis(7500)));
    let report = passes(Options { log: Some(path.clone()), ..options });
    let log = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    let mut damaged = BTreeSet::new();
    for line in log.lines().filter(|line| line.contains("ERROR a data file is corrupt")) {
        let is_first = damaged.insert(line.split_whitespace().nth(1));
        assert!(is_first || line.contains("in a turn of shard-"), "{line}");
    }
    assert_eq!(damaged.len(), 2, "{report}");
}

/// Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_witness_reads_no_rows_ahead_of_its_entries() {
    only_ready_cycles_meet_the_page_again(COLD_SEED);
}

/// With an even seed the key is only read. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_witness_reads_no_rows_ahead_of_a_request() {
    only_ready_cycles_meet_the_page_again(8);
}

/// A committed write depends on a value of which no intact copy is left. The shard has a second lost value, which
/// prevents sending a snapshot to the followers. With small logs they also have a backlog. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_shard_that_stops_at_a_lost_value_goes_on_without_it() {
    let usual = Knobs { lasting_fault: Some(LastingFault::LostValues { stalls: true }), ..Knobs::draw_lasting(1) };
    for knobs in [usual.clone(), Knobs { compact_bytes: 64 << 10, ..usual }] {
        at_least(&must_hold(knobs, Plan::empty(secs(8))), "shards that stopped at a lost value", 1);
    }
}

/// Cuts the power during most of the disk operations with which a node quarantines its files. Aims at recovery.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_refill_survives_a_power_cut_at_each_step() {
    (2..62).for_each(|seed| drop(endure(LastingFault::DamagedFiles { nodes: 1 }, seed)));
}

/// Aims at recovery and durability.
#[test]
#[ignore = "long: run by `just soak`"]
fn the_last_copy_of_a_value_is_kept() {
    for keeper in [Keeper::Away, Keeper::Removed, Keeper::Refilled] {
        endure(LastingFault::LastCopy { keeper }, 1);
    }
}

/// The other two copies of a value are corrupt, but the logs of those replicas still contain it. Aims at durability.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_value_waits_for_a_replica_that_is_behind() {
    endure(LastingFault::LastCopy { keeper: Keeper::Behind }, 1);
}

/// Aims at recovery.
#[test]
#[ignore = "long: run by `just soak`"]
fn the_slow_scrub_finds_what_no_request_reads() {
    endure(LastingFault::ColdDamage {}, 1);
}

/// A follower's disk fills up, and all keys are deleted. Aims at recovery and cost.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn deleting_frees_a_small_disk() {
    endure(LastingFault::SmallDisk { holes: false, majority: false }, 1);
}

/// The followers' leader has free space, and must not use up the space that they need for the deletions.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn deleting_frees_the_disks_of_two_followers() {
    endure(LastingFault::SmallDisk { holes: true, majority: true }, 1);
}

/// Transactions depend on corrupt values, including on a node that returns after the others have overwritten them. Aims
/// at identical replicas and linearizability.
#[test]
pub fn bits_rot_under_transactions() {
    let workloads = [Clients::Transactions].into();
    let knobs = Knobs { lasting_fault: None, workloads, journal_bytes_max: 8 << 10, ..Knobs::draw_lasting(3) };
    let away = |node| Kill { node: Target::Node(node), down: secs(2) };
    let plan = Plan::empty(secs(32)).with(secs(8), BitRot { lasts: secs(14) });
    let plan = (0..3).fold(plan, |plan, node| plan.with(secs(10 + 4 * node as u64), away(node)));
    at_least(&must_hold(Knobs { key_shape: KeyShape::Short, ..knobs }, plan), "fault bit-rot", 1);
}

/// The engine opens, but in most of these runs the store does not. The node must still check with Prophet whether the
/// cluster can do without its data. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn a_node_whose_store_cannot_open_is_refilled() {
    let text = "heal-at = '12s'\nend-at = '13s'\nfault = [{ at = '10s', fault = 'bit-flip', part = 'log' }]\n[knobs]\n\
        nodes = 3\nshards = 1\nclients = 2";
    for seed in 1..5 {
        at_least(&text_must_hold(seed, text), "fault bit-flip", 1);
    }
}

/// Restarts all nodes, and fails one disk read on each after `after` successful ones. The trees have more pages than
/// startup reads.
fn read_errors_pass(after: u64) -> Report {
    let text = "heal-at = '21s'\nend-at = '22s'\n[knobs]\nnodes = 3\nkeys = 400\njournal-bytes-max = 8192\n\
        value-bytes-max = 60\nthink-max = '60ms'";
    let PlanFile { knobs, plan, .. } = PlanFile::parse(text).unwrap();
    let fault = ReadErrors { nodes: vec![0, 1, 2], at_start: true, after, errors: 1 };
    must_hold(Knobs { seed: busy(1).seed, ..knobs }, plan.with(secs(14), fault))
}

/// No node may discard its healthy files. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn read_errors_meet_the_starts_of_all_nodes() {
    at_least(&read_errors_pass(3), "fault read-errors", 1);
}

/// A node marks its data directory after a read error, and restarts. The mark must be cleared, and no node may discard
/// its healthy files. Aims at recovery.
#[test]
#[ignore = "long: run by `.ci/run`"]
pub fn read_errors_meet_all_running_nodes() {
    at_least(&read_errors_pass(110), "restarts after a read error", 1);
}

/// With a slow disk, the commands of many clients are batched into one entry. Aims at identical replicas.
#[test]
#[ignore = "long: run by `just soak`"]
fn entries_of_many_commands_meet_damaged_values() {
    let text = "heal-at = '12s'\nend-at = '13s'\nfault = [{ at = '6s', fault = 'bit-rot', lasts = '5s' }]\n[knobs]\n\
        nodes = 3\nshards = 1\nkeys = 60\nvalue-bytes-max = 100\nthink-max = '30ms'\njournal-bytes-max = 8192\n\
        disk-latency = ['2ms', '8ms']\nworkloads = ['transactions']";
    at_least(&text_must_hold(busy(1).seed, text), "fault bit-rot", 1);
}

/// The slow scrub sleeps 19 times as long as its last step took, even if that step hit a stalled disk. The verification
/// after the bit rot must not wait out that sleep. Aims at recovery.
#[test]
fn a_verification_ends_the_rest_of_the_slow_scrub() {
    let text = "heal-at = '36s'\nend-at = '37s'\nfault = [{ at = '6s', fault = 'bit-rot', lasts = '4s' }, \
        { at = '10s', fault = 'disk-stall', node = 1, lasts = '25s' }]\n[knobs]\nnodes = 3\nshards = 1\nclients = 1\n\
        keys = 60\njournal-bytes-max = 8192\nscrub-interval = '1ms'";
    at_least(&text_must_hold(busy(1).seed, text), "verifications that found all data sound", 1);
}
