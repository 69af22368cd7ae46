//! The fencing state that survives a restart: the last known version of each peer's data directory, and the reason why
//! this node is fenced, if it is.

use std::collections::BTreeMap;

use super::Caller;
use crate::{
    planted,
    stored::saved_versions::{SavedDataDirFenceReason, SavedFencingState},
    types::{DataDirVersion, Incarnation, NodeToken},
};

/// The maximum number of peer data directories whose versions are remembered. Peers beyond this limit are ignored,
/// because forgetting a directory to make room would let its stale copies go undetected.
const TRACKED_DATA_DIRS_MAX: usize = 65_536;

/// The reason why this node's data directory is fenced off from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceReason {
    /// The data directory is a stale copy: it lacks write batches that were written to the original. The field
    /// identifies the run of the node that wrote them.
    StaleCopy(Incarnation),
    /// This node's store was removed or declared lost. Holds the incarnation in which this node found out.
    RemovedOrDeclaredLost(Incarnation),
}

impl FenceReason {
    /// Returns the reason why the node was fenced before its restart, if it persisted one. `last_run` identifies the
    /// node's last run on this data directory.
    pub fn from_saved(saved: &SavedFencingState, last_run: Incarnation) -> Option<FenceReason> {
        Some(match saved.fence_reason? {
            SavedDataDirFenceReason::StaleCopy(incarnation) => FenceReason::StaleCopy(incarnation),
            // Release 0.1.5 did not record in which run the node learned that its store was removed. It must have been
            // the last run, since a node that has learned this never starts on the same data directory again.
            SavedDataDirFenceReason::StoreRemoved(notified) => {
                FenceReason::RemovedOrDeclaredLost(notified.unwrap_or(last_run))
            }
        })
    }

    /// Returns the lowest value of the `disown-incarnation` setting that lets the node start despite this fencing
    /// reason.
    pub fn disown_incarnation_setting_min(self) -> u64 {
        let (FenceReason::StaleCopy(incarnation) | FenceReason::RemovedOrDeclaredLost(incarnation)) = self;
        incarnation.number().into()
    }

    fn to_saved_reason(self) -> SavedDataDirFenceReason {
        match self {
            FenceReason::StaleCopy(incarnation) => SavedDataDirFenceReason::StaleCopy(incarnation),
            FenceReason::RemovedOrDeclaredLost(notified) => SavedDataDirFenceReason::StoreRemoved(Some(notified)),
        }
    }
}

/// The fencing state that is persisted across restarts.
#[derive(Default)]
pub(super) struct FencingState {
    /// For each peer's data directory, the last version at which it took part in the cluster. A version consists of the
    /// peer's incarnation (which changes with each start) and its number of durable write batches.
    last_data_dir_versions: BTreeMap<NodeToken, DataDirVersion>,
    pub fence_reason: Option<FenceReason>,
}

impl FencingState {
    pub fn new(saved: &SavedFencingState, fence_reason: Option<FenceReason>) -> FencingState {
        FencingState { last_data_dir_versions: saved.peer_data_dir_versions.clone(), fence_reason }
    }

    pub fn last_data_dir_version(&self, node: NodeToken) -> Option<DataDirVersion> {
        self.last_data_dir_versions.get(&node).copied()
    }

    /// Returns whether the peer `caller` is known not to run on a stale copy of its data directory, that is, one older
    /// than the version that this node last recorded. `proven` is the data directory version that the peer has proved
    /// it holds in the handshake.
    pub fn is_peer_data_dir_current(&self, caller: &Caller, proven: Option<DataDirVersion>) -> bool {
        match self.last_data_dir_version(caller.node) {
            None => self.last_data_dir_versions.len() < TRACKED_DATA_DIRS_MAX,
            // Trust a caller that has not restarted. If it has restarted, the data directory version that it proved in
            // the handshake must equal the version that this node remembers. The two can differ: after this node sent
            // its challenge, a late message from the caller's previous run may have advanced the remembered version,
            // which the proof then does not cover.
            Some(last) => last.incarnation == caller.incarnation || proven == Some(last),
        }
    }

    /// Updates the count of durable write batches that this node remembers for the data directory of `caller`. Returns
    /// false, and changes nothing, if it remembers no count from the caller's current incarnation.
    #[inline]
    pub fn try_update_durable_batch_count(&mut self, caller: &Caller) -> bool {
        let last =
            self.last_data_dir_versions.get_mut(&caller.node).filter(|last| last.incarnation == caller.incarnation);
        let Some(last) = last else { return false };
        last.batch_count = last.batch_count.max(caller.durable_batch_count);
        true
    }

    /// Records the current version (incarnation and count of durable write batches) of the data directory of the peer
    /// `caller`, so that a stale copy of that directory can be detected later. The peer must have completed the
    /// handshake, and be [trusted](Self::is_peer_data_dir_current).
    pub fn record_data_dir_version(&mut self, caller: &Caller) {
        // Do not add an entry for a node that has no store id. Unlike stores, such nodes are not limited in number, so
        // the map could grow without bound.
        let is_kept = !caller.store.is_none() || self.last_data_dir_versions.contains_key(&caller.node);
        if !self.try_update_durable_batch_count(caller) && is_kept {
            let version = DataDirVersion { incarnation: caller.incarnation, batch_count: caller.durable_batch_count };
            self.last_data_dir_versions.insert(caller.node, version);
        }
    }

    pub fn to_saved_state(&self) -> SavedFencingState {
        let mut data_dirs = BTreeMap::new();
        data_dirs.extend(self.last_data_dir_versions.iter().map(|(node, version)| (*node, *version)));
        planted!(
            RoundSavedVersions,
            data_dirs.values_mut().for_each(|version| version.batch_count -= version.batch_count % 256)
        );
        SavedFencingState {
            peer_data_dir_versions: data_dirs,
            fence_reason: self.fence_reason.map(FenceReason::to_saved_reason),
        }
    }
}
