//! The lifecycle of a data directory: when a node trusts its files, when it abandons them, and when it deletes them.
//!
//! A node with a corrupt page or WAL cannot tell which rows, entries or votes it has lost, so it *abandons* (gives up)
//! its files. The next start *quarantines* them by renaming, joins as a new store, and receives its replicas from the
//! other nodes, as after a disk replacement. [`DataDirLifecycle`] makes all of these decisions. It is a plain state
//! machine: one task feeds it events, and performs each [`Action`] that it returns.
//!
//! ```text
//! Closed ─▶ Opening ─▶ Starting ─▶ Healthy                no corruption marker, and no quarantined files
//!              │           ├─────▶ AwaitingReReplication ─▶ Healthy or KeepingQuarantinedFiles
//!              │           └─────▶ CorruptionSuspected    an earlier run left a marker; if a recheck passes, as above
//!              │                      ▼
//!              └─────────────────▶ Leaving ─▶ Abandoned
//!                                     ▲
//! any state of a running node ───▶ Corrupt                a read has failed in this run
//! ```
//!
//! A node that may not abandon its files returns to `CorruptionSuspected`, or restarts with the same files. So does a
//! node whose read error may be transient. The store's and Prophet's files are treated as a unit, because the data
//! directory has a single identity: corruption in either abandons both.
//!
//! The engine replaces a file with a complete copy when it shrinks, repairs or migrates that file. Apart from that,
//! renaming or deleting a data file requires a [`FileChangePermit`], which only this module can create:
//!
//! - [`AbandonFilesPermit`] requires a cluster that is built to survive the loss of a node
//!   ([`DataDirStatus::has_peers_file`], maintained by `node::corruption::contacts`). A data directory that fails to
//!   open because of wrong bytes is then abandoned without consulting the peers, since its node cannot run and so
//!   contributes to no quorum. All other cases require persistent corruption, a quorum for every shard and for Prophet
//!   without this node, and a *verification*: every other store that responds and knows of no corrupt file has read all
//!   its data, and has no corruption left.
//! - [`QuarantineFilesPermit`] follows at the next start.
//! - [`ClearCorruptionMarkerPermit`] requires an error-free pass over the files that a running node reads, which are
//!   all except the WALs.
//! - [`RemoveQuarantinedFilesPermit`] requires a healthy cluster or, if the disk is low on space, one that serves all
//!   keys and can spare this node. It also requires a verification, and that no shard has ever been recovered without
//!   its quorum, because a recovery makes a cluster healthy by losing writes. Only files that carry this cluster's id
//!   are deleted. Their rows are not compared with the cluster's, so an administrator who starts a quorum from stale
//!   copies of its data directories loses the later writes.
//! - [`UnquarantineFilesPermit`] requires an administrator, and an [`UnquarantineEvidence`] showing that the store has
//!   no successor, was not declared lost, and has all writes that the other nodes know of.
//!   `node::corruption::take_back` requests this permit only for intact files.
//!
//! Invariants, which `tests/core/data_dir_lifecycle.rs` checks for all interleavings of the steps and crashes of three
//! nodes. In that test each survey is atomic and all corruption exists from the start; simulation seeds cover the rest.
//! - the last good copy is never abandoned. A data directory with wrong bytes is not a good copy;
//! - no replica that a quorum needs is abandoned, even if two nodes want to leave at the same time;
//! - quarantined files are kept while no good copy is in use, and after a recovery.

mod io;
mod marker;
mod survey;
mod unquarantine;

use std::{collections::BTreeSet, time::Duration};

use matrixkv_base::backoff::Backoff;

use self::marker::PERSISTENT_READ_ERROR_THRESHOLD;
pub use self::{
    io::{
        AbandonFilesPermit, Action, ClearCorruptionMarkerPermit, DataDirReport, DataDirStatus, FileChangePermit,
        LifecycleEvent, NodeExitAction, QuarantineFilesPermit, RemoveQuarantinedFilesPermit, UnquarantineFilesPermit,
    },
    marker::{CorruptionMarker, FileFault},
    survey::ClusterSurvey,
    unquarantine::{PeerResponse, UnquarantineEvidence},
};
use crate::{
    Rejection,
    env::ReadFault,
    log, planted,
    probe::probe,
    types::{Instant, StoreId},
};

