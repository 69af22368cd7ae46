//! The services Lock and Election. A lock is an election without values.
//!
//! Each candidate has the key `NAME/LEASE`, with the lease in hexadecimal digits, and the oldest key leads. Those are the
//! keys of the recipes in etcd's Go client, so both exclude each other. All state is in the keyspace, so a candidate whose
//! call fails keeps its place if it calls any node again with the same lease.
//!
//! Invariant: a call that gives up removes its key only if no call has been told, or will be told, that this key leads
//! (test `a_second_call_that_gives_up_does_not_take_the_lock_from_the_first`).

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::select;
use matrixkv_base::{probe::probe, types::KeyRange};
use prost::Message;
use tokio::sync::oneshot;

use super::{
    guard::{Wishes, guard},
    methods::Method,
    outbound::Outbound,
    session::Session,
};
use crate::{
    format::{
        Code, Status,
        call::Command,
        grpc::{decode, frame},
        proto::*,
    },
    mvcc::Subscription,
};

/// Seconds of the lease that a candidate gets if it names none, as in etcd.
const DEFAULT_TTL: i64 = 60;
/// The pause after a failed read or withdrawal.
const PAUSE: Duration = Duration::from_millis(200);

/// The targets and a result of a compare, the orders, and the target of a sort.
const CREATE: i32 = 1;
const MOD: i32 = 2;
const GREATER: i32 = 1;
const ASCEND: i32 = 1;
const DESCEND: i32 = 2;
const BY_CREATE: i32 = 2;

/// One call of `Lock` or `Campaign`.
struct Candidate {
    own: LeaderKey,
    /// The revision at which this call has written the key. A later call with the same lease takes the key over.
    written: i64,
    /// Whether no earlier call can have been told that the key leads: this call has created the key, or has seen it wait.
    is_first_to_lead: bool,
}

