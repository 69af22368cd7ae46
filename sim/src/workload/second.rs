//! A second cluster, which runs after the first has stopped: it is restored, migrated, or gets old data directories
//! back. When its own story is over, the ordinary workloads run on it under ordinary faults, and must pass the ordinary
//! audits.
//!
//! A step that returns `None` has reported a violation, or has found that one was already reported.

use std::{sync::OnceLock, time::Duration};

use futures_util::future::LocalBoxFuture;
use matrixkv::{probe::Subsystem, types::Rng};

use crate::{
    check::{Invariant, settings},
    cluster::{Cluster, probe, verification},
    env::KillKind,
    fault::{Fault, InnerCalls, Kind},
    knobs::{KeyShape, Knobs, Mix, millis, pick, seeded_rng},
    plan::Plan,
    workload::{Keys, Merges},
    world::{State, World},
};

/// The kinds of faults injected while the ordinary workloads run.
pub const ORDINARY: &[&str] = &[
    "kill-leader",
    "cut-leader",
    "cut-leader",
    "power-loss-all",
    "at-vote",
    "at-moment",
    "at-probe",
    "pause",
    "duplicate",
];

/// The time for which those workloads run.
const LENGTH: Duration = Duration::from_secs(7);

/// The functions that drive and check the first cluster. That code starts the workloads, so they cannot import it.
pub struct Driver {
    /// Runs the ordinary workloads through a plan, followed by their audits.
    pub follow: for<'a> fn(&'a World, &'a Plan) -> LocalBoxFuture<'a, ()>,
    /// Injects the faults of a plan that begins now, and heals them at its end.
    pub inject: for<'a> fn(&'a World, &'a Plan) -> LocalBoxFuture<'a, ()>,
    /// See [`check_clients`].
    pub check_clients: fn(&World),
}

/// The driver, shared by all runs.
pub static DRIVER: OnceLock<Driver> = OnceLock::new();

fn driver() -> &'static Driver {
    DRIVER.get().expect("it is set before a workload starts")
}

/// Returns the knobs of a cluster with `nodes` nodes and a few busy clients. Its timers, logs and disks are those of
/// `first`.
pub fn knobs(first: &Knobs, nodes: usize) -> Knobs {
    // Invert the seed, because the same seed would produce the same cluster id.
    let (seed, usual) = (!first.seed, Knobs::usual());
    let rng = &mut seeded_rng(seed, "second cluster");
    let knobs = Knobs {
        seed,
        nodes,
        prophet_nodes: nodes.min(3),
        replicas: nodes.min(3),
        joiners_replicas: None,
        shards: rng.between(1, 2) as usize,
        keys: 6,
        key_shape: KeyShape::Short,
        clients: 4,
        mix: Mix::Both,
        think_max: millis(200),
        value_bytes_max: usual.value_bytes_max,
        large_value_bytes: 0,
        shard_capacity: usual.shard_capacity,
        split_load: 0,
        requests_max: usual.requests_max,
        disk_stall_max: usual.disk_stall_max,
        disks_used: Vec::new(),
        workloads: Default::default(),
        etcd_clients: 0,
        old_builds: false,
        old_version: None,
        last_faults: Vec::new(),
        starts: vec![Duration::ZERO; nodes],
        of_workloads: Default::default(),
        ..first.clone()
    };
    knobs.with(Keys::draw(rng)).with(Merges { reshapes: rng.chance(0.5) })
}

/// Runs `story` on a new cluster with `knobs`, which reports refer to as `name`. Returns whether the story completed.
pub async fn run(first: &World, name: &str, knobs: Knobs, story: impl AsyncFnOnce(World) -> Option<()>) -> bool {
    let reporter = first.record().observer.reporter();
    if reporter.is_violated() {
        return false;
    }
    first.trace().end_recording();
    reporter.begin_cluster(name);
    let world = first.another(knobs);
    world.net().keep_old_envelopes();
    let is_complete = story(world.clone()).await.is_some();
    // Check the history even after a failed step, because it may show the cause.
    check_clients(&world);
    world.abandon().await;
    reporter.end_cluster();
    is_complete
}

/// Checks the requests so far, and removes them from the record.
pub fn check_clients(world: &World) {
    (driver().check_clients)(world);
}

/// Runs the ordinary workloads under faults of the given `kinds`. The nodes must be running, and are stopped
/// afterwards.
pub async fn exercise(world: &World, kinds: &[&str], rng: &mut Rng) -> Option<()> {
    let shown = eventually(world, async || settings::shown(&probe::get(world, 0, "/config").await?)).await?;
    world.intend(|intents| intents.settings.adopt(shown, world.now()));
    require_recovery(world).await?;
    verification::require_no_corruption(world).await.then_some(())?;
    let (now, knobs) = (world.now(), world.knobs());
    let mut plan = Plan { heal_at: now + LENGTH * 9 / 10, ..Plan::empty(now + LENGTH) };
    for nth in 1..=4 {
        plan = plan.with(now + LENGTH * nth / 6, draw_fault(kinds, &[Subsystem::Raft, Subsystem::Commits], knobs, rng));
    }
    // Inject inner-call faults only in ordinary runs. Their sites are global, so in a drill they would hit the original
    // cluster too.
    if kinds == ORDINARY && rng.chance(0.5) {
        plan = plan.with(now, InnerCalls::aimed_at(&[], LENGTH * 9 / 10, knobs, rng));
    }
    (driver().follow)(world, &plan).await;
    check_clients(world);
    no_violation(world)
}

