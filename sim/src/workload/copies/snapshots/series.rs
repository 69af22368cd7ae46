//! Takes one snapshot of each volume, and changes the cluster in between.

use std::time::Duration;

use futures_util::future::join;
use madsim::time::sleep;
use matrixkv::types::{KeyRange, Rng, ShardId};
use serde_json::json;

use super::keyspace;
use crate::{
    check::Past,
    cluster::{
        Cluster,
        call::{Call, elements},
    },
    env::{Image, KillKind},
    fault::{merge, split},
    knobs::{millis, pick},
    workload::{
        copies::{
            folders::{others, shuffled, stores_of},
            marks::{Marks, draw_boundary},
        },
        second::{self, all},
    },
    world::World,
};

/// Each replica learns of a move within this time, including the one that was removed.
const MOVE_KNOWN: Duration = Duration::from_secs(3);

/// What happens between two snapshots. In each case, Prophet may also move replicas on its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Between {
    Writes,
    /// Writes, splits and merges.
    Boundaries,
    /// Writes, splits, merges, moves, drains and restarts.
    Anything,
}

/// One snapshot of each node's volume.
#[derive(Default)]
pub struct Series {
    /// The snapshots with their nodes, oldest first.
    images: Vec<(usize, Image)>,
    /// When the oldest snapshot was taken.
    pub began: Duration,
    /// Whether replicas moved between the snapshots.
    pub has_moves: bool,
    /// Whether keys moved to other stores between the snapshots, with a replica or in a merge.
    pub has_new_owners: bool,
    /// The key ranges that merges and Raft snapshots removed from a store between the volume snapshots.
    pub dropped_keys: Vec<KeyRange>,
    /// The stores that were drained between the snapshots.
    pub drained: Vec<u64>,
    /// An etcd revision that is later than all snapshots.
    pub later_revision: Option<i64>,
}

impl Series {
    /// Takes the snapshots in random order. With `has_laggard`, the first node has missed writes, splits and merges.
    pub async fn take(
        world: &World,
        marks: &Marks,
        between: Between,
        has_laggard: bool,
        rng: &mut Rng,
    ) -> Option<Series> {
        if world.knobs().has_etcd() {
            keyspace::write(world, rng).await?;
        }
        // These writes are not yet applied on all replicas when the first snapshot is taken.
        marks.write(world, 4, rng).await?;
        let mut series = Series::default();
        let nodes = shuffled(all(world), rng);
        let all_knew = world.now() - MOVE_KNOWN;
        if has_laggard {
            leave_behind(world, marks, nodes[0], rng).await?;
        }
        series.began = world.now();
        series.images.push((nodes[0], world.disk(nodes[0]).image()));
        world.restart(nodes[0]);
        for &node in &nodes[1..] {
            marks.write(world, pick(rng, &[0, 2, 8, 25]), rng).await?;
            if between == Between::Anything {
                series.disturb(world, marks, rng).await?;
            }
            let changes = if between == Between::Writes { 0 } else { rng.between(0, 2) };
            for _ in 1..changes {
                split_or_merge(world, rng).await;
            }
            // The snapshot may be taken in the middle of the last split or merge.
            let delay_max = millis(if changes == 0 { 0 } else { pick(rng, &[30, 300, 1500]) });
            let delay = rng.duration(Duration::ZERO, delay_max);
            let snapshot = async {
                sleep(delay).await;
                world.event(format!("the folder of node{node} is copied"));
                world.disk(node).image()
            };
            let image = match changes {
                0 => snapshot.await,
                _ => join(snapshot, split_or_merge(world, rng)).await.0,
            };
            series.images.push((node, image));
        }
        if world.knobs().has_etcd() {
            series.later_revision = Some(keyspace::write(world, rng).await?);
        }
        // Run a little longer before looking for moves: a snapshot's log may hold a move that is applied only later.
        marks.write(world, 4, rng).await?;
        let copies = &world.model().copies;
        series.has_moves = copies.moved_at >= all_knew;
        series.has_new_owners = series.has_moves || copies.merged_away_at >= all_knew;
        series
            .dropped_keys
            .extend(copies.dropped.iter().filter(|(at, _)| *at >= all_knew).map(|(_, keys)| keys.clone()));
        Some(series)
    }

