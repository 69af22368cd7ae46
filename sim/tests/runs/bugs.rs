//! Each planted bug breaks a scenario that is built to trigger it. So detection does not depend on lucky seeds, which
//! change with the code. `matrixkv-sim mutants` hunts all bugs with seeds. `BUGS=NAME,NAME` plants only those.

use std::sync::Mutex;

use matrixkv::planted::Bug;

use crate::{
    backups, connections, crashes, disasters, flushes, links, liveness, machines, moves, prophet, snapshots, splits,
    support::{breaks, share},
    transactions, upgrades, watches, workloads,
};

/// The scenario that a bug breaks; `None` where only seeds find it.
fn scenario(bug: Bug) -> Option<fn()> {
    let scenario: fn() = match bug {
        Bug::SkipSync | Bug::AcknowledgeBeforeSync | Bug::CountOwnBeforeSync | Bug::SyncCoversLater => {
            crashes::all_nodes_lose_power_at_once
        }
        Bug::AcknowledgeBeforeCommit => crashes::leader_killed_with_proposals_in_flight,
        Bug::ReadWithoutQuorum | Bug::ReadWithoutLeader => crashes::leader_cut_off_with_clients_on_its_side,
        Bug::ForgetVote => crashes::power_lost_right_after_a_vote,
        Bug::ProposeDuplicate => crashes::a_storm_of_duplicate_and_late_envelopes,
        Bug::FoundTwice => crashes::the_first_prophet_node_returns_empty,
        Bug::ApplyTwice => machines::crashes_between_data_and_applied_index,
        Bug::TrustCopies => machines::a_node_returns_with_an_old_copy,
        Bug::CheckSpaceOnce => machines::disks_are_full,
        Bug::CountRefused => machines::ten_times_the_clients_on_slow_disks,
        Bug::CountHeadOfLong => flushes::shards_of_long_values_split,
        Bug::IgnoreGone => liveness::a_killed_leader_is_replaced_before_a_time_out,
        Bug::KeepLeaderships => liveness::a_node_that_stops_hands_over,
        Bug::RetryUnknown => links::writes_that_time_out_commit_late,
        Bug::KeepWrongPeer => connections::names_lead_to_the_wrong_nodes,
        Bug::WaitForSlowName => connections::the_first_name_server_is_dead,
        Bug::NeverForward => connections::one_link_is_cut,
        Bug::RecoverAlone => disasters::the_last_member_has_missed_a_store,
        Bug::PreviewAlone => disasters::the_last_member_has_missed_moves,
        Bug::BackUpNoLifetimes | Bug::RestoreAsJson => backups::a_restored_cluster_equals_its_backup,
        Bug::AskTooSoon => links::reads_on_a_leader_that_has_committed_nothing,
        Bug::LoseVoteOnSplit => splits::leaders_die_while_their_shards_split,
        Bug::DropRangeCheck | Bug::EndAtEmptyPage | Bug::PanicOverScan => splits::stale_routes_everywhere,
        Bug::HonourAnyDestroy | Bug::ComeBack => moves::removed_replicas_are_gone_whatever_they_heard,
        Bug::ReadAfterRemoval => moves::leaders_are_removed,
        Bug::LingeringLearner => moves::a_learner_is_removed_while_it_is_away,
        Bug::OverlappedDestroy | Bug::WeighTheGone => moves::everything_moves_at_once,
        Bug::ExportFromNewest => moves::exports_go_on_while_replicas_move,
        Bug::PhantomVoter => moves::a_learner_dies_before_it_has_caught_up,
        Bug::GiveIdTwice | Bug::ObeyUnknown => prophet::prophet_changes_hands,
        Bug::DownFromSaved => prophet::a_long_power_cut_makes_no_store_down,
        Bug::ReviveMember => prophet::members_return_empty_again_and_again,
        Bug::RefreshForEver => prophet::the_orders_of_an_old_prophet_come_late,
        Bug::ForgetUsers => prophet::strangers_stay_out,
        Bug::ForgetWriteIds | Bug::ForgetIdsOfDeleted => workloads::copies_of_a_write_change_nothing,
        Bug::JudgeTooSoon => workloads::clients_race_to_replace_the_same_value,
        Bug::UseVersionEarly => upgrades::nodes_get_a_newer_build_one_after_the_other,
        Bug::SnapshotIndex | Bug::KeepOldRows => snapshots::the_receiver_of_a_snapshot_crashes_at_every_step,
        Bug::SecondTryNoWait | Bug::HoldOutOfOrder | Bug::ResolveWorking => transactions::hot_keys_over_slow_links,
        Bug::ReadOnce | Bug::CountLatePause | Bug::CutIgnoresAnchor | Bug::AnchorFirst => {
            transactions::readers_reach_one_shard_late
        }
        Bug::ResentDecisionAborts => transactions::connections_break_under_decisions,
        Bug::ReleaseUndecided => transactions::leaders_stall_at_their_commits,
        Bug::SpanGoesBack => watches::watchers_are_ahead_of_their_nodes,
        Bug::TakeAnyAnswer | Bug::SkipForgotten => watches::watchers_learn_of_lost_history,
        Bug::KeepStreamWithoutRights => watches::a_watch_ends_with_the_rights_of_its_user,
        // A story forces each of these, see `tests/stories/main.rs`.
        Bug::DropEpochCheck | Bug::ObeyStale | Bug::ReadAcrossSplit | Bug::ManyFirstLeaders => return None,
        Bug::ForgetSnapshotTerm | Bug::KeepReservation | Bug::LoseRevision | Bug::TakeLivingKeys => return None,
        Bug::OwnTime | Bug::ExpireNewer | Bug::ReadDuringInstall | Bug::ReuseReadContext => return None,
        Bug::AgreeInAnyTerm | Bug::AskerIsMajority | Bug::ConfirmTooSoon | Bug::ConfirmLaterReads => return None,
        Bug::AppliedAhead | Bug::InstallSilently => return None,
        Bug::WriteOverHold | Bug::RunOverHold | Bug::ExpireHeld | Bug::SkipReadHolds | Bug::MissOldHolds => {
            return None;
        }
        Bug::ReadPastHold | Bug::FollowerReadsPastHold | Bug::LookPastHold | Bug::IgnoreRemovals => return None,
        Bug::DecideWithoutAnchor | Bug::IgnoreFence | Bug::SplitLosesFence | Bug::SettleAnyVersion => return None,
        Bug::CutChangedLog | Bug::CutUnconfirmed | Bug::CutFromNewest => return None,
        Bug::FreezeAnyRows
        | Bug::FrozenWrites
        | Bug::FrozenReads
        | Bug::FrozenAbsorbs
        | Bug::IgnoreNext
        | Bug::SplitKeepsNext
        | Bug::MergeKeepsNext
        | Bug::MergeLowVersion
        | Bug::MergeLosesRevision
        | Bug::MergeLosesFence
        | Bug::MergeKeepsExpiries
        | Bug::AbsorbWithoutTime
        | Bug::AbsorbOverOwners
        | Bug::LeaveOldOwners
        | Bug::EvictNewer
        | Bug::VoidAbsorbEvicts
        | Bug::SplitWhileGrown
        | Bug::ConfirmByMajority
        | Bug::ConfirmAnyVersion
        | Bug::DeleteHeld
        | Bug::ReadDeleted
        | Bug::WriteOverDeleted
        | Bug::SweepNewer
        | Bug::SplitLosesDeleted
        | Bug::OpenWithoutFloor
        | Bug::SnapshotKeepsFloor
        | Bug::TrimKeepsFloor
        | Bug::SplitLosesHistory
        | Bug::MergeWithoutFloor
        | Bug::MergeRaisesFloors
        | Bug::PollBeyondRange
        | Bug::ListAhead
        | Bug::SilentExpiry => return None,
        // `tests/prophet/borders.rs` forces these.
        Bug::MergePinned | Bug::MergeBusy | Bug::DropOverlapped | Bug::DropAnyVersion | Bug::ForgetDropped => {
            return None;
        }
        // `flushes.rs` compares runs with and without it.
        Bug::OutrunFlush => return None,
        // The explorer finds this, see `explorer.rs`.
        Bug::CountSplitKey => return None,
        // `engine_crash.rs` finds these, with many more crashes than a run has.
        Bug::FlushNoRemovals | Bug::MarkTooSoon | Bug::FlushTooSoon | Bug::ReuseSegment | Bug::TrustPageCache => {
            return None;
        }
        Bug::PlaceBeforeValue | Bug::CollectReplaced | Bug::ForgetRuns | Bug::FreeDeferred => return None,
        Bug::ReleaseUnderView | Bug::RewriteWithoutFlushes | Bug::ForgetSlices | Bug::SliceCoversLater => return None,
        Bug::QuoteOtherSegment | Bug::ForgetRemoval | Bug::NewAfterStart | Bug::DeferForLong => return None,
        Bug::CheckpointKeepsGarbage => return None,
        // `just evidence` hunts these with ordinary seeds, which is what they measure.
        Bug::VoteWithoutSync
        | Bug::JoinReadIndex
        | Bug::StayAbsent
        | Bug::CountChangesTwice
        | Bug::ClearAgain
        | Bug::LeaveHardState
        | Bug::ResumeWithLastMark
        | Bug::ForgetUnsureTry
        | Bug::ScanPastEnd
        | Bug::ReuseVersions
        | Bug::WalkTooSoon
        | Bug::ResumeLostExport
        | Bug::OvertakeInPipeline
        | Bug::KeepLogin
        | Bug::IgnorePromise => return None,
        // Rows of clients are never empty, since a value has a head.
        Bug::ReplayEmptyAsRemoved => return None,
        // `.ci/leaks.sh` shows these: they change the trace and nothing else.
        Bug::LeakHashOrder | Bug::LeakCounter | Bug::LeakClock => return None,
    };
    Some(scenario)
}

#[test]
#[ignore = "takes two minutes: run by `.ci/run`"]
fn each_bug_breaks_its_scenario() {
    let scenarios: Vec<_> = Bug::ALL.iter().filter_map(|bug| Some((*bug, scenario(*bug)?))).collect();
    let only = std::env::var("BUGS").unwrap_or_default();
    let is_wanted = |bug: &Bug| only.is_empty() || only.split(',').any(|name| name == bug.name());
    let scenarios: Vec<_> = scenarios.into_iter().filter(|(bug, _)| is_wanted(bug)).collect();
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
