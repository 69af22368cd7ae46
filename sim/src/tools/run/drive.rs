//! A simulated run: the workloads go through the [course](super::course) of faults, and then through the phases in
//! which the cluster has to settle.

use super::{
    course::{read_all, under_faults},
    early, settle,
};
use crate::{
    check::Invariant,
    cluster::diagnosis,
    fault::RudeClients,
    knobs::seeded_rng,
    nemesis::{Nemesis, Tasks},
    plan::Plan,
    run::{Options, Report, Until, compare_with_model, judge, run_course, start_nodes},
    trial,
    workload::{self, Phase, Running, second},
    world::{State, World},
};

/// The share of the runs whose shards must go quiet in the end. In the others the last faults meet shards that are
/// awake.
const QUIET: f64 = 0.3;

/// Runs it with the simulator's own clients, on a thread of its own.
pub fn run(options: Options) -> Report {
    let (plan, until) = (options.plan.clone(), options.until);
    run_course(options, async move |world| {
        match until {
            Until::End => drive(&world, &plan).await,
            Until::FirstViolation => early::until_violated(&world, &plan, drive(&world, &plan)).await,
        }
        world.now()
    })
}

/// Runs `plan`.
async fn drive(world: &World, plan: &Plan) {
    if world.knobs().last_faults.iter().any(|fault| fault.passes()) {
        world.net().keep_old_envelopes();
    }
    start_nodes(world);
    follow(world, plan).await;
    world.report_counters();
    world.abandon().await;
}

/// Takes the workloads through `plan` and its audits, on a cluster whose nodes are started.
async fn follow(world: &World, plan: &Plan) {
    second::DRIVER.get_or_init(|| second::Driver {
        follow: |world, plan| Box::pin(follow(world, plan)),
        inject: |world, plan| Box::pin(inject(world, plan)),
        judge_clients,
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

/// Whether the healed cluster comes to be whole. In a trial each request must be done from then on.
async fn recover(world: &World, plan: &Plan) -> bool {
    if !settle::demand_whole(world).await {
        return false;
    }
    if plan.is_trial(world.knobs()) {
        world.record().observer.set_calm(Some(world.now()));
        world.record().count("trials", 1);
        // The answers to rude clients can be judged exactly now. One of them waits for ten seconds, so only the seeds
        // have them that also limit the connections of an address.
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

fn judge_clients(world: &World) {
    let (record, end) = (world.record(), world.now());
    let history = record.take_history();
    let undecided = judge(world.knobs(), &Plan::empty(Default::default()), record, &history, end);
    record.count("histories of second clusters without a verdict", undecided.is_some().into());
    compare_with_model(record, &history);
    *record.observer.requests() = Default::default();
}

/// Whether the cluster reaches its settled state, and passes the audits of the workloads.
async fn settle(world: &World, plan: &Plan, workloads: &mut Running) -> bool {
    // Replicas are compared before anything is read: a read wakes its shard, and a replica that missed its wake-up.
    let is_settled = workloads.enter(world, Phase::Healed).await
        && settle::demand_equal_replicas(world).await
        && workloads.enter(world, Phase::Idle).await
        && settle::demand_nothing_under_way(world).await
        && read_all(world, 0, "all nodes are up").await
        && workloads.enter(world, Phase::Read).await;
    if is_settled && seeded_rng(world.knobs().seed, "quiet at the end").chance(QUIET) {
        settle::demand_quiet(world).await;
    }
    if is_settled && plan.is_trial(world.knobs()) {
        trial::shorten_down_time(world).await;
    }
    world.report_stores_down();
    world.record().observer.set_calm(None);
    is_settled && workloads.enter(world, Phase::Commands).await
}

/// The faults that meet the settled cluster, and the audits of its disks.
async fn end(world: &World, plan: &Plan, workloads: &mut Running) {
    world.intend(|intents| intents.settled_since = None);
    if let Some(fault) = world.knobs().lasting_fault {
        // The fault stays, so the nodes need not stop in time, and their files may be damaged.
        return trial::endure(world, fault).await;
    }
    let prober = trial::Prober::new(world.clone());
    if !trial::displace_replicas(world, plan, &prober).await {
        return;
    }
    // A shard that has lost a voter before, or that has fewer than three, cannot spare one.
    if !world.is_incomplete()
        && world.fewest_replicas() >= 3
        && let Some(node) = trial::lose_leaders(world, plan, &prober).await
    {
        read_all(world, 1, &format!("node{node} is gone")).await;
    }
    workloads.enter(world, Phase::Last).await;
    settle::demand_idle_gauges(world).await;
    diagnosis::note_if_unrecovered(world).await;
    settle::stop_nodes(world).await;
    settle::recount(world);
    workloads.enter(world, Phase::Stopped).await;
}
