//! The table of planted bugs: the invariants that each may break, and the tests that must find it. Those tests and
//! `matrixkv-sim mutants` read it, and a new [`Bug`] does not compile without a row.

use matrixkv::planted::Bug;

use crate::invariant::Invariant::{self, *};

/// A test that must find a planted bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finder {
    /// This scenario of `sim/tests/runs` breaks one of the bug's invariants. See `bugs.rs` there.
    Scenario(&'static str),
    /// This story of `tests/stories` fails or changes its output.
    Story(&'static str),
    /// This test of `tests/core/prophet` fails.
    Prophet(&'static str),
    /// This test of `tests/core` plants the bug itself.
    Core(&'static str),
    /// This plan of `sim/tests/regressions` breaks one of the bug's invariants, and passes without the bug.
    Plan(&'static str),
    /// This test of `tests/cluster` fails with the bug in `MATRIXKV_PLANT`, see `bugs.rs` in `sim/tests/runs`.
    Processes(&'static str),
    /// The schedule explorer finds the bug and shrinks the schedule to a story.
    Explorer,
    /// A seed of `sim/tests/runs/engine_crash` fails. Those runs have many more crashes than a cluster run.
    EngineCrashes,
    /// A seed that runs the etcd layer on its test double fails. See `sim/etcd/tests/layer/search.rs`.
    EtcdLayer,
    /// A test in this file of `sim/tests/runs` plants the bug itself, and asserts a particular effect.
    Test(&'static str),
    /// Two runs of one seed have different traces, see `.ci/leaks.sh`.
    Twice,
    /// No test targets the bug. It exists to measure how soon `matrixkv-sim mutants` finds it with ordinary seeds.
    Seeds,
}

/// Returns the invariants that `bug` may break. A test must report one of them, since an accidental crash proves
/// little.
pub fn expected(bug: Bug) -> &'static [Invariant] {
    row(bug).0
}

/// Returns each bug paired with each test that must find it, in the order of [`Bug::ALL`].
pub fn finders() -> impl Iterator<Item = (Bug, Finder)> {
    Bug::ALL.iter().flat_map(|&bug| row(bug).1.iter().map(move |&finder| (bug, finder)))
}

/// Returns the bugs that `finder` must find.
pub fn found_by(finder: Finder) -> impl Iterator<Item = Bug> {
    finders().filter(move |(_, other)| *other == finder).map(|(bug, _)| bug)
}

/// Each invariant that a single run can break.
const ANY: &[Invariant] = &[
    Linearizable,
    Durable,
    Keys,
    Election,
    LogMatching,
    Applied,
    Ranges,
    Converged,
    Panic,
    Quarantined,
    Stopped,
    Versions,
    Access,
    Rights,
    Administration,
    Answer,
    Transactions,
    Watch,
    Backup,
    Recovery,
];

/// The cluster does not cope with a lasting fault.
const NOT_COPING: &[Invariant] = &[Service, Recovery, Cost];

/// After a crash, rows are missing or deleted rows reappear.
const LOST_ROWS: &[Invariant] = &[Linearizable, Durable, Applied, LogMatching, Election, Quarantined, Stopped];

/// Values are missing or stale, or a node exits because it finds corruption on its disk.
const LOST_VALUES: &[Invariant] = &[Linearizable, Durable, Applied, Keys, LogMatching, Quarantined, Stopped];

fn row(bug: Bug) -> (&'static [Invariant], &'static [Finder]) {
    use Finder::*;
    match bug {
        Bug::PretendSync => (&[Durable], &[Test("causes.rs")]),
        Bug::AcknowledgeBeforeCommit => {
            (&[Linearizable, Durable], &[Scenario("crashes::leader_killed_with_proposals_in_flight")])
        }
        Bug::ReadWithoutQuorum => {
            (&[Linearizable], &[Scenario("crashes::leader_cut_off_with_clients_on_its_side"), Explorer])
        }
        Bug::ReadWithoutLeader => (
            &[Linearizable],
            &[
                Scenario("crashes::leader_cut_off_with_clients_on_its_side"),
                Story("a_follower_answers_reads"),
                Test("causes.rs"),
            ],
        ),
        // After a split, a later page that is read from the newest state reports a different end key for the shard.
        Bug::ExportFromNewest => (&[Linearizable, Answer], &[Scenario("moves::exports_go_on_while_replicas_move")]),
        Bug::SkipReadLocks => (&[Transactions, Linearizable], &[Story("a_key_that_is_only_read_is_locked_too")]),
        Bug::ReadIgnoresLock | Bug::FollowerReadsPastLock | Bug::ReadOnlyTxnIgnoresLocks => {
            (&[Transactions, Linearizable], &[Story("no_read_passes_a_write_that_may_be_committed")])
        }
        Bug::MissCreateAndDeleteBetweenReads => {
            (&[Transactions, Linearizable], &[Story("a_key_that_came_and_went_is_changed")])
        }
        Bug::CommitWithoutPrimaryLock | Bug::RelockAbortedTxn | Bug::SplitForgetsAbortedTxns => {
            (&[Transactions, Linearizable], &[Story("an_aborted_transaction_does_not_commit")])
        }
        Bug::ReleasePrimaryLockFirst => {
            (&[Transactions, Linearizable], &[Scenario("transactions::readers_reach_one_shard_late")])
        }
        Bug::UnlockOnUnknownCommit => {
            (&[Transactions, Linearizable], &[Scenario("transactions::leaders_stall_at_their_commits")])
        }
        Bug::RetriedCommitReportsAbort => {
            (&[Transactions, Linearizable], &[Scenario("transactions::connections_break_under_decisions")])
        }
        Bug::ScriptTimeOfNode => (&[Answer], &[Scenario("transactions::scripts_get_the_time_of_their_shard")]),
        Bug::OvertakeInPipeline | Bug::PipelineReadsOnce => {
            (&[Linearizable], &[Scenario("transactions::pipelines_keep_their_order_across_shards")])
        }
        Bug::ReadOnce | Bug::CountLatePause | Bug::ConsistentSnapshotIgnoresPrimaryLock => {
            (&[Transactions], &[Scenario("transactions::readers_reach_one_shard_late")])
        }
        Bug::ConsistentSnapshotWithChangedLog | Bug::ConsistentSnapshotReadsLatest => {
            (&[Transactions], &[Story("a_cut_shows_the_moment_of_its_pause")])
        }
        Bug::ScanSkipsPageValidation | Bug::CheckIgnoresLocks => {
            (&[Transactions], &[Scenario("transactions::plain_scans_meet_transactions")])
        }
        Bug::ConsistentSnapshotWithoutQuorum => (&[Transactions], &[Story("a_deposed_leader_has_no_piece_of_a_cut")]),
        Bug::ReadDuringInstall => (&[Linearizable, Durable], &[Story("no_read_sees_a_half_installed_snapshot")]),
        Bug::ReadLocallyDuringInstall => (ANY, &[Story("no_local_read_sees_a_half_installed_snapshot")]),
        Bug::ReuseReadContext => (&[Linearizable, Durable], &[Story("a_duplicate_read_index_confirms_no_later_read")]),
        Bug::ApplyTwice => (&[Applied, Linearizable], &[Scenario("machines::crashes_between_data_and_applied_index")]),
        Bug::RetryUnknown => (&[Linearizable], &[Scenario("links::writes_that_time_out_commit_late")]),
        Bug::KeepWrongPeer => (&[Converged], &[Scenario("connections::names_lead_to_the_wrong_nodes")]),
        Bug::CancelSlowDnsLookup => (&[Converged], &[Scenario("connections::the_first_name_server_is_dead")]),
        Bug::NeverForward => (&[Converged], &[Scenario("connections::one_link_is_cut")]),
        Bug::LoseRevision => {
            (&[Keys, Linearizable], &[Story("versions_go_on_after_a_split"), Explorer, Test("causes.rs")])
        }
        Bug::ProposeDuplicate => (&[Linearizable], &[Scenario("crashes::a_storm_of_duplicate_and_late_envelopes")]),
        Bug::DropRangeCheck => (&[Linearizable, Durable], &[Scenario("splits::stale_routes_everywhere")]),
        Bug::ReadAfterRemoval => (&[Linearizable, Durable], &[Scenario("moves::leaders_are_removed")]),
        Bug::HonourAnyDestroy => (
            &[Ranges, Durable, Linearizable, Election],
            &[Scenario("moves::removed_replicas_are_gone_whatever_they_heard")],
        ),
        Bug::DestroyIfUnknownToProphet => {
            (&[Ranges, Durable, Linearizable, Election], &[Scenario("prophet::prophet_changes_hands")])
        }
        Bug::SnapshotIndex => {
            (&[Applied, LogMatching], &[Scenario("snapshots::the_receiver_of_a_snapshot_crashes_at_every_step")])
        }
        Bug::GiveIdTwice => {
            (&[Ranges, Applied, Election, LogMatching, Panic], &[Scenario("prophet::prophet_changes_hands")])
        }
        Bug::RecreateDestroyedReplica => {
            (&[Ranges, Election], &[Scenario("moves::removed_replicas_are_gone_whatever_they_heard")])
        }
        Bug::OverlappedDestroy => {
            (&[Applied, Durable, Linearizable, Quarantined], &[Scenario("moves::everything_moves_at_once")])
        }
        Bug::ExecuteStaleOperator => (&[Ranges], &[Story("a_stale_order_is_void")]),
        Bug::PhantomVoter => (&[Ranges], &[Scenario("moves::a_learner_dies_before_it_has_caught_up")]),
        Bug::ReadAcrossSplit => (&[Linearizable, Durable], &[Story("a_split_needs_no_election")]),
        Bug::KeepOldRows => (
            &[Applied, Linearizable, Durable, Quarantined],
            &[Scenario("snapshots::the_receiver_of_a_snapshot_crashes_at_every_step")],
        ),
        Bug::LeakHashOrder | Bug::LeakCounter | Bug::LeakClock => (&[Repeatable], &[Twice]),
        Bug::LingeringLearner => (&[Converged], &[Scenario("moves::a_learner_is_removed_while_it_is_away"), Explorer]),
        Bug::MarkDownFromSavedHeartbeat => (&[Converged], &[Scenario("prophet::a_long_power_cut_makes_no_store_down")]),
        Bug::SkipFastFailover => (&[Converged], &[Scenario("liveness::a_killed_leader_is_replaced_before_a_time_out")]),
        Bug::KeepLeaderships => (&[Converged], &[Scenario("liveness::a_node_that_stops_hands_over")]),
        Bug::PreviewAlone => (&[Administration], &[Scenario("disasters::the_last_member_has_missed_moves")]),
        Bug::RecoverOverLiveShard => (&[Ranges], &[Story("a_recovery_takes_no_keys_of_a_living_shard")]),
        Bug::BackUpWithoutTtls | Bug::RestoreAsJson => {
            (&[Backup], &[Scenario("backups::a_restored_cluster_equals_its_backup")])
        }
        Bug::RestoreRepeatsVersions => (&[Backup], &[Scenario("backups::a_restored_cluster_equals_its_backup")]),
        Bug::RestoreIgnoresBackupAge => (&[Backup], &[Scenario("backups::a_chain_of_increments_restores_exactly")]),
        Bug::AgeRestoredTtlsByWallClock => {
            (&[Backup], &[Scenario("backups::each_point_of_a_continuous_backup_shows_its_cut")])
        }
        Bug::OmitDeletions => (&[Backup], &[Scenario("backups::a_chain_of_increments_restores_exactly")]),
        Bug::BootstrapDespiteSilentPeer | Bug::WriteUnreplicated => {
            (&[Administration], &[Scenario("prophet::peers_wait_for_each_other_and_for_replicas")])
        }
        Bug::IgnoreHoldUpgrade => (&[Versions], &[Scenario("upgrades::a_held_upgrade_waits_for_the_administrator")]),
        Bug::PanicOverScan => (&[Panic, Converged], &[Scenario("splits::stale_routes_everywhere")]),
        Bug::PanicOnHangup => (ANY, &[Processes("logs::a_hangup_is_logged_and_stops_no_node")]),
        Bug::InstallSilently => (&[Converged], &[Story("a_long_installation_is_done_once")]),
        Bug::SkipWriteThrottling => (&[Converged], &[Test("flushes.rs")]),
        Bug::ForgetMovedRowsOnRestart | Bug::CheckpointKeepsGarbage => (&[Converged], &[Test("engine_crash/space.rs")]),
        Bug::CountRowHeaderAsValue => (&[Applied, Quarantined], &[Scenario("flushes::shards_of_long_values_split")]),
        Bug::UseVersionEarly => (&[Versions], &[Scenario("upgrades::nodes_get_a_newer_build_one_after_the_other")]),
        Bug::ForgetUsers => (&[Access, Rights], &[Scenario("prophet::strangers_stay_out")]),
        Bug::AdmitAnyNode => (&[Access], &[Scenario("prophet::nodes_join_around_the_first_user")]),
        Bug::FlushNoRemovals => (LOST_ROWS, &[EngineCrashes, Test("causes.rs")]),
        Bug::MarkFlushCompleteEarly | Bug::FlushTooSoon | Bug::ReuseSegment => (LOST_ROWS, &[EngineCrashes]),
        Bug::TrustPageCache => (LOST_ROWS, &[Test("engine_crash/mod.rs")]),
        Bug::AcknowledgeBeforeSync | Bug::CountOwnBeforeSync | Bug::SyncCoversLater => {
            (&[Durable], &[Scenario("crashes::all_nodes_lose_power_at_once")])
        }
        Bug::ConfirmReadsInAnyTerm => (&[Linearizable], &[Story("a_follower_of_a_later_term_confirms_no_read")]),
        Bug::AssumeLeaderAndFollowerAreQuorum => (&[Linearizable], &[Story("two_of_five_voters_confirm_no_read")]),
        Bug::ConfirmTooSoon => (&[Linearizable], &[Story("a_new_leader_confirms_no_read_before_its_first_commit")]),
        Bug::ConfirmLaterReads => (&[Linearizable], &[Story("a_late_answer_confirms_no_later_read")]),
        Bug::WritePointerBeforeValueSync
        | Bug::GcRewritesReplacedValue
        | Bug::ReferenceOtherWalSegment
        | Bug::ForgetRemoval
        | Bug::DeleteDeferredRowsEarly
        | Bug::EarlierFlushCoversLaterRow
        | Bug::FreeExtentOfDeferredRows
        | Bug::FreeExtentUnderOpenReadView
        | Bug::RewriteWithoutFlushes => (LOST_VALUES, &[EngineCrashes]),
        Bug::AssumeRowAbsentAfterRestart => (LOST_VALUES, &[Test("engine_crash/mod.rs")]),
        Bug::DeferRowsDespitePinnedExtents => (LOST_VALUES, &[Test("engine_crash/space.rs")]),

        // A power cut loses unsynced writes: acknowledged entries or votes vanish, or a log falls behind its own data.
        Bug::SkipSync => (
            &[Linearizable, Durable, LogMatching, Applied, Election],
            &[Scenario("crashes::all_nodes_lose_power_at_once"), Test("causes.rs")],
        ),

        // The workload `commands` has transactions too, and checks each of their keys as a register.
        Bug::WriteOverLock | Bug::TxnIgnoresOtherLocks => {
            (&[Transactions, Keys, Linearizable], &[Story("a_locked_key_is_written_only_by_its_transaction")])
        }
        Bug::ExpireLockedKey => (&[Transactions, Keys, Linearizable], &[Story("a_locked_key_does_not_expire")]),
        Bug::ApplyWriteOverAnyLockVersion => {
            (&[Transactions, Keys, Linearizable], &[Story("late_copies_of_a_transaction_write_nothing")])
        }

        // A calm cluster refuses a transaction, or keeps a key locked.
        Bug::SecondTryNoWait | Bug::LockOutOfOrder | Bug::AbortActiveTxn => {
            (&[Converged], &[Scenario("transactions::hot_keys_over_slow_links")])
        }
        Bug::MissLocksOfEarlierLeaders => (&[Converged], &[Story("a_new_leader_reports_the_locks_of_an_old_one")]),

        // Two leaders of one term commit different entries at one index.
        Bug::ForgetVote => (
            &[Election, Durable, LogMatching, Applied, Linearizable],
            &[Scenario("crashes::power_lost_right_after_a_vote"), Explorer],
        ),

        // A retried write overwrites a newer value, or brings a deleted key back.
        Bug::ForgetWriteIds => (
            &[Keys, Linearizable, Durable],
            &[Scenario("workloads::copies_of_a_write_change_nothing"), Explorer, Test("causes.rs")],
        ),
        Bug::AcceptChangedRetry => (&[Keys], &[Scenario("workloads::copies_of_a_write_change_nothing")]),
        Bug::ForgetIdsOfDeleted => {
            (&[Keys, Linearizable, Durable], &[Scenario("workloads::copies_of_a_write_change_nothing")])
        }

        // A conditional write replaces a value that does not match its condition.
        Bug::CheckConditionBeforeProposal => {
            (&[Linearizable], &[Scenario("workloads::clients_race_to_replace_the_same_value")])
        }

        // Values expire before their TTL has elapsed.
        Bug::UseNodeClockForTtls => {
            (&[Keys, Linearizable, Durable], &[Story("a_new_leader_goes_on_with_the_time_of_the_shard")])
        }
        Bug::TrustFastestWallClock => (&[Keys], &[Scenario("workloads::ttls_and_retries_outlast_a_stop")]),
        Bug::ExpireNewer => (&[Keys, Linearizable, Durable], &[Story("a_key_goes_when_its_time_is_over")]),

        // Values outlive their TTL, or a retry is applied again.
        Bug::TtlsIgnoreDowntime | Bug::OutageExpiresWriteIds => {
            (&[Keys], &[Scenario("workloads::ttls_and_retries_outlast_a_stop")])
        }
        Bug::TtlsIgnoreProcessPauses => (&[Keys], &[Scenario("workloads::ttls_run_while_nodes_are_frozen")]),
        Bug::TtlsIgnoreQueueTime => (
            &[Keys],
            &[
                Story("a_wait_does_not_move_the_named_end_of_a_ttl"),
                Scenario("workloads::a_merge_waits_for_an_election"),
            ],
        ),

        // A write lands in rows that another shard owns, or a membership change is applied to an epoch that it was not
        // meant for. A shard with impossible stats is quarantined at its next split.
        Bug::DropEpochCheck => (
            &[Applied, Linearizable, Durable, Ranges, LogMatching, Quarantined],
            &[Story("a_write_behind_a_split_is_void")],
        ),

        // Two votes, or two leaders, in one term.
        Bug::LoseVoteOnSplit => (
            &[Election, LogMatching, Applied, Linearizable],
            &[Scenario("splits::leaders_die_while_their_shards_split")],
        ),
        Bug::ManyFirstLeaders => {
            (&[Election, LogMatching, Applied, Linearizable], &[Story("a_split_has_one_first_leader")])
        }

        // A replica's data lag behind its applied index, and it continues from that index.
        Bug::PersistAppliedIndexEarly => {
            (&[Applied, Linearizable, Durable], &[Story("a_restart_applies_the_entries_that_were_committed")])
        }

        // Stores that the member never knew are refused, users revert, and shards continue with stale rows.
        Bug::RecoverAlone => (
            &[Stopped, Access, Ranges, Durable, Linearizable, Administration],
            &[Scenario("disasters::the_last_member_has_missed_a_store")],
        ),

        // Two clusters have the same names: both elect leaders, and each serves its own data.
        Bug::BootstrapTwice => (
            &[Ranges, Linearizable, Durable, Election, LogMatching, Applied],
            &[Scenario("crashes::the_first_prophet_node_returns_empty")],
        ),

        // The copy lacks writes and votes that other nodes rely on.
        Bug::AdmitStaleDataDir => (
            &[Ranges, Durable, Linearizable, Election, LogMatching, Applied, Quarantined],
            &[Scenario("machines::a_node_returns_with_an_old_copy")],
        ),

        Bug::RoundSavedVersions => (&[Durable, LogMatching, Stopped], &[Plan("copy-in-a-quiet-cluster.toml")]),
        Bug::IgnoreDivergedLog => (&[Durable, Linearizable], &[Plan("newest-snapshot-starts-last.toml")]),
        Bug::RestoreDestroysMergedReplica => {
            (ANY, &[Core("the_last_log_of_a_merged_shard_outlasts_the_shard_that_absorbed_it")])
        }
        Bug::RestoreOneReplica => (&[Converged], &[Core("restored_shards_regain_their_replicas_on_full_disks")]),
        Bug::StayOnStoreWithoutSpace => (
            &[Converged],
            &[Scenario("moves::placement_follows_disk_space"), Core("replicas_leave_stores_that_refuse_writes")],
        ),
        Bug::DeleteRowsOfMissedSplit => (ANY, &[Story("a_removed_replica_keeps_the_keys_that_it_never_split_off")]),
        Bug::RecoveryIgnoresLaggingFollower => (ANY, &[Story("a_follower_that_has_missed_a_split_reports_its_rows")]),
        Bug::DeleteRowsOfSkippedSplit => (ANY, &[Story("a_skipped_split_keeps_the_last_copy")]),
        Bug::AdmitPeerWithoutHandshake => (ANY, &[Plan("old-copy-starts-first.toml")]),
        Bug::AcceptRemovedStore => (ANY, &[Plan("given-up-nodes-start-first.toml")]),

        // A vote and a log that a majority relied on are lost.
        Bug::ReviveMember => (
            &[Ranges, Election, LogMatching, Applied, Panic],
            &[Scenario("prophet::members_return_empty_again_and_again")],
        ),

        // These bugs were chosen without reading the checks, so any invariant that detects one counts.
        Bug::ForgetSnapshotTerm => (ANY, &[Story("a_new_replica_starts_from_a_snapshot")]),
        Bug::ReadIndexBeforeFirstCommit => (ANY, &[Story("a_new_leader_confirms_no_read_before_its_first_commit")]),
        Bug::CountSplitKey => (ANY, &[Explorer]),
        Bug::EndAtEmptyPage => (ANY, &[Scenario("splits::stale_routes_everywhere")]),
        Bug::KeepRangeOfAbortedSnapshot => (ANY, &[Story("keys_of_an_abandoned_snapshot_are_free")]),
        Bug::NeverRepair => (NOT_COPING, &[Scenario("damage::values_are_damaged_on_all_nodes")]),
        Bug::QuarantineWithoutSafetyCheck => {
            (&[Service, Recovery, Durable, Converged], &[Scenario("damage::files_are_damaged_on_two_nodes")])
        }
        Bug::KeepHalfAnEntry => (ANY, &[Scenario("damage::entries_of_many_commands_meet_damaged_values")]),
        Bug::IgnoreSlowStores => (NOT_COPING, &[Scenario("lasting::leaders_leave_a_distant_node")]),
        Bug::AbandonSlowReadOnRetry => {
            (NOT_COPING, &[Scenario("lasting::a_cluster_that_is_slow_everywhere_serves_and_moves_no_leader")])
        }
        Bug::AdmitAll => (NOT_COPING, &[Scenario("lasting::greedy_scans_starve_no_small_write")]),
        Bug::SendAllAppends => (NOT_COPING, &[Scenario("lasting::a_node_catches_up_behind_a_narrow_link")]),
        Bug::CheckSpaceOnce => (ANY, &[Scenario("machines::disks_are_full")]),
        Bug::ReplayEmptyAsRemoved => (ANY, &[EngineCrashes]),
        Bug::RefreshForEver => (ANY, &[Scenario("prophet::the_orders_of_an_old_prophet_come_late")]),
        Bug::CountLoadOfRemovedReplica => (ANY, &[Scenario("moves::everything_moves_at_once")]),
        Bug::LeakRejectedRequestCount => (ANY, &[Scenario("machines::ten_times_the_clients_on_slow_disks")]),

        // A shard that has lost or duplicated keys can fail any workload.
        Bug::FreezeAnyRows => (ANY, &[Story("a_write_before_the_freeze_calls_off_the_merge")]),
        Bug::FrozenWrites
        | Bug::FrozenReads
        | Bug::MergeLowVersion
        | Bug::MergeLosesRevision
        | Bug::MergeForgetsAbortedTxns
        | Bug::MergeKeepsExpiries
        | Bug::MergeUsesStaleClock
        | Bug::MergeOverLiveReplica
        | Bug::MergeWaitsForStaleReplicas => (ANY, &[Story("a_merge_loses_nothing_of_either_shard")]),
        Bug::FrozenShardAbsorbsNeighbour => (ANY, &[Story("a_frozen_shard_absorbs_nothing")]),
        Bug::RepeatMergeAfterSplit | Bug::SplitKeepsOldNeighbour | Bug::MergeKeepsOldNeighbour => {
            (ANY, &[Story("a_late_copy_of_a_merged_shard_changes_nothing")])
        }
        Bug::MergeDestroysNewerReplica => (ANY, &[Story("a_late_merge_destroys_no_newer_shard")]),
        Bug::NoOpMergeDestroysReplicas => (ANY, &[Story("a_second_copy_of_a_merge_destroys_nothing")]),
        Bug::SplitBeforeMergeIsConfirmed | Bug::ConfirmMergeByMajority | Bug::ReuseMergeConfirmation => {
            (ANY, &[Story("no_split_until_all_members_have_merged")])
        }
        Bug::MergePinned => (ANY, &[Prophet("idle_neighbours_are_merged_in_pairs_and_first_boundaries_stay")]),
        Bug::MergeBusy => (ANY, &[Prophet("a_busy_shard_is_split_and_not_merged_while_the_load_lasts")]),
        Bug::ForgetOverlappedShards | Bug::ForgetShardInsideOlderShard | Bug::SkipMergedShardRemoval => {
            (ANY, &[Prophet("a_shard_is_dropped_when_a_newer_one_has_its_first_key")])
        }
        Bug::RangeDeleteIgnoresLock => (ANY, &[Story("the_deletion_of_a_range_ends_before_a_locked_key")]),
        Bug::ReadDeleted | Bug::WriteOverDeleted | Bug::RangeDeleteRemovesNewerValues => {
            (ANY, &[Story("a_deleted_range_is_gone_before_it_is_swept")])
        }
        Bug::SplitLosesRangeTombstones => (ANY, &[Story("a_split_divides_a_deleted_range")]),
        Bug::TrustEmptyWatchHistory | Bug::SnapshotKeepsWatchHistory | Bug::TrustTrimmedWatchHistory => {
            (ANY, &[Story("a_history_that_is_gone_is_not_passed_over")])
        }
        Bug::SplitLosesHistory
        | Bug::ServeWatchBeyondRange
        | Bug::WatchListingReportsLaterRevision
        | Bug::SilentExpiry => (ANY, &[Story("a_watch_hears_each_change_once")]),
        Bug::TrustWatchHistoryAfterMerge | Bug::MergeDiscardsWatchHistory => {
            (ANY, &[Story("a_watch_goes_on_over_a_merge")])
        }
        Bug::WatchRevisionGoesBack => (ANY, &[Scenario("watches::watchers_are_ahead_of_their_nodes")]),
        Bug::WatchAcceptsOldChanges | Bug::WatchSkipsCompactedChanges => {
            (ANY, &[Scenario("watches::watchers_learn_of_lost_history")])
        }
        Bug::KeepStreamWithoutRights => (ANY, &[Scenario("watches::a_watch_ends_with_the_rights_of_its_user")]),

        Bug::RestoreWithoutSession => (ANY, &[Processes("late_writes::no_write_of_a_restore_arrives_late")]),
        Bug::RemoveNeededVoter => (
            ANY,
            &[
                Prophet("the_last_step_of_a_drain_waits_for_a_live_majority"),
                Story("a_leader_removes_no_voter_that_it_needs"),
            ],
        ),
        Bug::RemoveNeededStore => (ANY, &[Prophet("no_store_is_removed_while_a_shard_has_no_known_leader")]),
        Bug::ReplacementStoreEndsDrain => (ANY, &[Prophet("a_drain_outlasts_a_refill")]),
        Bug::WitnessServesReads => (ANY, &[Story("a_witness_serves_no_read")]),
        Bug::CopyContactsOriginalCluster => (ANY, &[Processes("drills::copies_and_their_originals_are_two_clusters")]),
        Bug::ReuseQuarantinedFilesUnchecked => (
            ANY,
            &[
                Core("files_are_taken_back_only_on_evidence"),
                Processes("aside::files_that_were_set_aside_outlast_a_recovery_and_cannot_return_after_it"),
            ],
        ),
        Bug::RemoveFilesAfterRecovery => {
            (ANY, &[Processes("aside::files_that_were_set_aside_outlast_a_recovery_and_cannot_return_after_it")])
        }
        Bug::TreatReadErrorAsCorruption => (
            NOT_COPING,
            &[
                Processes("read_errors::read_errors_at_a_start_cost_no_files_that_the_cluster_needs"),
                Processes("read_errors::an_unreadable_value_is_neither_lost_nor_verified"),
                Scenario("damage::read_errors_meet_the_starts_of_all_nodes"),
            ],
        ),
        Bug::KeepCorruptionMarker => (
            &[Stopped, Recovery],
            &[
                Processes("read_errors::one_read_error_on_each_running_node_leaves_no_mark"),
                Scenario("damage::read_errors_meet_all_running_nodes"),
            ],
        ),
        Bug::ScrubReportsFalseRepair => (ANY, &[Core("a_wrong_block_counts_until_its_file_is_rewritten")]),

        // Regressions: each reverts the fix of a bug that lost data or service.
        Bug::AnnounceUnsavedChange => (ANY, &[Story("a_leader_does_not_forget_a_removal_that_it_announced")]),
        Bug::ApplyBehindSnapshot => (ANY, &[Story("a_snapshot_covers_entries_that_wait_to_be_applied")]),
        Bug::CandidateCreatesNoVoter => (ANY, &[Story("a_candidate_creates_a_missing_voter")]),
        Bug::KeepSnapshotOverSplit => (ANY, &[Story("a_split_ends_a_snapshot_from_before_it")]),
        Bug::HideLearnerData => (ANY, &[Story("a_learner_reports_its_data_for_a_recovery")]),
        Bug::RetryAsOtherUser => (ANY, &[Story("a_retry_is_known_with_and_without_its_user")]),
        Bug::WitnessApplies => (ANY, &[Story("a_witness_applies_nothing_that_was_committed_before")]),
        Bug::MissCopyInLog => (ANY, &[Story("a_value_is_found_in_entries_that_are_not_applied")]),
        Bug::SnapshotTakesLastSpace => (ANY, &[Story("a_full_follower_keeps_its_last_space_for_an_empty_snapshot")]),
        Bug::SnapshotLeavesOneFlush => (ANY, &[Story("a_full_follower_keeps_more_than_the_space_of_a_flush")]),
        Bug::OverestimateFlushSpace => (
            ANY,
            &[
                Story("a_full_follower_keeps_its_last_space_for_an_empty_snapshot"),
                Core("a_disk_that_a_flush_has_left_almost_full_is_freed"),
            ],
        ),
        Bug::GcUsesLastSpace => (ANY, &[Core("no_value_is_copied_into_the_last_space")]),
        Bug::TrustUntriedLink => (ANY, &[Story("a_new_neighbour_is_not_heard_before_its_first_message")]),
        Bug::HealthCheckMissesSplitShards => (ANY, &[Core("trouble_follows_its_keys_over_a_split_between_two_looks")]),
        Bug::RejectStoreWithoutQuorum => (ANY, &[Prophet("a_deposed_leader_refuses_no_store")]),
        Bug::IgnoreUnknownMember => (ANY, &[Prophet("a_member_without_data_answers_a_leader_that_joined_after_it")]),
        Bug::TransferProphetLeaderAtOnce => (ANY, &[Prophet("an_avoided_leader_does_not_hand_back_before_a_removal")]),
        Bug::PromoteOnRemovedStore => (ANY, &[Prophet("a_learner_on_a_store_that_was_removed_meanwhile_gets_no_vote")]),
        Bug::RemoveHealthyVoter => (ANY, &[Prophet("a_move_removes_no_sound_voter_beside_a_lost_one")]),
        Bug::CountSilentVoterAsLive => (ANY, &[Prophet("a_voter_whose_store_is_silent_counts_for_no_majority")]),
        Bug::WaitForSilentReplica => (ANY, &[Prophet("an_operator_ends_when_its_new_replica_is_silent")]),
        Bug::WaitForSilentStore => (ANY, &[Prophet("an_operator_ends_when_the_store_of_its_learner_is_silent")]),
        Bug::FixedRegistrationTimeout => (ANY, &[Plan("distant-zones.toml")]),
        Bug::NeverRequestAddresses => (ANY, &[Plan("voter-that-prophet-never-announced.toml")]),
        Bug::SaveAddressesLate => (ANY, &[Plan("copy-from-just-after-the-others-joined.toml")]),
        Bug::AddWithoutAddress => (ANY, &[Test("addresses.rs")]),
        Bug::KeepUnfinishedRows => (ANY, &[Story("a_new_replica_writes_its_rows_once")]),
        Bug::NumberResponsesByCompletion => (ANY, &[Plan("batches-across-shards.toml")]),
        Bug::RemoveMemberEarly => (ANY, &[Plan("member-removed-before-the-first-write.toml")]),
        Bug::ProposeCommandTwice => (ANY, &[Plan("doubled-command.toml")]),
        Bug::RepeatUnknownCommand => (ANY, &[Plan("drain-that-came-back.toml")]),
        Bug::QuarantineNeedsOpenStore => (ANY, &[Scenario("damage::a_node_whose_store_cannot_open_is_refilled")]),
        Bug::MissCopyBehindCorruptPage => (ANY, &[Plan("last-copy-behind-a-damaged-page.toml")]),
        Bug::KeepRouteToSilentReplica => (ANY, &[Plan("first-node-dies-with-the-only-known-replica.toml")]),
        Bug::ForgetListingLeader => (ANY, &[Seeds]),
        Bug::ScrubSkipsLastShard => (ANY, &[Scenario("damage::the_slow_scrub_finds_what_no_request_reads")]),
        Bug::LoseValueOnSilence => (ANY, &[Scenario("damage::the_last_copy_of_a_value_is_kept")]),
        Bug::LoseValueOfLaggard => (ANY, &[Scenario("damage::a_value_waits_for_a_replica_that_is_behind")]),
        Bug::CloseConnectionsWithWritesInFlight => (ANY, &[Processes("stops::a_write_that_meets_a_stop_is_done")]),
        Bug::ReadyBeforeReplicasAreRebuilt => {
            (ANY, &[Processes("rejoining::an_empty_node_is_strictly_ready_only_with_its_replicas")])
        }
        Bug::ForgetResults => (&[Answer], &[Scenario("workloads::locks_and_counters_through_all_faults")]),
        Bug::HoldLockPastTtl => (&[Linearizable], &[Scenario("workloads::locks_and_counters_through_all_faults")]),
        Bug::LockTtlFromResponse => {
            (ANY, &[Processes("locks::a_holder_with_late_answers_gives_up_before_its_successor")])
        }
        Bug::CleanupFailsOnCorruptValue => (ANY, &[Core("a_damaged_value_of_a_locked_row_is_swept")]),
        Bug::EtcdCommitWithoutConflictCheck => {
            (&[Transactions, Watch, Keys, Answer], &[Scenario("etcd::commits_of_replaced_sequencers_come_late")])
        }
        Bug::EtcdReadWithoutLog => (&[Transactions], &[Scenario("etcd::sequencers_change")]),
        Bug::EtcdProgressEarly => (&[Watch], &[Scenario("etcd::a_user_has_tiny_limits_and_a_short_history")]),
        Bug::EtcdExpireAtTakeover => (&[Keys], &[Scenario("etcd::sequencers_change")]),
        Bug::EtcdConfirmAfterTakeover => (&[Keys], &[EtcdLayer]),
        Bug::ReserveEtcdRangeWithoutLock => (&[Durable], &[Scenario("etcd::plain_writes_race_with_the_reservation")]),

        // The author of these bugs had not read the simulator.
        Bug::VoteWithoutSync
        | Bug::JoinReadIndex
        | Bug::StayUnreachableWhenQuiesced
        | Bug::CountChangesTwice
        | Bug::ClearSnapshotRowsTwice
        | Bug::LeaveHardState
        | Bug::ResumedFlushCoversWholeWal
        | Bug::ForgetUnknownAttempt
        | Bug::ScanPastEnd
        | Bug::ReuseVersions
        | Bug::ScanTtlsBeforeOwnTerm
        | Bug::ResumeLostExport
        | Bug::KeepPermissionsFromLogin
        | Bug::IgnoreReportedHeartbeatInterval => (ANY, &[Seeds]),
    }
}