/// The interval at which a node checks the state of its data files, and polls the other nodes, while it decides what to
/// do with those files.
pub const FILE_AND_PEER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum delay before repeating an expensive operation that reads all data of a store, such as a check for
/// corruption.
pub const FULL_SCAN_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The delays in seconds between attempts to open files after an I/O error.
const OPEN_RETRY_DELAYS_SECS: [u64; 4] = [1, 2, 4, 8];
/// The number of times that a node with a failed storage engine checks whether the cluster can do without its files,
/// before it restarts with them instead. The retries give its shards time to elect new leaders.
const REDUNDANCY_CHECKS_BEFORE_RESTART: usize = 4;

// The reasons for keeping quarantined files, as shown to the administrator.
const KEPT_AFTER_QUORUM_LOSS_MESSAGE: &str = "they may have the only copy of writes that `ctl recover` has lost";
const UNKNOWN_CLUSTER_KEEP_REASON: &str = "it cannot tell whether they belong to this cluster";

/// The state of a data directory during one run of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DataDirState {
    /// The node has locked the data directory, but has not read it yet.
    Closed,
    /// The engines are being opened.
    Opening {
        /// The number of attempts to open the engines that have failed with a read error.
        failures: usize,
    },
    /// The engines are open, and the store has not started yet.
    Starting,
    /// The files are healthy, and there is nothing to do.
    Healthy,
    /// A [`CorruptionMarker`] file shows that the node hit a read error before its restart. The node serves requests
    /// while it rereads its data files to see whether the error persists.
    CorruptionSuspected {
        /// The number of times that rereading the data files has failed with an I/O error. At
        /// `PERSISTENT_READ_ERROR_THRESHOLD` the files count as corrupt. A checksum mismatch proves corruption, and
        /// sets this to that threshold immediately.
        failed_checks: usize,
    },
    /// The data files were reread without an error, and the corruption marker file is being removed.
    ClearingCorruptionMarker,
    /// A read has failed since the node started, and the corruption marker file is being written.
    Corrupt(ReadFault),
    /// The node pauses to give a read error time to clear, and then restarts.
    Restarting,
    /// The node wants to abandon its corrupt data files, and is first checking whether the cluster can do without them.
    PreparingToAbandon(ReasonToAbandonDataFiles, RedundancyCheckPhase),
    /// The node has given up its corrupt files, and the next start quarantines them by renaming.
    Abandoned,
    /// Corrupt files have been quarantined, and the node is checking whether the cluster has all their data, so that
    /// they can be deleted.
    AwaitingReReplication(RedundancyCheckPhase),
    /// The quarantined files are being deleted.
    Removing,
    /// The quarantined files are kept until an administrator deletes them.
    KeepingQuarantinedFiles,
}

/// The reason why a node wants to give up its data files and restart empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReasonToAbandonDataFiles {
    /// The files cannot be opened because of I/O errors, so the node is not running.
    Unreadable,
    /// Rereading the data files has confirmed the errors that the corruption marker file recorded before the restart.
    CorruptionConfirmedByReread,
    /// A storage engine has failed since the node started.
    EngineFailed {
        /// How many more times the node checks whether it can safely abandon its data files, before it restarts
        /// instead.
        attempts_left: usize,
    },
}

/// The phases of checking that the other nodes have all of this node's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RedundancyCheckPhase {
    /// The node waits before it checks again whether the other nodes have all of its data.
    WaitingToRetry,
    /// The node polls the health of the cluster. The next phase makes every store read all of its data, so it starts
    /// only if this cheap check passes.
    SurveyingClusterHealth,
    /// The node has asked every store to read all of its data and check it for corruption, and waits for the results.
    VerifyingAllStores,
    /// The node polls the health of the cluster a second time, because the cluster may have changed while the stores
    /// were checking their data for corruption.
    RecheckingClusterHealth,
}

