//! Keeps `store.peers` up to date. The file exists while the cluster is built to survive the loss of this node, and
//! names the nodes to ask when the engines cannot be opened. Release 0.1.3 leaves it empty, and reads only its name.

use std::sync::Arc;

use super::{
    NodeError,
    damaged_files::{Contacts, DamagedFiles},
    parts::Parts,
    refill::LOOK_EVERY,
};
use crate::{
    env::{Env, Identity},
    health::REDUNDANT,
    types::ClusterVersion,
};

pub(super) async fn keep<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&parts.env, &parts.config);
    let (mut has_file, mut saved) = (files.has_peers()?, files.contacts());
    loop {
        match can_be_refilled(&parts) {
            Some(true) => {
                let contacts = contacts(&parts);
                if saved.as_ref() != Some(&contacts) && files.save_contacts(&contacts).await? {
                    saved = Some(contacts);
                }
                has_file = true;
            }
            Some(false) if has_file => {
                files.remove_contacts().await?;
                (has_file, saved) = (false, None);
            }
            _ => {}
        }
        parts.env.sleep(parts.env.rng().jitter(LOOK_EVERY)).await;
    }
}

fn contacts<E: Env>(parts: &Parts<E>) -> Contacts {
    let Identity { cluster, store, .. } = parts.identity.get();
    let book = parts.address_book.lock().expect("no holder panics");
    let in_use = book.stores.values().filter(|store| !store.state.is_gone());
    Contacts { cluster, store, addresses: in_use.map(|store| store.client_address.clone()).collect() }
}

/// Whether the cluster is built to survive the loss of this node; `None` while that is not known.
fn can_be_refilled<E: Env>(parts: &Parts<E>) -> Option<bool> {
    let (book, own) = (parts.address_book.lock().expect("no holder panics"), parts.identity.get().node);
    let replicas = book.settings.as_ref().filter(|_| book.version >= ClusterVersion::REPAIRS)?.max_replicas;
    let stores = book.stores.values().filter(|store| !store.state.is_gone()).count();
    let voters = || book.members.iter().filter(|member| member.voter);
    let can_spare_member = voters().count() >= REDUNDANT || voters().all(|member| member.node != own);
    Some(replicas >= REDUNDANT && stores >= REDUNDANT && can_spare_member)
}
