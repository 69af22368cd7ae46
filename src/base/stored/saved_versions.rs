//! The released encoding of the fencing state in the address book. If the node's own data directory was fenced, the
//! reason is stored among the versions of the other directories, under a reserved token.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{FolderVersion, Incarnation, NodeToken};

const REFUSAL: NodeToken = NodeToken::NONE;

type Form = BTreeMap<NodeToken, FolderVersion>;

/// The fencing state that a node persists across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Form", into = "Form")]
pub struct SavedVersions {
    /// The latest version at which each other data directory took part in the cluster.
    pub folders: BTreeMap<NodeToken, FolderVersion>,
    /// The reason why this node's own data directory is fenced, if it is.
    pub refusal: Option<SavedRefusal>,
}

/// The persisted reason why a data directory is fenced, and must not take part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedRefusal {
    /// The directory is a stale copy, which lacks batches written by this incarnation.
    OldCopy(Incarnation),
    /// The directory's store was removed or abandoned. Holds the incarnation that was notified, which is `None` if
    /// release 0.1.5 wrote the row.
    GivenUp(Option<Incarnation>),
}

impl From<Form> for SavedVersions {
    fn from(mut folders: Form) -> SavedVersions {
        let refusal = folders.remove(&REFUSAL).map(|version| match version {
            FolderVersion { incarnation: Incarnation::NONE, batch: 0 } => SavedRefusal::GivenUp(None),
            FolderVersion { incarnation: Incarnation::NONE, batch } => SavedRefusal::GivenUp(Some(Incarnation(batch))),
            FolderVersion { incarnation, .. } => SavedRefusal::OldCopy(incarnation),
        });
        SavedVersions { folders, refusal }
    }
}

impl From<SavedVersions> for Form {
    fn from(SavedVersions { mut folders, refusal }: SavedVersions) -> Form {
        let (incarnation, batch) = match refusal {
            None => return folders,
            Some(SavedRefusal::OldCopy(incarnation)) => (incarnation, 0),
            Some(SavedRefusal::GivenUp(told)) => (Incarnation::NONE, told.map_or(0, |told| told.0)),
        };
        folders.insert(REFUSAL, FolderVersion { incarnation, batch });
        folders
    }
}
