//! Checks that a node can restart from whatever a power cut leaves, at any moment. A run has time for few real
//! restarts, and the next write or snapshot soon hides a wrong row. So after each rare probe, the simulator copies the
//! synced bytes of that node's disk, inspects the copy, and opens a store on it. The node is not affected. The copy has
//! the files under their current names, so only real restarts test the syncs of the data directory itself.
//!
//! At the end of a run, such copies must also eventually have no [`leftovers`].

use std::{path::Path, time::Duration};

use madsim::time::timeout;
use matrixkv::{
    config::Config,
    engine::{Engine, EngineError},
    probe,
    store::{Store, StoreConfig},
    types::{Incarnation, Rng, StoreId},
};
use serde::{Deserialize, Serialize};

use super::{
    Workload,
    phases::{Phase, Phases},
};
use crate::{
    check::{
        Invariant, leftovers,
        sums::{self, STORE},
    },
    cluster::{Cluster, probe::eventually},
    env::{SimDisk, Trace},
    fault::next_inner_probe,
    knobs::seeded_rng,
    plan::Plan,
    world::World,
};

/// The longest pause between two copies. A copy costs as much to simulate as a few requests.
const PAUSE_MAX: Duration = Duration::from_millis(600);

/// A random node is copied if no rare probe is reached within this time.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The knobs of rehearsed restarts.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Restarts {
    /// Whether the simulator keeps checking that a running node could start again after a power cut.
    pub rehearses_restarts: bool,
}

impl Workload for Restarts {
    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !self.rehearses_restarts {
            return;
        }
        let mut rng = seeded_rng(world.knobs().seed, "rehearsed restarts");
        while world.now() < plan.end_at {
            world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX)).await;
            let reached = timeout(WAIT_MAX, next_inner_probe()).await.ok().and_then(|machine| world.node_on(machine));
            let node = reached.unwrap_or(rng.below(world.knobs().nodes as u64) as usize);
            // Wait briefly, because the turn that reached the probe has yet to sync its batch.
            world.sleep(rng.duration(Duration::ZERO, world.knobs().sync_max() * 2)).await;
            rehearse(&world, node);
        }
        phases.wait_for(Phase::Read).await;
        for node in world.nodes_up().into_iter().filter(|node| is_healthy(&world, *node)) {
            eventually(&world, async || require_no_leftovers(&world, node)).await;
        }
    }
}

/// Returns whether no fault has altered the files of `node`.
fn is_healthy(world: &World, node: usize) -> bool {
    let is_damaged = world.model().intents.damage.has_rot || !world.model().intents.damage.replicas.is_empty();
    !is_damaged && node < world.knobs().nodes && !world.may_have_forgotten(node)
}

/// Checks a copy of the node's disk for leftovers. This copy includes unsynced bytes, because an idle node need not
/// sync a removal.
fn require_no_leftovers(world: &World, node: usize) -> Result<(), String> {
    let copy = SimDisk::new(0, node, Trace::new());
    copy.put_back(&world.disk(node).image());
    let found = inspect(&copy, |engine| Ok(leftovers::find(&engine.view())));
    let found = found.map_err(|error| format!("node{node} has files that cannot be opened: {error}"))?;
    found.map_or(Ok(()), |what| Err(format!("node{node} {what}")))
}

fn rehearse(world: &World, node: usize) {
    if !is_healthy(world, node) {
        return;
    }
    let copy = world.disk(node).synced_part("store.");
    if !copy.has_file(STORE) {
        return;
    }
    world.record().count("restarts rehearsed", 1);
    let found = inspect(&copy, |engine| check(node, engine));
    for (invariant, why) in found.unwrap_or_else(|error| vec![(Invariant::Durable, error.to_string())]) {
        world.record().violation(invariant, world.now(), format!("if node{node} lost power now: {why}"));
    }
}

/// Opens the engine on a `copy` of a disk, and passes it to `check`. Probes that are reached meanwhile do not count.
fn inspect<T>(copy: &SimDisk, check: impl FnOnce(&Engine) -> Result<T, EngineError>) -> Result<T, EngineError> {
    probe::without_counting_probes(|| {
        let engine = Engine::open(copy, Path::new(STORE))?;
        let found = check(&engine);
        // redb would otherwise write a clean shutdown.
        copy.fence();
        found
    })
}

fn check(node: usize, engine: &Engine) -> Result<Vec<(Invariant, String)>, EngineError> {
    let mut found = sums::inspect_store(node, &engine.view())?;
    let config = Config::default();
    let config = StoreConfig::new(&config, config.cluster.clone());
    let store = Store::open(StoreId(1), Incarnation(1), config, Rng::new(0), &engine.view())?;
    for (shard, why) in store.status().quarantine_reasons {
        found.push((Invariant::Quarantined, format!("its replica of {shard} would be out of service: {why}")));
    }
    Ok(found)
}