/// The backoff schedule for repeating an expensive check: rereading this node's files, or having all stores verify
/// their data.
#[derive(Clone, Debug)]
struct RetrySchedule {
    /// The earliest time of the next attempt.
    next_attempt_at: Instant,
    backoff: Backoff,
}

impl Default for RetrySchedule {
    fn default() -> RetrySchedule {
        RetrySchedule {
            next_attempt_at: Instant::default(),
            backoff: Backoff::new(FILE_AND_PEER_POLL_INTERVAL, FULL_SCAN_BACKOFF_MAX),
        }
    }
}

impl RetrySchedule {
    fn postpone(&mut self, now: Instant) {
        self.next_attempt_at = now + self.backoff.next_delay();
    }
}

/// The state machine that decides when to trust, abandon and delete the files of a data directory, for one run of its
/// node.
#[derive(Clone, Debug)]
pub struct DataDirLifecycle {
    state: DataDirState,
    /// The read errors that have made this node exit or restart, as stored in the corruption marker file
    /// `store.damaged`.
    corruption_marker: Option<CorruptionMarker>,
    /// The message of the error that revealed the corruption.
    error_message: String,
    /// The reason why the node is keeping its corrupt or quarantined files.
    reason_to_keep_files: Option<String>,
    /// The stores that read all their data in the last [`Action::VerifyAllStores`].
    verified_stores: BTreeSet<StoreId>,
    /// When this node may next reread its own files ([`Action::RecheckDataFiles`]).
    file_recheck_schedule: RetrySchedule,
    /// When this node may next ask all stores to check their data for corruption ([`Action::VerifyAllStores`]).
    verification_retry_schedule: RetrySchedule,
}

impl Default for DataDirLifecycle {
    fn default() -> DataDirLifecycle {
        DataDirLifecycle {
            state: DataDirState::Closed,
            corruption_marker: None,
            error_message: String::new(),
            reason_to_keep_files: None,
            verified_stores: BTreeSet::new(),
            file_recheck_schedule: RetrySchedule::default(),
            verification_retry_schedule: RetrySchedule::default(),
        }
    }
}

impl DataDirLifecycle {
    /// Takes the result of the previous action, and returns the next action. The first event must be
    /// [`LifecycleEvent::ActionCompleted`]. [`LifecycleEvent::ReadFailed`] may occur once, instead of the result of an
    /// action that [changes no files](Action::changes_files).
    pub fn step(&mut self, now: Instant, event: LifecycleEvent, status: &DataDirStatus) -> Action {
        match (self.state, event) {
            (DataDirState::Closed, LifecycleEvent::ActionCompleted) => {
                self.state = DataDirState::Opening { failures: 0 };
                if status.is_abandoned {
                    Action::QuarantineFiles(FileChangePermit(QuarantineFilesPermit))
                } else {
                    Action::OpenEngines
                }
            }
            (DataDirState::Opening { .. }, LifecycleEvent::ActionCompleted) => Action::OpenEngines,
            (DataDirState::Opening { failures }, LifecycleEvent::OpenFailed { fault, message }) => {
                self.on_open_failed(failures, fault, message, status)
            }
            (DataDirState::Opening { .. }, LifecycleEvent::EnginesOpened(marker)) => {
                self.error_message = marker.as_ref().map(|marker| marker.last_error().into()).unwrap_or_default();
                (self.state, self.corruption_marker) = (DataDirState::Starting, marker);
                Action::AwaitStore
            }
            (DataDirState::Starting, LifecycleEvent::ActionCompleted) => self.on_store_started(status),
            (_, LifecycleEvent::ReadFailed { fault, message, line }) => {
                self.on_read_failed(fault, message, line, status)
            }
            (DataDirState::Corrupt(fault), LifecycleEvent::ActionCompleted) => self.on_corruption_marker_saved(fault),
            (DataDirState::Restarting, LifecycleEvent::ActionCompleted) => self.restart_action(),
            (DataDirState::CorruptionSuspected { failed_checks }, LifecycleEvent::ActionCompleted) => {
                self.recheck_suspect_files_if_due(now, failed_checks, status)
            }
            (DataDirState::CorruptionSuspected { failed_checks }, LifecycleEvent::DataFilesRechecked(fault)) => {
                self.on_files_rechecked(now, failed_checks, fault, status)
            }
            (DataDirState::ClearingCorruptionMarker, LifecycleEvent::ActionCompleted) => {
                self.on_corruption_marker_cleared(status)
            }
            (DataDirState::PreparingToAbandon(cause, phase), event) => {
                self.step_redundancy_check(now, cause, phase, event)
            }
            (DataDirState::Abandoned, LifecycleEvent::ActionCompleted) => {
                Action::Exit(NodeExitAction::RestartToQuarantineFiles(self.error_message.clone()))
            }
            (DataDirState::AwaitingReReplication(phase), event) => {
                self.step_awaiting_re_replication(now, phase, event, status)
            }
            (DataDirState::Removing, LifecycleEvent::ActionCompleted) => {
                self.keep_quarantined_files(UNKNOWN_CLUSTER_KEEP_REASON, status)
            }
            (DataDirState::KeepingQuarantinedFiles, LifecycleEvent::ActionCompleted)
                if status.has_quarantined_files =>
            {
                Action::WaitPollInterval
            }
            (DataDirState::KeepingQuarantinedFiles, LifecycleEvent::ActionCompleted) => self.mark_files_healthy(status),
            (state, event) => unreachable!("unexpected event {event:?} in state {state:?}"),
        }
    }

