//! Judges where Prophet puts replicas, by the descriptors that the stores have applied. In a cluster at rest one node is
//! drained, or another program fills its disk. Its replicas must leave as far as they can, and come back afterwards.
//! Meanwhile no shard is in fewer zones than it could be, few moves are needless, and the moves come to an end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use madsim::time::sleep;
use matrixkv::types::{Shard, StoreId};
use serde_json::json;

use crate::{
    check::Invariant,
    cluster::{Cluster, call::Call},
    fault::{Configure, store_of},
    knobs::{Links, pick, seeded_rng, zone},
    show,
    world::World,
};

/// The share of the runs with spare nodes in which this happens.
const SHARE: f64 = 0.4;
/// How often the shards are looked at.
const GLANCE: Duration = Duration::from_millis(20);
/// A cluster is at rest after so many heartbeats without a change.
const CALM_HEARTBEATS: u32 = 4;
/// Percent of a disk that other programs use: above `low-space-ratio`.
const FULL: u8 = 90;
/// The same below `high-space-ratio`. Such a disk is larger than the others.
const LARGE: u8 = 60;

/// The trouble of the chosen node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    None,
    Full,
    Drained,
}

struct Placement<'a> {
    world: &'a World,
    nodes: BTreeMap<StoreId, usize>,
    chosen: StoreId,
}

/// Does so in some of the runs with more nodes than replicas. Whether nothing was wrong.
pub(crate) async fn displace_replicas(world: &World) -> bool {
    let (knobs, mut rng) = (world.knobs(), seeded_rng(world.knobs().seed, "placement"));
    if knobs.nodes <= knobs.replicas || world.is_incomplete() || world.has_changed_settings() || !rng.chance(SHARE) {
        return true;
    }
    // A store whose heartbeats are late would count as silent.
    world.net().set_default_policy(Links { loss: 0.0, late: 0.0, ..knobs.links }.policy());
    let mut nodes = BTreeMap::new();
    for node in 0..knobs.nodes {
        let Some(store) = store_of(world, node).await else { return true };
        nodes.insert(StoreId(store), node);
    }
    let chosen = pick(&mut rng, &Vec::from_iter(nodes.keys().copied()));
    let (node, trouble) = (nodes[&chosen], pick(&mut rng, &[Trouble::Full, Trouble::Drained]));
    let Err(why) = Placement { world, nodes, chosen }.run(trouble, pick(&mut rng, &[0, LARGE])).await else {
        world.record().count("placements judged", 1);
        return true;
    };
    let message = format!("in a whole cluster whose node{node} is {trouble:?} for a while, {why}");
    world.record().violation(Invariant::Converged, world.now(), message);
    false
}

