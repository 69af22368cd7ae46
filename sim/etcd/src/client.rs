//! A client of one node. It speaks gRPC to the etcd layer without a socket, and passes the responses to the oracle.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum_core::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures_channel::mpsc;
use futures_util::{FutureExt, StreamExt};
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use matrixkv_base::types::KeyRange;
use matrixkv_etcd::{Caller, Code, ConnectedClient, Connection, Message, Permit, ResultFuture, Status, proto::*};

use crate::world::World;

/// The length of the prefix before each gRPC message.
const PREFIX_BYTES: usize = 5;

/// Returns a request for all keys that begin with `prefix`.
pub fn prefix(prefix: &str) -> RangeRequest {
    let KeyRange { start, end } = KeyRange::of_prefix(prefix.as_bytes());
    RangeRequest { key: start.into(), range_end: end.into(), ..RangeRequest::default() }
}

/// An etcd client of one node. Dropping a call's future cancels the call, as when a real client gives up.
#[derive(Clone)]
pub struct Client {
    world: Arc<World>,
    node: usize,
    keyspace: &'static str,
    /// Whether calls require the node to have a leader (the `hasleader` header).
    pub needs_leader: bool,
    /// The connection that all calls share. If `None`, each call opens its own.
    connection: Option<Arc<Connection>>,
}

/// A gRPC call in progress.
pub struct Stream {
    requests: mpsc::UnboundedSender<Bytes>,
    body: Body,
    buffer: BytesMut,
}

/// A user with full access to the keyspace of the same name.
struct User(&'static str);

fn frame(message: &impl Message) -> Bytes {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat().into()
}

fn failure(trailers: &HeaderMap) -> Option<Status> {
    let text = |name| trailers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status")?.parse().ok().filter(|code| *code != 0)?;
    Some(Status::new(Code(code), text("grpc-message")?.to_owned()))
}

fn broken() -> Status {
    Status::new(Code::UNKNOWN, "the node has died")
}

impl Client {
    pub(crate) fn new(world: Arc<World>, node: usize, keyspace: &'static str) -> Client {
        Client { world, node, keyspace, needs_leader: false, connection: None }
    }

    /// Makes this client use one connection for all calls. Its node must stay alive.
    pub fn on_one_connection(self) -> Client {
        let (_, layer) = self.world.state().nodes[self.node].process.clone().expect("the node runs");
        Client { connection: Some(Arc::new(Connection::new(layer, Box::new(User(self.keyspace))))), ..self }
    }

    async fn send(&self, method: &str, body: Body) -> Result<Body, Status> {
        let (process, layer) = self.world.state().nodes[self.node].process.clone().ok_or_else(broken)?;
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let request = Request::post(format!("/{package}{method}"))
            .header("content-type", "application/grpc")
            .header("hasleader", self.needs_leader.to_string());
        let open = || Arc::new(Connection::new(layer, Box::new(User(self.keyspace))));
        let connection = self.connection.clone().unwrap_or_else(open);
        let response = connection.respond(request.body(body).expect("the head is valid"));
        let response = process.spawn(response).cancel_on_drop().await.ok_or_else(broken)?;
        failure(response.headers()).map_or(Ok(response.into_body()), Err)
    }

    /// Calls a unary method such as `KV/Range`, or `v3lockpb.Lock/Lock` with its package.
    pub async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Status> {
        self.ask(method, request).await?.only().await
    }

    /// Starts a call with one request, without reading its response.
    pub async fn ask(&self, method: &str, request: &impl Message) -> Result<Stream, Status> {
        let body = self.send(method, frame(request).into()).await?;
        Ok(Stream { requests: mpsc::unbounded().0, body, buffer: BytesMut::new() })
    }

    /// Begins a streaming call such as `Watch/Watch`.
    pub async fn stream(&self, method: &str) -> Result<Stream, Status> {
        let (requests, sent) = mpsc::unbounded();
        let body = self.send(method, Body::from_stream(sent.map(Ok::<Bytes, Infallible>))).await?;
        Ok(Stream { requests, body, buffer: BytesMut::new() })
    }

    /// Puts a key with a lease, or without one if `lease` is zero. Returns the new revision.
    pub async fn put(&self, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
        let put =
            PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..Default::default() };
        let sent_at = self.world.state().oracle.revision();
        let revision = self.call::<PutResponse>("KV/Put", &put).await?.header.unwrap_or_default().revision;
        if self.keyspace.is_empty() {
            let op = RequestOp { request_put: Some(put), ..RequestOp::default() };
            self.world.state().oracle.check_write(op, sent_at, 1, revision);
        }
        Ok(revision)
    }

    /// Deletes all keys that begin with `keys`, and returns their number.
    pub async fn delete(&self, keys: &str) -> Result<i64, Status> {
        let RangeRequest { key, range_end, .. } = prefix(keys);
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        let sent_at = self.world.state().oracle.revision();
        let DeleteRangeResponse { header, deleted, .. } = self.call("KV/DeleteRange", &delete).await?;
        if self.keyspace.is_empty() {
            let op = RequestOp { request_delete_range: Some(delete), ..RequestOp::default() };
            self.world.state().oracle.check_write(op, sent_at, deleted, header.unwrap_or_default().revision);
        }
        Ok(deleted)
    }

    /// Reads a range.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let sent_at = self.world.state().oracle.revision();
        let response = self.call("KV/Range", &request).await?;
        if self.keyspace.is_empty() {
            self.world.state().oracle.check_range(&request, &response, sent_at);
        }
        Ok(response)
    }

    /// Returns the value of `key`.
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, Status> {
        let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        Ok(self.range(request).await?.kvs.pop().map(|kv| kv.value))
    }

    /// Makes the revisions before this one unreadable.
    pub async fn compact(&self, revision: i64) -> Result<(), Status> {
        self.call::<HeaderResponse>("KV/Compact", &CompactionRequest { revision, physical: false }).await.map(drop)
    }

    /// Grants the lease `id` for `ttl` seconds.
    pub async fn grant(&self, id: i64, ttl: i64) -> Result<(), Status> {
        let sent = self.world.now();
        let granted: LeaseResponse = self.call("Lease/LeaseGrant", &LeaseGrantRequest { id, ttl }).await?;
        self.promise(id, sent, granted.ttl);
        Ok(())
    }

    /// Renews a lease. Returns its TTL, or zero if it no longer exists.
    pub async fn keep_alive(&self, id: i64) -> Result<i64, Status> {
        let sent = self.world.now();
        // This method is a stream, whose responses count regardless of how it ends.
        let renewed: LeaseResponse = self.ask("Lease/LeaseKeepAlive", &LeaseId { id }).await?.next().await?;
        self.promise(id, sent, renewed.ttl);
        Ok(renewed.ttl)
    }

    /// Returns a lease's remaining time in whole seconds, or -1 if it no longer exists.
    pub async fn time_to_live(&self, id: i64) -> Result<i64, Status> {
        let sent = self.world.now();
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let left: LeaseTimeToLiveResponse = self.call("Lease/LeaseTimeToLive", &request).await?;
        self.promise(id, sent, left.ttl);
        Ok(left.ttl)
    }

    fn promise(&self, id: i64, sent: Duration, seconds: i64) {
        if self.keyspace.is_empty() && seconds > 0 {
            self.world.state().oracle.promise(id, sent + Duration::from_secs(seconds as u64));
        }
    }
}

