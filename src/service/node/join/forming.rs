//! A cluster begins with one replica of everything. A node with `peers` and a new folder refuses writes until the
//! shards and Prophet are replicated, so that no acknowledged write depends on one disk. A node with a role file does not
//! know how many nodes there will be. It serves no key until the shards have `max-replicas` voters.
//!
//! That holds once. A cluster that later lacks replicas takes writes as any other, also through a node that is new:
//! such a node learns from a peer that the first time is over. A row in the folder marks the wait across restarts.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::peer_list::{self, ANSWER_TIMEOUT_MIN};
use crate::{
    env::Env,
    health::REDUNDANT,
    log,
    node::{NodeError, context::Context, data::folder::end_forming},
    planted,
    probe::probe,
    router::{ClusterStatus, fetch_standing},
    types::KeyRange,
};

/// The pause between two looks at the cluster.
const PAUSE: Duration = Duration::from_millis(200);

/// The first lack of each node.
pub(in crate::node) const NOT_JOINED: &str = "this node has not joined it yet";

/// Opens the router's gate when the cluster is replicated.
pub(in crate::node) async fn wait<E: Env>(context: Arc<Context<E>>) -> Result<(), NodeError> {
    // A silent peer makes a round of questions long, and must not delay the look at the cluster.
    tokio::select! {
        biased;
        () = is_replicated(&context) => {}
        () = has_been_replicated(&context) => probe!(Founding, "a new node hears from a peer that its cluster takes writes"),
    }
    end_forming(&context.env, &context.engine).await?;
    context.status().take_writes();
    log::info!("the cluster is replicated, and this node takes writes");
    Ok(())
}

async fn is_replicated<E: Env>(context: &Context<E>) {
    loop {
        if let Some(settings) = context.router.known_settings().filter(|_| !context.router.store().is_none()) {
            let status = context.router.status().await;
            let Some(lack) = lack(&status, context.config.peers.len(), settings.max_replicas) else { return };
            planted!(WriteUnreplicated, return);
            context.status().refuse_writes(&lack);
        }
        context.env.sleep(PAUSE).await;
    }
}

async fn has_been_replicated<E: Env>(context: &Context<E>) {
    let mut rounds = peer_list::Rounds::new();
    loop {
        context.env.sleep(PAUSE).await;
        let cluster = context.router.cluster();
        if cluster.is_none() {
            continue;
        }
        if context.config.waits_for_replicas {
            let members = context.router.status().await.members;
            let asked =
                members.iter().map(|member| fetch_standing(&context.env, &member.client_url, ANSWER_TIMEOUT_MIN));
            if join_all(asked).await.iter().flatten().any(|member| member.serves && member.cluster_id == cluster.0) {
                return;
            }
            continue;
        }
        let answers = rounds.ask(context).await;
        if answers.iter().flatten().any(|peer| peer.takes_writes && peer.cluster_id == cluster.0) {
            return;
        }
    }
}

/// The first thing that keeps a cluster of so many `peers` from being replicated. A node with a role file has none.
fn lack(status: &ClusterStatus, peers: usize, max_replicas: usize) -> Option<String> {
    if !status.fresh {
        return Some("Prophet does not answer".into());
    }
    let (members, wanted) = (status.members.iter().filter(|member| member.voter).count(), peers.min(REDUNDANT));
    if members < wanted {
        return Some(format!("Prophet has {members} of {wanted} members"));
    }
    let wanted = if peers == 0 { max_replicas } else { peers.min(max_replicas) };
    if let Some(route) = status.routes.iter().find(|route| route.shard.voters().count() < wanted) {
        let voters = route.shard.voters().count();
        let remedy = format!("; start more nodes, or run `matrixkv ctl config set max-replicas {voters}`");
        return Some(format!(
            "{} has {voters} of {wanted} replicas{}",
            route.shard.id,
            if peers == 0 { &remedy } else { "" }
        ));
    }
    let ranges = status.routes.iter().map(|route| route.shard.range.clone()).collect();
    (!KeyRange::all().without(ranges).is_empty()).then(|| "some keys have no shard yet".into())
}
