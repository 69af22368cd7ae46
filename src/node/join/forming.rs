//! Rejects writes while a new cluster forms. A cluster starts with a single replica of everything. So a node with
//! `peers` and a new data directory rejects writes until the shards and Prophet are replicated, and no acknowledged
//! write depends on one disk. A node whose role is configured without `peers` does not know how many nodes there will
//! be. It serves no keys until the shards have `max-replicas` voters.
//!
//! This applies only once. A cluster that later lacks replicas accepts writes as usual, even through a new node, which
//! learns from a peer that the cluster has already formed. A metadata row records the wait across restarts.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::{log, probe::probe, types::KeyRange};
use matrixkv_core::health::REDUNDANT_VOTERS_MIN;

use super::peer_list::{self, RESPONSE_TIMEOUT_MIN};
use crate::{
    NodeError,
    context::Context,
    data::data_dir::mark_cluster_formed,
    router::{ClusterStatus, fetch_bootstrap_status},
};

/// The delay between two checks of the cluster's replication.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason that a node gives for rejecting writes before it has joined its cluster. In this text, "it" is the
/// cluster.
pub(crate) const NOT_JOINED_REASON: &str = "this node has not joined it yet";

/// Waits until the cluster is replicated or a peer reports that it once was, and then starts accepting writes.
pub(crate) async fn wait_until_cluster_formed(context: Arc<Context>) -> Result<(), NodeError> {
    // Check the cluster's replication and poll the peers concurrently. An unreachable peer makes the polling slow, and
    // that must not delay the replication check.
    tokio::select! {
        biased;
        () = wait_until_cluster_replicated(&context) => {}
        () = wait_for_serving_peer(&context) => probe!(Bootstrap, "a new node hears from a peer that its cluster takes writes"),
    }
    mark_cluster_formed(&context.env, &context.engine).await?;
    context.status().accept_writes();
    log::info!("the cluster is replicated, and this node takes writes");
    Ok(())
}

async fn wait_until_cluster_replicated(context: &Context) {
    loop {
        if let Some(settings) = context.router.known_settings().filter(|_| !context.router.own_store_id().is_none()) {
            let status = context.router.status().await;
            let Some(shortfall) = under_replication_reason(&status, context.config.peers.len(), settings.max_replicas)
            else {
                return;
            };
            context.status().refuse_writes(&shortfall);
        }
        context.env.sleep(REPLICATION_POLL_INTERVAL).await;
    }
}

async fn wait_for_serving_peer(context: &Context) {
    let mut poller = peer_list::PeerPoller::new();
    loop {
        context.env.sleep(REPLICATION_POLL_INTERVAL).await;
        let cluster = context.router.cluster_id();
        if cluster.is_none() {
            continue;
        }
        if context.config.waits_for_replicas {
            let members = context.router.status().await.members;
            let fetches = members
                .iter()
                .map(|member| fetch_bootstrap_status(&context.env, &member.client_url, RESPONSE_TIMEOUT_MIN));
            if join_all(fetches).await.iter().flatten().any(|member| member.serves && member.cluster_id == cluster.0) {
                return;
            }
            continue;
        }
        let responses = poller.poll(context).await;
        if responses.iter().flatten().any(|peer| peer.takes_writes && peer.cluster_id == cluster.0) {
            return;
        }
    }
}

/// Returns the first reason why a cluster is not fully replicated, or `None` if it is. `peer_count` is the length of
/// the setting `peers`, and zero without it.
fn under_replication_reason(status: &ClusterStatus, peer_count: usize, max_replicas: usize) -> Option<String> {
    if !status.is_fresh_from_prophet {
        return Some("Prophet does not answer".into());
    }
    let members = status.members.iter().filter(|member| member.voter).count();
    let wanted = peer_count.min(REDUNDANT_VOTERS_MIN);
    if members < wanted {
        return Some(format!("Prophet has {members} of {wanted} members"));
    }
    let wanted = if peer_count == 0 { max_replicas } else { peer_count.min(max_replicas) };
    if let Some(route) = status.routes.iter().find(|route| route.shard.voters().count() < wanted) {
        let voters = route.shard.voters().count();
        let remedy = format!("; start more nodes, or run `matrixkv ctl config set max-replicas {voters}`");
        return Some(format!(
            "{} has {voters} of {wanted} replicas{}",
            route.shard.id,
            if peer_count == 0 { &remedy } else { "" }
        ));
    }
    let ranges = status.routes.iter().map(|route| route.shard.range.clone()).collect();
    (!KeyRange::all().subtract(ranges).is_empty()).then(|| "some keys have no shard yet".into())
}
