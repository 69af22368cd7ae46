//! An administrator merges two shards at an awkward moment, and may split them again at once.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{
    Breakable, Drawn, FaultType, Injected, Pause, Site,
    admin::{local_shards, merge, running_node, split},
    disaster::is_boundary_of_witness,
    draw_node, draw_span, skip,
};
use crate::{cluster::Cluster, knobs::Knobs, show, span, target::Target, world::World};

/// The delay before a split is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the start key of the shard that `number` picks among a node's shards. Skips the first shard and the witness.
async fn choose_boundary(cluster: &impl Cluster, number: u64) -> Option<String> {
    let shards = local_shards(cluster, running_node(cluster, number)?).await?;
    let starts = shards.all().iter().map(|shard| shard.range.start.as_str());
    let boundaries: Vec<_> = starts.filter(|key| !key.is_empty() && !is_boundary_of_witness(key)).collect();
    Some(boundaries[number.checked_rem(boundaries.len() as u64)? as usize].to_owned())
}

/// Requests a merge like `merge`, and checks that an acknowledged merge was really committed.
async fn merge_and_check(site: &Site<World>, number: u64, key: &str) -> bool {
    let (world, observer) = (&site.cluster, &site.cluster.record().observer);
    let right = observer.model().shards.descriptors().into_iter().find(|shard| shard.range.start == key.as_bytes());
    if !merge(world, number, key).await {
        return false;
    }
    report(site, key);
    if let Some(right) = right.filter(|right| !observer.model().shards.is_absorbed(right.id)) {
        world.report_wrong_admin_response(format!(
            "a merge is acknowledged, and its shard goes on: {}",
            show::shard(&right)
        ));
    }
    true
}

fn report(site: &Site<impl Cluster>, key: &str) {
    site.report(Duration::ZERO, &format!("an administrator merges two shards at {}", show::text(key)));
}

/// Merges a shard into its left neighbour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MergeAt {
    /// The number picks the shard.
    pub group: u64,
}

impl FaultType for MergeAt {
    const NAMES: &'static [&'static str] = &["merge-at"];

    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        MergeAt { group: rng.below(64) }
    }

    fn words(&self) -> String {
        "a shard, into its left neighbour".into()
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let key = choose_boundary(&site.cluster, self.group).await.ok_or(skip::NO_BOUNDARY)?;
        merge(&site.cluster, self.group, &key).await.ok_or(skip::REFUSED)?;
        report(site, &key);
        Ok(())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let key = choose_boundary(&site.cluster, self.group).await.ok_or(skip::NO_BOUNDARY)?;
        merge_and_check(site, self.group, &key).await.ok_or(skip::REFUSED)
    }
}

/// Merges two shards and splits them again at the same key, while a node is paused. When the node resumes, its replicas
/// meet a new shard that has the keys of the absorbed one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MergeAndSplit {
    /// The number picks the right shard.
    pub group: u64,
    /// The node that stands still.
    pub node: usize,
    /// The time from the request for the merge to the pause.
    #[serde(with = "span")]
    pub delay: Duration,
    /// How long the node stands still.
    #[serde(with = "span")]
    pub lasts: Duration,
    /// Whether the split is at the clients' next key instead, among those that were absorbed.
    #[serde(default, rename = "is-further")]
    pub is_further: bool,
}

impl FaultType for MergeAndSplit {
    const NAMES: &'static [&'static str] = &["merge-and-split"];

    /// Draws a delay that falls within the merge, which takes about ten sequential messages and commits.
    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let delay = rng.duration(Duration::ZERO, (knobs.latency_max() + knobs.disk_latency.1) * 6);
        let (group, node, lasts) = (rng.below(64), draw_node(knobs, rng), draw_span(rng, 500, 4000));
        MergeAndSplit { group, node, delay, lasts, is_further: rng.chance(0.4) }
    }

    fn lasts(&self) -> Duration {
        self.delay + self.lasts
    }

    fn words(&self) -> String {
        format!("a shard, while node{} stands still", self.node)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let key = choose_boundary(world, self.group).await.ok_or(skip::NO_BOUNDARY)?;
        let until = world.now() + self.lasts() * 2;
        let pause = async {
            world.sleep(self.delay).await;
            Pause { node: Target::Node(self.node), lasts: self.lasts }.simulate(site).await
        };
        let commands = async {
            let is_merged = merge_and_check(site, self.group, &key).await;
            let next = (0..world.knobs().keys).map(|number| world.knobs().key(number)).find(|next| *next > key);
            let key = next.filter(|_| self.is_further).unwrap_or_else(|| key.clone());
            while is_merged && world.now() < until {
                if split(world, self.group, &key).await {
                    return world.record().count("shards split where they were merged", 1);
                }
                world.sleep(RETRY_DELAY).await;
            }
        };
        join(pause, commands).await.0
    }
}
