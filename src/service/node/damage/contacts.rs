//! Keeps `store.peers` up to date. The file exists while the cluster is built to survive the loss of this node, and
//! lists the nodes to contact if the engines cannot be opened. A file written by release 0.1.3 is empty.

use std::sync::Arc;

use crate::{
    env::{Env, Identity},
    folder_life::LOOK_EVERY,
    health::REDUNDANT,
    node::{
        NodeError,
        context::Context,
        data::damaged_files::{Contacts, DamagedFiles},
    },
};

/// Periodically writes or deletes `store.peers`, according to whether the cluster can survive the loss of this node.
pub(in crate::node) async fn keep<E: Env>(context: Arc<Context<E>>) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&context.env, &context.config);
    let (mut has_file, mut saved) = (files.has_peers()?, files.contacts());
    loop {
        match can_be_refilled(&context) {
            Some(true) => {
                let contacts = contacts(&context);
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
        context.env.sleep(context.env.rng().jitter(LOOK_EVERY)).await;
    }
}

fn contacts<E: Env>(context: &Context<E>) -> Contacts {
    let Identity { cluster, store, .. } = context.identity.get();
    let book = context.address_book();
    let in_use = book.stores.values().filter(|store| !store.state.is_gone());
    Contacts { cluster, store, addresses: in_use.map(|store| store.client_address.clone()).collect() }
}

/// Returns whether the cluster is built to survive the loss of this node, or `None` while its settings are unknown.
fn can_be_refilled<E: Env>(context: &Context<E>) -> Option<bool> {
    let (book, own) = (context.address_book(), context.identity.get().node);
    let replicas = book.settings.as_ref()?.max_replicas;
    let stores = book.stores.values().filter(|store| !store.state.is_gone()).count();
    let voters = || book.members.iter().filter(|member| member.voter);
    let can_spare_member = voters().count() >= REDUNDANT || voters().all(|member| member.node != own);
    Some(replicas >= REDUNDANT && stores >= REDUNDANT && can_spare_member)
}
