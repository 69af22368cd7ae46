//! The part of admission that outlasts a run: the last versions of other folders, and the refusal of this one.

use std::collections::BTreeMap;

use super::Caller;
use crate::{
    planted,
    stored::saved_versions::{SavedRefusal, SavedVersions},
    types::{FolderVersion, Incarnation, NodeToken},
};

/// Folders that are remembered. Further ones are not admitted, since forgetting a folder would let its old copies in.
const FOLDERS_MAX: usize = 65_536;

/// The reason why this node's folder must not take part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It lacks batches of this incarnation.
    OldCopy(Incarnation),
    /// Its store was removed or given up, which this incarnation was told.
    GivenUp(Incarnation),
}

impl Refusal {
    /// The refusal that an earlier run has saved. `last_run` is the folder's last incarnation.
    pub fn saved_in(versions: &SavedVersions, last_run: Incarnation) -> Option<Refusal> {
        Some(match versions.refusal? {
            SavedRefusal::OldCopy(incarnation) => Refusal::OldCopy(incarnation),
            // A refused folder begins no further incarnation, so its last one was told.
            SavedRefusal::GivenUp(told) => Refusal::GivenUp(told.unwrap_or(last_run)),
        })
    }

    /// The lowest value of `disown-incarnation` that overrules it.
    pub fn overruled_from(self) -> u64 {
        let (Refusal::OldCopy(incarnation) | Refusal::GivenUp(incarnation)) = self;
        incarnation.number().into()
    }

    fn to_save(self) -> SavedRefusal {
        match self {
            Refusal::OldCopy(incarnation) => SavedRefusal::OldCopy(incarnation),
            Refusal::GivenUp(told) => SavedRefusal::GivenUp(Some(told)),
        }
    }
}

#[derive(Default)]
pub(super) struct Memory {
    /// The last version in which each other node's folder has taken part.
    last: BTreeMap<NodeToken, FolderVersion>,
    pub refusal: Option<Refusal>,
}

impl Memory {
    pub fn new(saved: &SavedVersions, refusal: Option<Refusal>) -> Memory {
        Memory { last: saved.folders.clone(), refusal }
    }

    pub fn version(&self, node: NodeToken) -> Option<FolderVersion> {
        self.last.get(&node).copied()
    }

    /// Whether the caller's folder has all that is remembered of it, given that it holds the version `proven`.
    pub fn trusts(&self, caller: &Caller, proven: Option<FolderVersion>) -> bool {
        match self.version(caller.node) {
            None => self.last.len() < FOLDERS_MAX,
            // A late message of the last incarnation may have told of more batches since the challenge.
            Some(last) => last.incarnation == caller.incarnation || proven == Some(last),
        }
    }

    /// Notes the caller's batches. False unless it is the remembered incarnation.
    #[inline]
    pub fn advance(&mut self, caller: &Caller) -> bool {
        let last = self.last.get_mut(&caller.node).filter(|last| last.incarnation == caller.incarnation);
        let Some(last) = last else { return false };
        last.batch = last.batch.max(caller.durable);
        true
    }

    /// The caller takes part, and is [trusted](Self::trusts).
    pub fn remember(&mut self, caller: &Caller) {
        // Nodes without a store could be any number.
        let is_kept = !caller.store.is_none() || self.last.contains_key(&caller.node);
        if !self.advance(caller) && is_kept {
            let version = FolderVersion { incarnation: caller.incarnation, batch: caller.durable };
            self.last.insert(caller.node, version);
        }
    }

    pub fn to_save(&self) -> SavedVersions {
        let mut folders = BTreeMap::new();
        folders.extend(self.last.iter().map(|(node, version)| (*node, *version)));
        planted!(RoundSavedVersions, folders.values_mut().for_each(|version| version.batch -= version.batch % 256));
        SavedVersions { folders, refusal: self.refusal.map(Refusal::to_save) }
    }
}
