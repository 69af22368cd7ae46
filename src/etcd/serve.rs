//! Serves a connection: gRPC on HTTP/2, and the JSON gateway on either version of HTTP.

use std::{convert::Infallible, pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use matrixkv_base::log;
use serde_json::json;
use tokio::sync::mpsc;

use crate::{
    Code, Layer, Peer, Socket, Spawner, Status,
    backlog::Backlog,
    cork::Corked,
    grpc::{self, Body, PREFIX_BYTES, frame},
    host::{Budget, Pool, holding},
    inbound::Inbound,
    json, login,
    methods::{Method, Route},
    proto::StatusResponse,
    schema::Field,
    unary::{self, VERSION},
    watch,
};

/// The first bytes of a connection with HTTP/2.
pub const HTTP2_BEGINNING: [u8; 4] = *b"PRI ";
/// Bytes that one call may send ahead of what the node has read and counted.
const CALL_WINDOW_BYTES: u32 = 64 << 10;
/// The same for a connection. `h2` closes one whose unread frames, at 256 bytes each, exceed half of this, and the
/// window of one call has room for 9,000 keep-alives.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Bytes of a call's responses that may wait for its client, beside the last response.
const SEND_BUFFER_BYTES: usize = 16 << 10;
/// hyper's minimum for HTTP/1.
const HEADER_BYTES_MIN: usize = 8 << 10;
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The responses of a streaming call.
pub(crate) struct Outbound {
    sender: mpsc::Sender<Result<Bytes, Status>>,
    connection: Arc<Connection>,
}

/// The state that the calls of a connection share.
struct Connection {
    layer: Arc<Layer>,
    peer: Arc<dyn Peer>,
    backlog: Arc<Backlog>,
}

impl Connection {
    fn track(&self, response: Bytes) -> Bytes {
        self.backlog.track(response, self.layer.shared.host.now())
    }
}

impl Outbound {
    /// Sends a framed response, when the client has taken the earlier ones.
    pub async fn send(&self, response: Bytes) -> Result<(), Status> {
        self.sender
            .send(Ok(self.connection.track(response)))
            .await
            .map_err(|_| Status::unavailable("the client has gone"))
    }
}

impl Layer {
    /// Serves a connection until it ends. When the node stops, the calls under way are answered first.
    pub async fn serve(self: Arc<Layer>, socket: Box<dyn Socket>, is_http2: bool, peer: Arc<dyn Peer>) {
        let (shared, socket) = (self.shared.clone(), Corked::new(socket));
        let backlog = Arc::new(Backlog::default());
        let connection = Arc::new(Connection { layer: self, peer, backlog: backlog.clone() });
        let service = service_fn(move |request| {
            let connection = connection.clone();
            Box::pin(async move { Ok::<_, Infallible>(respond(&connection, request).await) })
        });
        // The two kinds of connection have the same methods, but no trait for them.
        macro_rules! run {
            ($connection:expr) => {{
                let mut connection = pin!($connection);
                tokio::select! {
                    biased;
                    () = socket.drive(connection.as_mut()) => {}
                    () = backlog.overdue(&shared) => {
                        log::warn!("a client of etcd does not read its responses, so its connection is closed");
                    }
                    () = shared.host.stopped() => {
                        connection.as_mut().graceful_shutdown();
                        socket.drive(connection).await;
                    }
                }
            }};
        }
        if is_http2 {
            let node = shared.clone();
            let mut builder = http2::Builder::new(Spawner(Arc::new(move |task| node.host.spawn("etcd call", task))));
            builder
                .auto_date_header(false)
                .max_concurrent_streams(shared.limits.calls)
                // A client whose deadlines pass together cancels all its calls at once.
                .max_pending_accept_reset_streams(shared.limits.calls as usize)
                .max_header_list_size(shared.limits.header_bytes as u32)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .initial_stream_window_size(CALL_WINDOW_BYTES)
                .max_send_buf_size(SEND_BUFFER_BYTES);
            run!(builder.serve_connection(TokioIo::new(&socket), service));
        } else {
            let mut builder = http1::Builder::new();
            // hyper's timeout would also close the idle connections of a pool, under the next request.
            builder.auto_date_header(false).header_read_timeout(None);
            builder.max_buf_size(shared.limits.header_bytes.max(HEADER_BYTES_MIN));
            run!(builder.serve_connection(TokioIo::new(&socket), service));
        }
    }
}

async fn respond(connection: &Arc<Connection>, request: Request<Incoming>) -> Response<Body> {
    let content_type = request.headers().get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_grpc = content_type.starts_with(b"application/grpc");
    let outcome = if request.method() == http::Method::POST {
        call(connection, request, is_grpc).await
    } else {
        Box::pin(page(&connection.layer, request.uri().path())).await
    };
    outcome.unwrap_or_else(|status| {
        if is_grpc {
            let mut response = with_type(grpc::CONTENT_TYPE, Body::default());
            response.headers_mut().extend(grpc::trailers(Some(&status)));
            return response;
        }
        let mut response = with_type(JSON, Full::from(json::error(&status)).boxed_unsync());
        *response.status_mut() = StatusCode::from_u16(status.code.http()).expect("the table has valid ones");
        response
    })
}

fn with_type(content_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// The paths that clients and probes get from an etcd.
async fn page(layer: &Layer, path: &str) -> Result<Response<Body>, Status> {
    let body = match path {
        "/version" => json!({ "etcdserver": VERSION, "etcdcluster": "3.5.0" }),
        "/livez" => json!({ "health": "true" }),
        "/health" | "/readyz" => {
            layer.shared.host.demand_version()?;
            layer.shared.host.get(crate::rows::default_owner()).await?;
            json!({ "health": "true", "reason": "" })
        }
        _ => {
            let why = "matrixkv: the calls of etcd's v3 API take POST; metrics and the console are on the HTTP port";
            return Err(Status::new(Code::NOT_FOUND, why));
        }
    };
    Ok(with_type(JSON, Full::from(body.to_string()).boxed_unsync()))
}

async fn call(
    connection: &Arc<Connection>,
    request: Request<Incoming>,
    is_grpc: bool,
) -> Result<Response<Body>, Status> {
    let (layer, peer) = (&*connection.layer, &*connection.peer);
    let (head, body) = request.into_parts();
    // Any page could else make its visitor's browser write to a node on that visitor's machine.
    if head.headers.contains_key(header::ORIGIN) {
        return Err(Status::new(Code::PERMISSION_DENIED, "matrixkv: this port takes no requests from web pages"));
    }
    let route = Route::find(head.uri.path(), is_grpc)?;
    let requests = Inbound::new(layer.shared.clone(), body, (!is_grpc).then(route.request));
    let json = (!is_grpc).then(route.response);
    if matches!(route.method, Method::Watch | Method::KeepAlive) {
        return Box::pin(streaming(connection, &head.headers, route, requests, json)).await;
    }
    let mut response = single(layer, peer, &head.headers, route, requests).await?;
    if let Some(fields) = json {
        let mut text = Vec::new();
        json::write(&response[PREFIX_BYTES..], fields, &mut text);
        response = text.into();
    }
    if response.len() > Budget::UNCOUNTED {
        // A write has happened by now, so its client must not hear that it was refused.
        let refusal = if route.method == Method::Range { Status::TOO_MANY_REQUESTS } else { Status::TIMED_OUT };
        let permit = layer.shared.host.memory(Pool::Answers, response.len()).ok_or(refusal)?;
        response = connection.track(holding(response, permit));
    }
    if json.is_some() {
        return Ok(with_type(JSON, Full::new(response).boxed_unsync()));
    }
    let frames = [Frame::data(response), Frame::trailers(grpc::trailers(None))].map(Ok);
    Ok(with_type(grpc::CONTENT_TYPE, StreamBody::new(stream::iter(frames)).boxed_unsync()))
}

async fn single(
    layer: &Layer,
    peer: &dyn Peer,
    headers: &HeaderMap,
    route: &Route,
    mut requests: Inbound,
) -> Result<Bytes, Status> {
    let shared = &layer.shared;
    let mut receive = async || {
        let late = || Err(Status::unavailable("the request did not arrive in time (limits.request-deadline)"));
        shared.host.within(shared.limits.deadline, requests.only()).await.unwrap_or_else(late)
    };
    match route.method {
        Method::Authenticate => return Box::pin(login::authenticate(layer, peer, receive().await?)).await,
        Method::Members | Method::Alarm => {
            return Box::pin(unary::of_cluster(layer, route.method, receive().await?)).await;
        }
        _ => {}
    }
    let caller = match login::caller(peer, headers).await {
        Err(status) if status == Status::USER_EMPTY && route.method == Method::Status => {
            return Ok(frame(&StatusResponse { header: shared.header(0), ..StatusResponse::of_any_node() }));
        }
        caller => caller?,
    };
    // Monitors ask for the status. A session would reserve the range, and start a sequencer in it.
    if route.method == Method::Status && !layer.is_in_use().await? {
        let _in_flight = caller.admit(route.kind)?;
        return unary::status_before_use(layer, &*caller, receive().await?);
    }
    let session = layer.session(caller).await?;
    let _in_flight = session.caller.admit(route.kind)?;
    session.call(route, receive().await?).await
}

async fn streaming(
    connection: &Arc<Connection>,
    headers: &HeaderMap,
    route: &Route,
    requests: Inbound,
    json: Option<&'static [Field]>,
) -> Result<Response<Body>, Status> {
    let (layer, peer) = (&*connection.layer, &*connection.peer);
    let session = layer.session(login::caller(peer, headers).await?).await?;
    let place = layer.shared.streams.clone().try_acquire_owned();
    let place = place.map_err(|_| Status::unavailable("this node has too many streams (limits.watchers-max)"))?;
    let needs_leader = headers.get("hasleader").or_else(|| headers.get("grpc-metadata-hasleader")).is_some();
    let ((sender, mut receiver), is_watch) = (mpsc::channel(1), route.method == Method::Watch);
    let out = Outbound { sender, connection: connection.clone() };
    let run = async move {
        let _place = place;
        let work = async {
            if is_watch {
                watch::serve(&session, requests, &out, needs_leader).await
            } else {
                session.keep_alive(requests, &out).await
            }
        };
        let outcome = tokio::select! {
            biased;
            () = out.sender.closed() => return,
            () = session.keyspace.host().stopped() => Err(Status::STOPPED),
            outcome = work => outcome,
        };
        if let Err(status) = outcome {
            // The client may have gone.
            let _ = out.sender.send(Err(status)).await;
        }
    };
    layer.shared.host.spawn("etcd stream", Box::pin(run));
    let mut has_ended = false;
    let frames = stream::poll_fn(move |context| {
        if has_ended {
            return None.into();
        }
        receiver.poll_recv(context).map(|item| {
            has_ended = !matches!(item, Some(Ok(_)));
            frame_of(item, json).map(Ok)
        })
    });
    Ok(with_type(if json.is_some() { JSON } else { grpc::CONTENT_TYPE }, StreamBody::new(frames).boxed_unsync()))
}

/// The frame for a response of a stream, for its failure, or for its end.
fn frame_of(item: Option<Result<Bytes, Status>>, json: Option<&[Field]>) -> Option<Frame<Bytes>> {
    Some(match (item, json) {
        (Some(Ok(response)), None) => Frame::data(response),
        (end, None) => Frame::trailers(grpc::trailers(end.and_then(Result::err).as_ref())),
        (Some(Ok(response)), Some(fields)) => {
            let mut line = b"{\"result\":".to_vec();
            json::write(&response[PREFIX_BYTES..], fields, &mut line);
            line.extend_from_slice(b"}\n");
            Frame::data(holding(line.into(), Box::new(response)))
        }
        (Some(Err(status)), Some(_)) => Frame::data(json::stream_error(&status).into()),
        (None, Some(_)) => return None,
    })
}
