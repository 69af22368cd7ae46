//! Polls every surviving node for its replicas and its knowledge of the cluster. This node's list of stores may be
//! stale, so it also polls the stores that other nodes list, and any store that has contacted a Prophet member while
//! looking for the leader.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::{BoxFuture, join, join_all};
use matrixkv_base::{
    types::{KeyRange, ShardId, StoreId},
    wire::{DiskReply, DiskRequest, ProphetRequest, Request, Response, StoreInfo, StoreState},
};
use matrixkv_env::Channel;

use super::inventory::ClusterInventory;
use crate::{
    error::{Cause, Error},
    router::Router,
};

/// Timeout for a node's response. All known nodes are polled concurrently.
const POLL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for asking a node whether it has quarantined corrupt files, after its store has reported no list of
/// replicas. It is short because the node has just been polled: if it is running at all, it has responded.
const QUARANTINE_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Collects and merges the inventories of all reachable nodes, following each newly discovered address.
pub(super) fn collect_inventory(router: &Router) -> BoxFuture<'_, Result<ClusterInventory, Error>> {
    Box::pin(async move {
        // Fail if this node knows no stores and has not registered yet. It would have nobody to poll, and would wrongly
        // conclude that no node has survived.
        if router.store_addresses().is_empty() {
            router.require_registered()?;
        }
        let mut inventory = ClusterInventory::default();
        let mut stores = vec![router.rpc().own_address().to_owned()];
        let mut members = Vec::new();
        let mut polled = BTreeSet::from_iter(stores.clone());
        let mut has_response = false;
        while !stores.is_empty() || !members.is_empty() {
            has_response |= poll_nodes(router, &stores, &members, &mut inventory).await;
            let mut is_new = |address: &String| polled.insert(address.clone());
            stores =
                inventory.unresponsive_stores().map(|store| store.client_address.clone()).filter(&mut is_new).collect();
            members = inventory.members().map(|member| member.rpc_address.clone()).filter(is_new).collect();
        }
        // Fail if no node has responded, not even this one. The poll learns of all other nodes from this node's own
        // response, so without that response the result would wrongly show that no node has survived.
        if !has_response {
            return Err(Error::new(Cause::ProphetUnavailable, "this node did not report its own replicas; try again"));
        }
        // Save the discovered stores, because an administrator may have to refer to one that this node did not know.
        router.address_book().update_from_prophet(inventory.cluster_knowledge.stores.clone(), Vec::new());
        inventory.finish()
    })
}

/// Asks each store that has listed its replicas for its health report, and adds the reports to `inventory`. A node that
/// has just started may have left replicas out of its list. Returns the shards that have a leader.
pub(super) fn collect_health_reports<'a>(
    router: &'a Router,
    inventory: &'a mut ClusterInventory,
) -> BoxFuture<'a, BTreeSet<ShardId>> {
    Box::pin(async move {
        let stores =
            inventory.cluster_knowledge.stores.iter().filter(|store| inventory.replicas.contains_key(&store.id));
        let responses = join_all(stores.map(async |store| {
            (
                store.id,
                router.rpc().call(Channel::Client, &store.client_address, Request::HealthReport, POLL_TIMEOUT).await,
            )
        }));
        let (responses, quarantined_stores) = join(responses, find_quarantined_stores(router, inventory)).await;
        inventory.stores_with_quarantined_files = quarantined_stores;
        // Fetch the orphaned ranges after the health reports. A replica that is removed between the two requests then
        // appears in at least one of the results.
        inventory.orphaned_ranges = fetch_orphaned_ranges(router, inventory).await;
        inventory.add_health_reports(responses)
    })
}

/// Fetches the orphaned ranges (rows kept from former replicas) of the stores that responded.
async fn fetch_orphaned_ranges(router: &Router, inventory: &ClusterInventory) -> Vec<(StoreId, KeyRange)> {
    let stores = inventory.cluster_knowledge.stores.iter().filter(|store| inventory.replicas.contains_key(&store.id));
    let responses = stores.map(async |store| {
        let request = Request::Disk(DiskRequest::ListOrphanedRanges);
        match router.rpc().call(Channel::Client, &store.client_address, request, POLL_TIMEOUT).await {
            Ok(Response::Disk(DiskReply::OrphanedRanges(orphaned_ranges))) => {
                orphaned_ranges.into_iter().map(|orphaned_range| (store.id, orphaned_range.shard.range)).collect()
            }
            _ => Vec::new(),
        }
    });
    join_all(responses).await.concat()
}

/// Finds the missing stores whose nodes have quarantined their files; see
/// [`ClusterInventory::stores_with_quarantined_files`].
async fn find_quarantined_stores(router: &Router, inventory: &ClusterInventory) -> BTreeSet<StoreId> {
    let is_missing =
        |store: &&StoreInfo| store.state != StoreState::Removed && !inventory.replicas.contains_key(&store.id);
    let responses = inventory.cluster_knowledge.stores.iter().filter(is_missing).map(async |store| {
        match router
            .rpc()
            .call(
                Channel::Client,
                &store.client_address,
                Request::Disk(DiskRequest::GetDiskReport),
                QUARANTINE_QUERY_TIMEOUT,
            )
            .await
        {
            Ok(Response::Disk(DiskReply::Report(report))) if report.has_quarantined_files => Some(store.id),
            _ => None,
        }
    });
    join_all(responses).await.into_iter().flatten().collect()
}

/// Polls `stores` and `members`, and merges their responses into `inventory`. Returns whether any store returned its
/// inventory.
async fn poll_nodes(router: &Router, stores: &[String], members: &[String], inventory: &mut ClusterInventory) -> bool {
    let store_calls = stores
        .iter()
        .map(|address| router.rpc().call(Channel::Client, address, Request::RecoveryInventory, POLL_TIMEOUT));
    let request = || Request::Prophet(ProphetRequest::KnownClusterMetadata);
    let member_calls =
        members.iter().map(|address| router.rpc().call(Channel::Prophet, address, request(), POLL_TIMEOUT));
    let (store_calls, member_calls) = join(join_all(store_calls), join_all(member_calls)).await;
    let has_response = store_calls.iter().any(|response| matches!(response, Ok(Response::Inventory(_))));
    for response in store_calls.into_iter().chain(member_calls).flatten() {
        inventory.add_response(response);
    }
    has_response
}
