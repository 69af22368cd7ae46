//! A released address book has the refusal of its own folder among the versions of other folders, under a token that no
//! folder has.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{FolderVersion, Incarnation, NodeToken};

const REFUSAL: NodeToken = NodeToken::NONE;

type Form = BTreeMap<NodeToken, FolderVersion>;

/// The part of admission that outlasts a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Form", into = "Form")]
pub struct SavedVersions {
    /// The last version in which each other folder has taken part.
    pub folders: BTreeMap<NodeToken, FolderVersion>,
    /// The reason why this node's folder must not take part, if there is one.
    pub refusal: Option<SavedRefusal>,
}

/// The reason why a folder must not take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedRefusal {
    /// It lacks batches of this incarnation.
    OldCopy(Incarnation),
    /// Its store was removed or given up, which this incarnation was told. Release 0.1.5 does not save which.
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
