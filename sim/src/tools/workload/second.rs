//! A second cluster, which runs when the first one has stopped: it is restored, migrated, or gets old folders back. When
//! its own story is over, the ordinary workloads run on it under ordinary faults, and pass the ordinary audits.
//!
//! A step that gives `None` has reported a violation, or has found one reported.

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

/// The faults of the ordinary workloads.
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

/// The code that drives and judges the first cluster. It starts the workloads, so they cannot import it.
pub struct Driver {
    /// Takes the ordinary workloads through a plan and its audits.
    pub follow: for<'a> fn(&'a World, &'a Plan) -> LocalBoxFuture<'a, ()>,
    /// Injects the faults of a plan that begins now, and heals them at its end.
    pub inject: for<'a> fn(&'a World, &'a Plan) -> LocalBoxFuture<'a, ()>,
    /// See [`judge_clients`].
    pub judge_clients: fn(&World),
}

/// The same for all runs.
pub static DRIVER: OnceLock<Driver> = OnceLock::new();

fn driver() -> &'static Driver {
    DRIVER.get().expect("it is set before a workload starts")
}

/// A cluster of so many `nodes` with the timers, logs and disks of the `first` one, and with a few busy clients.
pub fn knobs(first: &Knobs, nodes: usize) -> Knobs {
    // With the same seed it would get the same cluster id.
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

/// Tells the `story` of a cluster with these `knobs`, which reports call by this `name`. Whether it came to its end.
pub async fn run(first: &World, name: &str, knobs: Knobs, story: impl AsyncFnOnce(World) -> Option<()>) -> bool {
    let reporter = first.record().observer.reporter();
    if reporter.is_violated() {
        return false;
    }
    first.trace().end_recording();
    reporter.begin_cluster(name);
    let world = first.another(knobs);
    world.net().keep_old_envelopes();
    let is_told = story(world.clone()).await.is_some();
    // The clients may have seen the cause of a step that has failed.
    judge_clients(&world);
    world.abandon().await;
    reporter.end_cluster();
    is_told
}

/// Judges the requests so far, and takes them out of the record.
pub fn judge_clients(world: &World) {
    (driver().judge_clients)(world);
}

/// Runs the ordinary workloads under faults of these `kinds`, on a cluster whose nodes run. They have stopped afterwards.
pub async fn exercise(world: &World, kinds: &[&str], rng: &mut Rng) -> Option<()> {
    let shown = eventually(world, async || settings::shown(&probe::get(world, 0, "/config").await?)).await?;
    world.intend(|intents| intents.settings.adopt(shown, world.now()));
    demand_whole(world).await?;
    verification::demand_sound(world).await.then_some(())?;
    let (now, knobs) = (world.now(), world.knobs());
    let mut plan = Plan { heal_at: now + LENGTH * 9 / 10, ..Plan::empty(now + LENGTH) };
    for nth in 1..=4 {
        plan = plan.with(now + LENGTH * nth / 6, draw_fault(kinds, &[Subsystem::Raft, Subsystem::Commits], knobs, rng));
    }
    // The sites belong to the whole run, so they would strike the original of a copy too.
    if kinds == ORDINARY && rng.chance(0.5) {
        plan = plan.with(now, InnerCalls::aimed_at(&[], LENGTH * 9 / 10, knobs, rng));
    }
    (driver().follow)(world, &plan).await;
    judge_clients(world);
    world.record().count("ordinary runs of other clusters", 1);
    is_sound(world)
}

/// Injects up to `most` faults of these `kinds`, one after the other, and heals them. `at-probe` waits in the `areas`.
pub async fn harm(world: &World, kinds: &[&str], areas: &[Subsystem], most: u64, mut rng: Rng) {
    let mut plan = Plan::empty(Duration::ZERO);
    for _ in 0..rng.between(0, most) {
        let (at, fault) = (
            plan.end_at + rng.duration(Duration::ZERO, millis(1500)),
            draw_fault(kinds, areas, world.knobs(), &mut rng),
        );
        plan.end_at = at + fault.lasts().clamp(millis(500), millis(3000));
        plan = plan.with(at, fault);
    }
    world.record().count("faults around folders that return", plan.faults.len() as u64);
    (driver().inject)(world, &plan).await;
}

/// The shortest of some draws.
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

fn is_sound(world: &World) -> Option<()> {
    (!world.record().observer.reporter().is_violated()).then_some(())
}

/// Reports a violation.
pub fn fail<T>(world: &World, invariant: Invariant, why: String) -> Option<T> {
    world.record().violation(invariant, world.now(), why);
    None
}

/// As [`probe::eventually`], with the result.
pub async fn eventually<T>(world: &World, mut reach: impl AsyncFnMut() -> Result<T, String>) -> Option<T> {
    let mut reached = None;
    probe::eventually(world, async || {
        if is_sound(world).is_some() {
            reached = Some(reach().await?);
        }
        Ok(())
    })
    .await;
    reached
}

/// All nodes come to be ready, and every shard and Prophet's group to have all their voters.
pub async fn demand_whole(world: &World) -> Option<()> {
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

/// Whether the voters of Prophet's group are the replicas that run on its members.
pub async fn has_running_members(world: &World) -> Result<(), String> {
    probe::has_all_members(world).await?;
    if probe::is_prophet_alive(world).await? { Ok(()) } else { Err("a voter of Prophet runs on no node".into()) }
}

/// All nodes.
pub fn all(world: &World) -> Vec<usize> {
    (0..world.knobs().nodes).collect()
}

/// Starts those of `nodes` that do not run.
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
    // The destructors of the nodes run meanwhile.
    world.sleep(millis(2)).await;
    if kind == KillKind::Power {
        ended.into_iter().for_each(|node| world.disk(*node).power_loss());
    }
}

/// Shuts these nodes down gracefully.
pub async fn stop(world: &World, nodes: &[usize]) -> Option<()> {
    nodes.iter().for_each(|node| _ = world.ask_to_stop(*node));
    demand_exit(world, nodes, "it was asked to stop").await
}

/// These nodes must exit, for this `reason`.
pub async fn demand_exit(world: &World, nodes: &[usize], reason: &str) -> Option<()> {
    let until = world.now() + World::SETTLES_WITHIN;
    while let Some(node) = nodes.iter().find(|node| matches!(world.state(**node), State::Up | State::Stopping)) {
        if world.now() > until {
            return fail(world, Invariant::Stopped, format!("node{node} runs on, although {reason}"));
        }
        world.sleep(millis(200)).await;
        is_sound(world)?;
    }
    Some(())
}