    /// Returns the current state.
    pub fn state(&self) -> DataDirState {
        self.state
    }

    /// Returns the contents of the corruption marker file, which lists the read errors from before and since the last
    /// restart.
    pub fn corruption_marker(&self) -> Option<&CorruptionMarker> {
        self.corruption_marker.as_ref()
    }

    /// Returns the status that other nodes need to know about this data directory. After each step of this state
    /// machine, the caller must publish the status before it starts the action that the step returned.
    pub fn report(&self) -> DataDirReport {
        DataDirReport {
            corrupt_file: self.corruption_marker.is_some().then(|| self.error_message.clone()),
            reason_to_keep_files: self.reason_to_keep_files.clone(),
            is_leaving: matches!(
                self.state,
                DataDirState::PreparingToAbandon(_, RedundancyCheckPhase::RecheckingClusterHealth)
                    | DataDirState::Abandoned
            ),
        }
    }

    /// Authorizes an administrator's request to put the most recently quarantined files back into use.
    /// `file_set_number` is the N in their names, `damaged-N.*`. Fails with the reason if the cluster may have moved on
    /// without those files.
    pub fn authorize_unquarantine(
        &self,
        file_set_number: u32,
        evidence: &UnquarantineEvidence,
    ) -> Result<FileChangePermit<UnquarantineFilesPermit>, Rejection> {
        assert_eq!(
            self.state,
            DataDirState::Opening { failures: 0 },
            "quarantined files can be restored only before the engines are opened"
        );
        let rejection = evidence.reason_store_cannot_rejoin().or_else(|| evidence.reason_files_may_be_stale());
        planted!(ReuseQuarantinedFilesUnchecked, let rejection = None);
        rejection.map(Rejection).map_or(Ok(FileChangePermit(UnquarantineFilesPermit { file_set_number })), Err)
    }

    fn on_open_failed(&mut self, failures: usize, fault: ReadFault, message: String, status: &DataDirStatus) -> Action {
        planted!(TreatReadErrorAsCorruption, let fault = ReadFault::WrongBytes);
        // Retry first: shared storage can return a transient error to all nodes at once, so a read error counts only if
        // it persists.
        if fault == ReadFault::Unreadable
            && let Some(pause) = OPEN_RETRY_DELAYS_SECS.get(failures).copied().map(Duration::from_secs)
        {
            log::warn!(error = message, ?pause, "failed to read the data directory; this node tries again");
            self.state = DataDirState::Opening { failures: failures + 1 };
            return Action::Sleep(pause);
        }
        if !status.has_peers_file {
            return Action::Exit(NodeExitAction::DiskError(message));
        }
        self.error_message = message;
        match fault {
            ReadFault::Unreadable => self.try_to_abandon_files(ReasonToAbandonDataFiles::Unreadable),
            // Files with corrupt contents can never be opened, so this node's replicas can never vote again. Abandoning
            // the files therefore cannot make any shard lose its quorum.
            ReadFault::WrongBytes => self.abandon_files(),
        }
    }

