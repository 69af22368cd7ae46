//! An administrator starts the snapshots with the configuration key `restored`, while nodes crash and links fail.

use std::time::Duration;

use futures_util::future::join;
use madsim::time::sleep;
use matrixkv::types::{KeyRange, Rng};
use serde_json::{Value, json};

use super::{
    keyspace,
    series::{Series, set_drained},
};
use crate::{
    check::{Invariant, Past},
    cluster::{
        call::{Call, elements},
        probe,
    },
    env::KillKind,
    knobs::{Knobs, millis, pick},
    workload::{
        copies::{
            folders::{self, MEMORY_SAVED, others, shuffled},
            marks::Marks,
        },
        second::{self, all, eventually, fail},
    },
    world::World,
};

/// The disk usage in some restores, in percent. It is above `low-space-ratio`.
const NEARLY_FULL: u8 = 90;

/// One restore, as its administrator sees it.
struct Restore<'a> {
    world: &'a World,
    marks: &'a Marks,
    name: &'a str,
    /// The nodes that start.
    present: Vec<usize>,
    /// The node whose store is given up.
    absent: Option<usize>,
    has_moves: bool,
    dropped_keys: &'a [KeyRange],
    began: Duration,
    has_losses: bool,
}

/// Restores `series` under `name`, waits until the cluster is complete and serving, and returns it.
pub async fn run(before: &World, marks: &Marks, series: &Series, name: &str, rng: &mut Rng) -> Option<World> {
    let tries_without_key = !series.has_moves && rng.chance(0.15);
    let mut world = series.put_back(before, marks, if tries_without_key { Past::Forked } else { Past::Skewed }).await;
    if tries_without_key {
        world = start_without_key(&world, rng).await;
    }
    let (world, nodes) = (&world, all(&world));
    let absent = rng.chance(0.25).then(|| pick(rng, &nodes));
    let present = shuffled(others(world, absent.as_slice()), rng);
    // Only without zones: Prophet does not move a replica to a nearly full disk just to spread it over zones.
    let is_nearly_full = world.knobs().zones == 0 && rng.chance(0.4);
    for &node in &nodes {
        let name = name.to_owned();
        world.configure(node, move |options| options.config.restored = Some(name.clone()));
        world.disk(node).set_foreign_share(if is_nearly_full { NEARLY_FULL } else { 0 });
    }
    let (has_moves, dropped_keys) = (series.has_moves || tries_without_key, &series.dropped_keys);
    let mut restore =
        Restore { world, marks, name, present, absent, has_moves, dropped_keys, began: world.now(), has_losses: false };
    marks.during(world, &nodes, rng.fork(), restore.under_faults(rng)).await?;
    marks.read_all(world).await?;
    if let Some(highest) = series.later_revision.filter(|_| !restore.has_losses) {
        keyspace::require_jump(world, highest, rng).await?;
    }
    if let Some(node) = absent {
        replace_absent(world, before, marks, node, rng).await;
    }
    for &store in &series.drained {
        set_drained(world, store, false).await;
    }
    eventually(world, async || probe::is_replicated(world).await).await?;
    nodes.iter().for_each(|node| world.disk(*node).set_foreign_share(0));
    second::require_recovery(world).await?;
    marks.write(world, 8, rng).await?;
    restart_with_key(world, rng).await?;
    marks.read_all(world).await?;
    Some(world.clone())
}

/// Starts the nodes without `restored`, like an administrator who learns of that key only when nodes exit. Returns a
/// world with the resulting data directories.
async fn start_without_key(world: &World, rng: &mut Rng) -> World {
    let nodes = all(world);
    second::start(world, &nodes);
    sleep(rng.duration(millis(500), MEMORY_SAVED)).await;
    second::kill(world, &nodes, KillKind::Process).await;
    let rewound = world.rewound(Past::Diverged);
    nodes.iter().for_each(|node| rewound.give_data_dir(*node, &world.disk(*node).image(), false));
    rewound
}