/// Serves `Lock` or `Campaign`. It waits in a task of its own, which leaves the queue if the caller gives up.
pub(crate) async fn campaign(
    session: Session,
    method: Method,
    request: Bytes,
    wishes: Wishes,
) -> Result<Bytes, Status> {
    let (request, shared) = (decode::<LockRequest>(request)?, Arc::clone(&session.mirror().shared));
    let (place, (mut sender, outcome)) = (shared.stream_place()?, oneshot::channel());
    let run = async move {
        let _place = place;
        let mut candidate = match session.enqueue(request).await {
            Ok(enqueued) => enqueued,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let led = tokio::select! {
            biased;
            () = sender.closed() => Err(Status::DEADLINE_EXCEEDED),
            // The client calls another node, and so keeps its place.
            () = session.mirror().host().stopped() => return drop(sender.send(Err(Status::STOPPED))),
            // The caller keeps the deadline, as for any other call.
            ended = guard(&session, Wishes { deadline: None, ..wishes }) => ended.map(|()| 0),
            revision = session.wait_for_turn(&mut candidate) => revision,
        };
        let has_failed = led.is_err();
        let response = |header| match method {
            Method::Lock => frame(&LockResponse { header, key: candidate.own.key.clone() }),
            _ => frame(&CampaignResponse { header, leader: Some(candidate.own.clone()) }),
        };
        let is_gone = sender.send(led.map(|revision| response(session.header(revision)))).is_err();
        if has_failed || is_gone {
            let stopped = session.mirror().host().stopped();
            select(pin!(session.withdraw(&candidate)), stopped).await;
        }
    };
    shared.host.spawn("etcd candidate", Box::pin(run));
    outcome.await.unwrap_or(Err(Status::TIMED_OUT))
}

fn is_created_at(key: &Bytes, revision: i64) -> Compare {
    Compare { target: CREATE, key: key.clone(), create_revision: Some(revision), ..Compare::default() }
}

fn is_written_at(key: &Bytes, revision: i64) -> Compare {
    Compare { target: MOD, key: key.clone(), mod_revision: Some(revision), ..Compare::default() }
}

fn get(key: &Bytes) -> RequestOp {
    RequestOp {
        request_range: Some(RangeRequest { key: key.clone(), ..RangeRequest::default() }),
        ..RequestOp::default()
    }
}

fn put(own: &LeaderKey, value: Bytes) -> RequestOp {
    let put = PutRequest { key: own.key.clone(), value, lease: own.lease, ..PutRequest::default() };
    RequestOp { request_put: Some(put), ..RequestOp::default() }
}

fn delete(key: &Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    RequestOp { request_delete_range: Some(delete), ..RequestOp::default() }
}

/// The keys of all candidates.
fn queue(name: &[u8]) -> KeyRange {
    KeyRange::of_prefix(&[name, b"/"].concat())
}

/// Reads the oldest or the youngest candidate among those up to `max_create_revision`, which is zero for all.
fn candidate(name: &[u8], sort_order: i32, max_create_revision: i64) -> RequestOp {
    let KeyRange { start, end } = queue(name);
    let range = RangeRequest { key: start.into(), range_end: end.into(), limit: 1, ..RangeRequest::default() };
    let range = RangeRequest { sort_order, sort_target: BY_CREATE, max_create_revision, ..range };
    RequestOp { request_range: Some(range), ..RequestOp::default() }
}

fn only_if(compare: Vec<Compare>, op: RequestOp) -> TxnRequest {
    TxnRequest { compare, ..TxnRequest::of(op) }
}

impl TxnResponse {
    fn revision(&self) -> i64 {
        self.header.as_ref().map_or(0, |header| header.revision)
    }

    /// The key that its first operation has read.
    fn found(&self) -> Option<&KeyValue> {
        self.found_by(0)
    }

    fn found_by(&self, operation: usize) -> Option<&KeyValue> {
        self.responses.get(operation)?.response_range.as_ref()?.kvs.first()
    }
}

impl Session {
    /// Answers the calls of the two services that do not wait.
    pub async fn of_election(&self, method: Method, request: Bytes) -> Result<Bytes, Status> {
        let response = match method {
            Method::Unlock => self.run(TxnRequest::of(delete(&decode::<UnlockRequest>(request)?.key))).await?,
            Method::Leader => {
                let read =
                    self.run(TxnRequest::of(candidate(&decode::<LockRequest>(request)?.name, ASCEND, 0))).await?;
                let kv = Some(read.found().ok_or(Status::NO_ELECTED_LEADER)?.clone());
                return Ok(frame(&LeaderResponse { header: self.header(read.revision()), kv }));
            }
            _ => {
                let ProclaimRequest { leader, value } = decode(request)?;
                let own = leader.ok_or(Status::LEADER_MISSING)?;
                if method == Method::Proclaim {
                    self.proclaim(&own, value).await?
                } else {
                    self.run(only_if(vec![is_created_at(&own.key, own.rev)], delete(&own.key))).await?
                }
            }
        };
        Ok(frame(&HeaderResponse { header: self.header(response.revision()) }))
    }

    /// Sends the leader of an election, and each later one or later value. A slow client gets only the latest.
    pub async fn observe(&self, request: LockRequest, out: &Outbound) -> Result<(), Status> {
        let (listener, mut sent) = (self.mirror().subscriptions().listen(), None);
        let subscription = listener.subscribe(queue(&request.name), 0);
        loop {
            let read =
                self.read_and_rest(&[&subscription], TxnRequest::of(candidate(&request.name, ASCEND, 0))).await?;
            if read.found().is_some() && read.found() != sent.as_ref() {
                sent = read.found().cloned();
                out.send(frame(&LeaderResponse { header: self.header(read.revision()), kv: sent.clone() })).await?;
            }
            listener.woken().await;
        }
    }

    async fn run(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let bytes = txn.encoded_len();
        self.transact(Method::Txn, txn, bytes).await
    }

    async fn proclaim(&self, own: &LeaderKey, value: Bytes) -> Result<TxnResponse, Status> {
        // The revision zero would match a missing key.
        let response = self.run(only_if(vec![is_created_at(&own.key, own.rev.max(1))], put(own, value))).await?;
        if response.succeeded { Ok(response) } else { Err(Status::NOT_ELECTED) }
    }

    /// Writes the key of a candidate. A key that exists keeps its place.
    async fn enqueue(&self, LockRequest { name, mut lease, value }: LockRequest) -> Result<Candidate, Status> {
        let _in_flight = self.caller.admit("etcd_lock")?;
        if lease == 0 {
            let granted = self.change(Command::Grant(LeaseGrantRequest { id: 0, ttl: DEFAULT_TTL })).await?;
            lease = *granted.leases.first().ok_or(Status::TIMED_OUT)?;
        }
        let digits = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let mut own = LeaderKey { key: [&name[..], digits.as_bytes()].concat().into(), name, rev: 0, lease };
        let write = TxnRequest { success: vec![get(&own.key), put(&own, value)], ..TxnRequest::default() };
        let response = self.run(write).await?;
        probe!(Etcd, response.found().is_some(), "a candidate for an etcd lock keeps its place after a failed call");
        own.rev = response.found().map_or(response.revision(), |kv| kv.create_revision);
        Ok(Candidate { own, written: response.revision(), is_first_to_lead: response.found().is_none() })
    }

    /// Gives a revision at which the candidate leads. A waiter watches only its predecessor, so a release wakes one of them.
    async fn wait_for_turn(&self, waiter: &mut Candidate) -> Result<i64, Status> {
        let own = waiter.own.clone();
        let listener = self.mirror().subscriptions().listen();
        let of_own = listener.subscribe(KeyRange::of_key(&own.key), 0);
        let mut of_predecessor = None::<Subscription>;
        let mut look = only_if(vec![is_created_at(&own.key, own.rev)], candidate(&own.name, DESCEND, own.rev - 1));
        look.success.push(get(&own.key));
        loop {
            let subscriptions = Vec::from_iter(of_predecessor.iter().chain([&of_own]));
            let read = self.read_and_rest(&subscriptions, look.clone()).await?;
            if !read.succeeded {
                return Err(Status::SESSION_EXPIRED);
            }
            let Some(predecessor) = read.found().map(|kv| KeyRange::of_key(&kv.key)) else {
                let is_taken_over = read.found_by(1).is_some_and(|kv| kv.mod_revision != waiter.written);
                return if is_taken_over { self.claim(waiter).await } else { Ok(read.revision()) };
            };
            // An earlier call may still wait too.
            waiter.is_first_to_lead = true;
            if of_predecessor.as_ref().is_some_and(|watched| watched.range == predecessor) {
                probe!(Etcd, "a candidate for an etcd lock waits");
                listener.woken().await;
            } else {
                // It may have gone before this subscription, so it is read once more.
                of_predecessor = Some(listener.subscribe(predecessor, 1));
            }
        }
    }

    /// Writes a key again that has come to lead. A later call has written it, and may still give up and remove it.
    async fn claim(&self, candidate: &Candidate) -> Result<i64, Status> {
        let LeaderKey { key, rev, lease, .. } = &candidate.own;
        let put = PutRequest { key: key.clone(), lease: *lease, ignore_value: true, ..PutRequest::default() };
        let put = RequestOp { request_put: Some(put), ..RequestOp::default() };
        let response = self.run(only_if(vec![is_created_at(key, *rev)], put)).await?;
        if response.succeeded { Ok(response.revision()) } else { Err(Status::SESSION_EXPIRED) }
    }

    /// Runs a read, after which any change in `subscriptions` rings their alarm. It waits a failover out.
    async fn read_and_rest(&self, subscriptions: &[&Subscription], read: TxnRequest) -> Result<TxnResponse, Status> {
        loop {
            // Before the read, so that no change falls between the two.
            for subscription in subscriptions {
                subscription.rest(i64::MAX);
            }
            match self.run(read.clone()).await {
                Err(why) if why.code == Code::UNAVAILABLE => self.mirror().host().sleep(PAUSE).await,
                outcome => return outcome,
            }
        }
    }

    /// Removes the key of a call that has given up, unless a later call has written it. It waits an outage out.
    async fn withdraw(&self, Candidate { own, written, is_first_to_lead }: &Candidate) {
        let mut remove = delete(&own.key);
        if !is_first_to_lead {
            // A holder may have repeated its call, so the key goes only while an older one exists.
            let KeyRange { start, end } = queue(&own.name);
            let is_oldest =
                Compare { result: GREATER, range_end: end.into(), ..is_created_at(&start.into(), own.rev - 1) };
            let unless_oldest = TxnRequest { compare: vec![is_oldest], success: Vec::new(), failure: vec![remove] };
            remove = RequestOp { request_txn: Some(unless_oldest), ..RequestOp::default() };
        }
        let withdrawal = only_if(vec![is_written_at(&own.key, *written)], remove);
        probe!(Etcd, "a candidate for an etcd lock leaves the queue");
        // The condition makes a second try harmless. A full disk and a lack of memory pass too.
        let may_pass = |why: Status| matches!(why.code, Code::UNAVAILABLE | Code::RESOURCE_EXHAUSTED);
        while self.run(withdrawal.clone()).await.is_err_and(may_pass) {
            self.mirror().host().sleep(PAUSE).await;
        }
    }
}