    /// Chooses the first state after the store has started, when the node is able to query its peers.
    fn on_store_started(&mut self, status: &DataDirStatus) -> Action {
        if self.corruption_marker.is_none() {
            return self.mark_files_healthy(status);
        }
        self.state = DataDirState::CorruptionSuspected { failed_checks: 0 };
        Action::WaitPollInterval
    }

    /// Marks the current data files as healthy. If quarantined files exist as well, starts waiting until they can be
    /// deleted.
    fn mark_files_healthy(&mut self, status: &DataDirStatus) -> Action {
        assert!(self.corruption_marker.is_none(), "cannot trust a data directory that has a corruption marker");
        (self.reason_to_keep_files, self.verification_retry_schedule) = (None, RetrySchedule::default());
        if status.has_quarantined_files {
            self.state = DataDirState::AwaitingReReplication(RedundancyCheckPhase::WaitingToRetry);
            return Action::WaitPollInterval;
        }
        self.state = DataDirState::Healthy;
        Action::Idle
    }

    fn on_read_failed(&mut self, fault: ReadFault, message: String, line: FileFault, status: &DataDirStatus) -> Action {
        let has_failed = matches!(
            self.state,
            DataDirState::Corrupt(_)
                | DataDirState::Restarting
                | DataDirState::PreparingToAbandon(
                    ReasonToAbandonDataFiles::EngineFailed { .. } | ReasonToAbandonDataFiles::Unreadable,
                    _
                )
        );
        assert!(
            !has_failed && self.state != DataDirState::Abandoned,
            "only the first read error since startup may be reported"
        );
        // The peers file exists only if the cluster can survive the loss of this node. Without it, abandoning the files
        // could lose data, so the administrator must decide.
        if !status.has_peers_file {
            return Action::Exit(NodeExitAction::DiskError(message));
        }
        // Record the error in the corruption marker file before doing anything else. After a restart, the node reads
        // from that file which shard hit the corrupt page, and stops applying that shard's log entries.
        let marker = self.corruption_marker.take().unwrap_or_default().with_fault_added(line);
        (self.state, self.corruption_marker, self.error_message, self.reason_to_keep_files) =
            (DataDirState::Corrupt(fault), Some(marker.clone()), message, None);
        Action::SaveMarker(marker)
    }

    /// Decides whether to restart or to abandon the files, once the corruption marker file with the new error is
    /// durable.
    fn on_corruption_marker_saved(&mut self, fault: ReadFault) -> Action {
        let runs = self.corruption_marker.as_ref().expect("the corruption marker was just saved").read_error_count();
        planted!(TreatReadErrorAsCorruption, let fault = ReadFault::WrongBytes);
        if fault == ReadFault::Unreadable && runs < PERSISTENT_READ_ERROR_THRESHOLD {
            log::error!(error = self.error_message, "failed to read a data file; this node starts again to reread it");
            self.state = DataDirState::Restarting;
            // Give the read error time to clear before the restart. The delay grows each time that the node restarts
            // because of a read error.
            return Action::Sleep(FILE_AND_PEER_POLL_INTERVAL * (runs as u32 - 1));
        }
        log::error!(
            error = self.error_message,
            "a data file is corrupt; this node will replace its files as soon as the cluster can do without it"
        );
        self.try_to_abandon_files(ReasonToAbandonDataFiles::EngineFailed {
            attempts_left: REDUNDANCY_CHECKS_BEFORE_RESTART,
        })
    }

    fn restart_action(&self) -> Action {
        Action::Exit(NodeExitAction::Restart(self.error_message.clone()))
    }

