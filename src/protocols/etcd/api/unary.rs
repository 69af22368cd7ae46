//! Serves the unary calls, and the stream of lease keep-alives.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream};
use prost::Message;

use super::{
    inbound::RequestReader,
    list::{self, StreamedRangeResponse},
    methods::{Method, Route},
    outbound::ResponseSender,
    session::Session,
    validate,
};
use crate::{
    format::{
        Error, ErrorCause, Status,
        call::{Command, Reply},
        grpc::{decode, frame},
        proto::*,
    },
    host::MemoryPoolKind,
    mvcc::{KeyspaceView, UncommittedKeyspace, prefetch, txn},
    write::routing,
};

/// The maximum number of attempts for a read of the latest revision. The read is retried if its revision is compacted
/// while it runs.
const READ_ATTEMPTS_MAX: usize = 4;
/// The maximum number of concurrent keep-alives on one stream.
const CONCURRENT_RENEWALS_MAX: usize = 64;

/// The delay before retrying a read that could not get memory.
pub(super) const MEMORY_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The result of a range request.
pub(crate) struct RangeResult {
    /// The framed response. If `streamed` is set, it lacks the key-value pairs, which are streamed afterwards.
    pub response: Bytes,
    /// The memory pool that the response is charged to until the client has read it.
    pub memory_pool: MemoryPoolKind,
    pub streamed: Option<StreamedRangeResponse>,
}

