//! Stories on a cluster that is turned by hand: a text file says what happens, and everything that the stores said
//! stands below `---`. `BLESS=1 cargo test --test stories` writes what was said; read the difference before you
//! accept it.

#![allow(clippy::disallowed_methods, reason = "a test reads its stories")]

mod cluster;
#[path = "../support/garble.rs"]
mod garble;
mod garbled;
#[path = "../support/memory.rs"]
mod memory;
#[path = "../support/skipped.rs"]
mod skipped;

use std::{
    fs,
    path::{Path, PathBuf},
};

use cluster::Cluster;
use matrixkv::planted::{Bug, CAN_PLANT, plant};

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stories").join(format!("{name}.txt"))
}

/// A story as its file has it, and as the stores tell it now.
fn tell(name: &str) -> (String, String) {
    let text = fs::read_to_string(file(name)).unwrap();
    let script = text.split("\n---\n").next().unwrap().trim_end();
    let mut cluster = Cluster::default();
    let mut said = String::new();
    for line in script.lines() {
        said.push_str(&format!("> {line}\n"));
        if !line.starts_with('#') && !line.is_empty() {
            cluster.command(line, &mut said);
        }
    }
    let told = format!("{script}\n---\n{said}");
    (text, told)
}

fn must_be_as_written(name: &str) {
    let (text, told) = tell(name);
    if std::env::var_os("BLESS").is_some() {
        fs::write(file(name), told).unwrap();
    } else {
        assert!(told == text, "{name} tells another story; BLESS=1 writes it down\n{told}");
    }
}

macro_rules! stories {
    ($($name:ident)*) => {
        $(#[test] fn $name() { must_be_as_written(stringify!($name)); })*
        const TOLD: &[&str] = &[$(stringify!($name)),*];
    };
}

#[test]
fn each_story_of_the_folder_is_told() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stories");
    for file in fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let is_story = path.extension().is_some_and(|extension| extension == "txt");
        assert!(!is_story || TOLD.contains(&name), "{name} is missing from the list in tests/stories/main.rs");
    }
}

/// Each planted bug with a story that it changes. These show only in rare combinations of faults, which a story forces.
const BUGS: &[(Bug, &str)] = &[
    (Bug::DropEpochCheck, "a_write_behind_a_split_is_void"),
    (Bug::ExpireNewer, "a_key_goes_when_its_time_is_over"),
    (Bug::ForgetSnapshotTerm, "a_new_replica_starts_from_a_snapshot"),
    (Bug::KeepReservation, "keys_of_an_abandoned_snapshot_are_free"),
    (Bug::LoseRevision, "versions_go_on_after_a_split"),
    (Bug::ManyFirstLeaders, "a_split_has_one_heir"),
    (Bug::ObeyStale, "a_stale_order_is_void"),
    (Bug::OwnTime, "a_new_leader_goes_on_with_the_time_of_the_shard"),
    (Bug::ReadWithoutLeader, "a_follower_answers_reads"),
    (Bug::ReadAcrossSplit, "a_split_needs_no_election"),
];

#[test]
fn planted_bugs_change_their_stories() {
    if !CAN_PLANT {
        return skipped::skipped("this build cannot plant bugs");
    }
    for (bug, name) in BUGS {
        let with_bug = std::panic::catch_unwind(|| {
            plant(Some(*bug));
            tell(name)
        });
        plant(None);
        let is_noticed = with_bug.map_or(true, |(text, told)| text != told);
        assert!(is_noticed, "{name} is the same with {}", bug.name());
    }
}

stories! {
    one_write_on_three_replicas
    versions_only_grow
    versions_go_on_after_a_split
    values_grow_and_numbers_are_added
    a_key_goes_when_its_time_is_over
    copies_of_a_write_change_nothing
    a_quiet_shard_fails_over
    a_replica_that_was_silent_leads_later
    a_failover_passes_over_the_older_log
    entries_go_when_every_replica_has_them
    a_write_is_forgotten_once
    a_write_is_remembered_over_a_move_and_a_split
    a_new_leader_goes_on_with_the_time_of_the_shard
    keys_of_an_abandoned_snapshot_are_free
    a_split_has_one_heir
    a_write_behind_a_split_is_void
    one_replica_goes_on_after_the_others_are_lost
    a_new_replica_starts_from_a_snapshot
    a_learner_that_nothing_reached_keeps_its_leader_awake
    a_replica_that_has_just_come_has_not_been_silent
    a_snapshot_comes_in_chunks
    what_is_written_during_a_snapshot_follows_it
    acknowledgements_that_were_lost_cost_a_chunk
    chunks_that_overtake_each_other
    a_receiver_that_restarts_begins_anew
    a_removed_leader_votes_until_its_removal_is_known
    an_export_shows_one_moment
    an_installation_survives_crashes
    a_follower_answers_reads
    a_hand_over_is_repeated
    a_leader_cut_off_refuses_reads_and_writes_nothing
    a_proposal_of_a_deposed_leader_is_unknown
    a_leader_decides_its_writes_before_it_hands_over
    a_request_is_not_proposed_when_its_sender_has_given_up
    a_restart_applies_nothing_twice
    deleted_rows_make_room
    a_wrong_guess_is_corrected
    a_stale_order_is_void
    a_split_needs_no_election
    a_voter_that_never_was_is_born_by_a_candidate
    a_leader_that_inherits_its_own_removal_steps_down
    a_leader_does_not_forget_a_removal_that_it_announced
    a_damaged_entry_costs_one_replica
    a_contradiction_costs_one_replica
    an_unreadable_row_waits_to_be_told_which_it_was
    a_damaged_replica_takes_its_installation_along
    an_installation_that_raft_cannot_end_is_not_over
}