    fn recheck_suspect_files_if_due(&mut self, now: Instant, failed_checks: usize, status: &DataDirStatus) -> Action {
        // If an engine has failed, just wait: its error is about to arrive as `LifecycleEvent::ReadFailed`.
        if status.has_failed_engine {
            return Action::WaitPollInterval;
        }
        if now < self.file_recheck_schedule.next_attempt_at {
            return self.abandon_files_if_corrupt(now, failed_checks, status);
        }
        let marker = self.corruption_marker.as_ref().expect("a suspect data directory has a corruption marker");
        // If the engine has found a zeroed block, skip the recheck and treat the corruption as confirmed. The recheck
        // reads the raw files, where a zeroed block looks like one that was never written, so it would miss this
        // corruption.
        if marker.has_zeroed_block() {
            return self.on_files_rechecked(now, failed_checks, Some(ReadFault::WrongBytes), status);
        }
        // Reread the data files. A node that exits during a flush leaves harmless free blocks without valid checksums.
        // So a checksum mismatch counts as corruption only if the corruption marker file shows that a running engine,
        // which reads no free blocks, has hit one too.
        Action::RecheckDataFiles { counts_wrong_bytes: marker.proves_corruption() }
    }

    fn on_files_rechecked(
        &mut self,
        now: Instant,
        failed_checks: usize,
        fault: Option<ReadFault>,
        status: &DataDirStatus,
    ) -> Action {
        planted!(KeepCorruptionMarker, let fault = Some(ReadFault::WrongBytes));
        let failed_checks = match fault {
            // Rereading the data files found no error, but a storage engine has failed in the meantime. Do not clear
            // the corruption marker file, because the engine's error is about to be added to it.
            None if status.has_failed_engine => return Action::WaitPollInterval,
            None => {
                log::warn!(
                    previous_error = self.error_message,
                    "reread all data files without errors; clearing the corruption marker"
                );
                self.state = DataDirState::ClearingCorruptionMarker;
                return Action::ClearCorruptionMarker(FileChangePermit(ClearCorruptionMarkerPermit));
            }
            Some(ReadFault::Unreadable) => PERSISTENT_READ_ERROR_THRESHOLD.min(failed_checks + 1),
            Some(ReadFault::WrongBytes) => PERSISTENT_READ_ERROR_THRESHOLD,
        };
        self.file_recheck_schedule.postpone(now);
        self.state = DataDirState::CorruptionSuspected { failed_checks };
        self.abandon_files_if_corrupt(now, failed_checks, status)
    }

    fn on_corruption_marker_cleared(&mut self, status: &DataDirStatus) -> Action {
        if self.corruption_marker.take().is_some_and(|marker| marker.must_stop_applying_entries()) {
            let reason =
                "the data files are healthy again, and witness replicas need a restart to resume applying entries";
            return Action::Exit(NodeExitAction::Restart(reason.into()));
        }
        self.mark_files_healthy(status)
    }

    fn abandon_files_if_corrupt(&mut self, now: Instant, failed_checks: usize, status: &DataDirStatus) -> Action {
        if failed_checks < PERSISTENT_READ_ERROR_THRESHOLD
            || now < self.verification_retry_schedule.next_attempt_at
            || !status.has_peers_file
        {
            return Action::WaitPollInterval;
        }
        self.try_to_abandon_files(ReasonToAbandonDataFiles::CorruptionConfirmedByReread)
    }

    fn try_to_abandon_files(&mut self, cause: ReasonToAbandonDataFiles) -> Action {
        planted!(QuarantineWithoutSafetyCheck, return self.abandon_files());
        self.state = DataDirState::PreparingToAbandon(cause, RedundancyCheckPhase::SurveyingClusterHealth);
        Action::SurveyClusterHealth
    }

