//! The inputs and outputs of a [`DataDirLifecycle`](super::DataDirLifecycle): events and actions.

use std::{collections::BTreeSet, ops::Deref, time::Duration};

use super::{
    marker::{CorruptionMarker, FileFault},
    survey::ClusterSurvey,
};
use crate::{
    Rejection,
    env::ReadFault,
    types::{ClusterId, StoreId},
};

/// A single-use permission to rename or delete files. Only a [`DataDirLifecycle`](super::DataDirLifecycle) can create
/// one.
#[derive(Debug)]
pub struct FileChangePermit<T>(pub(super) T);

impl<T> Deref for FileChangePermit<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The permission to abandon the data files by writing `store.given-up`, which makes the next start quarantine them.
#[derive(Debug)]
pub struct AbandonFilesPermit {
    /// The message of the error that revealed the corruption.
    pub error_message: String,
}

/// The permission to quarantine the files of both engines by renaming them to `damaged-N.*`.
#[derive(Debug)]
pub struct QuarantineFilesPermit;

/// The permission to delete the file `store.damaged`, which records that the node has found its data files corrupt.
#[derive(Debug)]
pub struct ClearCorruptionMarkerPermit;

/// The permission to delete quarantined files.
#[derive(Debug)]
pub struct RemoveQuarantinedFilesPermit {
    /// The id of the cluster that was found to have copies of all data in the quarantined files. Only quarantined files
    /// that belong to this cluster may be deleted.
    pub cluster: ClusterId,
}

/// The permission to restore quarantined files in place of the current ones, which are renamed to `displaced-N.*`.
#[derive(Debug)]
pub struct UnquarantineFilesPermit {
    /// The `N` in `damaged-N.*`, which identifies the set of quarantined files.
    pub file_set_number: u32,
}

/// The next action that the node must perform on its data directory. An action completes with
/// [`LifecycleEvent::ActionCompleted`] unless it specifies another event.
#[derive(Debug)]
pub enum Action {
    /// Open the engines. Completes with [`LifecycleEvent::EnginesOpened`] or [`LifecycleEvent::OpenFailed`].
    OpenEngines,
    /// Wait until this node's store has been opened and is running.
    AwaitStore,
    /// Do nothing until a read fails, which is reported as [`LifecycleEvent::ReadFailed`].
    Idle,
    /// Wait for about [`FILE_AND_PEER_POLL_INTERVAL`](super::FILE_AND_PEER_POLL_INTERVAL). The delay is jittered, so
    /// that two nodes do not act in lockstep.
    WaitPollInterval,
    /// Wait for the given duration.
    Sleep(Duration),
    /// Reread the data files, bypassing the engines. Completes with [`LifecycleEvent::DataFilesRechecked`].
    RecheckDataFiles {
        /// Whether a checksum mismatch fails the check. If false, only I/O errors do.
        counts_wrong_bytes: bool,
    },
    /// Poll all nodes for their health. Completes with [`LifecycleEvent::ClusterHealthSurveyed`].
    SurveyClusterHealth,
    /// Have the stores verify their data, by reading all of it and checking it for corruption. Completes with
    /// [`LifecycleEvent::StoresVerified`].
    VerifyAllStores,
    /// Write the corruption marker to `store.damaged`.
    SaveMarker(CorruptionMarker),
    /// Delete the corruption marker file `store.damaged`.
    ClearCorruptionMarker(FileChangePermit<ClearCorruptionMarkerPermit>),
    /// Give up the corrupt data files, so that the next start quarantines them and joins as a new store.
    AbandonFiles(FileChangePermit<AbandonFilesPermit>),
    /// Quarantine the data files by renaming them.
    QuarantineFiles(FileChangePermit<QuarantineFilesPermit>),
    /// Delete the quarantined files.
    RemoveQuarantinedFiles(FileChangePermit<RemoveQuarantinedFilesPermit>),
    /// Stop the node, which then exits or restarts as the [`NodeExitAction`] specifies.
    Exit(NodeExitAction),
}

impl Action {
    /// Returns whether the action modifies files. Such an action must not be interrupted, because the state machine
    /// could not tell what the data directory contains afterwards.
    pub fn changes_files(&self) -> bool {
        matches!(
            self,
            Action::SaveMarker(_)
                | Action::ClearCorruptionMarker(_)
                | Action::AbandonFiles(_)
                | Action::QuarantineFiles(_)
                | Action::RemoveQuarantinedFiles(_)
        )
    }
}

/// Whether a node that stops because of its files exits or restarts. Each variant carries the error message to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeExitAction {
    /// The node exits with a disk error from which it cannot recover by itself.
    DiskError(String),
    /// The node restarts with the same files.
    Restart(String),
    /// The node restarts and quarantines its files.
    RestartToQuarantineFiles(String),
}

/// The result of an [`Action`], or a read failure in the running node.
#[derive(Clone, Debug)]
pub enum LifecycleEvent {
    /// An action that has no result has completed.
    ActionCompleted,
    /// The engines are open. Carries the contents of the corruption marker file, if the node hit read errors before its
    /// restart.
    EnginesOpened(Option<CorruptionMarker>),
    /// The engines failed to open, because a file is unreadable or corrupt.
    OpenFailed {
        /// The kind of failure, which determines whether it proves corruption.
        fault: ReadFault,
        /// The error message.
        message: String,
    },
    /// The running node hit an unreadable or corrupt file, and its engine accepts no more work.
    ReadFailed {
        /// The kind of failure, which determines whether it proves corruption.
        fault: ReadFault,
        /// The error message.
        message: String,
        /// The details of the error, to be stored as one line of the [`CorruptionMarker`] file.
        line: FileFault,
    },
    /// [`Action::RecheckDataFiles`] has reread the data files. Carries the fault that it found, or `None` if the files
    /// are healthy.
    DataFilesRechecked(Option<ReadFault>),
    /// The health poll of all nodes ([`Action::SurveyClusterHealth`]) has finished with this result.
    ClusterHealthSurveyed(ClusterSurvey),
    /// [`Action::VerifyAllStores`] has finished. Carries the stores that read all their data and have no corruption
    /// left, or the reason why a store failed.
    StoresVerified(Result<BTreeSet<StoreId>, Rejection>),
}

/// The node's local view of its data directory at the time of an event.
#[derive(Clone, Copy, Debug, Default)]
pub struct DataDirStatus {
    /// Whether `store.given-up` exists, which means that the data files are abandoned, and are to be quarantined at
    /// startup.
    pub is_abandoned: bool,
    /// Whether the file `store.peers` exists. It lists the other nodes, and its presence means that the cluster is set
    /// up to survive the loss of this node.
    pub has_peers_file: bool,
    /// Whether quarantined files (`damaged-N.*`) exist.
    pub has_quarantined_files: bool,
    /// Whether a storage engine has hit an error since the node started.
    pub has_failed_engine: bool,
    /// Whether the disk has little free space beyond its reserve.
    pub is_short_of_space: bool,
}

/// The part of the node's [`DiskReport`](crate::wire::DiskReport) that describes the lifecycle of its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataDirReport {
    /// The message of the error that revealed a corrupt file, if there is one.
    pub corrupt_file: Option<String>,
    /// The reason why the node is keeping its corrupt or quarantined files.
    pub reason_to_keep_files: Option<String>,
    /// Whether the node is about to abandon its data files, and rejoin as a new, empty store.
    pub is_leaving: bool,
}
