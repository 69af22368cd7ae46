//! etcd's Lock and Election services. A lock is an election without values.
//!
//! Each candidate has the key `NAME/LEASE`, with the lease id in hexadecimal, and the candidate with the oldest key is
//! the leader. The recipes in etcd's Go client use the same keys, so their locks and these exclude each other. All
//! state is in the keyspace, so a candidate whose call fails keeps its place in the queue if it retries on any node
//! with the same lease.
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
    guard::{CallOptions, wait_for_stream_termination},
    methods::Method,
    outbound::ResponseSender,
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

/// The TTL in seconds of the lease granted to a candidate that specifies none, as in etcd.
const DEFAULT_LEASE_TTL_SECONDS: i64 = 60;
/// The delay before a `Lock` or `Campaign` call retries a failed read, or a failed deletion of its own key from the
/// queue of candidates.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The `CREATE` target of a compare. This constant and the following ones are values of etcd's protobuf enums.
const COMPARE_CREATE: i32 = 1;
const COMPARE_MOD_REVISION: i32 = 2;
const COMPARE_GREATER: i32 = 1;
const SORT_ASCEND: i32 = 1;
const SORT_DESCEND: i32 = 2;
const SORT_BY_CREATE: i32 = 2;

/// The state of one `Lock` or `Campaign` call.
struct Candidate {
    leader_key: LeaderKey,
    /// The revision at which this call wrote the candidate's key. A later call with the same lease takes over the
    /// candidacy by writing that key again.
    written_revision: i64,
    /// Whether it is certain that this candidate has not already won the election in an earlier `Lock` or `Campaign`
    /// call with the same lease. That is certain if this call created the candidate's key, or saw the key waiting
    /// behind another candidate.
    is_first_election_win: bool,
}

/// Serves `Lock` or `Campaign`. The wait runs in a separate task, so that the candidate can leave the queue after the
/// client cancels the call.
pub(crate) async fn campaign(
    session: Session,
    method: Method,
    request: Bytes,
    options: CallOptions,
) -> Result<Bytes, Status> {
    let request = decode::<LockRequest>(request)?;
    let shared = Arc::clone(&session.cache().shared_resources);
    let (permit, (mut sender, outcome)) = (shared.try_acquire_stream_permit()?, oneshot::channel());
    let run = async move {
        let _permit = permit;
        let mut candidate = match session.enqueue(request).await {
            Ok(enqueued) => enqueued,
            Err(status) => return drop(sender.send(Err(status))),
        };
        let leadership = tokio::select! {
            biased;
            () = sender.closed() => Err(Status::DEADLINE_EXCEEDED),
            // If this node is shutting down, return without deleting the candidate's election key. The client then
            // keeps its place in the queue of candidates when it retries on another node.
            () = session.cache().host().stopped() => return drop(sender.send(Err(Status::STOPPED))),
            // Pass no deadline: the caller of `campaign` already enforces it, as it does for every unary call.
            outcome = wait_for_stream_termination(&session, CallOptions { deadline: None, ..options }) => outcome.map(|()| 0),
            revision = session.wait_until_leader(&mut candidate) => revision,
        };
        let has_failed = leadership.is_err();
        let response = |header| match method {
            Method::Lock => frame(&LockResponse { header, key: candidate.leader_key.key.clone() }),
            _ => frame(&CampaignResponse { header, leader: Some(candidate.leader_key.clone()) }),
        };
        let is_client_gone = sender.send(leadership.map(|revision| response(session.header(revision)))).is_err();
        if has_failed || is_client_gone {
            let stopped = session.cache().host().stopped();
            select(pin!(session.withdraw_candidate(&candidate)), stopped).await;
        }
    };
    shared.host.spawn("etcd candidate", Box::pin(run));
    outcome.await.unwrap_or(Err(Status::TIMED_OUT))
}

fn create_revision_equals(key: &Bytes, revision: i64) -> Compare {
    Compare { target: COMPARE_CREATE, key: key.clone(), create_revision: Some(revision), ..Compare::default() }
}

