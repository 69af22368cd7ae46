//! Asks every node that is left what it holds and knows. This node may have been away itself, so it also asks the
//! stores that only others know, and those that look for Prophet's leader at a member.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::{BoxFuture, join, join_all};

use super::census::Census;
use crate::{
    env::{Channel, Env},
    error::{Cause, Error},
    router::Router,
    types::{KeyRange, ShardId, StoreId},
    wire::{DiskReply, DiskRequest, ProphetRequest, Request, Response, StoreInfo, StoreState},
};

/// The time for a node to answer. All that are known are asked at once.
const PATIENCE: Duration = Duration::from_millis(1500);
/// The time for a node that has answered before, if it runs at all.
const BRIEFLY: Duration = Duration::from_millis(500);

/// Takes a census.
pub(super) fn census<E: Env>(router: &Router<E>) -> BoxFuture<'_, Result<Census, Error>> {
    Box::pin(async move {
        // A new node that knows no store would find that nobody is left.
        if router.store_addresses().is_empty() {
            router.demand_registered()?;
        }
        let mut census = Census::default();
        let mut stores = vec![router.rpc().own_address().to_owned()];
        let (mut members, mut asked) = (Vec::new(), BTreeSet::from_iter(stores.clone()));
        let mut has_answer = false;
        while !stores.is_empty() || !members.is_empty() {
            has_answer |= ask_nodes(router, &stores, &members, &mut census).await;
            let mut is_new = |address: &String| asked.insert(address.clone());
            stores = census.silent().map(|store| store.client_address.clone()).filter(&mut is_new).collect();
            members = census.members().map(|member| member.rpc_address.clone()).filter(is_new).collect();
        }
        // All others are found through this node's own answer. Without it, the census would say that nobody is left.
        if !has_answer {
            return Err(Error::new(Cause::NoProphet, "this node does not say what it holds; try again"));
        }
        // An administrator may have to name a store that this node has not heard of.
        router.address_book().learn(census.knowledge.stores.clone(), Vec::new());
        census.finish().map_err(|why| Error::new(Cause::NoProphet, why))
    })
}

/// Asks the stores of the `census` themselves, since a node that has just started has not heard of its replicas
/// yet. Returns the shards that have a leader.
pub(super) fn ask_stores<'a, E: Env>(
    router: &'a Router<E>,
    census: &'a mut Census,
) -> BoxFuture<'a, BTreeSet<ShardId>> {
    Box::pin(async move {
        let stores = census.knowledge.stores.iter().filter(|store| census.replicas.contains_key(&store.id));
        let answers = join_all(stores.map(async |store| {
            (store.id, router.rpc().call(Channel::Client, &store.client_address, Request::Checkup, PATIENCE).await)
        }));
        let (answers, files_aside) = join(answers, ask_for_files_aside(router, census)).await;
        census.files_aside = files_aside;
        // These come second, so a replica that becomes a remnant meanwhile is in one of the answers.
        census.remnants = ask_for_remnants(router, census).await;
        census.add_checkups(answers)
    })
}

/// See [`Census::remnants`].
async fn ask_for_remnants<E: Env>(router: &Router<E>, census: &Census) -> Vec<(StoreId, KeyRange)> {
    let stores = census.knowledge.stores.iter().filter(|store| census.replicas.contains_key(&store.id));
    let answers = stores.map(async |store| {
        let request = Request::Disk(DiskRequest::Remnants);
        match router.rpc().call(Channel::Client, &store.client_address, request, PATIENCE).await {
            Ok(Response::Disk(DiskReply::Remnants(remnants))) => {
                remnants.into_iter().map(|remnant| (store.id, remnant.shard.range)).collect()
            }
            _ => Vec::new(),
        }
    });
    join_all(answers).await.concat()
}

/// See [`Census::files_aside`].
async fn ask_for_files_aside<E: Env>(router: &Router<E>, census: &Census) -> BTreeSet<StoreId> {
    let is_missing =
        |store: &&StoreInfo| store.state != StoreState::Removed && !census.replicas.contains_key(&store.id);
    let answers = census.knowledge.stores.iter().filter(is_missing).map(async |store| {
        match router
            .rpc()
            .call(Channel::Client, &store.client_address, Request::Disk(DiskRequest::Report), BRIEFLY)
            .await
        {
            Ok(Response::Disk(DiskReply::Report(report))) if report.has_files_aside => Some(store.id),
            _ => None,
        }
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Returns whether any store gave its inventory.
async fn ask_nodes<E: Env>(router: &Router<E>, stores: &[String], members: &[String], census: &mut Census) -> bool {
    let of_stores = stores.iter().map(|at| router.rpc().call(Channel::Client, at, Request::Inventory, PATIENCE));
    let request = || Request::Prophet(ProphetRequest::Knowledge);
    let of_members = members.iter().map(|at| router.rpc().call(Channel::Prophet, at, request(), PATIENCE));
    let (of_stores, of_members) = join(join_all(of_stores), join_all(of_members)).await;
    let has_answer = of_stores.iter().any(|answer| matches!(answer, Ok(Response::Inventory(_))));
    for answer in of_stores.into_iter().chain(of_members).flatten() {
        census.add_answer(answer);
    }
    has_answer
}
