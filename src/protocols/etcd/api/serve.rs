//! Serves the requests of a client connection: gRPC over HTTP/2, and the JSON gateway over HTTP/1 or HTTP/2.

use std::{convert::Infallible, pin::pin, sync::Arc};

use axum_core::body::Body;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header, request::Parts};
use http_body_util::StreamBody;
use hyper::body::Frame;
use matrixkv_base::log;

use super::{
    backlog::ResponseBacklog,
    election,
    guard::{CallOptions, REQUIRE_LEADER_TIMEOUT, require_leader},
    inbound::RequestReader,
    json,
    layer::EtcdLayer,
    login, maintenance,
    methods::{Method, Route},
    peer::ConnectedClient,
    probes,
    session::Session,
    streams::{self, StreamKind},
    unary::{MEMORY_RETRY_DELAY, RangeResult},
};
use crate::{
    format::{
        Code, Status,
        grpc::{self, MESSAGE_PREFIX_BYTES, decode, frame},
    },
    host::{MemoryBudget, MemoryPoolKind, attach_permit},
};

const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");

/// The server side of a client connection, with the state that its calls share.
pub struct Connection {
    etcd_layer: Arc<EtcdLayer>,
    peer: Box<dyn ConnectedClient>,
    backlog: Arc<ResponseBacklog>,
}

/// The response to a unary gRPC call, in which the client sends one request message instead of a stream.
enum UnaryResponse {
    /// A response that is encoded as a gRPC frame. It must still be converted to JSON if the client uses JSON, and its
    /// memory must still be reserved from a pool.
    GrpcFrame(Bytes),
    /// A response that is already in the client's format, and charged to a memory pool.
    Ready(Bytes),
    /// A response that a separate task streams to the client.
    Streamed(Session, Box<StreamKind>),
}

impl Connection {
    /// Creates the state for a new connection from `peer`.
    pub fn new(etcd_layer: Arc<EtcdLayer>, peer: Box<dyn ConnectedClient>) -> Connection {
        let backlog = Arc::new(ResponseBacklog::new(&etcd_layer.shared_resources.limits));
        Connection { etcd_layer, peer, backlog }
    }

    /// Resolves when the connection must be closed, because the client is not reading its responses.
    pub async fn until_response_overdue(&self) {
        self.backlog.until_response_overdue(&self.etcd_layer.shared_resources).await;
        log::warn!("closing an etcd connection whose client is not reading its responses");
    }

    /// Handles an HTTP request and returns its response.
    pub async fn respond(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let outcome = if parts.method == http::Method::POST {
            self.call(&parts, body).await
        } else {
            let page = Box::pin(probes::handle_probe(&self.etcd_layer, &parts.uri)).await;
            page.map(|(status, page)| json_response(status, page.to_string().into()))
        };
        outcome.unwrap_or_else(|status| Connection::error_response(&parts.headers, &status))
    }

    /// Returns whether `path` is a method of the JSON gateway that blocks until it wins a lock or an election.
    pub fn is_lock_or_campaign(path: &str) -> bool {
        Route::find(path, false).is_ok_and(|route| matches!(route.method, Method::Lock | Method::Campaign))
    }

    /// Returns the error response for `status`, as gRPC or as JSON depending on the request's `headers`.
    pub fn error_response(headers: &HeaderMap, status: &Status) -> Response<Body> {
        if !is_grpc(headers) {
            let code =
                StatusCode::from_u16(status.code.http_status()).expect("every gRPC code maps to a valid HTTP status");
            return json_response(code, json::error_body(status).into());
        }
        let mut response = response_with_content_type(grpc::CONTENT_TYPE, Body::empty());
        response.headers_mut().extend(grpc::trailers(Some(status)));
        response
    }

