//! Lets the voters of a shard learn each other's addresses without Prophet. Addresses normally arrive in Prophet's
//! heartbeat responses, but Prophet may fail before it sends the next one.
//!
//! Of any two stores, the one that registered later has persisted the other's addresses. If they share a shard, the
//! newer store sends `Alive` messages to the older one, which then requests the sender's addresses.

use matrixkv_base::{
    planted,
    probe::probe,
    wire::{Body, OperatorCommand, ProphetReply, ProphetRequest, ShardStep, StoreInfo},
};
use matrixkv_env::{Identity, ReplyPath};

use crate::{NodeError, context::Context};

/// Fetches and persists the addresses of all stores, which a new store must do before it participates. Returns `false`
/// if Prophet does not respond, or if its leader does not list this store yet.
pub(super) async fn fetch_and_save_store_addresses(context: &Context) -> Result<bool, NodeError> {
    let Ok(ProphetReply::Cluster { stores, members, .. }) =
        context.router.prophet().call(ProphetRequest::Cluster).await
    else {
        return Ok(false);
    };
    context.address_book().update_from_prophet(stores, members);
    context.save_address_book().await?;
    Ok(!context.saved_address_book.address_book().stores.is_empty())
}

/// Persists the address of each store on which Prophet's scheduling `commands` place a replica, fetching the address if
/// needed. Without the address, the raft snapshot for the new replica would have to wait for this store's next
/// heartbeat. Also, a node that is started from a copy of this data directory could not contact the new store to find
/// out that the copy is stale.
///
/// Returns the commands that may be executed. Prophet repeats the others in a later heartbeat response.
pub(super) async fn save_new_replica_addresses(
    context: &Context,
    mut commands: Vec<OperatorCommand>,
) -> Result<Vec<OperatorCommand>, NodeError> {
    planted!(SaveAddressesLate, return Ok(commands));
    let is_ready = |command: &OperatorCommand| match command.step {
        ShardStep::PutPeer(peer) => context.saved_address_book.address_book().stores.contains_key(&peer.store),
        _ => true,
    };
    if commands.iter().all(is_ready) {
        return Ok(commands);
    }
    probe!(Fencing, "a replica is ordered for a store whose address may not be saved");
    fetch_and_save_store_addresses(context).await?;
    if context.env.is_simulated() {
        context.saved_address_book.assert_persisted(&context.engine);
    }
    planted!(AddWithoutAddress, return Ok(commands));
    commands.retain(is_ready);
    Ok(commands)
}

/// Asks the sender of an `Alive` message for its store's addresses, if that store is unknown or has restarted, possibly
/// at new addresses. If the request is lost, the next `Alive` triggers it again.
pub(crate) fn request_addresses_if_unknown(context: &Context, sender: Identity, via: &ReplyPath) {
    let address_book = context.address_book();
    let is_known = address_book.stores.get(&sender.store).is_some_and(|known| {
        known.incarnation >= sender.incarnation && context.network.allow_list().allows(&known.raft_address)
    });
    drop(address_book);
    planted!(NeverRequestAddresses, return);
    if !is_known {
        context.network.reply(via, Body::RequestAddresses);
    }
}

/// Responds with the addresses of this node's store, once Prophet has accepted them. Addresses that only this node
/// claims could belong to a stale copy of its data directory.
pub(crate) fn send_own_addresses(context: &Context, via: &ReplyPath) {
    let own = context.address_book().stores.get(&context.identity.get().store).cloned();
    if let Some(own) = own {
        context.network.reply(via, Body::StoreAddresses(Box::new(own)));
    }
}

/// Adds the addresses that a store has sent about itself to the address book.
pub(crate) fn on_peer_addresses(context: &Context, sender: Identity, store: StoreInfo) {
    let mut address_book = context.address_book();
    let known = address_book.stores.get(&store.id);
    // Ignore the message if the address book already has this incarnation of the store, or a later one. That entry may
    // come from Prophet, whose information about the store's state and load may be newer.
    let is_newer = known.is_none_or(|known| known.incarnation < store.incarnation);
    if is_newer && (store.id, store.node) == (sender.store, sender.node) {
        probe!(Fencing, known.is_none(), "a node learns of a new store from that store");
        address_book.update_from_peer(vec![store]);
    }
    drop(address_book);
    context.router.confirm_stores_sharing_a_shard();
}
