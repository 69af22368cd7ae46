//! Checks the progress that a keyspace must make once all faults are healed. Must run on the watcher's machine.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::etcd_layer::proto::{
    Empty, HeaderResponse, LeaseGrantRequest, LeaseId, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, StatusResponse,
};

use super::{Etcd, caller::Caller, candidate, faults, history::Shared, holder, requests::all_keys, watcher::Watcher};
use crate::{
    check::Invariant,
    cluster::{call::Call, probe::eventually},
    knobs::millis,
    world::World,
};

/// A lease TTL that outlasts an audit, in seconds.
const LONG_TTL: i64 = 600;
/// How long a lease runs before its sequencer moves. The move itself may stop the lease's timer for a second.
const BEFORE_MOVE: Duration = Duration::from_secs(4);

/// Checks that all leases expire with their keys, that a waiter gets a released lock, and that each watcher reaches the
/// last revision.
pub async fn require_progress(world: World, history: Shared, watchers: Vec<Watcher>) {
    let auditor = |name: &str| Caller::new(&world, &history, name.into()).with_long_timeout();
    let mut caller = auditor("auditor");
    let has_no_leases = async move || {
        let failed = |status| format!("etcd's API does not serve: {status}");
        let listed: LeaseLeasesResponse = caller.call("Lease/LeaseLeases", &Empty {}).await.map_err(failed)?;
        if let Some(lease) = listed.leases.first() {
            return Err(format!("the abandoned lease {} of etcd's API does not end", lease.id));
        }
        let all = caller.range(all_keys()).await.map_err(failed)?;
        match all.kvs.iter().find(|kv| kv.lease != 0) {
            Some(kv) => Err(format!("a key of etcd's API outlives its lease: {kv:?}")),
            None => Ok(()),
        }
    };
    if !eventually(&world, has_no_leases).await {
        return;
    }
    if world.knobs().get::<Etcd>().is_dense {
        let (own, newest) = (world.clone(), history.lock().newest);
        eventually(&world, async move || has_figures(&own, newest).await).await;
        let (mut first, mut second) = (auditor("first candidate"), auditor("second candidate"));
        eventually(&world, async move || pass_lock(&mut first, &mut second).await).await;
    }
    let last = history.lock().newest;
    for mut watcher in watchers {
        eventually(&world, async move || watcher.catch_up(last).await).await;
    }
}

/// Checks that `/keyspaces` shows the keyspace at revision `newest` or later, with no leases and no lag.
async fn has_figures(world: &World, newest: i64) -> Result<(), String> {
    let called = Call::get("/keyspaces").to_any(world, world.now().as_millis() as u64).await;
    let view = called.json();
    let is_right = |shown: &serde_json::Value| {
        shown["revision"].as_i64() >= Some(newest)
            && shown["leases"] == 0
            && shown["lag"] == 0
            && shown["sequencer"].is_string()
    };
    let is_shown = newest <= 1 || view["keyspaces"].as_array().is_some_and(|all| all.iter().any(is_right));
    if is_shown { Ok(()) } else { Err(format!("the figures of a keyspace at revision {newest} are {called}")) }
}

/// Checks that the second candidate gets a lock when the first releases it, without having to call again.
async fn pass_lock(first: &mut Caller, second: &mut Caller) -> Result<(), String> {
    let (world, name) = (first.world.clone(), format!("audit{}", first.world.now().as_millis()));
    let (lease, _) = holder::grant(first, 8).await.ok_or("no lease is granted")?;
    let (other_lease, _) = holder::grant(second, 8).await.ok_or("no lease is granted")?;
    let own = candidate::lock(first, &name, lease).await.ok_or("a free lock of etcd's API is refused")?;
    let release = async {
        world.sleep_until(world.now() + millis(400)).await;
        candidate::unlock(first, own).await;
    };
    let (waited, ()) = join(candidate::lock(second, &name, other_lease), release).await;
    waited.map(drop).ok_or_else(|| "a waiter does not get a free lock of etcd's API".into())
}

/// Checks that the sequencer follows the leader of its shard, and that this move neither renews nor ends a lease.
pub async fn require_move(world: World, history: Shared) {
    let mut caller = Caller::new(&world, &history, "mover".into()).with_long_timeout();
    // After a failed call, start over with a new lease: a failover is allowed to renew the old one.
    eventually(&world, async move || check_move(&mut caller).await).await;
}

async fn check_move(caller: &mut Caller) -> Result<(), String> {
    let world = caller.world.clone();
    let failed = |status| format!("etcd's API does not serve a lease: {status}");
    let grant = LeaseGrantRequest { id: 0, ttl: LONG_TTL };
    let LeaseResponse { id, .. } = caller.call("Lease/LeaseGrant", &grant).await.map_err(failed)?;
    world.sleep_until(world.now() + BEFORE_MOVE).await;
    faults::move_leader(&world, &mut caller.rng).await;
    let mut client = Caller::new(&world, &caller.history, "asker".into()).with_long_timeout();
    let has_followed = async move || {
        let status: StatusResponse =
            client.call("Maintenance/Status", &Empty {}).await.map_err(|why| why.to_string())?;
        let leader = faults::leader_of_head(&client.world).await;
        let why = || format!("the sequencer stays on store {}, and its shard is led by {leader:?}", status.leader);
        if Some(status.leader) == leader { Ok(()) } else { Err(why()) }
    };
    eventually(&world, has_followed).await;
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let LeaseTimeToLiveResponse { ttl, .. } = caller.call("Lease/LeaseTimeToLive", &request).await.map_err(failed)?;
    world.record().count("etcd leases that have outlasted a move", 1);
    if ttl < 0 || ttl > LONG_TTL - BEFORE_MOVE.as_secs() as i64 {
        let why = format!("etcd: a planned move of the sequencer renews or ends a lease: {ttl} of {LONG_TTL} s left");
        world.record().violation(Invariant::Keys, world.now(), why);
    }
    // If the revocation fails, the lease expires on its own.
    let _ = caller.call::<HeaderResponse>("Lease/LeaseRevoke", &LeaseId { id }).await;
    Ok(())
}
