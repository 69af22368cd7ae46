//! The fencing state that survives a restart: the last known version of each peer's data directory, and the reason why
//! this node is fenced, if it is.

use std::collections::BTreeMap;

use super::Caller;
use crate::{
    planted,
    stored::saved_versions::{SavedRefusal, SavedVersions},
    types::{DataDirVersion, Incarnation, NodeToken},
};

/// The maximum number of remembered data directories. Further ones are not admitted, because evicting one would let its
/// stale copies in.
const DATA_DIRS_MAX: usize = 65_536;

/// The reason why this node's data directory is fenced off from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceReason {
    /// The data directory is a stale copy that lacks batches written by this incarnation.
    StaleCopy(Incarnation),
    /// The store was removed or given up. The field is the incarnation that learned of it.
    GivenUp(Incarnation),
}

impl FenceReason {
    /// Returns the reason why the node was fenced before its restart, if it persisted one. `last_run` is the data
    /// directory's last incarnation.
    pub fn from_saved(versions: &SavedVersions, last_run: Incarnation) -> Option<FenceReason> {
        Some(match versions.refusal? {
            SavedRefusal::StaleCopy(incarnation) => FenceReason::StaleCopy(incarnation),
            // A fenced data directory starts no further incarnation, so its last one is the one that was notified.
            SavedRefusal::StoreRemoved(told) => FenceReason::GivenUp(told.unwrap_or(last_run)),
        })
    }

    /// Returns the lowest value of `disown-incarnation` that overrides this fencing reason.
    pub fn disown_threshold(self) -> u64 {
        let (FenceReason::StaleCopy(incarnation) | FenceReason::GivenUp(incarnation)) = self;
        incarnation.number().into()
    }

    fn to_saved(self) -> SavedRefusal {
        match self {
            FenceReason::StaleCopy(incarnation) => SavedRefusal::StaleCopy(incarnation),
            FenceReason::GivenUp(told) => SavedRefusal::StoreRemoved(Some(told)),
        }
    }
}

/// The fencing state that is persisted across restarts.
#[derive(Default)]
pub(super) struct FencingState {
    /// The last version (incarnation and number of durable batches) at which each peer's data directory took part in
    /// the cluster.
    last_versions: BTreeMap<NodeToken, DataDirVersion>,
    pub fence_reason: Option<FenceReason>,
}

impl FencingState {
    pub fn new(saved: &SavedVersions, fence_reason: Option<FenceReason>) -> FencingState {
        FencingState { last_versions: saved.data_dirs.clone(), fence_reason }
    }

    pub fn version(&self, node: NodeToken) -> Option<DataDirVersion> {
        self.last_versions.get(&node).copied()
    }

    /// Returns whether the caller's data directory contains everything that this node remembers of it. `proven` is the
    /// version that the caller has proved it holds.
    pub fn trusts(&self, caller: &Caller, proven: Option<DataDirVersion>) -> bool {
        match self.version(caller.node) {
            None => self.last_versions.len() < DATA_DIRS_MAX,
            // The proof must match exactly: a late message from the previous incarnation may have advanced the
            // remembered version since the challenge.
            Some(last) => last.incarnation == caller.incarnation || proven == Some(last),
        }
    }

    /// Records the caller's count of durable batches. Returns false, and records nothing, unless the caller is the
    /// remembered incarnation.
    #[inline]
    pub fn advance(&mut self, caller: &Caller) -> bool {
        let last = self.last_versions.get_mut(&caller.node).filter(|last| last.incarnation == caller.incarnation);
        let Some(last) = last else { return false };
        last.batch = last.batch.max(caller.durable_batches);
        true
    }

    /// Records the current version of the caller's data directory. The caller must be admitted and
    /// [trusted](Self::trusts).
    pub fn remember(&mut self, caller: &Caller) {
        // Do not add callers without a store, because their number is unbounded.
        let is_kept = !caller.store.is_none() || self.last_versions.contains_key(&caller.node);
        if !self.advance(caller) && is_kept {
            let version = DataDirVersion { incarnation: caller.incarnation, batch: caller.durable_batches };
            self.last_versions.insert(caller.node, version);
        }
    }

    pub fn to_saved(&self) -> SavedVersions {
        let mut data_dirs = BTreeMap::new();
        data_dirs.extend(self.last_versions.iter().map(|(node, version)| (*node, *version)));
        planted!(RoundSavedVersions, data_dirs.values_mut().for_each(|version| version.batch -= version.batch % 256));
        SavedVersions { data_dirs, refusal: self.fence_reason.map(FenceReason::to_saved) }
    }
}
