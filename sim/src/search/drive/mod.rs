//! Drives a simulated run: the workloads go through the [fault phases](crate::course), and then through the phases in
//! which the cluster has to settle.

mod early;
mod settle;

use super::{seed::seed_arguments, trial};
use crate::{
    check::Invariant,
    cluster::diagnosis,
    course::{read_all, under_faults},
    fault::RudeClients,
    knobs::seeded_rng,
    nemesis::{Nemesis, Tasks},
    plan::Plan,
    run::{Options, Report, Until, check, compare_with_model, run_simulation, start_nodes},
    workload::{self, Phase, Running, second},
    world::{State, World},
};

/// Fraction of runs whose shards must quiesce at the end. In the other runs, the last faults hit active shards.
const QUIET: f64 = 0.3;

/// Runs a simulation with the simulator's own clients, on its own thread.
pub fn run(options: Options) -> Report {
    let (plan, until) = (options.plan.clone(), options.until);
    let report = run_simulation(options, async move |world| {
        match until {
            Until::End => drive(&world, &plan).await,
            Until::FirstViolation => early::until_violated(&world, &plan, drive(&world, &plan)).await,
        }
        world.now()
    });
    Report { seed_arguments, ..report }
}

/// Starts the nodes, runs `plan`, and tears the world down.
async fn drive(world: &World, plan: &Plan) {
    if world.knobs().last_faults.iter().any(|fault| fault.passes()) {
        world.net().keep_old_envelopes();
    }
    start_nodes(world);
    follow(world, plan).await;
    world.report_counters();
    world.abandon().await;
}

/// Runs the workloads through `plan` and its audits, on a cluster whose nodes have been started.
async fn follow(world: &World, plan: &Plan) {
    second::DRIVER.get_or_init(|| second::Driver {
        follow: |world, plan| Box::pin(follow(world, plan)),
        inject: |world, plan| Box::pin(inject(world, plan)),
        check_clients,
    });
    let mut workloads = workload::start(world, plan);
    let is_whole = under_faults::<Tasks, _>(world, plan, recover(world, plan)).await.expect("clients do not die");
    if is_whole && settle(world, plan, &mut workloads).await {
        end(world, plan, &mut workloads).await;
    }
    if let Some(message) = world.record().observer.needless_election() {
        world.record().violation(Invariant::Converged, world.now(), message);
    }
    diagnosis::note_if_unrecovered(world).await;
}

/// Waits until the healed cluster is fully replicated, and returns whether it was in time. In a trial, every request
/// must succeed from then on.
async fn recover(world: &World, plan: &Plan) -> bool {
    if !settle::require_recovery(world).await {
        return false;
    }
    if plan.is_trial(world.knobs()) {
        world.record().observer.set_calm(Some(world.now()));
        world.record().count("trials", 1);
        // Responses to misbehaving clients can be checked exactly in a calm cluster. One of these clients waits for ten
        // seconds, so they run only in seeds that also limit the connections per address.
        if world.knobs().short_queues {
            let (mut rng, up) = (seeded_rng(world.knobs().seed, "rude clients"), world.nodes_in(State::Up));
            RudeClients { node: up[rng.below(up.len() as u64) as usize] }.visit_calm(world).await;
        }
    }
    true
}

async fn inject(world: &World, plan: &Plan) {
    let nemesis = Tasks::start(world, plan.faults_of(false), world.now());
    world.sleep_until(world.now() + plan.end_at).await;
    nemesis.heal(world).await;
}

fn check_clients(world: &World) {
    let (record, end) = (world.record(), world.now());
    let history = record.take_history();
    check(world.knobs(), &Plan::empty(Default::default()), record, &history, end);
    compare_with_model(record, &history);
    *record.observer.requests() = Default::default();
}

/// Returns whether the cluster reaches its settled state and passes the workloads' audits.
async fn settle(world: &World, plan: &Plan, workloads: &mut Running) -> bool {
    // Compare the replicas before reading anything. A read wakes its shard, which would hide a replica that missed its
    // wake-up.
    let is_settled = workloads.enter(world, Phase::Healed).await
        && settle::require_equal_replicas(world).await
        && workloads.enter(world, Phase::Idle).await
        && settle::require_no_pending_work(world).await
        && read_all(world, 0, "all nodes are up").await
        && workloads.enter(world, Phase::Read).await;
    if is_settled && seeded_rng(world.knobs().seed, "quiet at the end").chance(QUIET) {
        settle::require_quiescence(world).await;
    }
    if is_settled && plan.is_trial(world.knobs()) {
        trial::shorten_down_time(world).await;
    }
    world.report_stores_down();
    world.record().observer.set_calm(None);
    is_settled && workloads.enter(world, Phase::Commands).await
}

/// Injects the last faults into the settled cluster, and audits its disks.
async fn end(world: &World, plan: &Plan, workloads: &mut Running) {
    world.intend(|intents| intents.settled_since = None);
    if let Some(fault) = world.knobs().lasting_fault {
        // Skip the remaining checks. The fault is never healed, so the nodes need not stop in time, and their files may
        // be corrupt.
        return trial::endure(world, fault).await;
    }
    let prober = trial::Prober::new(world.clone());
    if !trial::displace_replicas(world, plan, &prober).await {
        return;
    }
    // A shard that has already lost a voter, or that has fewer than three, cannot tolerate losing one.
    if !world.is_incomplete()
        && world.fewest_replicas() >= 3
        && let Some(node) = trial::lose_leaders(world, plan, &prober).await
    {
        read_all(world, 1, &format!("node{node} is gone")).await;
    }
    workloads.enter(world, Phase::Last).await;
    settle::require_idle_gauges(world).await;
    diagnosis::note_if_unrecovered(world).await;
    settle::stop_nodes(world).await;
    settle::recount(world);
    workloads.enter(world, Phase::Stopped).await;
}