    async fn disturb(&mut self, world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
        let node = pick(rng, &all(world));
        match rng.below(5) {
            0 => {
                world.kill(node, KillKind::Process).await;
                world.restart(node);
            }
            1 | 2 => move_from(world, node, rng).await,
            _ => {
                // Replicas that move from volumes not yet snapshotted to those already snapshotted end up in no
                // snapshot.
                let taken = Vec::from_iter(self.images.iter().map(|(node, _)| *node));
                for &store in &self.drained {
                    set_drained(world, store, false).await;
                }
                let (later, spare) = (shuffled(others(world, &taken), rng), world.knobs().nodes - 3);
                for store in stores_of(world, &later[..later.len().min(spare)]).await? {
                    set_drained(world, store, true).await;
                    self.drained.push(store);
                }
            }
        }
        let lasts = millis(pick(rng, &[50, 1000, 3000, 7000]));
        marks.during(world, &all(world), rng.fork(), sleep(lasts)).await;
        Some(())
    }

    /// Returns the node with the newest snapshot.
    pub fn newest(&self) -> usize {
        self.images.last().expect("a cluster has nodes").0
    }

    /// Kills all nodes, and returns a world in which each has its snapshot. Writes since the oldest snapshot may be
    /// lost.
    pub async fn put_back(&self, world: &World, marks: &Marks, past: Past) -> World {
        second::kill(world, &all(world), KillKind::Process).await;
        marks.excuse(world, |mark| mark.acknowledged.is_none_or(|at| at > self.began));
        let rewound = world.rewound(past);
        for (node, image) in &self.images {
            rewound.give_data_dir(*node, image, past == Past::Forked);
            rewound.disk(*node).power_loss();
        }
        rewound
    }
}

async fn leave_behind(world: &World, marks: &Marks, node: usize, rng: &mut Rng) -> Option<()> {
    world.kill(node, KillKind::Process).await;
    for _ in 0..rng.between(0, 2) {
        marks.write(world, 2, rng).await?;
        split_or_merge(world, rng).await;
    }
    marks.write(world, 8, rng).await
}

/// Requests a split at a random key, or a merge if a shard starts there. The request may fail.
async fn split_or_merge(world: &World, rng: &mut Rng) {
    let key = draw_boundary(rng);
    if world.model().shards.iter().any(|shard| shard.range.start == key.as_bytes()) {
        merge(world, rng.nonzero_id(), &key).await;
    } else {
        split(world, rng.nonzero_id(), &key).await;
    }
}

/// Requests the removal of a random replica from `node`, which Prophet then replaces. The request may fail.
async fn move_from(world: &World, node: usize, rng: &mut Rng) {
    let own = Call::get("/shards?local=true").to(world, node).await.json();
    let shards = Vec::from_iter(elements(&own["shards"]).iter().filter_map(|shard| shard["shard-id"].as_u64()));
    if !shards.is_empty() {
        let shard = pick(rng, &shards);
        world.intend(|intents| intents.may_shrink.insert(ShardId(shard)));
        let order = json!({ "command": "remove-replica", "shard": shard, "store": own["store-id"] });
        Call::post("/operators", order).to(world, node).await;
    }
}

/// Drains or undrains `store`.
pub async fn set_drained(world: &World, store: u64, is_drained: bool) {
    let call =
        Call::post("/operators", json!({ "command": if is_drained { "drain" } else { "undrain" }, "store": store }));
    // Prophet rejects both commands for a store that was given up, so stop retrying at any definite response.
    while call.to_any(world, 0).await.is_undecided() {
        world.sleep(millis(200)).await;
    }
}
