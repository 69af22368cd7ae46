//! A simulated run: the [course](super::course) of every run, and the checks that need to look inside the nodes.

use std::time::Duration;

use madsim::{task::spawn, time::sleep};

use super::{
    borders::demand_settled_borders,
    course::{age, demand_full_replication, list_all_keys, read_all, under_faults, watch_locks},
    diagnosis::shorten_down_time,
    held_upgrade,
    last_faults::lose_leaders,
    lasting,
    migration::demand_whole_migration,
    restore::demand_equal_restore,
    verification,
};
use crate::{
    check::{Invariant, converge, sums},
    cluster::{Cluster, inspector, probe, users},
    fault::RudeClients,
    knobs::{Transport, seeded_rng},
    nemesis::Tasks,
    plan::Plan,
    record::Excuse,
    show, workload,
    world::{State, World},
};

/// How long the nodes may take to stop at the end.
const STOPPING_MAX: Duration = Duration::from_secs(10);

/// A store keeps a cut that no client ends for this time after its last page.
const CUT_LASTS: Duration = Duration::from_secs(10);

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
    let knobs = world.knobs();
    let tenancy = (knobs.has_users && knobs.changes_users)
        .then(|| world.watcher().spawn(users::change(world.clone(), plan.heal_at, plan.end_at)));
    if knobs.has_users {
        if tenancy.is_none() {
            spawn(users::add(world.clone()));
        }
        spawn(users::try_as_stranger(world.clone()));
    }
    if knobs.is_inspected {
        spawn(inspector::inspect(world.clone(), plan.end_at));
    }
    if knobs.is_upgrade_held() {
        spawn(held_upgrade::finish(world.clone(), plan.heal_at, plan.end_at));
    }
    if knobs.bursts {
        spawn(workload::bursts(world.clone(), plan.end_at));
    }
    let mut watchers = workload::Watchers::start(world, plan.end_at);
    let backup =
        knobs.backs_up.then(|| world.watcher().spawn(workload::back_up_under_faults(world.clone(), plan.heal_at)));
    let bulk = (knobs.bulk_keys > 0).then(|| world.watcher().spawn(workload::load_bulk(world.clone(), plan.clone())));
    let converged = under_faults::<Tasks, _>(world, plan, recover(world, plan)).await.expect("clients do not die");
    let backup = match backup.filter(|_| converged) {
        Some(backup) => backup.await.expect("clients do not die"),
        None => None,
    };
    if converged {
        if let Some(bulk) = bulk {
            let bulk = bulk.await.expect("clients do not die");
            world.watcher().spawn(bulk.audit()).await.expect("clients do not die");
        }
        if let Some(tenancy) = tenancy {
            let tenancy = tenancy.await.expect("clients do not die");
            world.watcher().spawn(tenancy.audit()).await.expect("clients do not die");
        }
        // Before anything is read: a read wakes its shard, and a replica that missed its wake-up with it.
        demand_settled_borders(world, &watchers).await;
        demand_everything_everywhere(world).await;
        watchers.catch_up(world.now()).await;
        demand_nothing_under_way(world).await;
        watch_locks(world).await;
        age(world, plan).await;
    }
    drop(watchers);
    let reads_from = if converged { read_all(world, 0, "all nodes are up").await } else { None };
    // In the other seeds the last faults meet shards that are awake.
    if reads_from.is_some() && seeded_rng(world.knobs().seed, "quiet at the end").chance(0.5) {
        demand_quiet(world).await;
    }
    if reads_from.is_some() {
        shorten_down_time(world).await;
    }
    world.report_stores_down();
    world.record().observer.set_calm(None);
    if reads_from.is_some() && audit(world, plan).await {
        if let Some(fault) = knobs.lasting_fault {
            lasting::endure(world, fault).await;
            // The fault stays, so the nodes need not stop in time, and their files may be damaged.
            world.report_counters();
            world.abandon().await;
            return End { simulated: world.now(), reads_from };
        }
        // A shard that has lost a voter before, or that has fewer than three, cannot spare one.
        if !world.is_incomplete() && world.fewest_replicas() >= 3 {
            lose_leaders(world, plan).await;
        }
        list_all_keys(world).await;
    }
    if converged {
        stop_nodes(world).await;
        recount(world);
    }
    if let Some(backup) = backup {
        demand_equal_restore(world, backup).await;
    }
    if converged && knobs.migrates {
        demand_whole_migration(world).await;
    }
    if let Some(message) = world.record().observer.needless_election() {
        world.record().violation(Invariant::Converged, world.now(), message);
    }
    world.report_counters();
    End { simulated: world.now(), reads_from }
}

/// Whether the healed cluster converges. From then on each request must be done.
async fn recover(world: &World, plan: &Plan) -> bool {
    // Damage that is found later would fail requests to a cluster that counts as calm.
    let is_damaged = world.truth().has_rot || (0..world.knobs().nodes).any(|node| world.is_spoiled(node));
    if is_damaged && !verification::demand_sound(world).await {
        return false;
    }
    if !demand_full_replication(world, bound(world, plan)).await {
        return false;
    }
    // A transaction whose message is lost holds its keys until its deadline, or until the connection breaks.
    world.end_losses();
    // A connection that a fault broke silently is noticed by the first request over it, whose outcome is then unknown.
    world.break_connections();
    // A node shows the last leader that it heard of. By then a shard that had lost it has another one.
    world.sleep_until((world.now() + world.knobs().election_timeout() * ELECTIONS).min(plan.end_at)).await;
    world.calm_down();
    send_rude_clients(world).await;
    true
}