impl Placement<'_> {
    async fn run(&self, trouble: Trouble, used_afterwards: u8) -> Result<(), String> {
        let (world, disk) = (self.world, self.world.disk(self.nodes[&self.chosen]));
        self.rest(Trouble::None).await?;
        if trouble == Trouble::Full {
            self.follow(trouble, async { disk.set_foreign_share(FULL) }).await?;
            return self.follow(Trouble::None, async { disk.set_foreign_share(used_afterwards) }).await;
        }
        // So the best store for a replica is mostly busy with another one.
        let one_at_a_time = Configure { key: "max-pending-peer-count".into(), value: "1".into(), is_invalid: false };
        one_at_a_time.send(world, 0).await;
        self.follow(trouble, self.command("drain")).await?;
        self.follow(Trouble::None, self.command("undrain")).await
    }

    /// A command that never passes shows as replicas that stay.
    async fn command(&self, name: &str) {
        let call = Call::post("/operators", json!({ "command": name, "store": self.chosen.0 }));
        for number in 0..self.nodes.len() as u64 {
            if call.to_any(self.world, number).await.status() == Some(200) {
                return;
            }
        }
    }

    /// Makes a change, and counts the moves until the next rest.
    async fn follow(&self, trouble: Trouble, change: impl Future<Output = ()>) -> Result<(), String> {
        let look = || {
            let model = self.world.model();
            let held = model.shards.iter().filter(|shard| shard.peer_on(self.chosen).is_some()).count();
            (held as u64, model.tally.destroyed, model.shards.range_changes())
        };
        let (held_before, destroyed_before, ranges_before) = look();
        change.await;
        self.rest(trouble).await?;
        let (held, destroyed, ranges) = look();
        let (needed, moves) = (held.abs_diff(held_before), destroyed - destroyed_before);
        // Prophet balances bytes too, so one large replica may displace a small one of each other shard.
        let most = 2 * needed + self.world.model().shards.count() as u64;
        // A merge brings replicas together first, and then destroys half of them.
        if ranges == ranges_before && moves > most {
            return Err(format!("{moves} replicas move, where {needed} would do"));
        }
        Ok(())
    }

    /// Waits until all replicas are in their places, and stay there.
    async fn rest(&self, trouble: Trouble) -> Result<(), String> {
        let (world, knobs) = (self.world, self.world.knobs());
        let calm = knobs.store_heartbeat.max(knobs.shard_heartbeat) * CALM_HEARTBEATS;
        let (began, mut changed, mut shards) = (world.now(), world.now(), Vec::new());
        let mut obstacle = None;
        let mut fewest_zones = None;
        while obstacle.is_some() || world.now() < changed + calm {
            if world.now() > began + World::SETTLES_WITHIN {
                let why = obstacle.unwrap_or_else(|| "replicas keep moving".into());
                return Err(format!("for {} {why}", show::time(World::SETTLES_WITHIN)));
            }
            sleep(GLANCE).await;
            if !world.model().shards.iter().eq(&shards) {
                (changed, shards) = (world.now(), world.model().shards.descriptors());
                // A drain may have left a zone empty, and then each move brings a shard back there.
                let fewest = shards.iter().map(|shard| self.zones(voters(shard))).min().unwrap_or(0);
                let wanted = *fewest_zones.get_or_insert(fewest.min(self.zones_possible(trouble)));
                if let Some(shard) = shards.iter().find(|shard| self.zones(voters(shard)) < wanted) {
                    return Err(format!("{} is in fewer than {wanted} zones", show::shard(shard)));
                }
            }
            obstacle = shards.iter().find_map(|shard| self.flaw(shard, trouble)).or(world.model().shards.lingering());
        }
        Ok(())
    }

    /// The reason why a replica of `shard` has yet to move.
    fn flaw(&self, shard: &Shard, trouble: Trouble) -> Option<String> {
        let (zones, is_on_chosen) = (self.zones(voters(shard)), shard.peer_on(self.chosen).is_some());
        let keeps_zones = |taker: &StoreId| {
            let staying = voters(shard).filter(|store| *store != self.chosen);
            shard.peer_on(*taker).is_none() && self.zones(staying.chain([*taker])) >= zones
        };
        let why = match trouble {
            _ if shard.peers.len() != self.world.knobs().replicas => "has the wrong number of replicas",
            _ if zones < self.zones_possible(trouble) => "could be in more zones",
            Trouble::Drained if is_on_chosen => "stays on the drained store",
            Trouble::Full if is_on_chosen && self.nodes.keys().any(keeps_zones) => "could leave the full store",
            _ => return None,
        };
        Some(format!("{} {why}", show::shard(shard)))
    }

    fn zones(&self, stores: impl Iterator<Item = StoreId>) -> usize {
        let nodes = stores.filter_map(|store| self.nodes.get(&store));
        nodes.map(|node| zone(*node, self.world.knobs().zones)).collect::<BTreeSet<_>>().len()
    }

    /// The zones that each shard can have. It keeps that of a full store if no other store is there.
    fn zones_possible(&self, trouble: Trouble) -> usize {
        let stores = self.nodes.keys().copied().filter(|store| trouble != Trouble::Drained || *store != self.chosen);
        self.zones(stores).min(self.world.knobs().replicas)
    }
}

fn voters(shard: &Shard) -> impl Iterator<Item = StoreId> {
    shard.voters().map(|peer| peer.store)
}
