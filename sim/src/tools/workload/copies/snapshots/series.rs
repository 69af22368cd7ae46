//! One snapshot of each volume, and what happens to the cluster between them.

use std::time::Duration;

use futures_util::future::join;
use madsim::time::sleep;
use matrixkv::types::{KeyRange, Rng};

use super::keyspace;
use crate::{
    env::Image,
    knobs::{millis, pick},
    workload::copies::side::{Failure, Judged, SideCluster, Trust, administrator, client, shuffled},
};

/// Within this time each replica has heard of a move, also the one that was removed.
const MOVE_KNOWN: Duration = Duration::from_secs(3);

/// What happens between two snapshots. Prophet may move replicas by itself in any case.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Between {
    Writes,
    /// Splits and merges too.
    Boundaries,
    /// Moves, drains and restarts too.
    Anything,
}

/// The snapshots.
#[derive(Default)]
pub struct Series {
    /// With their nodes, the oldest first.
    images: Vec<(usize, Image)>,
    /// The time of the oldest.
    pub began: Duration,
    /// Whether replicas have moved between them.
    pub has_moves: bool,
    /// Whether keys have moved to other stores between them, with a replica or in a merge.
    pub has_new_owners: bool,
    /// The keys that merges and raft snapshots have taken from a store between them.
    pub dropped_keys: Vec<KeyRange>,
    /// The stores that were drained between them.
    pub drained: Vec<u64>,
    /// A revision of etcd's API that none of them has.
    pub later_revision: Option<i64>,
}

impl Series {
    /// Takes the snapshots in a random order. With `has_laggard` the first node has missed writes, splits and merges.
    pub async fn take(
        cluster: &SideCluster,
        between: Between,
        has_laggard: bool,
        rng: &mut Rng,
    ) -> Result<Series, Failure> {
        keyspace::write(cluster, rng).await?;
        // These writes are not applied everywhere yet when the first snapshot is taken.
        client::write(cluster, 4, rng).await?;
        let mut series = Series::default();
        let nodes = shuffled(cluster.nodes(), rng);
        let all_knew = cluster.now() - MOVE_KNOWN;
        if has_laggard {
            leave_behind(cluster, nodes[0], rng).await?;
        }
        series.began = cluster.now();
        series.images.push((nodes[0], cluster.snapshot(nodes[0])));
        cluster.start(&nodes[..1]);
        for &node in &nodes[1..] {
            client::write(cluster, pick(rng, &[0, 2, 8, 25]), rng).await?;
            if between == Between::Anything {
                series.disturb(cluster, rng).await?;
            }
            let changes = if between == Between::Writes { 0 } else { rng.between(0, 2) };
            for _ in 1..changes {
                administrator::split_or_merge(cluster, rng).await;
            }
            // The snapshot may fall into the middle of the last change.
            let delay_max = millis(if changes == 0 { 0 } else { pick(rng, &[30, 300, 1500]) });
            let delay = rng.duration(Duration::ZERO, delay_max);
            let snapshot = async {
                sleep(delay).await;
                cluster.snapshot(node)
            };
            let image = match changes {
                0 => snapshot.await,
                _ => join(snapshot, administrator::split_or_merge(cluster, rng)).await.0,
            };
            series.images.push((node, image));
        }
        series.later_revision = keyspace::write(cluster, rng).await?;
        // A log may have a move that is applied only after its snapshot.
        client::write(cluster, 4, rng).await?;
        series.has_moves = cluster.has_moved_since(all_knew);
        series.has_new_owners = series.has_moves || cluster.has_merged_away_since(all_knew);
        series.dropped_keys = cluster.dropped_keys_since(all_knew);
        Ok(series)
    }

    async fn disturb(&mut self, cluster: &SideCluster, rng: &mut Rng) -> Judged {
        let node = pick(rng, &cluster.nodes());
        match rng.below(5) {
            0 => {
                cluster.kill(&[node]).await;
                cluster.start(&[node]);
                cluster.count("restarts between snapshots of volumes");
            }
            1 | 2 => administrator::move_from(cluster, node, rng).await,
            _ => {
                // Replicas that leave the later volumes for the earlier ones are in no snapshot.
                let taken = Vec::from_iter(self.images.iter().map(|(node, _)| *node));
                for &store in &self.drained {
                    administrator::set_drained(cluster, store, false).await;
                }
                let later = shuffled(cluster.others(&taken), rng);
                let spare = cluster.nodes().len() - 3;
                for store in administrator::stores_of(cluster, &later[..later.len().min(spare)]).await? {
                    administrator::set_drained(cluster, store, true).await;
                    self.drained.push(store);
                }
            }
        }
        let lasts = millis(pick(rng, &[50, 1000, 3000, 7000]));
        client::during(cluster, rng.fork(), sleep(lasts)).await;
        Ok(())
    }

    /// The node with the newest snapshot.
    pub fn newest(&self) -> usize {
        self.images.last().expect("a cluster has nodes").0
    }

    /// Ends all nodes, and gives each its snapshot. The writes since the oldest one may be lost.
    pub async fn put_back(&self, cluster: &SideCluster, trust: Trust) {
        cluster.kill(&cluster.nodes()).await;
        for (node, image) in &self.images {
            cluster.put_back(*node, image, trust);
        }
        client::excuse(cluster, |write| write.at > self.began);
    }
}

async fn leave_behind(cluster: &SideCluster, node: usize, rng: &mut Rng) -> Judged {
    cluster.kill(&[node]).await;
    for _ in 0..rng.between(0, 2) {
        client::write(cluster, 2, rng).await?;
        administrator::split_or_merge(cluster, rng).await;
    }
    cluster.count("snapshots of volumes that were behind");
    client::write(cluster, 8, rng).await
}
