//! A keyspace of etcd's API is strictly serializable with gapless revisions, a watcher gets each event once and in
//! order, and a lease ends when it is abandoned and not before. All clients speak gRPC.

mod caller;
mod faults;
mod history;
mod holder;
mod judge;
mod model;
mod racer;
mod requests;
mod watcher;

use futures_util::future::{join_all, join5};
use matrixkv::{
    etcd_layer::proto::{Empty, LeaseLeasesResponse},
    types::ClusterVersion,
};
use serde::{Deserialize, Serialize};

use self::{caller::Caller, history::Shared, watcher::Watcher};
use super::{
    Backups, Copies, Watches,
    family::{Family, Workload},
    phases::{Phase, Phases},
};
use crate::{
    client::fast_clocks,
    cluster::probe::eventually,
    knobs::{Clients, Knobs, millis, pick, seeded_rng, thresholds},
    plan::Plan,
    world::World,
};

/// The share of the seeds that have the workload, of those whose cluster suits it.
const SHARE: f64 = 0.35;

/// In smaller shards each row of the log would get a shard of its own.
const SHARD_BYTES_MIN: u64 = 1024;

const CLIENTS_MAX: usize = 64;
const HOLDERS: usize = 2;
const WATCHERS: usize = 3;

/// The workload of etcd's API. Its knobs `etcd-clients` and `etcd-retention` are in the nodes' configuration.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Etcd {
    /// Whether a client of HTTP writes keys in the range of etcd's API until its first calls have reserved it.
    pub races_reservation: bool,
}

impl Etcd {
    /// Adds the workload to some seeds, after their families have shaped the cluster. A family of its own would change
    /// the families of all seeds, and would meet fewer of the others.
    pub(crate) fn add_to_some(knobs: &mut Knobs) {
        let mut rng = seeded_rng(knobs.seed, "etcd");
        if !knobs.all_know(ClusterVersion::ETCD) || knobs.shard_capacity < SHARD_BYTES_MIN || !rng.chance(SHARE) {
            return;
        }
        knobs.etcd_retention = millis(pick(&mut rng, &[0, 2000, 6000, 3_600_000]));
        knobs.etcd_clients = rng.between(2, 4) as usize;
        if rng.chance(0.3) {
            knobs.thresholds.extend(thresholds::tiny_with_prefix("etcd-"));
        }
        knobs.set(Etcd { races_reservation: !covers_all_keys(knobs) && rng.chance(0.5) });
    }
}

/// Whether a workload lists, copies or deletes all keys. Those take any key of the range for a row of the etcd layer.
fn covers_all_keys(knobs: &Knobs) -> bool {
    knobs.workloads.contains(&Clients::Commands)
        || knobs.get::<Backups>().backs_up
        || knobs.get::<Watches>().watches > 0
        || knobs.get::<Copies>().has_drill
}

impl Workload for Etcd {
    const FAMILIES: &[Family] = &[];

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if knobs.etcd_clients > CLIENTS_MAX {
            return Err(format!("etcd-clients: {}, must be 0 to {CLIENTS_MAX}", knobs.etcd_clients));
        }
        if knobs.etcd_clients > 0 && !knobs.all_know(ClusterVersion::ETCD) {
            return Err("etcd-clients: builds before cluster version 14 do not serve etcd's API".into());
        }
        if self.races_reservation && covers_all_keys(knobs) {
            return Err("races-reservation: commands, backups, watches and drills expect no key in that range".into());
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
        // A keyspace that a bug has broken may never pass the audit, which would hide the cause.
        if !passes(&world, &plan, &history) {
            return;
        }
        phases.wait_for(Phase::Healed).await;
        if may_be_torn(&world) {
            return;
        }
        world.watcher().spawn(audit(world.clone(), history.clone(), watchers)).await.expect("clients do not die");
        passes(&world, &plan, &history);
        world.record().count("etcd revisions", history.lock().log.len() as u64);
    }
}

/// Reports the first thing in the history that must not be. Whether there is none.
fn passes(world: &World, plan: &Plan, history: &Shared) -> bool {
    if may_be_torn(world) {
        return false;
    }
    match judge::judge(&history.lock(), &fast_clocks(plan), world.knobs().etcd_retention) {
        Ok(()) => true,
        Err((invariant, why)) => {
            world.record().violation(invariant, world.now(), format!("etcd: {why}"));
            false
        }
    }
}

/// A recovery from a lost majority may undo the writes of some shards of a keyspace.
fn may_be_torn(world: &World) -> bool {
    world.record().observer.recovered() > 0
}

/// Runs all clients to the end of `plan`. To be run on the watcher's machine.
async fn work(world: World, plan: Plan, history: Shared) -> Vec<Watcher> {
    let caller = |role: &str, number: usize| Caller::new(&world, &history, format!("{role}{number}"));
    let mut open_write = None;
    // Any other client would reserve the range before the race.
    if world.knobs().get::<Etcd>().races_reservation {
        open_write = racer::race(caller("racer", 0), plan.end_at).await;
    }
    let mut watchers: Vec<_> = (0..WATCHERS).map(|number| Watcher::new(caller("watcher", number), number)).collect();
    join5(
        join_all(
            (0..world.knobs().etcd_clients).map(|number| requests::ask_until(caller("client", number), plan.end_at)),
        ),
        join_all((0..HOLDERS).map(|number| holder::hold_until(caller("holder", number), plan.end_at))),
        join_all(watchers.iter_mut().map(|watcher| watcher.watch_until(plan.end_at))),
        faults::harm_keyspace(caller("nemesis", 0), &plan),
        racer::delete_until_reserved(caller("racer", 1), open_write, plan.end_at),
    )
    .await;
    watchers
}

/// All leases end with their keys, and each watcher reaches the last revision. To be run on the watcher's machine.
async fn audit(world: World, history: Shared, watchers: Vec<Watcher>) {
    let mut caller = Caller::new(&world, &history, "auditor".into());
    let has_no_leases = async move || {
        let failed = |status| format!("etcd's API does not serve: {status}");
        let listed: LeaseLeasesResponse = caller.call("Lease/LeaseLeases", &Empty {}).await.map_err(failed)?;
        if let Some(lease) = listed.leases.first() {
            return Err(format!("the abandoned lease {} of etcd's API does not end", lease.id));
        }
        let all = caller.range(requests::all_keys()).await.map_err(failed)?;
        match all.kvs.iter().find(|kv| kv.lease != 0) {
            Some(kv) => Err(format!("a key of etcd's API outlives its lease: {kv:?}")),
            None => Ok(()),
        }
    };
    if !eventually(&world, has_no_leases).await {
        return;
    }
    let last = history.lock().newest;
    for mut watcher in watchers {
        eventually(&world, async move || watcher.catch_up(last).await).await;
    }
}
