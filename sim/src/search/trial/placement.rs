//! Checks where Prophet places replicas, using the descriptors that the stores have applied. One [`PlacementChange`] is
//! applied to a stable cluster, and later undone. After each step the cluster must become stable again, and then:
//!
//! - replicas have left drained stores, and have left full ones as far as other stores have space;
//! - each shard accepts writes, even if that costs it a zone;
//! - stores with equal disks and little data have about equally many replicas.
//!
//! Throughout, no shard may span fewer zones than it could, and only a few moves may be unnecessary.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use madsim::time::sleep;
use matrixkv::types::{Rng, Shard, StoreId};
use serde_json::json;

use super::Prober;
use crate::{
    check::Invariant,
    cluster::{Cluster, call::Call},
    fault::{Configure, store_of},
    knobs::{Links, pick, seeded_rng, zone},
    plan::Plan,
    show,
    workload::{Placement, placement::PlacementChange},
    world::World,
};

/// Fraction of the runs with spare nodes that get a random change.
const SHARE: f64 = 0.4;
/// How often to poll the shards.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A cluster is stable after this many heartbeats without a change.
const CALM_HEARTBEATS: u32 = 4;
/// Percentage of a full disk that other programs use. It is above `low-space-ratio`.
const FULL: u8 = 90;
/// Percentage of a large disk that other programs use. It is below `high-space-ratio`, and makes the disk larger than
/// the others.
const LARGE: u8 = 60;
/// A cluster has little data if its nodes together have applied fewer bytes than this.
const LITTLE_DATA_BYTES: u64 = 1 << 20;
/// The largest difference between the replica counts of two balanced stores.
const COUNT_DIFFERENCE_MAX: usize = 2;
/// The time within which a stable shard must serve a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of a store, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    /// The disk usage is below `high-space-ratio`.
    Ample,
    /// The disk usage is between `high-space-ratio` and `low-space-ratio`.
    Tight,
    /// The disk usage is above `low-space-ratio`.
    Full,
    /// Less than `disk-reserve` is free.
    RefusesWrites,
    Drained,
}

struct PlacementChecker<'a> {
    world: &'a World,
    prober: &'a Prober,
    nodes: BTreeMap<StoreId, usize>,
    /// The stores whose disk or state differs from that at the start.
    conditions: BTreeMap<StoreId, Condition>,
}

/// Applies the change that the knobs name, or a random one in some of the runs with more nodes than replicas. Returns
/// whether all checks passed.
pub(crate) async fn displace_replicas(world: &World, plan: &Plan, prober: &Prober) -> bool {
    use PlacementChange::{Drain, Drawn, FullDisk, NoSpace};
    let (knobs, mut rng) = (world.knobs(), seeded_rng(world.knobs().seed, "placement"));
    if knobs.nodes <= knobs.replicas || world.is_incomplete() || world.has_changed_settings() {
        return true;
    }
    let change = match knobs.get::<Placement>().placement_change {
        // Skip trials, because their bounds assume the settings in their knobs.
        Drawn if plan.is_trial(knobs) || !rng.chance(SHARE) => return true,
        // A replica cannot leave a disk without space if it has missed many writes.
        Drawn if has_little_data(world) => pick(&mut rng, &[FullDisk, Drain, NoSpace]),
        Drawn => pick(&mut rng, &[FullDisk, Drain]),
        chosen => chosen,
    };
    // A store whose heartbeats are late would count as silent.
    world.net().set_default_policy(Links { loss: 0.0, late: 0.0, ..knobs.links }.policy());
    let mut nodes = BTreeMap::new();
    for node in 0..knobs.nodes {
        let Some(store) = store_of(world, node).await else { return true };
        nodes.insert(StoreId(store), node);
    }
    let mut checker = PlacementChecker { world, prober, nodes, conditions: BTreeMap::new() };
    let Err(why) = checker.run(change, &mut rng).await else {
        world.record().count("placements judged", 1);
        return true;
    };
    let stores = Vec::from_iter(checker.nodes.keys().map(|store| format!("{store} {:?}", checker.condition(*store))));
    let message = format!("in a whole cluster with the change {change:?} ({}), {why}", stores.join(", "));
    world.record().violation(Invariant::Converged, world.now(), message);
    false
}