    async fn call(&self, parts: &Parts, body: Body) -> Result<Response<Body>, Status> {
        let host = &*self.etcd_layer.shared_resources.host;
        let headers = &parts.headers;
        // Reject browser requests. Otherwise any web page could make a visitor's browser write to a node on the
        // visitor's machine.
        if headers.contains_key(header::ORIGIN) {
            return Err(Status::new(
                Code::PERMISSION_DENIED,
                "matrixkv: this port does not accept requests from web pages",
            ));
        }
        let is_grpc = is_grpc(headers);
        let route = Route::find(parts.uri.path(), is_grpc)?;
        let leader = headers.get("hasleader").or_else(|| headers.get("grpc-metadata-hasleader"));
        let needs_leader = leader.is_some_and(|value| value == "true");
        if needs_leader && host.is_isolated() {
            return Err(Status::NO_LEADER);
        }
        let timeout = grpc::parse_timeout(headers)?;
        let deadline = timeout.map(|timeout| host.now() + timeout);
        let options =
            CallOptions { needs_leader, deadline, json_response_schema: (!is_grpc).then(route.response_fields) };
        let requests =
            RequestReader::new(self.etcd_layer.shared_resources.clone(), body, (!is_grpc).then(route.request_fields));
        let response = pin!(self.dispatch(headers, route, requests, options));
        let Some(timeout) = timeout else { return response.await };
        // Never fail a write with `DEADLINE_EXCEEDED`: etcd's Go client retries on that code if its own timer has not
        // expired yet, so the write could be applied twice.
        let timeout_status = if route.method.may_write() { Status::TIMED_OUT } else { Status::DEADLINE_EXCEEDED };
        host.with_timeout(timeout, response).await.unwrap_or(Err(timeout_status))
    }

    async fn dispatch(
        &self,
        headers: &HeaderMap,
        route: &Route,
        mut requests: RequestReader,
        options: CallOptions,
    ) -> Result<Response<Body>, Status> {
        let layer = &*self.etcd_layer;
        let host = &*self.etcd_layer.shared_resources.host;
        let content_type = if options.json_response_schema.is_some() { JSON_CONTENT_TYPE } else { grpc::CONTENT_TYPE };
        if matches!(route.method, Method::Watch | Method::KeepAlive) {
            let session = pin!(layer.open_session(login::authenticate_request(&*self.peer, headers).await?));
            let session = match options.needs_leader {
                true => host
                    .with_timeout(host.add_round_trip_margin(REQUIRE_LEADER_TIMEOUT), session)
                    .await
                    .ok_or(Status::NO_LEADER)??,
                false => session.await?,
            };
            if options.needs_leader {
                require_leader(session.cache())?;
            }
            // hyper sends `100 Continue` on the first read of the body, but only if the response has not started. So
            // read now.
            if headers.contains_key(header::EXPECT) {
                requests.fill_buffer().await?;
            }
            let stream_kind = if route.method == Method::Watch {
                StreamKind::Watch(requests)
            } else {
                StreamKind::KeepAlive(requests)
            };
            return Ok(response_with_content_type(
                content_type,
                streams::spawn_stream(session, stream_kind, options, self.backlog.clone())?,
            ));
        }
        let response = match self.handle_unary(headers, route, requests, options).await? {
            // If there is no memory for the response, report a timeout (an unknown outcome) rather than a rejection,
            // because the request may be a write that has already been applied.
            UnaryResponse::GrpcFrame(response) => self
                .reserve_response_memory(to_json_if_requested(response, options), MemoryPoolKind::Responses)
                .ok_or(Status::TIMED_OUT)?,
            UnaryResponse::Ready(response) => response,
            UnaryResponse::Streamed(session, stream_kind) => {
                return Ok(response_with_content_type(
                    content_type,
                    streams::spawn_stream(session, *stream_kind, options, self.backlog.clone())?,
                ));
            }
        };
        if options.json_response_schema.is_some() {
            return Ok(response_with_content_type(content_type, response.into()));
        }
        let frames = [Frame::data(response), Frame::trailers(grpc::trailers(None))].map(Ok::<_, Infallible>);
        Ok(response_with_content_type(content_type, Body::new(StreamBody::new(stream::iter(frames)))))
    }

    /// Reserves memory for `response` in `pool`, and counts it among the connection's unread responses until the client
    /// has read it. Returns `None` if the pool is exhausted.
    fn reserve_response_memory(&self, response: Bytes, pool: MemoryPoolKind) -> Option<Bytes> {
        if response.len() <= MemoryBudget::BYTES_ALLOWED_WITHOUT_RESERVATION {
            return Some(response);
        }
        let permit = self.etcd_layer.shared_resources.reserve_memory(pool, response.len())?;
        Some(
            self.backlog
                .track_until_written(attach_permit(response, permit), self.etcd_layer.shared_resources.host.now()),
        )
    }

