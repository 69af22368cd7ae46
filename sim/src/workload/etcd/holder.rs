//! A client that takes one lease after another: it attaches a key, keeps the lease alive for a while, and then revokes
//! or abandons it. The other clients attach keys to these leases too.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::etcd_layer::{
    Status,
    client::{RequestSender, ResponseReceiver},
    proto::{
        HeaderResponse, LeaseGrantRequest, LeaseId, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        PutRequest, RequestOp,
    },
};

use super::{
    Etcd,
    caller::Caller,
    candidate,
    history::{is_unknown, revision_of},
};
use crate::knobs::{millis, pick};

/// Lease TTLs in seconds. The short ones expire within a run, and the long one outlasts a change of sequencer.
const TTLS: [i64; 4] = [2, 2, 3, 8];

/// An open stream of keep-alives.
type KeepAlives = (RequestSender, ResponseReceiver);

/// Holds leases until `end_at`.
pub async fn hold_until(mut caller: Caller, end_at: Duration) {
    let mut rival = Caller::new(&caller.world, &caller.history, format!("rival of {}", caller.name));
    while caller.world.now() < end_at {
        caller.think(millis(600)).await;
        let ttl = pick(&mut caller.rng, &TTLS);
        let Some((id, ttl)) = grant(&mut caller, ttl).await else { continue };
        // The deletion of this key shows the watchers when the lease ends.
        attach(&mut caller, "lease", id).await;
        if caller.world.knobs().get::<Etcd>().races_leases && caller.rng.chance(0.6) {
            // Race a put against the revocation. The two often land in the same commit.
            join(attach(&mut rival, "late", id), revoke(&mut caller, id)).await;
            continue;
        }
        if caller.rng.chance(0.4) {
            candidate::compete(&mut caller, id).await;
        }
        let mut stream = None;
        for _ in 0..caller.rng.below(8) {
            let renewed = caller.world.now();
            if caller.rng.chance(0.3) {
                time_to_live(&mut caller, id, ttl).await;
            }
            // Some keep-alives race with the expiry, which takes one commit.
            let knobs = caller.world.knobs();
            let commit = (knobs.latency_max() + knobs.sync_max()).min(ttl);
            let (low, high) = match caller.rng.below(10) {
                0 => (ttl - millis(50), ttl + millis(300)),
                1..4 => (ttl - commit, ttl + commit),
                _ => (millis(1), ttl / 4),
            };
            let at = renewed + caller.rng.duration(low, high);
            caller.world.sleep_until(at.min(end_at)).await;
            if at >= end_at || !keep_alive(&mut caller, id, &mut stream).await {
                break;
            }
        }
        if caller.rng.chance(0.5) {
            revoke(&mut caller, id).await;
        }
    }
}

/// Puts a key with the lease `id`.
async fn attach(caller: &mut Caller, prefix: &str, id: i64) {
    let put = PutRequest { key: format!("{prefix}/{id}").into(), lease: id, ..PutRequest::default() };
    if caller.op(RequestOp { request_put: Some(put), ..RequestOp::default() }).await == Err(Status::LEASE_NOT_FOUND) {
        caller.history.lock().miss_lease(id, caller.world.now());
    }
}

/// Takes a short lease, and opens a keep-alive stream to `node`. The lease expires before a later failover could renew
/// it.
pub async fn hold_through(caller: &mut Caller, node: usize) -> Option<(i64, KeepAlives)> {
    let (id, _) = grant(caller, TTLS[0]).await?;
    attach(caller, "lease", id).await;
    let mut stream = None;
    (caller.node, caller.is_pinned) = (node, true);
    keep_alive(caller, id, &mut stream).await;
    caller.is_pinned = false;
    Some((id, stream?))
}

/// Requests a lease, and returns its id and TTL.
pub async fn grant(caller: &mut Caller, ttl: i64) -> Option<(i64, Duration)> {
    // Use ascending ids, so that the other clients can find the most recent leases.
    let sent = caller.world.now();
    let id = sent.as_millis() as i64 * 1_000_000 + caller.rng.below(1_000_000) as i64;
    let request = LeaseGrantRequest { id, ttl };
    let granted: LeaseResponse = caller.call("Lease/LeaseGrant", &request).await.ok()?;
    if granted.id != id || granted.ttl < request.ttl {
        caller.note_invalid(format!("{granted:?} to {request:?}"));
        return None;
    }
    let ttl = Duration::from_secs(granted.ttl as u64);
    caller.history.lock().leases.entry(id).or_default().renewals.push((sent, ttl));
    Some((id, ttl))
}

/// Queries the lease's remaining TTL. The response counts as a guarantee, which must hold even if the sequencer moves.
async fn time_to_live(caller: &mut Caller, id: i64, granted: Duration) {
    let (sent, request) = (caller.world.now(), LeaseTimeToLiveRequest { id, keys: true });
    let Ok(response) = caller.call::<LeaseTimeToLiveResponse>("Lease/LeaseTimeToLive", &request).await else { return };
    if response.ttl < 0 {
        return caller.history.lock().miss_lease(id, caller.world.now());
    }
    if response.granted_ttl as u64 != granted.as_secs() || response.ttl > response.granted_ttl {
        return caller.note_invalid(format!("{response:?} for a lease of {granted:?}"));
    }
    let mut history = caller.history.lock();
    let lease = history.leases.entry(id).or_default();
    lease.listed.push((revision_of(&response.header), response.keys));
    if response.ttl > 0 {
        lease.renewals.push((sent, Duration::from_secs(response.ttl as u64)));
    }
}

/// Sends a keep-alive, usually on the `stream` of the previous one. Returns false if the lease has ended.
pub async fn keep_alive(caller: &mut Caller, id: i64, stream: &mut Option<KeepAlives>) -> bool {
    let sent = caller.world.now();
    let renewed = match stream.take().filter(|_| caller.rng.chance(0.7)) {
        Some((requests, mut responses)) => {
            requests.send(&LeaseId { id });
            let response = caller.finish(responses.next()).await;
            response.ok().flatten().map(|response| (response, requests, responses))
        }
        None => caller.stream("Lease/LeaseKeepAlive", &LeaseId { id }).await.ok(),
    };
    let Some((LeaseResponse { ttl, .. }, requests, responses)) = renewed else { return true };
    *stream = Some((requests, responses));
    let mut history = caller.history.lock();
    if ttl > 0 {
        history.leases.entry(id).or_default().renewals.push((sent, Duration::from_secs(ttl as u64)));
        caller.world.record().count("etcd keep-alives", 1);
    } else {
        history.miss_lease(id, caller.world.now());
    }
    ttl > 0
}

/// Sends a revocation, and records its outcome.
pub async fn revoke(caller: &mut Caller, id: i64) {
    let sent = caller.world.now();
    let outcome = caller.call::<HeaderResponse>("Lease/LeaseRevoke", &LeaseId { id }).await;
    let mut history = caller.history.lock();
    let lease = history.leases.entry(id).or_default();
    match outcome {
        Ok(response) => {
            let revision = revision_of(&response.header);
            lease.revoked = Some(sent);
            lease.gone_at_revision = Some(revision);
            history.observe(revision);
        }
        Err(status) if is_unknown(&status) => lease.revoked = Some(sent),
        Err(status) if status == Status::LEASE_NOT_FOUND => history.miss_lease(id, caller.world.now()),
        Err(_) => {}
    }
}
