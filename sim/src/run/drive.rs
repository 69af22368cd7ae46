//! The course of a run, inside the runtime: start all nodes, inject the faults, heal, demand full replication, read
//! every key through every node, remove a leader and read again through the others, stop.

use std::time::Duration;

use madsim::{task::spawn, time::sleep};

use super::liveness::{demand_service, wait_for_faulty_minority};
use crate::{
    check::{Invariant, converge, matching::Kept, sums},
    cluster::{Cluster, probe, users},
    env::KillKind,
    nemesis,
    plan::Plan,
    show,
    target::Target,
    workload,
    world::{State, World},
};

/// How long the nodes may take to stop at the end.
const STOPPING_MAX: Duration = Duration::from_secs(10);

/// Within so many election time-outs after all is healed each shard has a leader.
const ELECTIONS: u32 = 4;

/// How the run ended.
#[derive(Clone, Copy, Debug)]
pub struct End {
    /// When.
    pub simulated: Duration,
    /// When the final reads began, if they ended.
    pub reads_from: Option<Duration>,
}

/// Runs `plan`.
pub async fn drive(world: &World, plan: &Plan) -> End {
    start_nodes(world);
    if world.knobs().has_users {
        spawn(users::add(world.clone()));
        spawn(users::try_as_stranger(world.clone()));
    }
    let clients = start_all(world, workload::clients(world, plan));
    let mut nemesis = nemesis::unleash(world, plan.faults_of(false), Duration::ZERO);
    spawn(nemesis::change_settings(world.clone(), plan.changes.clone()));
    let beside = start_all(world, workload::clients_beside(world, plan));
    if let Some(liveness) = &plan.liveness {
        world.sleep_until(liveness.from).await;
        nemesis::heal(world, nemesis).await;
        let faulty = wait_for_faulty_minority(world, plan, liveness).await;
        nemesis = nemesis::unleash(world, plan.faults_of(true).filter(|_| faulty), world.now() - liveness.from);
        if faulty {
            demand_service(world, liveness).await;
        }
    }
    world.sleep_until(plan.heal_at).await;
    nemesis::heal(world, nemesis).await;
    let converged = demand_full_replication(world, converge::bound(world.knobs(), plan.longest_down())).await;
    if converged {
        // A connection that a fault broke without a word is noticed by the first request over it, whose outcome is then
        // unknown.
        world.break_connections();
        // A node shows the last leader that it heard of. By then a shard that had lost it has another one.
        world.sleep_until((world.now() + world.knobs().election_timeout() * ELECTIONS).min(plan.end_at)).await;
        world.calm_down();
    }
    world.sleep_until(plan.end_at).await;
    for client in clients {
        client.await.expect("clients do not die");
    }
    for client in beside {
        client.await.expect("clients do not die");
    }
    if converged {
        // Before anything is read: a read wakes its shard, and a replica that missed its wake-up with it.
        demand_everything_everywhere(world).await;
        demand_nothing_under_way(world).await;
    }
    let reads_from = if converged { read_all(world, 0, "all nodes are up").await } else { None };
    world.report_stores_down();
    world.record().observer.set_calm(None);
    if reads_from.is_some() {
        lose_a_leader(world).await;
    }
    if converged {
        stop_nodes(world).await;
        recount(world);
    }
    world.report_counters();
    End { simulated: world.now(), reads_from }
}

fn start_nodes(world: &World) {
    for (node, at) in world.knobs().starts.iter().copied().enumerate() {
        let world = world.clone();
        spawn(async move {
            world.sleep_until(at).await;
            world.start(node);
        });
    }
}

/// Sets these clients to work.
pub(crate) fn start_all<G: Cluster>(
    cluster: &G,
    clients: Vec<(usize, impl Future<Output = ()> + Send + 'static)>,
) -> Vec<impl Future<Output = Result<(), String>> + Send + 'static> {
    clients.into_iter().map(|(number, work)| cluster.spawn(number, work)).collect()
}

/// V, first part: every node says, within `bound`, that every shard has its voters and a leader.
pub(crate) async fn demand_full_replication(world: &impl Cluster, bound: Duration) -> bool {
    let healed = world.now();
    match probe::wait_until_fully_replicated(world, healed + bound).await {
        Ok(converged) => {
            world.record().count("convergence in ms", (converged - healed).as_millis() as u64);
            true
        }
        Err(why) => {
            let message = format!("not fully replicated {} after all faults were healed: {why}", show::time(bound));
            world.record().violation(Invariant::Converged, world.now(), message);
            false
        }
    }
}

