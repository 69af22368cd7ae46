//! Calls of the Lock and Election services. The nodes make the writes on the client's behalf, so each write is recorded
//! in the history as one that may have happened.

use bytes::Bytes;
use madsim::time::timeout;
use matrixkv::etcd_layer::{
    Message, Status,
    proto::{
        CampaignResponse, DeleteRangeRequest, HeaderResponse, KeyValue, LeaderKey, LeaderResponse, LockRequest,
        LockResponse, ProclaimRequest, PutRequest, RequestOp, TxnRequest, UnlockRequest,
    },
};

use super::{
    Etcd,
    caller::Caller,
    history::{Call, KeyState, Observation, revision_of},
};
use crate::knobs::millis;

/// Locks and elections share their keys, so they exclude each other.
const NAME: &str = "job";

/// Takes part in a lock or an election once, using `lease`.
pub async fn compete(caller: &mut Caller, lease: i64) {
    if caller.rng.chance(0.5) {
        // A retry keeps the first call's place in the queue.
        let mut own = lock(caller, NAME, lease).await;
        if own.is_none() {
            own = lock(caller, NAME, lease).await;
        }
        if let Some(own) = own.filter(|_| caller.rng.chance(0.9)) {
            // A restore may have taken the lock away.
            if caller.rng.chance(0.5) && !caller.world.knobs().get::<Etcd>().restores_keyspace {
                abandon_second_call(caller, lease).await;
            }
            caller.think(millis(200)).await;
            unlock(caller, own).await;
        }
    } else if let Some(leader) = campaign(caller, lease).await {
        let proclaim = ProclaimRequest { leader: Some(leader.clone()), value: format!("proclaimed by {lease}").into() };
        may_put(caller, &leader.key, lease, proclaim.value.clone());
        change(caller, "v3electionpb.Election/Proclaim", &proclaim, &leader.key, Some(proclaim.value.clone())).await;
        may_delete(caller, &leader.key);
        let resign = ProclaimRequest { value: Bytes::new(), ..proclaim };
        change(caller, "v3electionpb.Election/Resign", &resign, &leader.key, None).await;
    } else {
        observe(caller).await;
    }
}

/// Acquires the lock `name`, and returns the key that holds it.
pub async fn lock(caller: &mut Caller, name: &str, lease: i64) -> Option<Bytes> {
    let (request, own) = enqueue(caller, name, lease, Bytes::new());
    let newest = caller.history.lock().newest;
    let Ok(LockResponse { header, key }) = caller.call("v3lockpb.Lock/Lock", &request).await else {
        may_delete_after(caller, &own, newest);
        return None;
    };
    if key != own {
        caller.note_invalid(format!("the key {key:?} to {request:?}"));
    }
    leads(
        caller,
        Observation { key: own, state: KeyState::Leads(request.name), revision: revision_of(&header), newest },
    );
    Some(key)
}

/// Requests the lock again as its holder, and cancels that call. The holder's key must survive.
async fn abandon_second_call(caller: &mut Caller, lease: i64) {
    let Ok(connection) = caller.connect().await else { return };
    let ((request, own), time_limit) =
        (enqueue(caller, NAME, lease, Bytes::new()), caller.rng.duration(millis(1), millis(40)));
    timeout(time_limit, connection.call::<LockResponse>("v3lockpb.Lock/Lock", &request)).await.ok();
    caller.think(millis(800)).await;
    // The call may be delayed until after the release. It then joins the queue anew, and deletes its key on leaving.
    may_delete(caller, &own);
}

pub async fn unlock(caller: &mut Caller, key: Bytes) {
    may_delete(caller, &key);
    change(caller, "v3lockpb.Lock/Unlock", &UnlockRequest { key: key.clone() }, &key, None).await;
}

/// Calls a `method` that on success sets `key` to `value`, or deletes it if `value` is `None`.
async fn change(caller: &mut Caller, method: &str, request: &impl Message, key: &Bytes, value: Option<Bytes>) {
    let newest = caller.history.lock().newest;
    if let Ok(HeaderResponse { header }) = caller.call(method, request).await {
        let seen =
            Observation { key: key.clone(), state: KeyState::Has(value), revision: revision_of(&header), newest };
        caller.history.lock().observations.push(seen);
    }
}

async fn campaign(caller: &mut Caller, lease: i64) -> Option<LeaderKey> {
    let (request, own) = enqueue(caller, NAME, lease, format!("candidate {lease}").into());
    let newest = caller.history.lock().newest;
    let Ok(CampaignResponse { header, leader }) = caller.call("v3electionpb.Election/Campaign", &request).await else {
        may_delete_after(caller, &own, newest);
        return None;
    };
    if leader.as_ref().is_none_or(|leader| leader.key != own || leader.lease != lease) {
        caller.note_invalid(format!("{leader:?} to {request:?}"));
    }
    leads(
        caller,
        Observation { key: own, state: KeyState::Leads(request.name), revision: revision_of(&header), newest },
    );
    leader
}

/// Queries the current leader, with either `Leader` or `Observe`.
async fn observe(caller: &mut Caller) {
    let (request, newest) = (LockRequest { name: NAME.into(), ..LockRequest::default() }, caller.history.lock().newest);
    let response: Result<LeaderResponse, _> = if caller.rng.chance(0.5) {
        caller.call("v3electionpb.Election/Leader", &request).await
    } else {
        caller.first_response("v3electionpb.Election/Observe", &request).await
    };
    if let Ok(LeaderResponse { header, kv }) = response {
        let KeyValue { key, value, .. } = kv.unwrap_or_default();
        let revision = revision_of(&header);
        let seen = |state| Observation { key: key.clone(), state, revision, newest };
        caller.history.lock().observations.push(seen(KeyState::Has(Some(value))));
        leads(caller, seen(KeyState::Leads(request.name)));
    }
}

/// Returns a candidate's request and key, and records the writes that the node may make for it.
fn enqueue(caller: &Caller, name: &str, lease: i64, value: Bytes) -> (LockRequest, Bytes) {
    let key = Bytes::from(format!("{name}/{lease:x}"));
    // The node writes a second time to claim the key, if another call with this lease has written it meanwhile.
    for _ in 0..2 {
        may_put(caller, &key, lease, value.clone());
    }
    (LockRequest { name: name.to_owned().into(), lease, value }, key)
}

fn leads(caller: &Caller, seen: Observation) {
    let mut history = caller.history.lock();
    history.observe(seen.revision);
    history.observations.push(seen);
}

fn may_put(caller: &Caller, key: &Bytes, lease: i64, value: Bytes) {
    let put = PutRequest { key: key.clone(), lease, value, ..PutRequest::default() };
    may_write(caller, RequestOp { request_put: Some(put), ..RequestOp::default() }, 0);
}

fn may_delete(caller: &Caller, key: &Bytes) {
    let newest = caller.history.lock().newest;
    may_delete_after(caller, key, newest);
}

fn may_delete_after(caller: &Caller, key: &Bytes, newest: i64) {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    may_write(caller, RequestOp { request_delete_range: Some(delete), ..RequestOp::default() }, newest);
}

/// Records a write that a node may make on the client's behalf, at any time after revision `newest`.
fn may_write(caller: &Caller, op: RequestOp, newest: i64) {
    let (sent, request) = (caller.world.now(), TxnRequest { success: vec![op], ..TxnRequest::default() });
    caller.history.lock().calls.push(Call { sent, newest, compacted: 0, request, outcome: Err(Status::TIMED_OUT) });
}
