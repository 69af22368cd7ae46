//! Injects the faults of a plan into the simulated world. Each fault is a separate task, which waits for its time,
//! injects the fault and later undoes it.
//!
//! Invariants:
//! - a fault is counted when it is injected, not when it is planned;
//! - after [`Nemesis::heal`] no fault is active: its task is aborted, and whatever it left half done is undone.

use std::time::Duration;

use madsim::{
    task::{JoinHandle, spawn},
    time::sleep,
};

use crate::{
    cluster::Cluster,
    env::KillKind,
    fault::{Drained, Fault, Network, Site, heal_links, post, skip},
    plan::{Change, Timed},
    world::{State, World},
};

/// The delay before retrying a change of a setting that was refused.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Injects and heals the faults of a plan in one kind of cluster.
pub trait Nemesis: Default {
    /// The kind of cluster: simulated, or real processes.
    type Cluster: Cluster;

    /// Schedules `faults`, each given with its index in the plan, and delays all of them by `later`.
    fn start<'a>(cluster: &Self::Cluster, faults: impl Iterator<Item = (usize, &'a Timed)>, later: Duration) -> Self {
        let mut nemesis = Self::default();
        faults.for_each(|(number, timed)| nemesis.add(cluster, number, timed.later(later)));
        nemesis
    }

    /// Schedules one more fault. Its `number` must be unique.
    fn add(&mut self, cluster: &Self::Cluster, number: usize, timed: Timed);

    /// Ends all of these faults permanently, so that every node runs and reaches every other.
    fn heal(self, cluster: &Self::Cluster) -> impl Future<Output = ()>;

    /// Schedules changes of cluster settings. Real processes ignore them.
    fn change_settings(_: &Self::Cluster, _: &[Change]) {}
}

/// The nemesis of the simulated world, with one task per fault.
#[derive(Default)]
pub struct Tasks {
    tasks: Vec<JoinHandle<()>>,
    network: Network,
    drained: Drained,
}

impl Nemesis for Tasks {
    type Cluster = World;

    fn add(&mut self, world: &World, number: usize, timed: Timed) {
        if matches!(timed.fault, Fault::OldMessages(_)) {
            world.net().keep_old_envelopes();
        }
        let (cluster, network, drained) = (world.clone(), self.network.clone(), self.drained.clone());
        self.tasks.push(spawn(inject(Site { cluster, network, drained, number, name: timed.fault.name() }, timed)));
    }

    async fn heal(self, world: &World) {
        self.tasks.iter().for_each(|task| task.abort());
        // Disarm the disks first. A crash that fired after this point would leave a node that no task kills.
        world.heal_disks();
        for node in world.crashed() {
            world.end(node, KillKind::Power);
        }
        // Kill the nodes that are about to exit, because no task would restart them: those whose graceful restart was
        // aborted, and those that have not yet noticed a disk error.
        for node in world.nodes_in(State::Stopping).into_iter().chain(world.erred()) {
            world.end(node, KillKind::Process);
        }
        for node in (0..world.knobs().nodes).filter(|node| world.wrong_address(*node).is_some()) {
            world.advertise_wrongly(node, None);
            world.end(node, KillKind::Process);
        }
        // Let the destructors run of the nodes that were just killed, here or by an aborted fault.
        sleep(Duration::from_millis(2)).await;
        heal_links(world);
        world.heal_nodes();
        world.heal_machines();
        self.drained.end(world).into_iter().for_each(|task| drop(spawn(task)));
        world.record().observer.reporter().healed(world.now());
    }

    fn change_settings(world: &World, changes: &[Change]) {
        spawn(change_settings(world.clone(), changes.to_vec()));
    }
}

async fn inject(site: Site<World>, timed: Timed) {
    site.cluster.sleep_until(timed.at).await;
    let count = site.cluster.record().counters().faults(site.name);
    let mut unfinished = Unfinished { site: &site, count_before: Some(count) };
    let injected = match timed.aimed(&site.cluster).await {
        Some(fault) => fault.simulate(&site).await,
        None => Err(skip::NO_AIM),
    };
    unfinished.count_before = None;
    if let Err(why) = injected {
        site.cluster.record().skip(site.name, why);
    }
}

/// A guard that counts a fault as skipped if the healing aborts it while it still waits for its moment. Otherwise a
/// plan could test nothing without reporting that.
struct Unfinished<'a> {
    site: &'a Site<World>,
    /// How many faults of this kind had been injected when this one began, or `None` once it has finished on its own.
    count_before: Option<u64>,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let (record, name) = (self.site.cluster.record(), self.site.name);
        if self.count_before.is_some_and(|before| before == record.counters().faults(name)) {
            record.skip(name, skip::NO_MOMENT);
        }
    }
}

/// Applies the changes of settings in order, and retries each until it succeeds.
async fn change_settings(world: impl Cluster, changes: Vec<Change>) {
    for Change { at, key, value } in changes {
        world.sleep(at.saturating_sub(world.now())).await;
        let body = serde_json::json!({ "key": key, "value": value }).to_string();
        let mut number = 0;
        while !post(&world, number, "/config", body.clone()).await {
            number += 1;
            world.sleep(RETRY_DELAY).await;
        }
        world.record().count("settings changed", 1);
    }
}
