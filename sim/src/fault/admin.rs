//! Administrative commands at awkward moments: splits, leadership transfers, replica moves and drains. They are sent
//! over HTTP, like a real administrator's. If the cluster rejects a command, the fault counts as skipped.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::{
    api::{
        cluster::{Shards, StoreState, Stores},
        operators::Admin,
    },
    types::{Rng, ShardId, StoreId},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Breakable, Drawn, FaultType, Injected, Site, draw_node, skip, variant};
use crate::{
    cluster::{Cluster, TIMEOUT, call::Call, probe},
    knobs::Knobs,
    show, span,
    world::World,
};

/// The delay before retrying a command that was temporarily refused.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of attempts at a command that is refused with 503.
const NOT_NOW_MAX: u32 = 4;

/// The stores of the active drains, keyed by the fault's index in the plan. Drains of the same store may overlap.
#[derive(Clone, Default)]
pub struct Drained(Arc<Mutex<BTreeMap<usize, u64>>>);

/// Returns the shards that have a replica on `node`.
pub(super) async fn local_shards(world: &impl Cluster, node: usize) -> Option<Shards> {
    probe::get_json(world, node, "/shards?local=true").await.ok()
}

async fn shards_on(world: &impl Cluster, node: usize) -> Vec<u64> {
    local_shards(world, node).await.iter().flat_map(Shards::all).map(|shard| shard.shard_id).collect()
}

/// Returns the store id of `node`, or `None` if the node is down or reports no store.
pub(crate) async fn store_of(world: &impl Cluster, node: usize) -> Option<u64> {
    if !world.nodes_up().contains(&node) {
        return None;
    }
    let store = local_shards(world, node).await.map(|shards| shards.store_id).filter(|store| *store != 0)?;
    world.record().observer.reporter().home(StoreId(store), node);
    Some(store)
}

/// Returns the running node that `number` selects, or `None` if all nodes are down.
pub(super) fn running_node(world: &impl Cluster, number: u64) -> Option<usize> {
    let up = world.nodes_up();
    up.get(number.checked_rem(up.len() as u64)? as usize).copied()
}

/// Returns the request for an administrator's command.
pub(super) fn command(command: Admin) -> Call {
    Call::post("/operators", json!(command))
}

/// Returns the request that removes the replica of `shard` on `store`, and tells the model that the shard may shrink.
pub(crate) fn remove_replica(world: &World, shard: ShardId, store: u64) -> Call {
    world.intend(|intents| intents.may_shrink.insert(shard));
    command(Admin::RemoveReplica { shard: shard.0, store })
}

/// Sends a command, and retries a few times while the response is 503. Returns whether the command succeeded.
pub async fn post(world: &impl Cluster, number: u64, path: &'static str, body: String) -> bool {
    for _ in 0..NOT_NOW_MAX {
        let Some(node) = running_node(world, number) else { return false };
        match probe::post(world, node, path, body.clone()).await {
            Ok(503) => world.sleep(RETRY_DELAY).await,
            answer => return answer.is_ok_and(|status| status == 200),
        }
    }
    false
}

/// Requests a split at `key`. Returns whether it succeeded.
pub(crate) async fn split(world: &impl Cluster, number: u64, key: &str) -> bool {
    change_boundary(world, number, key, true).await
}

/// Requests a merge of the shard that begins at `key` into its left neighbour. Returns whether it succeeded.
pub(crate) async fn merge(world: &impl Cluster, number: u64, key: &str) -> bool {
    change_boundary(world, number, key, false).await
}

async fn change_boundary(world: &impl Cluster, number: u64, key: &str, is_split: bool) -> bool {
    let command = world.record().observer.intend(|intents| intents.boundaries.begin(key, is_split, world.now()));
    let path = if is_split { "/split" } else { "/merge" };
    let is_done = post(world, number, path, json!({ "key": key }).to_string()).await;
    if is_done {
        world.record().observer.intend(|intents| intents.boundaries.done(key, command, world.now()));
    }
    is_done
}

/// Splits a shard at a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitAt {
    /// Which of the clients' keys.
    pub key: usize,
}

impl FaultType for SplitAt {
    const NAMES: &'static [&'static str] = &["split-at"];

    fn draw(_: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        SplitAt { key: rng.below(knobs.keys as u64) as usize }
    }

    fn words(&self) -> String {
        format!("at the clients' key {}", self.key)
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if self.key < knobs.keys { Ok(()) } else { Err("key: must be below the number of keys".into()) }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let key = site.cluster.knobs().key(self.key);
        split(&site.cluster, self.key as u64, &key).await.ok_or(skip::REFUSED)?;
        site.report(Duration::ZERO, &format!("an administrator splits a shard at {}", show::text(&key)));
        Ok(())
    }

    /// Also checks that an acknowledged split was applied, unless an administrator may have merged the shards since.
    async fn simulate(&self, site: &Site<World>) -> Injected {
        let (world, key) = (&site.cluster, site.cluster.knobs().key(self.key));
        self.inject(site).await?;
        let begins_there = |shard: &matrixkv::types::Shard| shard.range.start == key.as_bytes();
        let observer = &world.record().observer;
        if !observer.model().intents.boundaries.may_be(key.as_bytes(), false)
            && !observer.model().shards.iter().any(begins_there)
        {
            world.report_wrong_admin_response(format!(
                "a split at {} is acknowledged, and no shard begins there",
                show::text(&key)
            ));
        }
        Ok(())
    }
}

/// The change that an administrator requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum MoveKind {
    /// The leadership moves to a store.
    Leader,
    /// A replica comes to a store.
    Add,
    /// A replica goes from a store.
    Remove,
}