    fn step_redundancy_check(
        &mut self,
        now: Instant,
        cause: ReasonToAbandonDataFiles,
        phase: RedundancyCheckPhase,
        event: LifecycleEvent,
    ) -> Action {
        let reason = match (phase, event) {
            (RedundancyCheckPhase::WaitingToRetry, LifecycleEvent::ActionCompleted)
                if cause == (ReasonToAbandonDataFiles::EngineFailed { attempts_left: 0 }) =>
            {
                probe!(QuarantineRecovery, "a node starts again with its damaged files, since the cluster needs it");
                return self.restart_action();
            }
            (RedundancyCheckPhase::WaitingToRetry, LifecycleEvent::ActionCompleted) => {
                return self.try_to_abandon_files(cause);
            }
            (RedundancyCheckPhase::SurveyingClusterHealth, LifecycleEvent::ClusterHealthSurveyed(survey)) => {
                match survey.can_spare_node() {
                    // Before this node abandons its corrupt files, have the other stores verify all their data. Their
                    // replicas may have corruption too, which no read has detected yet.
                    Ok(()) => {
                        log::info!("waiting for the other stores to verify their data");
                        self.state = DataDirState::PreparingToAbandon(cause, RedundancyCheckPhase::VerifyingAllStores);
                        return Action::VerifyAllStores;
                    }
                    Err(reason) => reason,
                }
            }
            // Poll the cluster's health once more, so that two nodes do not abandon their corrupt files at the same
            // time. From the `RecheckingClusterHealth` phase on, a node's disk report says that it is about to abandon
            // them. If two nodes reach this phase together, the one that polls later sees the other's report and backs
            // off. A node whose files do not open sends no such report, but the other nodes count it as down.
            (RedundancyCheckPhase::VerifyingAllStores, LifecycleEvent::StoresVerified(Ok(stores))) => {
                (self.state, self.verified_stores) =
                    (DataDirState::PreparingToAbandon(cause, RedundancyCheckPhase::RecheckingClusterHealth), stores);
                return Action::SurveyClusterHealth;
            }
            (RedundancyCheckPhase::VerifyingAllStores, LifecycleEvent::StoresVerified(Err(reason))) => reason,
            (RedundancyCheckPhase::RecheckingClusterHealth, LifecycleEvent::ClusterHealthSurveyed(survey)) => {
                match survey.can_spare_node().and_then(|()| survey.ensure_all_verified(&self.verified_stores)) {
                    Ok(()) => return self.abandon_files(),
                    Err(reason) => reason,
                }
            }
            (phase, event) => unreachable!("unexpected event {event:?} in phase {phase:?}"),
        };
        self.postpone_abandoning_files(now, cause, phase, reason.0)
    }

    /// Keeps the data files for now, after an attempt to abandon them has stopped in `phase`. `cause` is why the
    /// attempt was made, and `reason` is why it stopped.
    fn postpone_abandoning_files(
        &mut self,
        now: Instant,
        cause: ReasonToAbandonDataFiles,
        phase: RedundancyCheckPhase,
        reason: String,
    ) -> Action {
        match cause {
            ReasonToAbandonDataFiles::Unreadable => {
                log::error!(reason, "this node keeps the files that it cannot read, since the cluster may need them");
                return self.restart_action();
            }
            ReasonToAbandonDataFiles::CorruptionConfirmedByReread => {
                log::debug!(reason, "keeping the corrupt data files for now");
                if phase != RedundancyCheckPhase::SurveyingClusterHealth {
                    self.verification_retry_schedule.postpone(now);
                }
                // The node keeps its corrupt files for now. Return to the state in which it periodically rereads them,
                // because the read error may still go away.
                self.state = DataDirState::CorruptionSuspected { failed_checks: PERSISTENT_READ_ERROR_THRESHOLD };
            }
            ReasonToAbandonDataFiles::EngineFailed { attempts_left } => {
                log::warn!(reason, "keeping the corrupt data files for now");
                self.state = DataDirState::PreparingToAbandon(
                    ReasonToAbandonDataFiles::EngineFailed { attempts_left: attempts_left - 1 },
                    RedundancyCheckPhase::WaitingToRetry,
                );
            }
        }
        self.reason_to_keep_files = Some(reason);
        Action::WaitPollInterval
    }

    fn abandon_files(&mut self) -> Action {
        (self.state, self.reason_to_keep_files) = (DataDirState::Abandoned, None);
        Action::AbandonFiles(FileChangePermit(AbandonFilesPermit { error_message: self.error_message.clone() }))
    }