/// The time within which the healed cluster converges. A changed setting may add two replicas to each shard, or split
/// all of them.
fn bound(world: &World, plan: &Plan) -> Duration {
    converge::bound(world.knobs(), plan.longest_down()) * if world.has_changed_settings() { 2 } else { 1 }
}

/// An administrator's last looks and commands. Whether the cluster is fully replicated again after them.
async fn audit(world: &World, plan: &Plan) -> bool {
    if !world.knobs().is_inspected
        && !world.has_changed_settings()
        && world.members().len() == world.knobs().prophet_nodes
    {
        return true;
    }
    inspector::audit(world).await;
    if world.knobs().is_inspected {
        verification::demand_sound(world).await;
    }
    let settled = probe::wait_until_fully_replicated(world, world.now() + bound(world, plan)).await;
    settled.map_err(|why| world.misleads(format!("the cluster does not settle after the last commands: {why}"))).is_ok()
}

/// In a calm cluster the answers to rude clients can be judged exactly. One of them waits for ten seconds, so only
/// the seeds have them that also limit the connections of an address.
async fn send_rude_clients(world: &World) {
    let (mut rng, up) = (seeded_rng(world.knobs().seed, "rude clients"), world.nodes_in(State::Up));
    if world.knobs().short_queues && world.record().observer.is_calm_since(world.now()) {
        RudeClients { node: up[rng.below(up.len() as u64) as usize] }.visit_calm(world).await;
    }
}

/// Starts each node at its time.
pub fn start_nodes(world: &World) {
    for (node, at) in world.knobs().starts.iter().copied().enumerate() {
        let world = world.clone();
        spawn(async move {
            world.sleep_until(at).await;
            world.start(node);
        });
    }
}

/// V: no client writes any more, so every replica has all that any has. (One that never catches up serves no request,
/// and only shows when the others are gone.)
async fn demand_everything_everywhere(world: &World) {
    let bound = world.knobs().election_timeout() * 20 + Duration::from_secs(5);
    let until = world.now() + bound;
    while let Some(laggard) = world.record().observer.laggard() {
        if world.now() >= until {
            let message = format!("{} after the last write {laggard}", show::time(bound));
            return world.record().violation(Invariant::Converged, world.now(), message);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// A store keeps the view of an export for so many ticks after a client has asked for its first page only.
const EXPORT_IDLE_TICKS: u32 = 100;

/// V: no node has a request, a reservation or half a snapshot left that it will never finish, and no key is held.
async fn demand_nothing_under_way(world: &World) {
    let observer = &world.record().observer;
    if world.record().excuse(Excuse::StuckMerge, world.has_stuck_merge()) {
        observer.excuse_merges();
    }
    observer.demand_nothing_under_way(&world.nodes_in(State::Up));
    let bound = world.knobs().store_heartbeat * 4 + world.knobs().request_deadline + Duration::from_secs(5);
    let began = world.now();
    while let Some(leak) = observer.leak().or_else(|| observer.held_key()) {
        let bound = bound + if leak.contains("cuts: ") { CUT_LASTS } else { Duration::ZERO };
        let bound = bound + world.knobs().tick * if leak.contains("exports: ") { EXPORT_IDLE_TICKS } else { 0 };
        if world.now() >= began + bound {
            let message = format!("{} after the last request {leak}", show::time(bound));
            return world.record().violation(Invariant::Converged, world.now(), message);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// V: shards without requests go quiet, and stay so: for two election time-outs, in which a follower that still ticks
/// would campaign, no replica gets a message. Only datagrams can be told apart on their way.
async fn demand_quiet(world: &World) {
    let knobs = world.knobs();
    if knobs.quiet_after_ticks == 0 || knobs.transport != Transport::Datagrams || world.is_incomplete() {
        return;
    }
    // Prophet may still be moving replicas and leaders.
    let bound = 2 * converge::bound(knobs, knobs.tick * knobs.quiet_after_ticks as u32);
    let (until, mut since, mut messages) = (world.now() + bound, world.now(), 0);
    while world.now() < since + knobs.election_timeout() * 2 {
        sleep(knobs.tick).await;
        let before = std::mem::replace(&mut messages, world.net().counters().shard_messages);
        since = if messages == before { since } else { world.now() };
        if since > until {
            let message = format!("{} after the last request the shards are not quiet", show::time(bound));
            return world.record().violation(Invariant::Converged, world.now(), message);
        }
    }
    world.record().count("idle clusters that were quiet", 1);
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
    // A bit that flipped may be read here for the first time.
    let is_sound = |node: &usize| !world.record().excuse(Excuse::FlippedBit, world.is_spoiled(*node));
    let nodes = (0..world.knobs().nodes).filter(is_sound).filter(|node| world.state(*node) == State::Down);
    for (invariant, message) in sums::recount_all(nodes.map(|node| (node, world.disk(node)))) {
        world.record().violation(invariant, world.now(), message);
    }
}