/// V, second part: every key answers from every node that is up. When the reads began, if all were answered.
pub(crate) async fn read_all(world: &impl Cluster, reader: usize, when: &str) -> Option<Duration> {
    let from = world.now();
    // Each read may find its shard without a leader, once; they come one after the other.
    let bound = world.knobs().election_timeout() * 10 + world.knobs().request_deadline * 2 + Duration::from_secs(10);
    let number = world.knobs().clients + reader;
    let reads = world.spawn(number, workload::read_all(world.clone(), number, from + bound));
    match reads.await.unwrap_or_else(Err) {
        Ok(()) => Some(from),
        Err(why) => {
            let message = format!("{when}, and {} later {why}", show::time(bound));
            world.record().violation(Invariant::Converged, world.now(), message);
            None
        }
    }
}

/// V: nobody writes any more, so every replica has all that any has. (One that never catches up serves nobody, and only
/// shows when the others are gone.)
async fn demand_everything_everywhere(world: &World) {
    let bound = world.knobs().election_timeout() * 20 + Duration::from_secs(5);
    let until = world.now() + bound;
    while let Some(laggard) = world.record().observer.laggard().filter(|_| !world.lost_a_folder()) {
        if world.now() >= until {
            let message = format!("{} after the last write {laggard}", show::time(bound));
            return world.record().violation(Invariant::Converged, world.now(), message);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// V: no node has a request, a reservation or half a snapshot left that nobody will ever finish.
async fn demand_nothing_under_way(world: &World) {
    let observer = &world.record().observer;
    observer.demand_nothing_under_way(&world.nodes_in(State::Up));
    let bound = world.knobs().store_heartbeat * 4 + world.knobs().request_deadline + Duration::from_secs(5);
    let until = world.now() + bound;
    while let Some(leak) = observer.leak() {
        if world.now() >= until {
            let message = format!("{} after the last request {leak}", show::time(bound));
            return world.record().violation(Invariant::Converged, world.now(), message);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// V, third part: with one node gone for good, every other node still answers for every key, also if it last asked for
/// the shard when only the lost node had it. A shard that has lost a voter before, or that has fewer than three, cannot
/// be tested like this.
async fn lose_a_leader(world: &World) {
    let seed = world.knobs().seed;
    let may_lose_one = !world.lost_a_folder() && world.knobs().replicas >= 3;
    let Some(node) = world.resolve(Target::Leader(seed)).filter(|_| may_lose_one) else { return };
    let kill_kind = if seed.is_multiple_of(2) { KillKind::Process } else { KillKind::Power };
    if world.kill(node, kill_kind).await {
        world.record().count("leaders lost at the end", 1);
        read_all(world, 1, &format!("node{node} is gone")).await;
    }
}

/// Every node stops when it is asked to.
async fn stop_nodes(world: &World) {
    let patience = world.now() + STOPPING_MAX;
    world.nodes_in(State::Up).into_iter().for_each(|node| assert!(world.ask_to_stop(node)));
    while world.now() < patience && !world.nodes_in(State::Stopping).is_empty() {
        sleep(Duration::from_millis(50)).await;
    }
    for node in world.nodes_in(State::Stopping) {
        let message = format!("node{node} still runs {} after it was asked to stop", show::time(STOPPING_MAX));
        world.record().violation(Invariant::Stopped, world.now(), message);
    }
}

/// A, R and M, once more: what each replica has counted is what its rows add up to, every row has an owner, and logs
/// match.
fn recount(world: &World) {
    let mut kept = Kept::default();
    // A bit that flipped may be read here for the first time.
    for node in world.nodes_in(State::Down).into_iter().filter(|node| !world.is_spoiled(*node)) {
        for (invariant, message) in sums::recount(node, &world.disk(node), &mut kept) {
            world.record().violation(invariant, world.now(), format!("node{node}: {message}"));
        }
    }
    for message in kept.judge() {
        world.record().violation(Invariant::LogMatching, world.now(), message);
    }
}