impl Stream {
    /// Queues a request. If the call has already ended, the response stream reports why.
    pub fn send(&self, request: &impl Message) {
        let _ = self.requests.unbounded_send(frame(request));
    }

    /// Returns the only response of a unary call, and checks the call's final status.
    pub async fn only<R: Message + Default>(mut self) -> Result<R, Status> {
        let response = self.next().await?;
        let end = self.body.frame().await.and_then(Result::ok).ok_or_else(broken)?;
        failure(end.trailers_ref().expect("the call has one response")).map_or(Ok(response), Err)
    }

    /// Returns the next response. Cancel-safe: dropping the future loses nothing.
    pub async fn next<R: Message + Default>(&mut self) -> Result<R, Status> {
        loop {
            let length = self.buffer.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.buffer.len() >= PREFIX_BYTES + length) {
                self.buffer.advance(PREFIX_BYTES);
                return Ok(R::decode(self.buffer.split_to(length)).expect("the layer's responses are valid"));
            }
            match self.body.frame().await.and_then(Result::ok).ok_or_else(broken)?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                // Mimic Go's gRPC, which ignores the status if the stream ends in the middle of a message.
                Err(_) if !self.buffer.is_empty() => return Err(Status::new(Code(13), "unexpected EOF")),
                Err(frame) => return Err(frame.trailers_ref().and_then(failure).unwrap_or_else(broken)),
            }
        }
    }
}

impl ConnectedClient for User {
    fn sign_in<'a>(&'a self, _: Option<(&'a str, &'a [u8])>) -> ResultFuture<'a, Box<dyn Caller>, Status> {
        async { Ok(Box::new(User(self.0)) as Box<dyn Caller>) }.boxed()
    }
}

impl Caller for User {
    fn user(&self) -> &str {
        self.0
    }

    fn keyspace(&self) -> &str {
        self.0
    }

    fn may_write(&self) -> bool {
        true
    }

    fn restricted_user(&self) -> Option<Arc<matrixkv_base::types::User>> {
        None
    }

    fn is_still_valid(&self) -> bool {
        true
    }

    fn admit(&self, _: &'static str) -> Result<Permit<'_>, Status> {
        Ok(Box::new(()))
    }

    fn run_with_metrics<'a>(
        &'a self,
        _: &'static str,
        _: Bytes,
        _: usize,
        call: ResultFuture<'a, Bytes, Status>,
    ) -> ResultFuture<'a, Bytes, Status> {
        call
    }
}
