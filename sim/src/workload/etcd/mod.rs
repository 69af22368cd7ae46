//! Checks the etcd API: a keyspace is strictly serializable with gapless revisions, a watcher gets each event once and
//! in order, and a lease expires when it is abandoned and not before. All clients use gRPC.

mod audit;
pub(super) mod caller;
mod candidate;
mod checker;
mod crowd;
mod faults;
mod history;
mod holder;
mod prefix_restore;
mod prefixes;
mod racer;
mod requests;
mod tools;
mod watcher;

use futures_util::future::{OptionFuture, join_all, join5};
use serde::{Deserialize, Serialize};

use self::{caller::Caller, history::Shared, watcher::Watcher};
use super::{
    Backups, Copies, Watches, Workload,
    phases::{Phase, Phases},
};
use crate::{
    client::fast_clocks,
    knobs::{Clients, Knobs},
    plan::Plan,
    world::World,
};

const CLIENTS_MAX: usize = 64;
const HOLDERS: usize = 2;
const LOCAL_READERS: usize = 3;
const WATCHERS: usize = 4;

/// The workload of etcd's API. Its knobs `etcd-clients` and `etcd-retention` are in the nodes' configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Etcd {
    /// Whether a client of HTTP writes keys in the range of etcd's API until its first calls have reserved it.
    pub races_reservation: bool,
    /// Whether the clients of etcd's API send more requests, hold more leases, and write some long values.
    pub is_dense: bool,
    /// Whether clients attach keys to leases that are being revoked, and renew leases at a sequencer that was deposed.
    pub races_leases: bool,
    /// Whether this workload leaves out its own splits of the keyspace.
    pub stays_in_one_shard: bool,
    /// Whether a crowd of watchers stops reading while large values are written, so that a node's memory for events runs
    /// out if it has `short-queues`.
    pub has_stalled_crowd: bool,
    /// Whether an administrator backs the keyspace up, and later restores it in place while its clients go on.
    pub restores_keyspace: bool,
    /// Whether an administrator backs the keyspace up, and restores or rewinds single prefixes while its clients go on.
    pub restores_prefixes: bool,
}

impl Etcd {
    /// Returns whether another workload lists, copies or deletes all keys. Such workloads assume that any key in the
    /// reserved range is a row of the etcd layer.
    pub(crate) fn covers_all_keys(knobs: &Knobs) -> bool {
        knobs.workloads.contains(&Clients::Commands)
            || knobs.get::<Backups>().backs_up
            || knobs.get::<Watches>().watches > 0
            || knobs.get::<Copies>().has_drill
    }
}

impl Workload for Etcd {
    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if knobs.etcd_clients > CLIENTS_MAX {
            return Err(format!("etcd-clients: {}, must be 0 to {CLIENTS_MAX}", knobs.etcd_clients));
        }
        for (name, is_set) in [("races-leases", self.races_leases), ("stays-in-one-shard", self.stays_in_one_shard)] {
            if is_set && knobs.etcd_clients == 0 {
                return Err(format!("{name}: it has no effect without etcd-clients"));
            }
        }
        if self.races_reservation && (Self::covers_all_keys(knobs) || self.restores_keyspace || self.restores_prefixes)
        {
            return Err("races-reservation: commands, backups, watches and drills expect no key in that range".into());
        }
        if self.restores_prefixes && self.restores_keyspace {
            return Err("restores-prefixes: a restore of the whole keyspace would undo the restored prefixes".into());
        }
        Ok(())
    }

    async fn simulate(self, world: World, plan: Plan, phases: Phases) {
        if !world.knobs().has_etcd() {
            return;
        }
        let history = Shared::default();
        let working = work(world.clone(), plan.clone(), history.clone());
        let watchers = world.watcher().spawn(working).await.expect("clients do not die");
        // Check the history first. A keyspace that a bug has broken may never pass the audit, which would hide the
        // cause.
        if !passes(&world, &plan, &history) {
            return;
        }
        phases.wait_for(Phase::Healed).await;
        if may_be_torn(&world) {
            return;
        }
        let auditing = audit::require_progress(world.clone(), history.clone(), watchers);
        world.watcher().spawn(auditing).await.expect("clients do not die");
        world.record().count("etcd revisions", history.lock().log.len() as u64);
        if passes(&world, &plan, &history) && self.is_dense {
            phases.wait_for(Phase::Commands).await;
            world.watcher().spawn(audit::require_move(world.clone(), history)).await.expect("clients do not die");
        }
    }
}

/// Checks the history, and reports the first violation. Returns false after one, or if the history cannot be checked.
fn passes(world: &World, plan: &Plan, history: &Shared) -> bool {
    if may_be_torn(world) || history.lock().is_restore_open {
        return false;
    }
    match checker::check(&history.lock(), &fast_clocks(plan), world.knobs().etcd_retention) {
        Ok(()) => true,
        Err((invariant, why)) => {
            world.record().violation(invariant, world.now(), format!("etcd: {why}"));
            false
        }
    }
}

/// Returns whether a recovery from a lost majority may have undone the writes in some of the keyspace's shards.
fn may_be_torn(world: &World) -> bool {
    world.model().shards.recovered() > 0
}

/// Runs all clients until the end of `plan`. Must run on the watcher's machine.
async fn work(world: World, plan: Plan, history: Shared) -> Vec<Watcher> {
    let caller = |role: &str, number: usize| Caller::new(&world, &history, format!("{role}{number}"));
    let mut left_over = None;
    // Run the race first, because any other client would reserve the range.
    if world.knobs().get::<Etcd>().races_reservation {
        left_over = racer::race(caller("racer", 0), plan.end_at).await;
    }
    let (knobs, end_at) = (world.knobs().get::<Etcd>(), plan.end_at);
    let mut watchers: Vec<_> = (0..WATCHERS).map(|number| Watcher::new(caller("watcher", number), number)).collect();
    let holders = if knobs.is_dense { 3 * HOLDERS } else { HOLDERS };
    let clients = join5(
        join_all((0..world.knobs().etcd_clients).map(|number| requests::send_until(caller("client", number), end_at))),
        join_all((0..holders).map(|number| holder::hold_until(caller("holder", number), end_at))),
        join_all(watchers.iter_mut().map(|watcher| watcher.watch_until(end_at))),
        OptionFuture::from(knobs.has_stalled_crowd.then(|| crowd::stall(caller("crowd", 0), plan.heal_at))),
        OptionFuture::from(knobs.is_dense.then(|| tools::share(caller("sharer", 0), end_at))),
    );
    let readers = if knobs.is_dense { LOCAL_READERS } else { 0 };
    join5(
        clients,
        join_all((0..readers).map(|number| requests::read_at_laggards(caller("reader", number), end_at))),
        faults::inject(caller("nemesis", 0), &plan),
        racer::delete_until_reserved(caller("racer", 1), left_over, end_at),
        async {
            if knobs.restores_keyspace {
                tools::restore(caller("restorer", 0), &plan).await;
            } else if knobs.restores_prefixes {
                prefixes::restore(caller("restorer", 0), &plan).await;
            }
        },
    )
    .await;
    watchers
}