/// Transfers a shard's leadership, or adds or removes a replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The change.
    pub what: MoveKind,
    /// The number picks the shard.
    pub group: u64,
    /// To, or from, the store of this node.
    pub node: usize,
}

impl FaultType for Move {
    /// These are also the command names of `/operators`.
    const NAMES: &'static [&'static str] = &["transfer-leader", "add-replica", "remove-replica"];

    fn name(&self) -> &'static str {
        Self::NAMES[self.what as usize]
    }

    fn draw(name: &str, _: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        Move { what: variant(Self::NAMES, name), group: rng.below(64), node: draw_node(knobs, rng) }
    }

    fn words(&self) -> String {
        format!("a shard, node{}", self.node)
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let (cluster, group) = (&site.cluster, self.group);
        let store = store_of(cluster, self.node).await.ok_or(skip::NO_STORE)?;
        let asked = running_node(cluster, group).ok_or("no node runs")?;
        let (own, mut all) = (shards_on(cluster, self.node).await, shards_on(cluster, asked).await);
        // Prefer a shard for which the command is valid. If there is none, the cluster must reject the command.
        let fits = |shard: &u64| own.contains(shard) != (self.what == MoveKind::Add);
        if all.iter().any(fits) {
            all.retain(fits);
        }
        let index = group.checked_rem(all.len() as u64).ok_or("no shard is known")?;
        let shard = all[index as usize];
        if self.what == MoveKind::Remove {
            cluster.record().observer.intend(|intents| intents.may_shrink.insert(ShardId(shard)));
        }
        let body = format!("{{\"command\":\"{}\",\"shard\":{shard},\"store\":{store}}}", self.name());
        post(cluster, group, "/operators", body).await.ok_or(skip::REFUSED)?;
        let (shard, store) = (ShardId(shard), StoreId(store));
        let what = match self.what {
            MoveKind::Leader => format!("an administrator moves the leadership of {shard} to {store}"),
            MoveKind::Add => format!("an administrator adds a replica of {shard} on {store}"),
            MoveKind::Remove => format!("an administrator removes the replica of {shard} from {store}"),
        };
        site.report(Duration::ZERO, &what);
        Ok(())
    }
}

/// Drains the store of a node, and later ends the drain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Which node.
    pub node: usize,
    /// How long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for Drain {
    const NAMES: &'static [&'static str] = &["drain"];

    fn draw(_: &str, Drawn { lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        Drain { node: draw_node(knobs, rng), lasts: lasts * 2 }
    }

    async fn inject<C: Breakable>(&self, site: &Site<C>) -> Injected {
        let store = store_of(&site.cluster, self.node).await.ok_or(skip::NO_STORE)?;
        let is_done = begin_drain(site, store).await;
        if is_done {
            site.report(self.lasts, &format!("an administrator drains {}", StoreId(store)));
            site.cluster.sleep(self.lasts).await;
        }
        end_drain(site, store).await;
        is_done.ok_or(skip::REFUSED)
    }
}

/// Drains `store` until [`end_drain`] or the healing. Returns whether the command was acknowledged.
pub(super) async fn begin_drain<C: Breakable>(site: &Site<C>, store: u64) -> bool {
    site.drained.0.lock().expect("no holder panics").insert(site.number, store);
    post(&site.cluster, store, "/operators", json!(Admin::Drain { store }).to_string()).await
}

/// Ends the drain. Call it after every [`begin_drain`], because a command may take effect without a response.
pub(super) async fn end_drain<C: Breakable>(site: &Site<C>, store: u64) {
    undrain(site.cluster.clone(), store).await;
    site.drained.0.lock().expect("no holder panics").remove(&site.number);
}

/// Ends the drain of `store`, and of each store that inherited it when its node restarted with an empty data directory.
async fn undrain(world: impl Cluster, store: u64) {
    let mut next = Some(store);
    while let Some(store) = next {
        undrain_store(&world, store).await;
        next = drained_successor(&world, store).await;
    }
}

async fn undrain_store(world: &impl Cluster, store: u64) {
    let call = command(Admin::Undrain { store });
    for number in 0.. {
        if let Some(node) = running_node(world, number) {
            let called = world.send(&call, world.client_address(node), TIMEOUT).await;
            // Another administrator may have removed the store meanwhile.
            if called.status() == Some(200) || called.text().contains("is removed") {
                return;
            }
        }
        world.sleep(RETRY_DELAY).await;
    }
}

/// Returns a newer store of the same node that is draining. Waits for a fresh response from Prophet.
pub(super) async fn drained_successor(world: &impl Cluster, store: u64) -> Option<u64> {
    let mut number = 0;
    loop {
        if let Some(node) = running_node(world, number)
            && let Ok(Stores { fresh: true, stores }) = probe::get_json(world, node, "/stores").await
        {
            let name = &stores.iter().find(|old| old.store_id == store)?.name;
            let mut later = stores.iter().filter(|new| new.name == *name && new.store_id > store);
            return later.find(|new| new.state == StoreState::Draining).map(|new| new.store_id);
        }
        number += 1;
        world.sleep(RETRY_DELAY).await;
    }
}

impl Drained {
    /// Returns one task per drained store, which ends that drain as soon as Prophet is reachable.
    pub fn end<G: Cluster>(&self, world: &G) -> Vec<impl Future<Output = ()> + Send + use<G>> {
        let stores: BTreeSet<_> = self.0.lock().expect("no holder panics").values().copied().collect();
        stores.into_iter().map(|store| undrain(world.clone(), store)).collect()
    }
}
