//! Injects the faults of a plan into the simulated world. Each fault is a task of its own that starts at its moment,
//! does its harm and undoes it.
//!
//! Invariants:
//! - a fault is counted when it has happened, not when it was planned;
//! - after [`Nemesis::heal`] no fault acts any more: its task is gone, and what it left half done is undone.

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

/// The pause before a change of a setting is repeated that was refused for now.
const AGAIN: Duration = Duration::from_millis(500);

/// The faults of a plan while they act on one kind of cluster.
pub trait Nemesis: Default {
    /// That kind.
    type Cluster: Cluster;

    /// Begins to inject faults, each with its place in the plan and so much later than planned.
    fn start<'a>(cluster: &Self::Cluster, faults: impl Iterator<Item = (usize, &'a Timed)>, later: Duration) -> Self {
        let mut nemesis = Self::default();
        faults.for_each(|(number, timed)| nemesis.add(cluster, number, timed.later(later)));
        nemesis
    }

    /// Injects one more fault, at its moment. No other fault has its `number`.
    fn add(&mut self, cluster: &Self::Cluster, number: usize, timed: Timed);

    /// Ends all these faults for good: every node runs and reaches every other.
    fn heal(self, cluster: &Self::Cluster) -> impl Future<Output = ()>;

    /// Begins to change settings of the cluster. Real processes keep theirs.
    fn change_settings(_: &Self::Cluster, _: &[Change]) {}
}

/// The faults in a simulated world.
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
        // A crash that is armed and comes after this line would leave a node that no task ends.
        world.heal_disks();
        for node in world.crashed() {
            world.end(node, KillKind::Power);
        }
        // A restart that was cut short leaves a node that stops and that no task would start again; so does an error of
        // a disk that its node has not heard of yet.
        for node in world.nodes_in(State::Stopping).into_iter().chain(world.erred()) {
            world.end(node, KillKind::Process);
        }
        for node in (0..world.knobs().nodes).filter(|node| world.wrong_address(*node).is_some()) {
            world.advertise_wrongly(node, None);
            world.end(node, KillKind::Process);
        }
        // A node that was killed just now, or by a fault that was cut short, still has destructors to run.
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

/// Counts a fault as skipped if the healing ends it while it waits for its moment. Otherwise a plan that has tested
/// nothing would not say so.
struct Unfinished<'a> {
    site: &'a Site<World>,
    /// The faults of its kind that had struck when it began; `None` when it has ended by itself.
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

/// Changes settings of the cluster one after the other, each until it is done.
async fn change_settings(world: impl Cluster, changes: Vec<Change>) {
    for Change { at, key, value } in changes {
        world.sleep(at.saturating_sub(world.now())).await;
        let body = serde_json::json!({ "key": key, "value": value }).to_string();
        let mut number = 0;
        while !post(&world, number, "/config", body.clone()).await {
            number += 1;
            world.sleep(AGAIN).await;
        }
        world.record().count("settings changed", 1);
    }
}
