//! Decides whether the store in a node's quarantined files may rejoin the cluster, based on what the other nodes know
//! about that store.

use crate::{
    fencing::contains_version,
    types::{DataDirVersion, StoreId},
};

/// What a stopped node has learned from its peers about the store in its quarantined files.
#[derive(Clone, Debug, Default)]
pub struct UnquarantineEvidence {
    /// The id of the store in the quarantined files.
    pub store: StoreId,
    /// The version history recorded in the quarantined files.
    pub data_dir_version_history: Vec<DataDirVersion>,
    /// Whether another node reports that the store was declared lost or removed.
    pub is_store_lost_or_removed: bool,
    /// A description of the store or Prophet member that has replaced the quarantined one, if any.
    pub replacement_node_description: Option<String>,
    /// The name and response of every other node in the cluster.
    pub peer_responses: Vec<(String, PeerResponse)>,
}

/// Another node's response to a query about the quarantined files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    /// The node does not respond.
    Unreachable,
    /// The node does not respond, but the administrator has listed it in `--stopped`, vouching that no recovery from
    /// quorum loss has run since the files were quarantined.
    Stopped,
    /// The other node is running, but has not yet reported the last [`DataDirVersion`] that it saw of the data
    /// directory that is now quarantined.
    Pending,
    /// The peer has responded with the last `DataDirVersion` that it saw from this node's now quarantined files, or
    /// `None` if it remembers none.
    LastSeenDataDirVersion(Option<DataDirVersion>),
}

impl UnquarantineEvidence {
    /// Returns the reason, if any, why the store in the quarantined files must not rejoin the cluster, even if those
    /// files lack no writes.
    pub fn reason_store_cannot_rejoin(&self) -> Option<String> {
        if self.is_store_lost_or_removed {
            return Some(format!("{} was given up or removed, and its shards have gone on without it", self.store));
        }
        if let Some(successor) = &self.replacement_node_description {
            return Some(format!(
                "{successor} has taken the place of the store in these files, so they must not run again"
            ));
        }
        if self.peer_responses.is_empty() {
            return Some("these files have no addresses of other nodes, so none can be asked".into());
        }
        let (name, _) = self.peer_responses.iter().find(|(_, response)| *response == PeerResponse::Unreachable)?;
        Some(format!(
            "{name} does not answer, and may know of a recovery. Start it; or if no `ctl recover --yes` has run since the \
             files were set aside, add `--stopped {name}`"
        ))
    }

    /// Returns the reason why the quarantined files may lack some of the store's writes.
    pub(super) fn reason_files_may_be_stale(&self) -> Option<String> {
        let (name, _) = self.peer_responses.iter().find(|(_, response)| match *response {
            PeerResponse::Unreachable | PeerResponse::Pending => true,
            PeerResponse::Stopped => false,
            PeerResponse::LastSeenDataDirVersion(version) => {
                version.is_some_and(|version| !contains_version(&self.data_dir_version_history, version))
            }
        })?;
        Some(format!("{name} does not confirm that these files have all writes: they may be an old copy"))
    }
}