impl Session {
    /// Runs `read` on this node, and retries while there is no memory. A read of the latest revision is also retried if
    /// that revision is compacted while it runs.
    pub async fn read_with_retries<T, F: Future<Output = Result<T, Error>>>(
        &self,
        txn: &TxnRequest,
        read: impl Fn() -> F,
    ) -> Result<T, Error> {
        let host = self.cache().host();
        let mut deadline = None;
        let mut attempts = 0;
        while attempts < READ_ATTEMPTS_MAX {
            match read().await {
                Err(error) if error.is(ErrorCause::Compacted) && !txn.has_explicit_revision() => attempts += 1,
                Err(error)
                    if error.is(ErrorCause::NoMemory)
                        && host.now() < *deadline.get_or_insert(host.now() + self.memory_wait_timeout) =>
                {
                    self.cache().shared_resources.record_memory_shortage();
                    host.sleep(MEMORY_RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
        Err(Error::unavailable("the revision was repeatedly compacted during this read; request fewer keys"))
    }

    /// Prefetches the rows that the read-only transaction `txn` needs, and returns an [`UncommittedKeyspace`] without
    /// any changes, against which to evaluate it.
    async fn prepare_read_only_txn(&self, txn: &TxnRequest) -> Result<UncommittedKeyspace<'_>, Error> {
        let view = KeyspaceView::new(self.cache(), self.memory_wait_timeout);
        prefetch(&view, txn).await?;
        Ok(UncommittedKeyspace::new(view))
    }

    pub async fn range(&self, route: &Route, request: Bytes) -> Result<RangeResult, Status> {
        let bytes = request.len();
        let range = decode::<RangeRequest>(request)?;
        let memory_pool =
            if range.range_end.is_empty() { MemoryPoolKind::Responses } else { MemoryPoolKind::RangeReads };
        let is_list = !range.range_end.is_empty() && range.is_ascending();
        let txn = TxnRequest::from_op(RequestOp { request_range: Some(range), ..RequestOp::default() });
        let key = txn.first_key();
        let mut streamed = None;
        if !is_list {
            let handling = Box::pin(self.handle_kv(Method::Range, txn, bytes));
            return Ok(RangeResult {
                response: self.caller.run_with_metrics(route.metric_label, key, bytes, handling).await?,
                memory_pool,
                streamed: None,
            });
        }
        let handling = Box::pin(async {
            self.validate_and_authorize(&txn)?;
            let range = txn.success[0].request_range.as_ref().expect("the transaction was built from a range request");
            let response;
            (response, streamed) = self
                .read_with_retries(&txn, || async {
                    list::evaluate_range_request(&self.prepare_read_only_txn(&txn).await?, range).await
                })
                .await?;
            Ok(frame(&response))
        });
        Ok(RangeResult {
            response: self.caller.run_with_metrics(route.metric_label, key, bytes, handling).await?,
            memory_pool,
            streamed,
        })
    }

    /// Handles a unary call on the keyspace other than `Range`, and returns the framed response.
    pub async fn handle_unary_call(&self, route: &Route, request: Bytes) -> Result<Bytes, Status> {
        let bytes = request.len();
        let mut op = RequestOp::default();
        let txn = match route.method {
            Method::Txn => {
                validate::check_size(&request)?;
                decode(request)?
            }
            Method::Put | Method::Delete => {
                match route.method {
                    Method::Put => op.request_put = Some(decode(request)?),
                    _ => op.request_delete_range = Some(decode(request)?),
                }
                TxnRequest::from_op(op)
            }
            method => {
                return self
                    .caller
                    .run_with_metrics(
                        route.metric_label,
                        Bytes::new(),
                        bytes,
                        Box::pin(self.handle_non_kv(method, request)),
                    )
                    .await;
            }
        };
        self.caller
            .run_with_metrics(
                route.metric_label,
                txn.first_key(),
                bytes,
                Box::pin(self.handle_kv(route.method, txn, bytes)),
            )
            .await
    }

    fn validate_and_authorize(&self, txn: &TxnRequest) -> Result<(), Status> {
        validate::validate_txn(
            txn,
            self.cache().limits().key_bytes_max.saturating_sub(self.cache().row_keys.key_overhead()),
        )?;
        self.require_key_permissions(txn)
    }

    /// Validates and runs a transaction. `method` and `bytes` are the method and the size of the client's original
    /// request.
    pub async fn transact(&self, method: Method, txn: TxnRequest, bytes: usize) -> Result<TxnResponse, Status> {
        self.validate_and_authorize(&txn)?;
        if !txn.may_write() {
            let read = || async { txn::run(&mut self.prepare_read_only_txn(&txn).await?, &txn, &|_| false).await };
            return Ok(self.read_with_retries(&txn, read).await?);
        }
        if bytes > self.cache().limits().request_bytes_max {
            return Err(Status::TOO_LARGE);
        }
        if self.caller.restricted_user().is_some() {
            Box::pin(self.require_txn_lease_permissions(&txn)).await?;
        }
        let command = if method == Method::Put { Command::Put(txn) } else { Command::Txn(txn) };
        Box::pin(self.send_write(command)).await?.txn.ok_or(Status::TIMED_OUT)
    }

    /// Runs `txn`, and returns the framed response in the message type of the key-value `method` that the client
    /// called.
    async fn handle_kv(&self, method: Method, txn: TxnRequest, bytes: usize) -> Result<Bytes, Status> {
        let mut response = self.transact(method, txn, bytes).await?;
        let header = self.header(response.header.take().map_or(0, |header| header.revision));
        let only =
            if method == Method::Txn { ResponseOp::default() } else { response.responses.pop().unwrap_or_default() };
        Ok(match (only.response_range, only.response_put, only.response_delete_range) {
            (Some(range), ..) => frame(&RangeResponse { header, ..range }),
            (_, Some(put), _) => frame(&PutResponse { header, ..put }),
            (.., Some(delete)) => frame(&DeleteRangeResponse { header, ..delete }),
            _ => frame(&TxnResponse { header, ..response }),
        })
    }

    /// Sends a mutating command to the sequencer (the task that orders a keyspace's writes), if the caller may write.
    pub async fn send_write(&self, command: Command) -> Result<Reply, Status> {
        if !self.caller.may_write() {
            return Err(Status::PERMISSION_DENIED);
        }
        Ok(routing::send_to_sequencer(self.keyspace.writer(), command).await?)
    }

    async fn handle_non_kv(&self, method: Method, request: Bytes) -> Result<Bytes, Status> {
        Ok(match method {
            Method::Compact => {
                self.require_whole_keyspace()?;
                let reply = self.send_write(Command::Compact(decode::<CompactionRequest>(request)?.revision)).await?;
                frame(&HeaderResponse { header: self.header(reply.revision) })
            }
            Method::Grant => {
                let Reply { revision, leases, ttl, .. } =
                    self.send_write(Command::GrantLease(decode(request)?)).await?;
                frame(&LeaseResponse {
                    header: self.header(revision),
                    id: *leases.first().ok_or(Status::TIMED_OUT)?,
                    ttl,
                })
            }
            Method::Revoke => {
                let reply = self.send_write(self.revoke_command(decode::<LeaseId>(request)?.id)).await?;
                frame(&HeaderResponse { header: self.header(reply.revision) })
            }
            Method::TimeToLive => {
                let request: LeaseTimeToLiveRequest = decode(request)?;
                let id = request.id;
                let command = Command::LeaseTimeToLive(request);
                let Reply { revision, ttl, granted_ttl, keys, .. } =
                    routing::send_to_sequencer(self.keyspace.writer(), command).await?;
                self.require_readable(&keys)?;
                frame(&LeaseTimeToLiveResponse { header: self.header(revision), id, ttl, granted_ttl, keys })
            }
            Method::Leases => {
                let Reply { revision, leases, .. } =
                    routing::send_to_sequencer(self.keyspace.writer(), Command::ListLeases(decode(request)?)).await?;
                let leases = leases.into_iter().map(|id| LeaseId { id }).collect();
                frame(&LeaseLeasesResponse { header: self.header(revision), leases })
            }
            Method::Unlock | Method::Proclaim | Method::Leader | Method::Resign => {
                self.handle_election_call(method, request).await?
            }
            _ => unreachable!("all other methods are dispatched before this function"),
        })
    }

    /// Serves a stream of keep-alives, and responds to them in order.
    pub async fn keep_alive(&self, requests: RequestReader, out: &ResponseSender) -> Result<(), Status> {
        let requests = stream::unfold(requests, async |mut requests| {
            requests.next::<LeaseId>().await.transpose().map(|request| (request, requests))
        });
        let mut chunks = Box::pin(requests.ready_chunks(CONCURRENT_RENEWALS_MAX));
        while let Some(requests) = chunks.next().await {
            // Finish all renewals before sending any response. Concurrent requests share one read of the keyspace's
            // head (metadata) row. If a renewal were suspended in the middle of that read while this stream waits for a
            // slow client, all of them would be blocked.
            for response in join_all(requests.into_iter().map(|request| self.renew_lease(request))).await {
                out.send(response?).await?;
            }
        }
        Ok(())
    }

    async fn renew_lease(&self, request: Result<LeaseId, Status>) -> Result<Bytes, Status> {
        let request = request?;
        let kind = "etcd_lease";
        self.require_valid_login()?;
        let _in_flight = self.caller.admit(kind)?;
        let renew = async {
            self.require_lease_permission(request.id).await?;
            let Reply { revision, ttl, .. } = self.send_write(Command::KeepLeaseAlive(request.id)).await?;
            Ok(frame(&LeaseResponse { header: self.header(revision), id: request.id, ttl }))
        };
        self.caller.run_with_metrics(kind, Bytes::new(), request.encoded_len(), Box::pin(renew)).await
    }
}