    /// Handles a call that has a single request.
    async fn handle_unary(
        &self,
        headers: &HeaderMap,
        route: &Route,
        mut requests: RequestReader,
        options: CallOptions,
    ) -> Result<UnaryResponse, Status> {
        let layer = &*self.etcd_layer;
        let peer = &*self.peer;
        match route.method {
            Method::Authenticate => {
                return Box::pin(login::authenticate(layer, peer, requests.read_single().await?))
                    .await
                    .map(UnaryResponse::GrpcFrame);
            }
            Method::Members | Method::Alarm | Method::Defragment | Method::Health | Method::AuthStatus => {
                return Box::pin(maintenance::handle_call_without_keyspace(
                    layer,
                    peer,
                    route.method,
                    requests.read_single().await?,
                ))
                .await
                .map(UnaryResponse::GrpcFrame);
            }
            _ => {}
        }
        let caller = match login::authenticate_request(peer, headers).await {
            Err(status) if status == Status::USER_EMPTY && route.method == Method::Status => {
                return Ok(UnaryResponse::GrpcFrame(frame(&maintenance::node_status(layer, 0))));
            }
            caller => caller?,
        };
        // Read the request body before anything waits for the cluster. Until it is read, it sits in HTTP buffers that
        // are not charged to `memory-max`.
        let request = requests.read_single().await?;
        if route.method == Method::Status {
            return Box::pin(maintenance::status(layer, caller, route, request)).await.map(UnaryResponse::GrpcFrame);
        }
        let mut session = layer.open_session(caller).await?;
        let host = &*layer.shared_resources.host;
        if let Some(deadline) = options.deadline {
            session.memory_wait_timeout = deadline.since(host.now());
        }
        if options.needs_leader {
            require_leader(session.cache())?;
        }
        match route.method {
            Method::Lock | Method::Campaign => {
                return Box::pin(election::campaign(session, route.method, request, options))
                    .await
                    .map(UnaryResponse::GrpcFrame);
            }
            Method::Observe => {
                return Ok(UnaryResponse::Streamed(session, Box::new(StreamKind::Observe(decode(request)?))));
            }
            _ => {}
        }
        let in_flight = session.caller.admit(route.metric_label)?;
        if route.method != Method::Range {
            return session.handle_unary_call(route, request).await.map(UnaryResponse::GrpcFrame);
        }
        let mut deadline = None;
        let mut share_permit = None;
        loop {
            let RangeResult { response, memory_pool, streamed } = session.range(route, request.clone()).await?;
            if let Some(streamed_range) = streamed {
                drop(in_flight);
                return Ok(UnaryResponse::Streamed(
                    session,
                    Box::new(StreamKind::LargeRangeRead(response, Box::new(streamed_range))),
                ));
            }
            let response = to_json_if_requested(response, options);
            let bytes = response.len();
            if bytes <= MemoryBudget::BYTES_ALLOWED_WITHOUT_RESERVATION {
                return Ok(UnaryResponse::Ready(response));
            }
            // If no memory can be reserved for this response, drop it, and execute the client's read request again
            // later. Keeping the response while waiting would use memory that no budget accounts for.
            match share_permit.take().or_else(|| self.backlog.try_reserve(bytes)) {
                Some(share_permit) => {
                    match self.reserve_response_memory(attach_permit(response, Box::new(share_permit)), memory_pool) {
                        Some(response) => return Ok(UnaryResponse::Ready(response)),
                        None => host.sleep(MEMORY_RETRY_DELAY).await,
                    }
                }
                None => drop(response),
            }
            let remaining = deadline.get_or_insert(host.now() + session.memory_wait_timeout).since(host.now());
            share_permit =
                host.with_timeout(remaining, self.backlog.reserve(bytes)).await.filter(|_| !remaining.is_zero());
            if share_permit.is_none() {
                return Err(Status::TOO_MANY_REQUESTS);
            }
        }
    }
}

/// Converts a framed response to JSON if the client uses the JSON gateway, and otherwise returns it unchanged.
fn to_json_if_requested(response: Bytes, options: CallOptions) -> Bytes {
    let Some(fields) = options.json_response_schema else { return response };
    let mut text = Vec::new();
    json::write_message(&response[MESSAGE_PREFIX_BYTES..], fields, &mut text);
    text.into()
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

fn response_with_content_type(content_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

fn json_response(status: StatusCode, json: Body) -> Response<Body> {
    let mut response = response_with_content_type(JSON_CONTENT_TYPE, json);
    *response.status_mut() = status;
    response
}
