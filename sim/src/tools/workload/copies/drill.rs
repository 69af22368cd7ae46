//! A copy of a cluster is a cluster of its own. For a restore drill, an administrator copies all disks at one moment,
//! and starts the copies at new addresses on the same network, while faults harm the originals. No message of a copy
//! may go to an original, and the copy must come to serve.

use std::{sync::Arc, time::Duration};

use madsim::{runtime::Handle, task::NodeId};
use matrixkv::{env::Raise, node::NodeOptions, types::ClusterVersion};

use crate::{
    check::Invariant,
    cluster::{Cluster, PATIENCE, call::Call, login::with_token, probe},
    env::{Cpu, KillKind, SimDisk, SimEnv, SimEnvSetup, Tap, run_node},
    knobs::{HTTP_PORT, Knobs, Place, seeded_rng},
    plan::Plan,
    workload::{Phase, Phases},
    world::World,
};

/// The copy of node `n` is node `FIRST_COPY + n` of the network.
const FIRST_COPY: usize = 20;

/// A node writes the addresses of the others to its disk within this time.
const ADDRESSES_SAVED: Duration = Duration::from_secs(5);

const GLANCE: Duration = Duration::from_millis(500);

/// Runs the drill, until the originals are healed.
pub(super) async fn run(world: &World, plan: &Plan, phases: &Phases) {
    world.sleep_until(seeded_rng(world.knobs().seed, "drill").duration(Duration::ZERO, plan.heal_at / 4)).await;
    while probe::is_replicated(world).await.is_err() {
        world.sleep(GLANCE).await;
    }
    world.sleep(ADDRESSES_SAVED).await;
    if plan.faults.iter().any(|timed| timed.fault.takes_a_voter() && timed.at <= world.now()) {
        return;
    }
    let stop = Raise::new();
    let copies: Vec<_> = (0..world.knobs().nodes).map(|node| start_copy(world, node, &stop)).collect();
    world.record().observer.reporter().event(world.now(), "copies of all disks start".into());
    phases.wait_for(Phase::Healed).await;
    for node in 0..world.knobs().nodes {
        probe::eventually(world, async || read_copy(world, node).await).await;
    }
    for (node, (machine, disk)) in (FIRST_COPY..).zip(copies) {
        disk.fence();
        world.net().kill_node(node, KillKind::Process);
        Handle::current().kill(machine);
    }
    world.record().count("drills", 1);
}

fn place(node: usize) -> Place {
    Place::simulated(FIRST_COPY + node)
}

fn address(node: usize) -> String {
    format!("{}:{HTTP_PORT}", place(node).host)
}

/// The checks of the cluster hear no fact of a copy.
fn start_copy(world: &World, original: usize, stop: &Raise) -> (NodeId, SimDisk) {
    let (node, knobs) = (FIRST_COPY + original, world.knobs());
    let (disk, trace) = world.spare_disk(node);
    disk.put_back(&world.disk(original).image());
    let (config, http_address) = (knobs.config(original, &place), address(original));
    let options = NodeOptions { config, http_address, build: ClusterVersion::BUILD };
    let (seed, net, facts) = (knobs.seed, world.net().clone(), Arc::new(|_: &_| {}));
    let setup = SimEnvSetup { node, seed, disk: disk.clone(), net, trace, facts };
    let (world, stop) = (world.clone(), stop.signal());
    let machine = Handle::current().create_node().name(Knobs::host(node)).build();
    machine.spawn(async move {
        let env = SimEnv::of_server(setup, Cpu::default(), Some(tap(world.clone(), original)));
        if let Err(why) = run_node(env, options, stop).await {
            world.record().violation(
                Invariant::Stopped,
                world.now(),
                format!("the copy of node{original} ends: {why}"),
            );
        }
    });
    (machine.id(), disk)
}

fn tap(world: World, original: usize) -> Tap {
    Arc::new(move |address, _| {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        if (0..world.knobs().nodes).any(|node| Knobs::host(node) == host) {
            let message = format!("the copy of node{original} sends a message to the original cluster, at {address}");
            world.record().violation(Invariant::Ranges, world.now(), message);
        }
    })
}

async fn read_copy(world: &World, node: usize) -> Result<(), String> {
    let address = if world.knobs().has_users { with_token(&address(node)) } else { address(node) };
    let called = Call::get("/scan?limit=1000").at(world, address, PATIENCE * 4).await;
    if called.status() == Some(200) {
        Ok(())
    } else {
        Err(format!("the copy of node{node} answers a scan with {called}"))
    }
}