fn mod_revision_equals(key: &Bytes, revision: i64) -> Compare {
    Compare { target: COMPARE_MOD_REVISION, key: key.clone(), mod_revision: Some(revision), ..Compare::default() }
}

fn read_key_op(key: &Bytes) -> RequestOp {
    RequestOp {
        request_range: Some(RangeRequest { key: key.clone(), ..RangeRequest::default() }),
        ..RequestOp::default()
    }
}

fn put_op(leader_key: &LeaderKey, value: Bytes) -> RequestOp {
    let put = PutRequest { key: leader_key.key.clone(), value, lease: leader_key.lease, ..PutRequest::default() };
    RequestOp { request_put: Some(put), ..RequestOp::default() }
}

fn delete_op(key: &Bytes) -> RequestOp {
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    RequestOp { request_delete_range: Some(delete), ..RequestOp::default() }
}

/// Returns the key range that holds all candidates of the election `name`.
fn candidates_range(name: &[u8]) -> KeyRange {
    KeyRange::of_prefix(&[name, b"/"].concat())
}

/// Returns an operation that reads the oldest or the newest candidate, depending on `sort_order`. Only keys created up
/// to `max_create_revision` are considered, unless that is zero.
fn candidate_range_request(name: &[u8], sort_order: i32, max_create_revision: i64) -> RequestOp {
    let KeyRange { start, end } = candidates_range(name);
    let range = RangeRequest { key: start.into(), range_end: end.into(), limit: 1, ..RangeRequest::default() };
    let range = RangeRequest { sort_order, sort_target: SORT_BY_CREATE, max_create_revision, ..range };
    RequestOp { request_range: Some(range), ..RequestOp::default() }
}

fn only_if(compare: Vec<Compare>, op: RequestOp) -> TxnRequest {
    TxnRequest { compare, ..TxnRequest::from_op(op) }
}

impl TxnResponse {
    fn revision(&self) -> i64 {
        self.header.as_ref().map_or(0, |header| header.revision)
    }

    /// Returns the first key-value pair that the transaction's first operation has read, if any.
    fn first_kv(&self) -> Option<&KeyValue> {
        self.first_kv_of(0)
    }

    fn first_kv_of(&self, operation: usize) -> Option<&KeyValue> {
        self.responses.get(operation)?.response_range.as_ref()?.kvs.first()
    }
}

impl Session {
    /// Handles the non-blocking calls of the Lock and Election services: `Unlock`, `Leader`, `Proclaim` and `Resign`.
    pub async fn handle_election_call(&self, method: Method, request: Bytes) -> Result<Bytes, Status> {
        let response = match method {
            Method::Unlock => {
                self.run_txn(TxnRequest::from_op(delete_op(&decode::<UnlockRequest>(request)?.key))).await?
            }
            Method::Leader => {
                let read = self
                    .run_txn(TxnRequest::from_op(candidate_range_request(
                        &decode::<LockRequest>(request)?.name,
                        SORT_ASCEND,
                        0,
                    )))
                    .await?;
                let kv = Some(read.first_kv().ok_or(Status::NO_ELECTED_LEADER)?.clone());
                return Ok(frame(&LeaderResponse { header: self.header(read.revision()), kv }));
            }
            _ => {
                let ProclaimRequest { leader, value } = decode(request)?;
                let leader_key = leader.ok_or(Status::LEADER_MISSING)?;
                if method == Method::Proclaim {
                    self.proclaim(&leader_key, value).await?
                } else {
                    self.run_txn(only_if(
                        vec![create_revision_equals(&leader_key.key, leader_key.rev)],
                        delete_op(&leader_key.key),
                    ))
                    .await?
                }
            }
        };
        Ok(frame(&HeaderResponse { header: self.header(response.revision()) }))
    }