impl Restore<'_> {
    async fn under_faults(&mut self, rng: &mut Rng) -> Option<()> {
        let (world, present, mut faults) = (self.world, self.present.clone(), rng.fork());
        let start_and_inject = async {
            let gap_max = millis(pick(&mut faults, &[0, 300, 4000]));
            for &node in &present {
                sleep(faults.duration(Duration::ZERO, gap_max)).await;
                world.start(node);
            }
            second::inject_faults(world, 6, faults).await;
        };
        join(start_and_inject, eventually(world, async || self.attend(rng).await)).await.1
    }

    /// Polls each node's restore state, and sends the confirmation that a node is waiting for. Succeeds once all nodes
    /// have decided.
    async fn attend(&mut self, rng: &mut Rng) -> Result<(), String> {
        for node in shuffled(self.present.clone(), rng) {
            let shown = Call::get("/restored").to(self.world, node).await.json();
            if shown["state"] == "decided" && shown["name"] == self.name {
                continue;
            }
            let mut order = json!({ "name": self.name });
            let absent = self.absent.map(Knobs::host);
            if let Some(name) = absent.filter(|name| elements(&shown["missing"]).iter().any(|it| it["name"] == *name)) {
                order["without"] = json!([name]);
            } else if !elements(&shown["losses"]).is_empty() {
                self.accept(node, &shown["losses"]);
                order["accept-loss"] = true.into();
            } else {
                return Err(format!("node{node} shows the restore as {shown}"));
            }
            let call = Call::post("/restored", order);
            self.world.event(format!("node{node} gets {call}"));
            let called = call.to(self.world, node).await;
            return Err(format!("node{node} shows the restore as {shown}, and answers {call} with {called}"));
        }
        Ok(())
    }

    /// Accepts the `losses` that `node` reports. Writes may be lost only in ranges that were reported before the
    /// confirmation.
    fn accept(&mut self, node: usize, losses: &Value) {
        self.has_losses = true;
        for loss in elements(losses) {
            let [start, end] = ["start", "end"].map(|bound| loss["range"][bound].as_str().unwrap_or_default().into());
            let range = KeyRange { start, end };
            if !self.has_moves && !self.dropped_keys.iter().any(|dropped| dropped.overlaps(&range)) {
                let why =
                    format!("node{node} names the loss {loss}, and these keys have not moved between the snapshots");
                self.world.report_wrong_admin_response(why);
            }
            self.marks.excuse(self.world, |mark| {
                mark.acknowledged.is_some_and(|at| at < self.began) && range.contains(mark.key.as_bytes())
            });
        }
    }
}

/// Replaces the store that was given up. Its snapshot may first turn up after all, and must do no harm. The node then
/// starts with an empty data directory, and must ignore `restored`.
async fn replace_absent(world: &World, before: &World, marks: &Marks, node: usize, rng: &mut Rng) {
    if rng.chance(0.5) {
        let (late, config) = (before.rewound(Past::Skewed), world.options(node).config);
        late.configure(node, move |options| options.config.clone_from(&config));
        late.give_data_dir(node, &world.disk(node).image(), true);
        late.start(node);
        marks.during(world, &all(world), rng.fork(), sleep(MEMORY_SAVED)).await;
        late.abandon().await;
    }
    folders::start_empty(world, &[node]).await;
}

/// Restarts nodes with `restored` still set. That must neither make a node wait nor start a second restore, which would
/// replace Prophet's members.
async fn restart_with_key(world: &World, rng: &mut Rng) -> Option<()> {
    let members = || world.model().member_replicas.clone();
    let before = members();
    let nodes = if rng.chance(0.5) { all(world) } else { vec![pick(rng, &all(world))] };
    let (killed, stopped) = nodes.split_at(rng.between(0, nodes.len() as u64) as usize);
    join(second::stop(world, stopped), second::kill(world, killed, KillKind::Power)).await.0?;
    second::start(world, &nodes);
    second::require_recovery(world).await?;
    if members() != before {
        let why = format!("a restart with a used key changes Prophet's members from {before:?} to {:?}", members());
        return fail(world, Invariant::Ranges, why);
    }
    Some(())
}
