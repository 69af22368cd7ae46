//! A cluster begins with one replica of everything. A node with `peers` and a new folder refuses writes until the
//! shards and Prophet are replicated, so that no acknowledged write depends on one disk.
//!
//! That holds once. A cluster that later lacks replicas takes writes as any other, also through a node that is new:
//! such a node learns from a peer that the first time is over. A row in the folder marks the wait across restarts.

use std::{sync::Arc, time::Duration};

use super::{NodeError, folder::end_forming, parts::Parts, peer_list};
use crate::{
    env::Env,
    health::REDUNDANT,
    log,
    planted::{Bug, planted},
    probe::probe,
    router::ClusterStatus,
    types::KeyRange,
};

/// The pause between two looks at the cluster.
const PAUSE: Duration = Duration::from_millis(200);

/// The first lack of each node.
pub(super) const NOT_JOINED: &str = "this node has not joined it yet";

/// Opens the router's gate when the cluster is replicated.
pub(super) async fn wait<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    // A silent peer makes a round of questions long, and must not delay the look at the cluster.
    tokio::select! {
        biased;
        () = is_replicated(&parts) => {}
        () = has_been_replicated(&parts) => probe!(Founding, "a new node hears from a peer that its cluster takes writes"),
    }
    end_forming(&parts.env, &parts.engine).await?;
    parts.status.take_writes();
    log::info!("the cluster is replicated, and this node takes writes");
    Ok(())
}

async fn is_replicated<E: Env>(parts: &Parts<E>) {
    loop {
        if let Some(settings) = parts.router.known_settings().filter(|_| !parts.router.store().is_none()) {
            let status = parts.router.status().await;
            let Some(lack) = lack(&status, parts.config.peers.len(), settings.max_replicas) else { return };
            if planted(Bug::WriteUnreplicated) {
                return;
            }
            parts.status.refuse_writes(&lack);
        }
        parts.env.sleep(PAUSE).await;
    }
}

async fn has_been_replicated<E: Env>(parts: &Parts<E>) {
    let mut rounds = peer_list::Rounds::new();
    loop {
        parts.env.sleep(PAUSE).await;
        let cluster = parts.router.cluster();
        if cluster.is_none() {
            continue;
        }
        let answers = rounds.ask(parts).await;
        if answers.iter().flatten().flatten().any(|peer| peer.takes_writes && peer.cluster_id == cluster.0) {
            return;
        }
    }
}

/// The first thing that keeps a cluster of so many `peers` from being replicated.
fn lack(status: &ClusterStatus, peers: usize, max_replicas: usize) -> Option<String> {
    if !status.fresh {
        return Some("Prophet does not answer".into());
    }
    let (members, wanted) = (status.members.iter().filter(|member| member.voter).count(), peers.min(REDUNDANT));
    if members < wanted {
        return Some(format!("Prophet has {members} of {wanted} members"));
    }
    let wanted = peers.min(max_replicas);
    if let Some(route) = status.routes.iter().find(|route| route.shard.voters().count() < wanted) {
        return Some(format!("{} has {} of {wanted} replicas", route.shard.id, route.shard.voters().count()));
    }
    let ranges = status.routes.iter().map(|route| route.shard.range.clone()).collect();
    (!KeyRange::all().without(ranges).is_empty()).then(|| "some keys have no shard yet".into())
}
