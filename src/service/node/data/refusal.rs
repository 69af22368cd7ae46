//! The errors with which a node exits when its data folder is refused, now or at an earlier start.

use super::versions::Refusal;
use crate::{config::Config, node::NodeError, router::AddressBook, types::Incarnation};

/// Whether an administrator vouches for the folder against what others remember of this incarnation.
pub(in crate::node) fn is_disowned(config: &Config, incarnation: Incarnation) -> bool {
    u64::from(incarnation.number()) <= config.disown_incarnation
}

/// Fails if an earlier start was refused, and no administrator has overruled that.
pub(in crate::node) fn check_saved(config: &Config, address_book: &AddressBook) -> Result<(), NodeError> {
    match Refusal::saved_in(&address_book.versions) {
        None => Ok(()),
        Some(Refusal::OldCopy(incarnation)) if is_disowned(config, incarnation) => Ok(()),
        Some(refusal) => Err(error(config, refusal, "a node that refused an earlier start")),
    }
}

/// `witness` names the node that knows.
pub(in crate::node) fn error(config: &Config, refusal: Refusal, witness: &str) -> NodeError {
    let folder = config.dir_data.display().to_string();
    match refusal {
        Refusal::OldCopy(incarnation) => NodeError::Identity(format!(
            "dir-data = {folder:?} is an old copy: {witness} heard of writes in {incarnation} which this folder does not \
             hold. Writes that were acknowledged since the copy was made are missing here, so this node must not take part. \
             Move the folder away and start again: the node returns as a new store and gets its data from the others. If \
             this folder is the original and a copy has run in its place, disown-incarnation = {} lets it start and gives \
             up what the copy has acknowledged; read docs/reference/copies.md first",
            incarnation.number()
        )),
        Refusal::GivenUp => NodeError::Dismissed(format!(
            "dir-data = {folder:?} belongs to a store that an administrator removed or gave up as lost: {witness} says so. \
             Its shards went on without it since it was removed from the cluster, so it must not take part. \
             Move the folder away and start again: the node returns as a new store and gets its data from the others"
        )),
    }
}

/// The remedy of a refusal is an empty folder, with which the first member would found a cluster of its own.
pub(in crate::node) fn warn_of_founding(config: &Config, error: NodeError) -> NodeError {
    let would_found = config.prophet.prophet_node
        && config.peers.is_empty()
        && config.join_addresses().is_empty()
        && config.prophet.embed_etcd.initial_cluster_state != "existing";
    let warn = |why: String| {
        format!(
            "{why}. Before this node starts with an empty folder, name a running member of its cluster in `join`. \
             Otherwise it may found a second cluster"
        )
    };
    match error {
        NodeError::Identity(why) if would_found => NodeError::Identity(warn(why)),
        NodeError::Dismissed(why) if would_found => NodeError::Dismissed(warn(why)),
        other => other,
    }
}
