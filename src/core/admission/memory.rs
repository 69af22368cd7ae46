//! The fencing state that survives a restart: the last known version of each peer's data directory, and the reason why
//! this node is fenced, if it is.

use std::collections::BTreeMap;

use super::Caller;
use crate::{
    planted,
    stored::saved_versions::{SavedRefusal, SavedVersions},
    types::{FolderVersion, Incarnation, NodeToken},
};

/// The maximum number of remembered data directories. Further ones are not admitted, because evicting one would let its
/// stale copies in.
const FOLDERS_MAX: usize = 65_536;

/// The reason why this node's data directory is fenced off from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The data directory is a stale copy that lacks batches written by this incarnation.
    OldCopy(Incarnation),
    /// The store was removed or given up. The field is the incarnation that learned of it.
    GivenUp(Incarnation),
}

impl Refusal {
    /// Returns the fencing reason that an earlier run persisted, if any. `last_run` is the data directory's last
    /// incarnation.
    pub fn saved_in(versions: &SavedVersions, last_run: Incarnation) -> Option<Refusal> {
        Some(match versions.refusal? {
            SavedRefusal::OldCopy(incarnation) => Refusal::OldCopy(incarnation),
            // A fenced data directory starts no further incarnation, so its last one is the one that was notified.
            SavedRefusal::GivenUp(told) => Refusal::GivenUp(told.unwrap_or(last_run)),
        })
    }

    /// Returns the lowest value of `disown-incarnation` that overrides this fencing reason.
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

/// The fencing state that is persisted across restarts.
#[derive(Default)]
pub(super) struct Memory {
    /// The last version at which each peer's data directory took part in the cluster.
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

    /// Returns whether the caller's data directory contains everything that this node remembers of it. `proven` is the
    /// version that the caller has proved it holds.
    pub fn trusts(&self, caller: &Caller, proven: Option<FolderVersion>) -> bool {
        match self.version(caller.node) {
            None => self.last.len() < FOLDERS_MAX,
            // The proof must match exactly: a late message from the previous incarnation may have advanced the
            // remembered version since the challenge.
            Some(last) => last.incarnation == caller.incarnation || proven == Some(last),
        }
    }

    /// Records the caller's count of durable batches. Returns false, and records nothing, unless the caller is the
    /// remembered incarnation.
    #[inline]
    pub fn advance(&mut self, caller: &Caller) -> bool {
        let last = self.last.get_mut(&caller.node).filter(|last| last.incarnation == caller.incarnation);
        let Some(last) = last else { return false };
        last.batch = last.batch.max(caller.durable);
        true
    }

    /// Records the caller's current version. The caller must be admitted and [trusted](Self::trusts).
    pub fn remember(&mut self, caller: &Caller) {
        // Do not add callers without a store, because their number is unbounded.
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
