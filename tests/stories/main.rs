//! Stories on a cluster that is turned by hand. Each text file of this folder has commands, and below `---` the output
//! of the stores. `STORY=split cargo test --test stories` runs those with that word in their name. `BLESS=1` records
//! the output; read the difference before you accept it. `docs/testing/stories.md` lists the commands.

#![allow(clippy::disallowed_methods, reason = "a test reads its stories")]

#[path = "../support/garble.rs"]
mod garble;
mod garbled;
#[path = "../support/skipped.rs"]
mod skipped;

use std::{
    fs,
    path::{Path, PathBuf},
};

use matrixkv::planted::{Bug, CAN_PLANT, plant};
use matrixkv_story::story;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/stories");

fn file(name: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{name}.txt"))
}

/// A story as its file has it, and with the output of this build.
fn run(name: &str) -> (String, String) {
    let expected = fs::read_to_string(file(name)).unwrap();
    let (actual, verdict) = story::run(&expected);
    assert!(verdict.violations.is_empty() && !verdict.is_undecided, "{name} fails its checks\n{actual}");
    (expected, actual)
}

#[test]
fn each_story_has_its_recorded_output() {
    let only = std::env::var("STORY").unwrap_or_default();
    let files = fs::read_dir(FOLDER).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = files.filter_map(|file| Some(file.strip_suffix(".txt")?.to_owned())).collect();
    names.retain(|name| name.contains(&only));
    names.sort();
    assert!(!names.is_empty(), "no story has {only:?} in its name");
    names.retain(|name| std::panic::catch_unwind(|| compare(name)).is_err());
    assert!(names.is_empty(), "these stories failed: {names:?}");
}

fn compare(name: &str) {
    let (expected, actual) = run(name);
    if std::env::var_os("BLESS").is_some() {
        fs::write(file(name), actual).unwrap();
    } else {
        assert!(actual == expected, "{name} has another output; BLESS=1 records it\n{actual}");
    }
}

