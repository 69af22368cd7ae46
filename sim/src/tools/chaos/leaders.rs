//! The present leaders, as the nodes' own API shows them.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::cluster::ProcessCluster;
use crate::{
    cluster::{Cluster, probe},
    target::Target,
};

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Answer {
    store_id: u64,
    shards: Vec<Shard>,
}
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Shard {
    shard_id: u64,
    term: u64,
    replicas: Vec<Replica>,
    range: Range,
}
#[derive(Deserialize)]
struct Range {
    start: String,
    end: String,
}
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Replica {
    store_id: u64,
    role: String,
}
#[derive(Deserialize)]
struct Prophet {
    leader: u64,
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    id: u64,
    name: String,
}

impl ProcessCluster {
    /// The node that is meant, if it runs.
    pub async fn resolve(&self, target: Target) -> Option<usize> {
        match target {
            Target::Node(node) => Some(node),
            Target::Leader(group) => {
                let leaders = self.leaders(|_| true).await;
                leaders.get(group.checked_rem(leaders.len() as u64)? as usize).copied()
            }
            Target::ProphetLeader => self.prophet_leader().await,
        }
    }

    /// The node that leads the shard of `key`.
    pub async fn leader_of(&self, key: &str) -> Option<usize> {
        self.leaders(|Range { start, end }| start.as_str() <= key && (end.is_empty() || key < end.as_str())).await.pop()
    }

    /// The nodes that lead a shard with such a range, by shard, as the nodes themselves report.
    async fn leaders(&self, is_meant: impl Fn(&Range) -> bool) -> Vec<usize> {
        // A stale leader may still report that it leads: the higher term wins.
        let mut leaders: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
        for node in self.nodes_up() {
            let body = probe::get(self, node, "/shards?local=true").await.unwrap_or_default();
            let Ok(answer) = serde_json::from_str::<Answer>(&body) else { continue };
            let leads = |shard: &&Shard| {
                shard.replicas.iter().any(|replica| replica.store_id == answer.store_id && replica.role == "L")
            };
            for shard in answer.shards.iter().filter(leads).filter(|shard| is_meant(&shard.range)) {
                let leader = leaders.entry(shard.shard_id).or_insert((shard.term, node));
                *leader = (*leader).max((shard.term, node));
            }
        }
        leaders.into_values().map(|(_, node)| node).collect()
    }

    async fn prophet_leader(&self) -> Option<usize> {
        let body = probe::get(self, *self.nodes_up().first()?, "/prophet").await.ok()?;
        let Prophet { leader, members } = serde_json::from_str(&body).ok()?;
        let member = members.into_iter().find(|member| member.id == leader)?;
        member.name.strip_prefix("node")?.parse().ok()
    }
}