/// Injects up to `most` faults into the running nodes, one after another, and heals them. The steps of a restore or a
/// join take only milliseconds, so half of the faults are triggered by their probes.
pub async fn inject_faults(world: &World, most: u64, mut rng: Rng) {
    let kinds = [["at-probe"; 5], ["armed-crash", "power-loss-all", "isolate", "cut-link", "held-messages"]].concat();
    let areas = [Subsystem::Fencing, Subsystem::Bootstrap, Subsystem::Recovery];
    let mut plan = Plan::empty(Duration::ZERO);
    for _ in 0..rng.between(0, most) {
        let at = plan.end_at + rng.duration(Duration::ZERO, millis(1500));
        let fault = draw_fault(&kinds, &areas, world.knobs(), &mut rng);
        plan.end_at = at + fault.lasts().clamp(millis(500), millis(3000));
        plan = plan.with(at, fault);
    }
    (driver().inject)(world, &plan).await;
}

/// Draws a fault of one of `kinds`, taking the shortest of three draws.
fn draw_fault(kinds: &[&str], areas: &[Subsystem], knobs: &Knobs, rng: &mut Rng) -> Fault {
    let kinds = Vec::from_iter(kinds.iter().map(|name| Kind::named(name)).filter(|kind| kind.is_possible(knobs)));
    let kind = pick(rng, &kinds);
    let mut fault = (0..3).map(|_| kind.draw(knobs, rng)).min_by_key(Fault::lasts).expect("one is drawn");
    if let Fault::AtProbe(fault) = &mut fault {
        fault.aim(areas, rng);
        fault.patience = millis(100);
    }
    fault
}

fn no_violation(world: &World) -> Option<()> {
    (!world.record().observer.reporter().is_violated()).then_some(())
}

/// Reports a violation.
pub fn fail<T>(world: &World, invariant: Invariant, why: String) -> Option<T> {
    world.record().violation(invariant, world.now(), why);
    None
}

/// Like [`probe::eventually`], but returns the result of `reach`.
pub async fn eventually<T>(world: &World, mut reach: impl AsyncFnMut() -> Result<T, String>) -> Option<T> {
    let mut reached = None;
    probe::eventually(world, async || {
        if no_violation(world).is_some() {
            reached = Some(reach().await?);
        }
        Ok(())
    })
    .await;
    reached
}

/// Waits until all nodes are ready, and every shard and Prophet's group have all their voters.
pub async fn require_recovery(world: &World) -> Option<()> {
    eventually(world, async || {
        for node in all(world) {
            probe::get(world, node, "/ready?strict=true").await?;
        }
        probe::is_fully_replicated(world).await?;
        has_running_members(world).await
    })
    .await?;
    world.record().observer.end_skew(world.now());
    Some(())
}

/// Checks that the voters of Prophet's group are the replicas that run on its members.
pub async fn has_running_members(world: &World) -> Result<(), String> {
    probe::has_all_members(world).await?;
    if probe::is_prophet_alive(world).await? { Ok(()) } else { Err("a voter of Prophet runs on no node".into()) }
}

/// Returns all nodes.
pub fn all(world: &World) -> Vec<usize> {
    (0..world.knobs().nodes).collect()
}

/// Starts those of `nodes` that are not running.
pub fn start(world: &World, nodes: &[usize]) {
    for &node in nodes {
        match world.state(node) {
            State::NotStarted => world.start(node),
            State::Gone => world.bring_back(node),
            _ => world.restart(node),
        }
    }
}

/// Kills these nodes. With [`KillKind::Power`] their disks lose what was not synced.
pub async fn kill(world: &World, nodes: &[usize], kind: KillKind) {
    let ended = Vec::from_iter(nodes.iter().filter(|node| world.end(**node, kind)));
    // Let the nodes' destructors run.
    world.sleep(millis(2)).await;
    if kind == KillKind::Power {
        ended.into_iter().for_each(|node| world.disk(*node).power_loss());
    }
}

/// Shuts these nodes down gracefully.
pub async fn stop(world: &World, nodes: &[usize]) -> Option<()> {
    nodes.iter().for_each(|node| _ = world.request_stop(*node));
    require_exit(world, nodes, "it was asked to stop").await
}

/// Waits until `nodes` have exited. If one keeps running, reports a violation that cites `reason`.
pub async fn require_exit(world: &World, nodes: &[usize], reason: &str) -> Option<()> {
    let until = world.now() + World::SETTLES_WITHIN;
    while let Some(node) = nodes.iter().find(|node| matches!(world.state(**node), State::Up | State::Stopping)) {
        if world.now() > until {
            return fail(world, Invariant::Stopped, format!("node{node} runs on, although {reason}"));
        }
        world.sleep(millis(200)).await;
        no_violation(world)?;
    }
    Some(())
}
