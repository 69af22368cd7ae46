//! What a [`FolderLife`](super::FolderLife) hears, and what it orders.

use std::{collections::BTreeSet, ops::Deref, time::Duration};

use super::{
    mark::{FileFault, Mark},
    survey::Survey,
};
use crate::{
    env::ReadFault,
    types::{ClusterId, StoreId},
};

/// The permission to rename or remove files. Only a [`FolderLife`](super::FolderLife) can make one, and it is used once.
#[derive(Debug)]
pub struct Proof<T>(pub(super) T);

impl<T> Deref for Proof<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// To write `store.given-up`.
#[derive(Debug)]
pub struct GiveUp {
    /// The error that has shown the damage.
    pub why: String,
}

/// To rename the files of both engines to `damaged-N.*`.
#[derive(Debug)]
pub struct SetAside;

/// To remove `store.damaged`.
#[derive(Debug)]
pub struct Unmark;

/// To remove files that were set aside.
#[derive(Debug)]
pub struct Remove {
    /// The cluster that has all their data. Files that do not name it must stay.
    pub cluster: ClusterId,
}

/// To put files that were set aside in the place of the present ones, which are renamed to `displaced-N.*`.
#[derive(Debug)]
pub struct TakeBack {
    /// The `N` of `damaged-N.*`.
    pub number: u32,
}

/// The next thing to do. Each ends with [`Event::Done`], unless it names another event.
#[derive(Debug)]
pub enum Action {
    /// Open the engines. Ends with [`Event::Opened`] or [`Event::NotOpened`].
    Open,
    /// Wait until the store runs.
    AwaitStore,
    /// Wait for [`Event::Failed`].
    Idle,
    /// Wait for about [`LOOK_EVERY`](super::LOOK_EVERY), with jitter, so that two nodes do not keep step.
    Look,
    /// Wait for this time.
    Sleep(Duration),
    /// Read the data files again, past the engines. Ends with [`Event::Rechecked`].
    Recheck {
        /// If false, only read errors count.
        counts_wrong_bytes: bool,
    },
    /// Ask all nodes for their state. Ends with [`Event::Surveyed`].
    Survey,
    /// Let all stores read all their data. Ends with [`Event::Verified`].
    Verify,
    /// Write `store.damaged`.
    SaveMark(Mark),
    /// See [`Unmark`].
    Unmark(Proof<Unmark>),
    /// See [`GiveUp`].
    GiveUp(Proof<GiveUp>),
    /// See [`SetAside`].
    SetAside(Proof<SetAside>),
    /// See [`Remove`].
    Remove(Proof<Remove>),
    /// End this run of the node.
    Exit(Exit),
}

impl Action {
    /// Such an action is not interrupted, since the machine could not tell what the folder has afterwards.
    pub fn changes_files(&self) -> bool {
        matches!(
            self,
            Action::SaveMark(_) | Action::Unmark(_) | Action::GiveUp(_) | Action::SetAside(_) | Action::Remove(_)
        )
    }
}

/// How a run ends, each with the error for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node cannot help itself.
    Disk(String),
    /// The node starts again with the same files.
    Restart(String),
    /// The node starts again, and sets its files aside.
    GivenUp(String),
}

/// The result of an [`Action`], or a failure of the node.
#[derive(Clone, Debug)]
pub enum Event {
    /// An action without a result has ended.
    Done,
    /// The engines are open. With the mark of earlier runs, if there is one.
    Opened(Option<Mark>),
    /// A file cannot be read as it was written.
    NotOpened {
        /// Whether that proves damage.
        fault: ReadFault,
        /// The error.
        why: String,
    },
    /// The running node has met such a file, and its engine takes no more work.
    Failed {
        /// Whether that proves damage.
        fault: ReadFault,
        /// The error.
        why: String,
        /// The same, as a line of the mark.
        line: FileFault,
    },
    /// The fault that the files still have.
    Rechecked(Option<ReadFault>),
    /// The state of the cluster.
    Surveyed(Survey),
    /// The stores that have read all their data and have no damage left, or the reason why one has not.
    Verified(Result<BTreeSet<StoreId>, String>),
}

/// What the node sees without asking another one, at the time of an event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Local {
    /// The folder has `store.given-up`.
    pub is_given_up: bool,
    /// It has `store.peers`: the cluster is built to survive the loss of this node.
    pub has_peers: bool,
    /// It has `damaged-N.*`.
    pub has_files_aside: bool,
    /// An engine has met an error in this run.
    pub has_failed_engine: bool,
    /// The disk has little more than its reserve.
    pub is_short_of_space: bool,
}

/// The machine's part of the node's [`DiskReport`](crate::wire::DiskReport).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The error that shows that a file is damaged.
    pub damaged_file: Option<String>,
    /// Why the node keeps its damaged files, or those that lie aside.
    pub obstacle: Option<String>,
    /// Whether the node is about to give its files up.
    pub is_leaving: bool,
}