/// Each planted bug with a story that it changes. These show only in rare combinations of faults, which a story forces.
const BUGS: &[(Bug, &str)] = &[
    (Bug::AgreeInAnyTerm, "a_follower_of_a_later_term_confirms_no_read"),
    (Bug::AppliedAhead, "a_restart_applies_the_entries_that_were_committed"),
    (Bug::AskerIsMajority, "two_of_five_voters_confirm_no_read"),
    (Bug::ConfirmLaterReads, "a_late_answer_confirms_no_later_read"),
    (Bug::ConfirmTooSoon, "a_new_leader_confirms_no_read_before_its_first_commit"),
    (Bug::DropEpochCheck, "a_write_behind_a_split_is_void"),
    (Bug::ExpireNewer, "a_key_goes_when_its_time_is_over"),
    (Bug::ForgetSnapshotTerm, "a_new_replica_starts_from_a_snapshot"),
    (Bug::InstallSilently, "a_long_installation_is_done_once"),
    (Bug::KeepReservation, "keys_of_an_abandoned_snapshot_are_free"),
    (Bug::LoseRevision, "versions_go_on_after_a_split"),
    (Bug::ManyFirstLeaders, "a_split_has_one_first_leader"),
    (Bug::ObeyStale, "a_stale_order_is_void"),
    (Bug::OwnTime, "a_new_leader_goes_on_with_the_time_of_the_shard"),
    (Bug::ReadWithoutLeader, "a_follower_answers_reads"),
    (Bug::ReadAcrossSplit, "a_split_needs_no_election"),
    (Bug::ReadDuringInstall, "no_read_sees_a_half_installed_snapshot"),
    (Bug::TakeLivingKeys, "a_recovery_takes_no_keys_of_a_living_shard"),
    (Bug::ReuseReadContext, "a_duplicate_read_index_confirms_no_later_read"),
    (Bug::WriteOverHold, "a_held_key_is_written_only_by_its_transaction"),
    (Bug::RunOverHold, "a_held_key_is_written_only_by_its_transaction"),
    (Bug::SkipReadHolds, "a_key_that_is_only_read_is_held_too"),
    (Bug::ExpireHeld, "a_held_key_does_not_expire"),
    (Bug::ReadPastHold, "no_read_passes_a_write_that_may_be_committed"),
    (Bug::FollowerReadsPastHold, "no_read_passes_a_write_that_may_be_committed"),
    (Bug::LookPastHold, "no_read_passes_a_write_that_may_be_committed"),
    (Bug::DecideWithoutAnchor, "an_aborted_transaction_does_not_commit"),
    (Bug::IgnoreFence, "an_aborted_transaction_does_not_commit"),
    (Bug::SplitLosesFence, "an_aborted_transaction_does_not_commit"),
    (Bug::SettleAnyVersion, "late_copies_of_a_transaction_write_nothing"),
    (Bug::IgnoreRemovals, "a_key_that_came_and_went_is_changed"),
    (Bug::MissOldHolds, "a_new_leader_reports_the_holds_of_an_old_one"),
    (Bug::CutFromNewest, "a_cut_shows_the_moment_of_its_pause"),
    (Bug::CutChangedLog, "a_cut_shows_the_moment_of_its_pause"),
    (Bug::CutUnconfirmed, "a_deposed_leader_has_no_piece_of_a_cut"),
    (Bug::FrozenWrites, "a_merge_loses_nothing_of_either_shard"),
    (Bug::FrozenReads, "a_merge_loses_nothing_of_either_shard"),
    (Bug::MergeLowVersion, "a_merge_loses_nothing_of_either_shard"),
    (Bug::MergeLosesRevision, "a_merge_loses_nothing_of_either_shard"),
    (Bug::MergeLosesFence, "a_merge_loses_nothing_of_either_shard"),
    (Bug::MergeKeepsExpiries, "a_merge_loses_nothing_of_either_shard"),
    (Bug::AbsorbWithoutTime, "a_merge_loses_nothing_of_either_shard"),
    (Bug::AbsorbOverOwners, "a_merge_loses_nothing_of_either_shard"),
    (Bug::LeaveOldOwners, "a_merge_loses_nothing_of_either_shard"),
    (Bug::IgnoreNext, "a_late_copy_of_a_merged_shard_changes_nothing"),
    (Bug::SplitKeepsNext, "a_late_copy_of_a_merged_shard_changes_nothing"),
    (Bug::MergeKeepsNext, "a_late_copy_of_a_merged_shard_changes_nothing"),
    (Bug::FrozenAbsorbs, "a_frozen_shard_absorbs_nothing"),
    (Bug::FreezeAnyRows, "a_write_before_the_freeze_calls_off_the_merge"),
    (Bug::SplitWhileGrown, "no_split_until_all_members_have_merged"),
    (Bug::ConfirmByMajority, "no_split_until_all_members_have_merged"),
    (Bug::ConfirmAnyVersion, "no_split_until_all_members_have_merged"),
    (Bug::EvictNewer, "a_late_merge_destroys_no_newer_shard"),
    (Bug::VoidAbsorbEvicts, "a_second_copy_of_a_merge_destroys_nothing"),
    (Bug::ReadDeleted, "a_deleted_range_is_gone_before_it_is_swept"),
    (Bug::WriteOverDeleted, "a_deleted_range_is_gone_before_it_is_swept"),
    (Bug::SweepNewer, "a_deleted_range_is_gone_before_it_is_swept"),
    (Bug::SplitLosesDeleted, "a_split_divides_a_deleted_range"),
    (Bug::DeleteHeld, "the_deletion_of_a_range_ends_before_a_held_key"),
    (Bug::ListAhead, "a_watch_hears_each_change_once"),
    (Bug::SilentExpiry, "a_watch_hears_each_change_once"),
    (Bug::PollBeyondRange, "a_watch_hears_each_change_once"),
    (Bug::SplitLosesHistory, "a_watch_hears_each_change_once"),
    (Bug::OpenWithoutFloor, "a_history_that_is_gone_is_not_passed_over"),
    (Bug::SnapshotKeepsFloor, "a_history_that_is_gone_is_not_passed_over"),
    (Bug::TrimKeepsFloor, "a_history_that_is_gone_is_not_passed_over"),
    (Bug::MergeWithoutFloor, "a_watch_goes_on_over_a_merge"),
    (Bug::MergeRaisesFloors, "a_watch_goes_on_over_a_merge"),
];

#[test]
fn planted_bugs_change_their_stories() {
    if !CAN_PLANT {
        return skipped::skipped("this build cannot plant bugs");
    }
    let is_missed = |(bug, name): &&(Bug, &str)| {
        let with_bug = std::panic::catch_unwind(|| {
            plant(Some(*bug));
            run(name)
        });
        plant(None);
        with_bug.is_ok_and(|(expected, actual)| expected == actual)
    };
    let missed: Vec<_> = BUGS.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "these stories are the same with their bugs: {missed:?}");
}
