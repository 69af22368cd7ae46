//! Polls every surviving node for its replicas and its knowledge of the cluster. This node's own information may be
//! stale, so it also polls the stores that only other nodes know, and those that have contacted a member in search of
//! Prophet's leader.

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

/// Timeout for a node's response. All known nodes are polled concurrently.
const PATIENCE: Duration = Duration::from_millis(1500);
/// Short timeout for a second request to the address of a missing store. If a node runs there at all, it has already
/// responded once.
const BRIEFLY: Duration = Duration::from_millis(500);

/// Collects and merges the inventories of all reachable nodes, following each newly discovered address.
pub(super) fn census<E: Env>(router: &Router<E>) -> BoxFuture<'_, Result<Census, Error>> {
    Box::pin(async move {
        // Fail on a new node that knows no stores, which would wrongly conclude that no node has survived.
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
        // All other nodes are discovered through this node's own response. Without it, the result would wrongly show no
        // survivors.
        if !has_answer {
            return Err(Error::new(Cause::NoProphet, "this node does not say what it holds; try again"));
        }
        // Save the discovered stores, because an administrator may have to refer to one that this node did not know.
        router.address_book().learn(census.knowledge.stores.clone(), Vec::new());
        census.finish().map_err(|why| Error::new(Cause::NoProphet, why))
    })
}

/// Adds each store's own health report to `census`, because a node that has just started may not list its replicas in
/// its inventory yet. Returns the shards that have a leader.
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
        // Fetch orphaned ranges after the health reports, so that a replica orphaned in between appears in at least one
        // of them.
        census.remnants = ask_for_remnants(router, census).await;
        census.add_checkups(answers)
    })
}

/// Fetches the orphaned ranges of the stores that responded; see [`Census::remnants`].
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

/// Finds the missing stores whose nodes have quarantined their files; see [`Census::files_aside`].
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

/// Polls `stores` and `members`, and merges their responses into `census`. Returns whether any store returned its
/// inventory.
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