    fn step_awaiting_re_replication(
        &mut self,
        now: Instant,
        phase: RedundancyCheckPhase,
        event: LifecycleEvent,
        status: &DataDirStatus,
    ) -> Action {
        let (phase, action) = match (phase, event) {
            // An administrator has deleted the quarantined files.
            (RedundancyCheckPhase::WaitingToRetry, LifecycleEvent::ActionCompleted)
                if !status.has_quarantined_files =>
            {
                return self.mark_files_healthy(status);
            }
            (RedundancyCheckPhase::WaitingToRetry, LifecycleEvent::ActionCompleted)
                if status.has_failed_engine || now < self.verification_retry_schedule.next_attempt_at =>
            {
                (RedundancyCheckPhase::WaitingToRetry, Action::WaitPollInterval)
            }
            (RedundancyCheckPhase::WaitingToRetry, LifecycleEvent::ActionCompleted) => {
                (RedundancyCheckPhase::SurveyingClusterHealth, Action::SurveyClusterHealth)
            }
            (RedundancyCheckPhase::SurveyingClusterHealth, LifecycleEvent::ClusterHealthSurveyed(survey))
                if survey.are_quarantined_files_unneeded(status.is_short_of_space) =>
            {
                (RedundancyCheckPhase::VerifyingAllStores, Action::VerifyAllStores)
            }
            (RedundancyCheckPhase::SurveyingClusterHealth, LifecycleEvent::ClusterHealthSurveyed(_)) => {
                (RedundancyCheckPhase::WaitingToRetry, Action::WaitPollInterval)
            }
            (RedundancyCheckPhase::VerifyingAllStores, LifecycleEvent::StoresVerified(Ok(stores))) => {
                self.verified_stores = stores;
                (RedundancyCheckPhase::RecheckingClusterHealth, Action::SurveyClusterHealth)
            }
            (RedundancyCheckPhase::VerifyingAllStores, LifecycleEvent::StoresVerified(Err(_))) => {
                probe!(QuarantineRecovery, "a verification fails before files that were set aside are removed");
                self.verification_retry_schedule.postpone(now);
                (RedundancyCheckPhase::WaitingToRetry, Action::WaitPollInterval)
            }
            (RedundancyCheckPhase::RecheckingClusterHealth, LifecycleEvent::ClusterHealthSurveyed(survey)) => {
                if survey.are_quarantined_files_unneeded(status.is_short_of_space)
                    && survey.ensure_all_verified(&self.verified_stores).is_ok()
                {
                    return self.remove_quarantined_files(&survey, status);
                }
                self.verification_retry_schedule.postpone(now);
                (RedundancyCheckPhase::WaitingToRetry, Action::WaitPollInterval)
            }
            (phase, event) => unreachable!("unexpected event {event:?} in phase {phase:?}"),
        };
        self.state = DataDirState::AwaitingReReplication(phase);
        action
    }

    /// Deletes the quarantined files, unless the cluster has ever been recovered from a quorum loss, since they may
    /// then hold the only copy of lost writes. `survey` is a health poll taken after [`Action::VerifyAllStores`], so it
    /// also reveals a recovery that happened during that verification.
    fn remove_quarantined_files(&mut self, survey: &ClusterSurvey, status: &DataDirStatus) -> Action {
        planted!(RemoveFilesAfterRecovery, let survey = &ClusterSurvey { was_recovered: false, ..survey.clone() });
        if survey.was_recovered {
            return self.keep_quarantined_files(KEPT_AFTER_QUORUM_LOSS_MESSAGE, status);
        }
        self.state = DataDirState::Removing;
        Action::RemoveQuarantinedFiles(FileChangePermit(RemoveQuarantinedFilesPermit { cluster: survey.cluster }))
    }

    /// Keeps any remaining quarantined files until an administrator deletes them, and reports `reason`.
    fn keep_quarantined_files(&mut self, reason: &str, status: &DataDirStatus) -> Action {
        if !status.has_quarantined_files {
            return self.mark_files_healthy(status);
        }
        log::warn!(reason, "keeping the quarantined files until an administrator removes them");
        (self.state, self.reason_to_keep_files) = (DataDirState::KeepingQuarantinedFiles, Some(reason.into()));
        Action::WaitPollInterval
    }
}