fn has_little_data(world: &World) -> bool {
    world.model().histories.all_bytes_since(Duration::ZERO) < LITTLE_DATA_BYTES
}

impl PlacementChecker<'_> {
    async fn run(&mut self, change: PlacementChange, rng: &mut Rng) -> Result<(), String> {
        let chosen = pick(rng, &Vec::from_iter(self.nodes.keys().copied()));
        let (world, disk) = (self.world, self.world.disk(self.nodes[&chosen]));
        self.rest().await?;
        match change {
            PlacementChange::FullDisk => {
                self.follow([(chosen, Condition::Full)], async { disk.set_foreign_share(FULL) }).await?;
                let used = pick(rng, &[0, LARGE]);
                let larger = (used > 0).then_some((chosen, Condition::Ample));
                self.follow(larger, async { disk.set_foreign_share(used) }).await
            }
            PlacementChange::Drain => {
                // With this limit, the best store for a replica is usually busy with another replica.
                Configure::set("max-pending-peer-count", "1").send(world, 0).await;
                self.follow([(chosen, Condition::Drained)], command(world, "drain", chosen)).await?;
                self.follow([], command(world, "undrain", chosen)).await
            }
            PlacementChange::NoSpace => self.run_out_of_space(rng).await,
            PlacementChange::SmallWrites => self.write_few_bytes(rng).await,
            PlacementChange::Drawn => unreachable!("the change has been drawn"),
        }
    }

    /// Fills the disks one after another, but leaves enough stores accepting writes for a majority of each shard.
    async fn run_out_of_space(&mut self, rng: &mut Rng) -> Result<(), String> {
        use Condition::{Ample, Full, RefusesWrites, Tight};
        let (world, knobs) = (self.world, self.world.knobs());
        let draw_free_percent = |rng: &mut Rng| pick(rng, &[(Ample, 40), (Tight, 25), (Tight, 22), (Full, 10)]);
        let usual = draw_free_percent(rng);
        let mut stores = Vec::from_iter(self.nodes.clone());
        let mut steps = Vec::new();
        // The stores that refuse writes come last, so that their replicas cannot escape while all others are empty.
        let refusing = rng.between(1, (knobs.nodes - self.majority()) as u64) as usize;
        while !stores.is_empty() {
            let (condition, percent) = match stores.len() <= refusing {
                true => (RefusesWrites, 0),
                false if rng.chance(0.8) => usual,
                false => draw_free_percent(rng),
            };
            // With less than half of its reserve, a store also stops replicating.
            let bytes = knobs.disk_reserve() * pick(rng, &[7, 9, 9]) / 16;
            let (store, node) = stores.remove(rng.below(stores.len() as u64) as usize);
            steps.push((store, condition, node, percent, bytes, rng.duration(Duration::ZERO, knobs.store_heartbeat)));
        }
        let conditions = BTreeMap::from_iter(steps.iter().map(|step| (step.0, step.1)));
        self.conditions = conditions.clone();
        let blocked = world.model().shards.iter().filter(|shard| !self.has_writable_majority(shard)).count();
        let fill = async {
            for (_, _, node, percent, bytes, pause) in steps {
                world.disk(node).leave_free(percent, bytes);
                sleep(pause).await;
            }
        };
        self.follow(conditions, fill).await?;
        self.write(0..knobs.keys).await?;
        world.record().count("shards that regained a majority with disk space", blocked as u64);
        self.follow([], async { (0..knobs.nodes).for_each(|node| world.disk(node).leave_free(100, 0)) }).await
    }

    /// Empties the shards, since the audits have written to all of them, and then writes a single key.
    async fn write_few_bytes(&self, rng: &mut Rng) -> Result<(), String> {
        let (world, knobs) = (self.world, self.world.knobs());
        let destroyed_before = world.model().tally.destroyed;
        for index in 0..knobs.keys {
            let (prober, key, node) = (self.prober.clone(), knobs.key(index), index % knobs.nodes);
            let deleted = world.watcher().spawn(async move { prober.delete(&key, node).await });
            deleted.await.expect("the prober does not panic");
        }
        let key = rng.below(knobs.keys as u64) as usize;
        self.write(key..key + 1).await?;
        self.rest().await?;
        // Splits and merges move replicas too.
        if self.must_be_balanced() && !knobs.splits() && !knobs.merges() {
            let moves = world.model().tally.destroyed - destroyed_before;
            if moves > 0 {
                return Err(format!("{moves} replicas move because of a few bytes"));
            }
            world.record().count("small writes that moved no replica", 1);
        }
        Ok(())
    }

    /// Reads and writes the clients' keys with these indexes.
    async fn write(&self, keys: std::ops::Range<usize>) -> Result<(), String> {
        let (world, knobs) = (self.world, self.world.knobs());
        for index in keys {
            let (prober, key, node) = (self.prober.clone(), knobs.key(index), index % knobs.nodes);
            let until = world.now() + WRITE_TIMEOUT;
            let served = world.watcher().spawn(async move { prober.serve(key, node, None, until).await });
            served.await.expect("the prober does not panic")?;
        }
        Ok(())
    }

    /// Runs `change`, which leaves the stores in these `conditions`, and checks how many replicas move until the
    /// cluster is stable again.
    async fn follow(
        &mut self,
        conditions: impl IntoIterator<Item = (StoreId, Condition)>,
        change: impl Future<Output = ()>,
    ) -> Result<(), String> {
        let world = self.world;
        let mut changed = std::mem::replace(&mut self.conditions, BTreeMap::from_iter(conditions));
        changed.extend(&self.conditions);
        let look = || {
            let model = world.model();
            let held = Vec::from_iter(changed.keys().map(|store| replicas_on(model.shards.iter(), *store)));
            (held, model.tally.destroyed, model.shards.range_changes())
        };
        let (held_before, destroyed_before, ranges_before) = look();
        change.await;
        self.rest().await?;
        let (held, destroyed, ranges) = look();
        let mut needed: usize = held.iter().zip(&held_before).map(|(after, before)| after.abs_diff(*before)).sum();
        if changed.len() > 1 && self.conditions.is_empty() {
            // Prophet hears of freed disks one by one, and meanwhile rightly empties those that still seem full.
            let full = changed.values().zip(held_before).filter(|(condition, _)| **condition >= Condition::Full);
            needed += full.map(|(_, held)| held).sum::<usize>();
        }
        let moves = destroyed - destroyed_before;
        // Prophet balances bytes too, so one large replica may displace a small one of each other shard.
        let most = 2 * needed + world.model().shards.count();
        // Skip the check if ranges changed: a merge first colocates replicas, and then destroys half of them.
        if ranges == ranges_before && moves > most as u64 {
            return Err(format!("{moves} replicas move, where {needed} would do"));
        }
        Ok(())
    }

    /// Waits until all replicas are correctly placed and have stopped moving.
    async fn rest(&self) -> Result<(), String> {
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
            sleep(POLL_INTERVAL).await;
            if !world.model().shards.iter().eq(&shards) {
                (changed, shards) = (world.now(), world.model().shards.descriptors());
                // Require only as many zones as at the start. A drain may have left a zone empty, and shards then
                // return to it one move at a time.
                let fewest = shards.iter().map(|shard| self.zones(voters(shard))).min().unwrap_or(0);
                let wanted = *fewest_zones.get_or_insert(fewest.min(self.zones_possible()));
                if let Some(shard) = shards.iter().find(|shard| self.zones(voters(shard)) < wanted) {
                    return Err(format!("{} is in fewer than {wanted} zones", show::shard(shard)));
                }
            }
            let flaw = shards.iter().find_map(|shard| self.flaw(shard)).or_else(|| self.imbalance(&shards));
            obstacle = flaw.or(world.model().shards.lingering());
        }
        world.record().count("balanced placements", self.must_be_balanced().into());
        Ok(())
    }

    /// Returns why a replica of `shard` still has to move, or `None` if the shard is correctly placed.
    fn flaw(&self, shard: &Shard) -> Option<String> {
        let zones = self.zones(voters(shard));
        let is_on = |condition| voters(shard).any(|store| self.condition(store) == condition);
        // Whether a replica on a store in the condition `from` could move to one that is no worse than `to`.
        let could_leave = |from, to| {
            let targets = self.nodes.keys().filter(|store| self.condition(**store) <= to);
            targets.filter(|target| shard.peer_on(**target).is_none()).any(|target| {
                let mut sources = voters(shard).filter(|store| self.condition(*store) == from);
                sources
                    .any(|source| self.zones(voters(shard).filter(|store| *store != source).chain([*target])) >= zones)
            })
        };
        let why = match () {
            _ if shard.peers.len() != self.world.knobs().replicas => "has the wrong number of replicas",
            _ if is_on(Condition::Drained) => "stays on the drained store",
            _ if !self.has_writable_majority(shard) => "has no majority that accepts writes",
            _ if zones < self.zones_possible() => "could be in more zones",
            _ if could_leave(Condition::Full, Condition::Ample) => "could leave a full store",
            _ if could_leave(Condition::RefusesWrites, Condition::Tight) => "could leave a store that refuses writes",
            _ => return None,
        };
        Some(format!("{} {why}", show::shard(shard)))
    }

    /// Returns whether replica counts must be even, because neither the disks nor the shard sizes justify a difference.
    fn must_be_balanced(&self) -> bool {
        // With this threshold lowered, tiny shards stand in for large ones.
        let weighs_tiny_shards = self.world.knobs().thresholds.contains_key("weighted-replica-bytes");
        self.conditions.is_empty() && has_little_data(self.world) && !weighs_tiny_shards
    }

    /// Describes two stores of one zone whose replica counts differ too much.
    fn imbalance(&self, shards: &[Shard]) -> Option<String> {
        if !self.must_be_balanced() {
            return None;
        }
        let counts = Vec::from_iter(self.nodes.keys().map(|store| (*store, replicas_on(shards.iter(), *store))));
        counts.iter().find_map(|&(heavy, many)| {
            let mut same_zone = counts.iter().filter(|(other, _)| self.zones([heavy, *other].into_iter()) == 1);
            let (light, few) = same_zone.find(|(_, few)| few + COUNT_DIFFERENCE_MAX < many)?;
            Some(format!("{heavy} has {many} small replicas, and {light} has {few}"))
        })
    }

    fn condition(&self, store: StoreId) -> Condition {
        self.conditions.get(&store).copied().unwrap_or(Condition::Ample)
    }

    fn majority(&self) -> usize {
        self.world.knobs().replicas / 2 + 1
    }

    fn has_writable_majority(&self, shard: &Shard) -> bool {
        voters(shard).filter(|store| self.condition(*store) != Condition::RefusesWrites).count() >= self.majority()
    }

    fn zones(&self, stores: impl Iterator<Item = StoreId>) -> usize {
        let nodes = stores.filter_map(|store| self.nodes.get(&store));
        nodes.map(|node| zone(*node, self.world.knobs().zones)).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of zones that each shard can span. A shard stays in the zone of a full store if that zone has
    /// no other store, unless so many stores reject writes that it may have to leave the zone to keep a writable
    /// majority.
    fn zones_possible(&self) -> usize {
        let replicas = self.world.knobs().replicas;
        let refusing = self.conditions.values().filter(|condition| **condition == Condition::RefusesWrites).count();
        let worst = if refusing + self.majority() > replicas { Condition::Full } else { Condition::RefusesWrites };
        self.zones(self.nodes.keys().copied().filter(|store| self.condition(*store) <= worst)).min(replicas)
    }
}

/// Sends an administrator's command for `store`. Ignores failures, which show up later as replicas that do not move.
async fn command(world: &World, name: &str, store: StoreId) {
    let call = Call::post("/operators", json!({ "command": name, "store": store.0 }));
    for number in 0..world.knobs().nodes as u64 {
        if call.to_any(world, number).await.status() == Some(200) {
            return;
        }
    }
}

fn replicas_on<'a>(shards: impl Iterator<Item = &'a Shard>, store: StoreId) -> usize {
    shards.filter(|shard| shard.peer_on(store).is_some()).count()
}

fn voters(shard: &Shard) -> impl Iterator<Item = StoreId> {
    shard.voters().map(|peer| peer.store)
}
