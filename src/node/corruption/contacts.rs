//! Keeps `store.peers` up to date. The file exists while the cluster has enough replicas to survive the loss of this
//! node, and lists the nodes to contact if the engines cannot be opened. Release 0.1.3 created the file without that
//! list, so it may be empty.

use std::sync::Arc;

use matrixkv_core::{data_dir_lifecycle::FILE_AND_PEER_POLL_INTERVAL, health::REDUNDANT_VOTERS_MIN};
use matrixkv_env::Identity;

use crate::{
    NodeError,
    context::Context,
    data::corruption_files::{MarkerAndQuarantineFiles, SavedPeerAddresses},
};

/// Periodically updates the file `store.peers`, which lists the nodes to contact if the engines cannot be opened. Its
/// presence also allows this node to abandon corrupt data files, so it is deleted whenever the cluster could not
/// survive the loss of this node.
pub(crate) async fn maintain_peers_file(context: Arc<Context>) -> Result<(), NodeError> {
    let files = MarkerAndQuarantineFiles::new(&context.env, &context.config);
    let mut has_file = files.has_peers_file()?;
    let mut saved = files.read_peer_addresses();
    loop {
        match cluster_survives_node_loss(&context) {
            Some(true) => {
                let peers = current_peer_addresses(&context);
                if saved.as_ref() != Some(&peers) && files.save_peer_addresses(&peers).await? {
                    saved = Some(peers);
                }
                has_file = true;
            }
            Some(false) if has_file => {
                files.remove_peer_addresses().await?;
                (has_file, saved) = (false, None);
            }
            _ => {}
        }
        context.env.sleep(context.env.rng().jitter(FILE_AND_PEER_POLL_INTERVAL)).await;
    }
}

fn current_peer_addresses(context: &Context) -> SavedPeerAddresses {
    let Identity { cluster, store, .. } = context.identity.get();
    let address_book = context.address_book();
    let in_use = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed());
    SavedPeerAddresses { cluster, store, addresses: in_use.map(|store| store.client_address.clone()).collect() }
}

/// Returns whether the cluster has enough replicas, stores and Prophet members to survive the loss of this node, or
/// `None` while its settings are unknown.
fn cluster_survives_node_loss(context: &Context) -> Option<bool> {
    let address_book = context.address_book();
    let own = context.identity.get().node;
    let replicas = address_book.settings.as_ref()?.max_replicas;
    let stores = address_book.stores.values().filter(|store| !store.state.is_lost_or_removed()).count();
    let voters = || address_book.members.iter().filter(|member| member.voter);
    let can_spare_member = voters().count() >= REDUNDANT_VOTERS_MIN || voters().all(|member| member.node != own);
    Some(replicas >= REDUNDANT_VOTERS_MIN && stores >= REDUNDANT_VOTERS_MIN && can_spare_member)
}
