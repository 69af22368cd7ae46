//! Checks that each planted bug fails the scenario that is built to trigger it. Detection therefore does not depend on
//! lucky seeds, which change with the code. `matrixkv-sim mutants` hunts all bugs with seeds instead. `BUGS=NAME,NAME`
//! plants only the named bugs.

use std::sync::Mutex;

use matrixkv::planted::Bug;
use matrixkv_sim::bugs::{Finder, finders};

use crate::{
    backups, crashes, damage, disasters, etcd, flushes, lasting, links, machines, moves, prophet, snapshots, splits,
    support::{breaks, share},
    transactions, upgrades, workloads,
};

macro_rules! by_name {
    ($($module:ident::$test:ident,)*) => {
        &[$((concat!(stringify!($module), "::", stringify!($test)), $module::$test),)*]
    };
}

/// Maps the scenario names in [`matrixkv_sim::bugs`] to their functions, since that module cannot refer to tests.
const SCENARIOS: &[(&str, fn())] = by_name![
    backups::a_chain_of_increments_restores_exactly,
    backups::a_restored_cluster_equals_its_backup,
    crashes::a_storm_of_duplicate_and_late_envelopes,
    crashes::all_nodes_lose_power_at_once,
    crashes::leader_cut_off_with_clients_on_its_side,
    crashes::leader_killed_with_proposals_in_flight,
    crashes::power_lost_right_after_a_vote,
    disasters::the_last_member_has_missed_moves,
    etcd::a_user_has_tiny_limits_and_a_short_history,
    etcd::plain_writes_race_with_the_reservation,
    flushes::shards_of_long_values_split,
    links::writes_that_time_out_commit_late,
    damage::a_node_whose_store_cannot_open_is_refilled,
    damage::a_value_waits_for_a_replica_that_is_behind,
    damage::files_are_damaged_on_two_nodes,
    damage::read_errors_meet_all_running_nodes,
    damage::read_errors_meet_the_starts_of_all_nodes,
    lasting::a_node_catches_up_behind_a_narrow_link,
    lasting::leaders_leave_a_distant_node,
    machines::a_node_returns_with_an_old_copy,
    machines::crashes_between_data_and_applied_index,
    moves::a_learner_is_removed_while_it_is_away,
    moves::placement_follows_disk_space,
    prophet::nodes_join_around_the_first_user,
    prophet::prophet_changes_hands,
    snapshots::the_receiver_of_a_snapshot_crashes_at_every_step,
    splits::leaders_die_while_their_shards_split,
    splits::stale_routes_everywhere,
    transactions::connections_break_under_decisions,
    transactions::pipelines_keep_their_order_across_shards,
    transactions::plain_scans_meet_transactions,
    upgrades::nodes_get_a_newer_build_one_after_the_other,
    workloads::copies_of_a_write_change_nothing,
    workloads::ttls_and_retries_outlast_a_stop,
];

/// Returns each bug that has a scenario, with that scenario.
fn scenarios() -> Vec<(Bug, fn())> {
    let mut scenarios = Vec::new();
    for (bug, finder) in finders() {
        let Finder::Scenario(name) = finder else { continue };
        let found = SCENARIOS.iter().find(|(known, _)| *known == name);
        scenarios.push((bug, found.unwrap_or_else(|| panic!("SCENARIOS lacks {name}")).1));
    }
    scenarios
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test reads the sources")]
fn the_table_names_tests_that_exist() {
    assert!(!scenarios().is_empty());
    for (bug, finder) in finders() {
        let Finder::Test(file) = finder else { continue };
        let text = std::fs::read_to_string(format!("{}/tests/runs/{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        assert!(text.contains(&format!("Bug::{bug:?}")), "{file} does not plant {}", bug.name());
    }
}

#[test]
#[ignore = "takes minutes: run by `just soak`"]
fn each_bug_breaks_its_scenario() {
    let only = std::env::var("BUGS").unwrap_or_default();
    let is_wanted = |bug: &Bug| only.is_empty() || only.split(',').any(|name| name == bug.name());
    let scenarios: Vec<_> = scenarios().into_iter().filter(|(bug, _)| is_wanted(bug)).collect();
    assert!(!scenarios.is_empty(), "no bug of {only:?} has a scenario");
    let missed = Mutex::new(Vec::new());
    share(scenarios, |(bug, scenario)| {
        if !breaks(bug, scenario) {
            missed.lock().expect("no holder panics").push(bug.name());
        }
    });
    let missed = missed.into_inner().expect("no holder panics");
    assert!(missed.is_empty(), "their scenarios pass with these bugs: {missed:?}");
}

/// The tests in `tests/cluster` pass their environment on to the nodes and to `ctl`, so the bug is planted there too.
#[test]
#[ignore = "long: run by `just soak`"]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test runs another one")]
fn each_bug_of_real_processes_fails_its_test() {
    for (bug, finder) in finders() {
        let Finder::Processes(test) = finder else { continue };
        let output = matrixkv_sim::chaos::nested_cargo(env!("CARGO").as_ref())
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .args(["test", "--test", "cluster", "--", "--include-ignored", "--exact", test])
            .env("MATRIXKV_PLANT", bug.name())
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(&format!("test {test} ... FAILED")), "{} is not noticed: {printed}", bug.name());
    }
}