    /// Streams the current leader of an election, and then each change of the leader or its value. A slow client gets
    /// only the latest state.
    pub async fn observe(&self, request: LockRequest, out: &ResponseSender) -> Result<(), Status> {
        let listener = self.cache().subscriptions().listen();
        let mut sent = None;
        let subscription = listener.subscribe(candidates_range(&request.name), 0);
        loop {
            let read = self
                .watch_then_read(
                    &[&subscription],
                    TxnRequest::from_op(candidate_range_request(&request.name, SORT_ASCEND, 0)),
                )
                .await?;
            if read.first_kv().is_some() && read.first_kv() != sent.as_ref() {
                sent = read.first_kv().cloned();
                out.send(frame(&LeaderResponse { header: self.header(read.revision()), kv: sent.clone() })).await?;
            }
            listener.wait_for_wakeup().await;
        }
    }

    async fn run_txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let bytes = txn.encoded_len();
        self.transact(Method::Txn, txn, bytes).await
    }

    async fn proclaim(&self, leader_key: &LeaderKey, value: Bytes) -> Result<TxnResponse, Status> {
        // Raise a `rev` of zero to 1, because comparing the create revision with zero would succeed for a missing key.
        let response = self
            .run_txn(only_if(
                vec![create_revision_equals(&leader_key.key, leader_key.rev.max(1))],
                put_op(leader_key, value),
            ))
            .await?;
        if response.succeeded { Ok(response) } else { Err(Status::NOT_ELECTED) }
    }

    /// Writes the key of a candidate, granting a lease first if it has none. An existing key keeps its place in the
    /// queue.
    async fn enqueue(&self, LockRequest { name, mut lease, value }: LockRequest) -> Result<Candidate, Status> {
        let _in_flight = self.caller.admit("etcd_lock")?;
        if lease == 0 {
            let granted = self
                .send_write(Command::GrantLease(LeaseGrantRequest { id: 0, ttl: DEFAULT_LEASE_TTL_SECONDS }))
                .await?;
            lease = *granted.leases.first().ok_or(Status::TIMED_OUT)?;
        }
        let digits = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let mut leader_key = LeaderKey { key: [&name[..], digits.as_bytes()].concat().into(), name, rev: 0, lease };
        let write = TxnRequest {
            success: vec![read_key_op(&leader_key.key), put_op(&leader_key, value)],
            ..TxnRequest::default()
        };
        let response = self.run_txn(write).await?;
        probe!(Etcd, response.first_kv().is_some(), "a candidate for an etcd lock keeps its place after a failed call");
        leader_key.rev = response.first_kv().map_or(response.revision(), |kv| kv.create_revision);
        Ok(Candidate {
            leader_key,
            written_revision: response.revision(),
            is_first_election_win: response.first_kv().is_none(),
        })
    }

    /// Waits until the candidate leads, and returns a revision at which it does. Each candidate watches only its
    /// predecessor, so a release wakes only one waiter.
    async fn wait_until_leader(&self, candidate: &mut Candidate) -> Result<i64, Status> {
        let leader_key = candidate.leader_key.clone();
        let listener = self.cache().subscriptions().listen();
        let own_subscription = listener.subscribe(KeyRange::of_key(&leader_key.key), 0);
        let mut predecessor_subscription = None::<Subscription>;
        let mut query = only_if(
            vec![create_revision_equals(&leader_key.key, leader_key.rev)],
            candidate_range_request(&leader_key.name, SORT_DESCEND, leader_key.rev - 1),
        );
        query.success.push(read_key_op(&leader_key.key));
        loop {
            let subscriptions = Vec::from_iter(predecessor_subscription.iter().chain([&own_subscription]));
            let read = self.watch_then_read(&subscriptions, query.clone()).await?;
            if !read.succeeded {
                return Err(Status::SESSION_EXPIRED);
            }
            let Some(predecessor) = read.first_kv().map(|kv| KeyRange::of_key(&kv.key)) else {
                let is_taken_over = read.first_kv_of(1).is_some_and(|kv| kv.mod_revision != candidate.written_revision);
                return if is_taken_over { self.rewrite_leader_key(candidate).await } else { Ok(read.revision()) };
            };
            // Another candidate is still ahead in the queue, so no earlier `Lock` or `Campaign` call with the same
            // lease can have won the election. Such a call may still be waiting, though.
            candidate.is_first_election_win = true;
            if predecessor_subscription.as_ref().is_some_and(|watched| watched.range == predecessor) {
                probe!(Etcd, "a candidate for an etcd lock waits");
                listener.wait_for_wakeup().await;
            } else {
                // Subscribe to the key of the candidate ahead of this one. That key may have been deleted before the
                // subscription began, so read the candidates again instead of waiting.
                predecessor_subscription = Some(listener.subscribe(predecessor, 1));
            }
        }
    }

    /// Rewrites the key of a candidate that has won the election, after a later `Lock` or `Campaign` call with the same
    /// lease has overwritten that key. If the later call gives up, it deletes the key, but only if its own write is
    /// still the latest. Rewriting the key therefore protects the winner from that deletion.
    async fn rewrite_leader_key(&self, candidate: &Candidate) -> Result<i64, Status> {
        let LeaderKey { key, rev, lease, .. } = &candidate.leader_key;
        let put = PutRequest { key: key.clone(), lease: *lease, ignore_value: true, ..PutRequest::default() };
        let put = RequestOp { request_put: Some(put), ..RequestOp::default() };
        let response = self.run_txn(only_if(vec![create_revision_equals(key, *rev)], put)).await?;
        if response.succeeded { Ok(response.revision()) } else { Err(Status::SESSION_EXPIRED) }
    }

    /// Arms `subscriptions`, so that the next change in their ranges wakes their listener, and then runs `read`.
    /// Retries while the keyspace is unavailable, such as during a failover.
    async fn watch_then_read(&self, subscriptions: &[&Subscription], read: TxnRequest) -> Result<TxnResponse, Status> {
        loop {
            // Make each subscription wait for its next event before reading the keys. If this were done after the read,
            // a change between the two steps would wake nobody.
            for subscription in subscriptions {
                subscription.try_park_until_next_event(i64::MAX);
            }
            match self.run_txn(read.clone()).await {
                Err(status) if status.code == Code::UNAVAILABLE => self.cache().host().sleep(RETRY_DELAY).await,
                outcome => return outcome,
            }
        }
    }

    /// Deletes the candidate key of a `Lock` or `Campaign` call that has given up, unless a later call with the same
    /// lease has rewritten the key. Retries for as long as the cluster is unavailable.
    async fn withdraw_candidate(&self, Candidate { leader_key, written_revision, is_first_election_win }: &Candidate) {
        let mut remove = delete_op(&leader_key.key);
        if !is_first_election_win {
            // Delete the candidate's key only if an older candidate exists. Otherwise the key holds the lock: its
            // holder may have repeated the call, and abandoning that second call must not release the lock.
            let KeyRange { start, end } = candidates_range(&leader_key.name);
            let is_oldest = Compare {
                result: COMPARE_GREATER,
                range_end: end.into(),
                ..create_revision_equals(&start.into(), leader_key.rev - 1)
            };
            let unless_oldest = TxnRequest { compare: vec![is_oldest], success: Vec::new(), failure: vec![remove] };
            remove = RequestOp { request_txn: Some(unless_oldest), ..RequestOp::default() };
        }
        let withdrawal = only_if(vec![mod_revision_equals(&leader_key.key, *written_revision)], remove);
        probe!(Etcd, "a candidate for an etcd lock leaves the queue");
        // Retrying the deletion of the candidate's key is safe, because it applies only while the key still has the
        // revision at which this call wrote it. Retry on a full disk or a memory shortage too, because both are
        // temporary.
        let is_transient = |status: Status| matches!(status.code, Code::UNAVAILABLE | Code::RESOURCE_EXHAUSTED);
        while self.run_txn(withdrawal.clone()).await.is_err_and(is_transient) {
            self.cache().host().sleep(RETRY_DELAY).await;
        }
    }
}
