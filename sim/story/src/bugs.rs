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

fn row(bug: Bug) -> (&'static [Invariant], &'static [Finder]) {
    use Finder::*;
    match bug {
        // Each invariant has a bug that breaks it.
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
        Bug::RetryUnknown => (&[Linearizable], &[Scenario("links::writes_that_time_out_commit_late")]),
        Bug::ProposeDuplicate => (&[Linearizable], &[Scenario("crashes::a_storm_of_duplicate_and_late_envelopes")]),
        Bug::SkipSync => (
            &[Linearizable, Durable, LogMatching, Applied, Election],
            &[Scenario("crashes::all_nodes_lose_power_at_once"), Test("causes.rs")],
        ),
        Bug::PretendSync => (&[Durable], &[Test("causes.rs")]),
        Bug::ForgetVote => (
            &[Election, Durable, LogMatching, Applied, Linearizable],
            &[Scenario("crashes::power_lost_right_after_a_vote"), Explorer],
        ),
        Bug::SnapshotIndex => {
            (&[Applied, LogMatching], &[Scenario("snapshots::the_receiver_of_a_snapshot_crashes_at_every_step")])
        }
        Bug::ApplyTwice => (&[Applied, Linearizable], &[Scenario("machines::crashes_between_data_and_applied_index")]),
        Bug::FlushNoRemovals => (LOST_ROWS, &[EngineCrashes, Test("causes.rs")]),
        Bug::GiveIdTwice => {
            (&[Ranges, Applied, Election, LogMatching, Panic], &[Scenario("prophet::prophet_changes_hands")])
        }
        Bug::LingeringLearner => (&[Converged], &[Scenario("moves::a_learner_is_removed_while_it_is_away"), Explorer]),
        Bug::PanicOverScan => (&[Panic, Converged], &[Scenario("splits::stale_routes_everywhere")]),
        Bug::PanicOnHangup => (ANY, &[Processes("logs::a_hangup_is_logged_and_stops_no_node")]),
        Bug::CountRowHeaderAsValue => (&[Applied, Quarantined], &[Scenario("flushes::shards_of_long_values_split")]),
        Bug::UseVersionEarly => (&[Versions], &[Scenario("upgrades::nodes_get_a_newer_build_one_after_the_other")]),
        Bug::KeepPermissionsFromLogin => (ANY, &[Seeds]),
        Bug::PreviewAlone => (&[Administration], &[Scenario("disasters::the_last_member_has_missed_moves")]),
        Bug::LoseRevision => {
            (&[Keys, Linearizable], &[Story("versions_go_on_after_a_split"), Explorer, Test("causes.rs")])
        }
        Bug::ForgetWriteIds => (
            &[Keys, Linearizable, Durable],
            &[Scenario("workloads::copies_of_a_write_change_nothing"), Explorer, Test("causes.rs")],
        ),
        Bug::EtcdProgressEarly => (&[Watch], &[Scenario("etcd::a_user_has_tiny_limits_and_a_short_history")]),
        Bug::IgnoreSlowStores => (NOT_COPING, &[Scenario("lasting::leaders_leave_a_distant_node")]),
        Bug::SendAllAppends => (NOT_COPING, &[Scenario("lasting::a_node_catches_up_behind_a_narrow_link")]),
        Bug::LeakHashOrder | Bug::LeakCounter => (&[Repeatable], &[Twice]),

        // These are hard for a search to find.
        Bug::ScanTtlsBeforeOwnTerm | Bug::JoinReadIndex | Bug::ClearSnapshotRowsTwice => (ANY, &[Seeds]),
        Bug::RetriedCommitReportsAbort => {
            (&[Transactions, Linearizable], &[Scenario("transactions::connections_break_under_decisions")])
        }
        Bug::LoseVoteOnSplit => (
            &[Election, LogMatching, Applied, Linearizable],
            &[Scenario("splits::leaders_die_while_their_shards_split")],
        ),

        // Each of these reverts the fix of a bug that lost data or service.
        Bug::ReuseReadContext => (&[Linearizable, Durable], &[Story("a_duplicate_read_index_confirms_no_later_read")]),
        Bug::AdmitStaleDataDir => (
            &[Ranges, Durable, Linearizable, Election, LogMatching, Applied, Quarantined],
            &[Scenario("machines::a_node_returns_with_an_old_copy")],
        ),
        Bug::QuarantineWithoutSafetyCheck => {
            (&[Service, Recovery, Durable, Converged], &[Scenario("damage::files_are_damaged_on_two_nodes")])
        }
        Bug::SkipWriteThrottling => (&[Converged], &[Test("flushes.rs")]),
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
        Bug::AnnounceUnsavedChange => (ANY, &[Story("a_leader_does_not_forget_a_removal_that_it_announced")]),
        Bug::ApplyBehindSnapshot => (ANY, &[Story("a_snapshot_covers_entries_that_wait_to_be_applied")]),
        Bug::CandidateCreatesNoVoter => (ANY, &[Story("a_candidate_creates_a_missing_voter")]),
        Bug::KeepSnapshotOverSplit => (ANY, &[Story("a_split_ends_a_snapshot_from_before_it")]),
        Bug::HideLearnerData => (ANY, &[Story("a_learner_reports_its_data_for_a_recovery")]),
        Bug::RetryAsOtherUser => (ANY, &[Story("a_retry_is_known_with_and_without_its_user")]),
        Bug::WitnessApplies => (ANY, &[Story("a_witness_applies_nothing_that_was_committed_before")]),
        Bug::MissCopyInLog => (ANY, &[Story("a_value_is_found_in_entries_that_are_not_applied")]),
        Bug::SnapshotTakesLastSpace => (ANY, &[Story("a_full_follower_keeps_its_last_space_for_an_empty_snapshot")]),
        Bug::OverestimateFlushSpace => (
            ANY,
            &[
                Story("a_full_follower_keeps_its_last_space_for_an_empty_snapshot"),
                Core("a_disk_that_a_flush_has_left_almost_full_is_freed"),
            ],
        ),
        Bug::GcUsesLastSpace => (ANY, &[Core("no_value_is_copied_into_the_last_space")]),
        Bug::RejectStoreWithoutQuorum => (ANY, &[Prophet("a_deposed_leader_refuses_no_store")]),
        Bug::IgnoreUnknownMember => (ANY, &[Prophet("a_member_without_data_answers_a_leader_that_joined_after_it")]),
        Bug::TransferProphetLeaderAtOnce => (ANY, &[Prophet("an_avoided_leader_does_not_hand_back_before_a_removal")]),
        Bug::PromoteOnRemovedStore => (ANY, &[Prophet("a_learner_on_a_store_that_was_removed_meanwhile_gets_no_vote")]),
        Bug::RemoveHealthyVoter => (ANY, &[Prophet("a_move_removes_no_sound_voter_beside_a_lost_one")]),
        Bug::CountSilentVoterAsLive => (ANY, &[Prophet("a_voter_whose_store_is_silent_counts_for_no_majority")]),
        Bug::WaitForSilentReplica => (ANY, &[Prophet("an_operator_ends_when_its_new_replica_is_silent")]),
        Bug::FixedRegistrationTimeout => (ANY, &[Plan("distant-zones.toml")]),
        Bug::NeverRequestAddresses => (ANY, &[Plan("voter-that-prophet-never-announced.toml")]),
        Bug::RemoveMemberEarly => (ANY, &[Plan("member-removed-before-the-first-write.toml")]),
        Bug::ProposeCommandTwice => (ANY, &[Plan("doubled-command.toml")]),
        Bug::RepeatUnknownCommand => (ANY, &[Plan("drain-that-came-back.toml")]),
        Bug::CleanupFailsOnCorruptValue => (ANY, &[Core("a_damaged_value_of_a_locked_row_is_swept")]),
        Bug::QuarantineNeedsOpenStore => (ANY, &[Scenario("damage::a_node_whose_store_cannot_open_is_refilled")]),
        Bug::KeepRouteToSilentReplica => (ANY, &[Plan("first-node-dies-with-the-only-known-replica.toml")]),
        Bug::ForgetListingLeader => (ANY, &[Seeds]),
        Bug::MissCopyBehindCorruptPage => (ANY, &[Plan("last-copy-behind-a-damaged-page.toml")]),
        Bug::CloseConnectionsWithWritesInFlight => (ANY, &[Processes("stops::a_write_that_meets_a_stop_is_done")]),
        Bug::SaveAddressesLate => (ANY, &[Plan("copy-from-just-after-the-others-joined.toml")]),
        Bug::NumberResponsesByCompletion => (ANY, &[Plan("batches-across-shards.toml")]),
        Bug::AddWithoutAddress => (ANY, &[Test("addresses.rs")]),
        Bug::AdmitPeerWithoutHandshake => (ANY, &[Plan("old-copy-starts-first.toml")]),
        Bug::AcceptRemovedStore => (ANY, &[Plan("given-up-nodes-start-first.toml")]),
        Bug::RoundSavedVersions => (&[Durable, LogMatching, Stopped], &[Plan("copy-in-a-quiet-cluster.toml")]),
        Bug::IgnoreDivergedLog => (&[Durable, Linearizable], &[Plan("newest-snapshot-starts-last.toml")]),
        Bug::RestoreDestroysMergedReplica => {
            (ANY, &[Core("the_last_log_of_a_merged_shard_outlasts_the_shard_that_absorbed_it")])
        }
        Bug::ReadLocallyDuringInstall => (ANY, &[Story("no_local_read_sees_a_half_installed_snapshot")]),
        Bug::LoseValueOfLaggard => (ANY, &[Scenario("damage::a_value_waits_for_a_replica_that_is_behind")]),
        Bug::RestoreOneReplica => (&[Converged], &[Core("restored_shards_regain_their_replicas_on_full_disks")]),
        Bug::DeleteRowsOfMissedSplit => (ANY, &[Story("a_removed_replica_keeps_the_keys_that_it_never_split_off")]),
        Bug::DeleteRowsOfSkippedSplit => (ANY, &[Story("a_skipped_split_keeps_the_last_copy")]),
        Bug::RecoveryIgnoresLaggingFollower => (ANY, &[Story("a_follower_that_has_missed_a_split_reports_its_rows")]),
        Bug::ReserveEtcdRangeWithoutLock => (&[Durable], &[Scenario("etcd::plain_writes_race_with_the_reservation")]),
        Bug::EtcdConfirmAfterTakeover => (&[Keys], &[EtcdLayer]),
        Bug::RestoreRepeatsVersions => (&[Backup], &[Scenario("backups::a_restored_cluster_equals_its_backup")]),
        Bug::AdmitAnyNode => (&[Access], &[Scenario("prophet::nodes_join_around_the_first_user")]),
        Bug::TrustFastestWallClock | Bug::TtlsIgnoreDowntime | Bug::OutageExpiresWriteIds => {
            (&[Keys], &[Scenario("workloads::ttls_and_retries_outlast_a_stop")])
        }
        Bug::CheckIgnoresLocks => (&[Transactions], &[Scenario("transactions::plain_scans_meet_transactions")]),
        Bug::PipelineReadsOnce => {
            (&[Linearizable], &[Scenario("transactions::pipelines_keep_their_order_across_shards")])
        }
        Bug::RestoreIgnoresBackupAge => (&[Backup], &[Scenario("backups::a_chain_of_increments_restores_exactly")]),
        Bug::StayOnStoreWithoutSpace => (
            &[Converged],
            &[Scenario("moves::placement_follows_disk_space"), Core("replicas_leave_stores_that_refuse_writes")],
        ),
    }
}
