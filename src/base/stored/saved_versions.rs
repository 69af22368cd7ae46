//! The format in which released builds store the fencing state in the address book: a map from the token of each peer's
//! data directory to its latest known version. If this node's own directory was fenced (barred from the cluster), the
//! reason is stored in the same map, under a reserved token.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{DataDirVersion, Incarnation, NodeToken};

/// The encoded state is a map from each peer's node token to the version of its data directory.
/// [`SavedFencingState::fence_reason`] is stored in that map under this token, which no node has.
const TOKEN_RESERVED_FOR_FENCE_REASON: NodeToken = NodeToken::NONE;

type EncodedSavedFencingState = BTreeMap<NodeToken, DataDirVersion>;

/// The state that a node persists across restarts in order to keep stale copies of data directories out of the cluster
/// (fencing).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedSavedFencingState", into = "EncodedSavedFencingState")]
pub struct SavedFencingState {
    /// For each peer's data directory, the latest version (run of the node and number of write batches) that this node
    /// has seen.
    pub peer_data_dir_versions: BTreeMap<NodeToken, DataDirVersion>,
    /// The reason why this node's own data directory is fenced (barred from the cluster), if it is.
    pub fence_reason: Option<SavedDataDirFenceReason>,
}

/// The persisted reason why a data directory is fenced, and must not take part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavedDataDirFenceReason {
    /// The directory is a stale copy: it lacks write batches that this incarnation (one run of the node) wrote to the
    /// original.
    StaleCopy(Incarnation),
    /// The directory's store was removed or declared lost. Holds the incarnation (the run of the node) that learned of
    /// it, which is `None` if release 0.1.5 wrote the row.
    StoreRemoved(Option<Incarnation>),
}

impl From<EncodedSavedFencingState> for SavedFencingState {
    fn from(mut data_dirs: EncodedSavedFencingState) -> SavedFencingState {
        let fence_reason = data_dirs.remove(&TOKEN_RESERVED_FOR_FENCE_REASON).map(|version| match version {
            DataDirVersion { incarnation: Incarnation::NONE, batch_count: 0 } => {
                SavedDataDirFenceReason::StoreRemoved(None)
            }
            DataDirVersion { incarnation: Incarnation::NONE, batch_count } => {
                SavedDataDirFenceReason::StoreRemoved(Some(Incarnation(batch_count)))
            }
            DataDirVersion { incarnation, .. } => SavedDataDirFenceReason::StaleCopy(incarnation),
        });
        SavedFencingState { peer_data_dir_versions: data_dirs, fence_reason }
    }
}

impl From<SavedFencingState> for EncodedSavedFencingState {
    fn from(
        SavedFencingState { peer_data_dir_versions: mut data_dirs, fence_reason }: SavedFencingState,
    ) -> EncodedSavedFencingState {
        let (incarnation, batch_count) = match fence_reason {
            None => return data_dirs,
            Some(SavedDataDirFenceReason::StaleCopy(incarnation)) => (incarnation, 0),
            Some(SavedDataDirFenceReason::StoreRemoved(notified)) => {
                (Incarnation::NONE, notified.map_or(0, |notified| notified.0))
            }
        };
        data_dirs.insert(TOKEN_RESERVED_FOR_FENCE_REASON, DataDirVersion { incarnation, batch_count });
        data_dirs
    }
}
