//! Lets the voters of a shard find each other without Prophet, which may fail before its next answer to a heartbeat.
//!
//! Of two stores, the one that registered later has the addresses of the other on its disk. If they share a shard it
//! sends "alive" there, and the other one asks back for the addresses that it lacks.

use crate::{
    env::{Env, Identity, Network, Via},
    node::{NodeError, context::Context},
    planted,
    probe::probe,
    wire::{Body, ProphetReply, ProphetRequest, ShardOrder, ShardStep, StoreInfo},
};

/// Makes the addresses of all stores durable, before a new store takes part. False if Prophet does not answer, or if
/// its leader does not list this store yet.
pub(super) async fn save_all<E: Env>(context: &Context<E>) -> Result<bool, NodeError> {
    let Ok(ProphetReply::Cluster { stores, members, .. }) = context.router.prophet().ask(ProphetRequest::Cluster).await
    else {
        return Ok(false);
    };
    context.address_book().learn(stores, members);
    context.save_address_book().await?;
    Ok(!context.saved.address_book().stores.is_empty())
}

/// Learns and saves the address of a new store before a shard gets a replica there. Otherwise the snapshot would wait
/// for the next heartbeat of this store, and a copy of this folder could not ask that store whether it is old.
///
/// Gives the orders that may be followed. Prophet repeats the others in its answer to a later heartbeat.
pub(super) async fn prepare_for<E: Env>(
    context: &Context<E>,
    mut orders: Vec<ShardOrder>,
) -> Result<Vec<ShardOrder>, NodeError> {
    planted!(SaveAddressesLate, return Ok(orders));
    let is_ready = |order: &ShardOrder| match order.step {
        ShardStep::Put(peer) => context.saved.address_book().stores.contains_key(&peer.store),
        _ => true,
    };
    if orders.iter().all(is_ready) {
        return Ok(orders);
    }
    probe!(Admission, "a replica is ordered for a store whose address may not be saved");
    save_all(context).await?;
    if E::OBSERVES {
        context.saved.assert_in_row(&context.engine);
    }
    planted!(AddWithoutAddress, return Ok(orders));
    orders.retain(is_ready);
    Ok(orders)
}

/// Asks a store that has sent "alive" for its addresses, if it is new or has restarted, perhaps at other addresses.
/// The next "alive" repeats a question that is lost.
pub(in crate::node) fn ask_if_unknown<E: Env>(context: &Context<E>, sender: Identity, via: &Via) {
    let address_book = context.address_book();
    let is_known = address_book.stores.get(&sender.store).is_some_and(|known| {
        known.incarnation >= sender.incarnation && context.network.allowed().allows(&known.raft_address)
    });
    drop(address_book);
    planted!(AskNoAddresses, return);
    if !is_known {
        context.network.reply(via, Body::AskAddresses);
    }
}

/// Sends the addresses of this node's store, once Prophet has taken them. Addresses that only this node claims could
/// be those of an old copy of its folder.
pub(in crate::node) fn answer<E: Env>(context: &Context<E>, via: &Via) {
    let own = context.address_book().stores.get(&context.identity.get().store).cloned();
    if let Some(own) = own {
        context.network.reply(via, Body::Addresses(Box::new(own)));
    }
}

/// Takes the addresses that a store has sent of itself.
pub(in crate::node) fn learn<E: Env>(context: &Context<E>, sender: Identity, store: StoreInfo) {
    let mut address_book = context.address_book();
    let known = address_book.stores.get(&store.id);
    // Of an incarnation that is known already, Prophet's own word on state and load may be the newer one.
    let is_news = known.is_none_or(|known| known.incarnation < store.incarnation);
    if is_news && (store.id, store.node) == (sender.store, sender.node) {
        probe!(Admission, known.is_none(), "a node learns of a new store from that store");
        address_book.learn_from_peer(vec![store]);
    }
    drop(address_book);
    context.router.confirm_neighbours();
}
