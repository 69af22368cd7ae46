//! Serves HTTP/1.1 on a connection. hyper runs on the [`Platform`]'s streams and clock, so the simulator exercises it
//! too.

use std::{
    convert::Infallible,
    future::{pending, poll_fn},
    pin::{Pin, pin},
    sync::{Arc, Mutex, OnceLock},
    task::Poll,
    time::Duration,
};

use axum_core::{body::Body, extract::Request, response::Response};
use futures_util::future::{BoxFuture, FutureExt};
use http::{HeaderValue, Method, StatusCode, Version, header};
use hyper::{
    body::{Body as _, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use matrixkv_base::{config::Limits, log, mutex::lock};
use matrixkv_env::{ByteStream, Platform, within};
use tokio::{io::AsyncWriteExt, sync::mpsc};

use super::{
    PortContext,
    browsers::{CrossSiteRequestGuard, forbid_embedding},
    connection::Connection,
    guarded::RequestProgress,
    handler::Handler,
    metered::{MemoryAccountedStream, READ_BUFFER_BYTES_MIN, ReadBufferPools},
    port_type::PortType,
    shared_body::SharedRequestBody,
    timer::PlatformTimer,
};
use crate::{
    budget::PoolExhausted,
    error::{Cause, Error},
    status::NodeStatus,
};

/// How long an idle connection stays open after the server stops. A busy client sends another request in that time, and
/// the response announces the close. Otherwise that request would race with the close, and its outcome would be
/// unknown.
const IDLE_SHUTDOWN_DELAY: Duration = Duration::from_millis(250);
/// Timeout for a request's headers on a spare connection (one accepted beyond the limits, for health probes).
const OVER_LIMIT_CONNECTION_HEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// The HTTP server state that all connections of a port share.
pub(super) struct Http1Server {
    pub limits: Limits,
    port_type: PortType,
    status: Arc<NodeStatus>,
    browser_guard: CrossSiteRequestGuard,
    buffers: ReadBufferPools,
    /// Value of the `Keep-Alive` response header. `None` if the port does not close idle connections.
    keep_alive: Option<HeaderValue>,
    /// Each response that has taken over its connection to stream events (see [`ConnectionTakeover`]) holds a clone of
    /// this sender, so that a shutdown can wait for all of them.
    stream_shutdown_guard: mpsc::Sender<Infallible>,
}

/// A response extension that takes the connection over from hyper, and streams the body itself until the client
/// disconnects. Watches use it, because hyper's buffers would make up most of a watcher's memory. The stream then no
/// longer counts against the connection limits.
pub struct ConnectionTakeover(Arc<Mutex<Option<RawResponseWriterFn>>>);

/// A function that writes an HTTP response directly to the connection, bypassing hyper. Its arguments are the
/// connection's stream, the encoded status line and headers, and whether the body must use chunked encoding.
type RawResponseWriterFn = Box<dyn FnOnce(Box<dyn ByteStream>, Vec<u8>, bool) -> BoxFuture<'static, ()> + Send>;

impl Clone for ConnectionTakeover {
    fn clone(&self) -> Self {
        ConnectionTakeover(self.0.clone())
    }
}

impl ConnectionTakeover {
    /// `write` receives the socket, the encoded response head, and whether the body must use chunked encoding.
    pub fn new(
        write: impl FnOnce(Box<dyn ByteStream>, Vec<u8>, bool) -> BoxFuture<'static, ()> + Send + 'static,
    ) -> Self {
        ConnectionTakeover(Arc::new(Mutex::new(Some(Box::new(write)))))
    }
}

/// The state that all requests of one HTTP/1 connection share.
struct Http1Connection<'a, H> {
    server: &'a Http1Server,
    env: &'a Platform,
    /// The client's host address.
    client_host: &'a str,
    handler: &'a H,
    progress: &'a Arc<RequestProgress>,
    is_over_connection_limit: bool,
    /// Set when a response bypasses hyper and writes to the connection directly. Holds the writer of that response, its
    /// encoded status line and headers, and whether its body uses chunked encoding.
    pending_takeover: OnceLock<(ConnectionTakeover, Vec<u8>, bool)>,
}

impl Http1Server {
    /// Creates a server, and a receiver that closes once the server is dropped and every [`ConnectionTakeover`] has
    /// finished.
    pub fn new(port_type: PortType, context: &PortContext) -> (Arc<Http1Server>, mpsc::Receiver<Infallible>) {
        let limits = context.limits.clone();
        let status = context.status.clone();
        let keep_alive = port_type.closes_idle_connections().then(|| keep_alive_header(&limits));
        let (streaming_response_guard, streams) = mpsc::channel(1);
        (
            Arc::new(Http1Server {
                buffers: ReadBufferPools::new(&limits),
                limits,
                port_type,
                status,
                browser_guard: context.browser_guard.clone(),
                keep_alive,
                stream_shutdown_guard: streaming_response_guard,
            }),
            streams,
        )
    }

    /// Serves a connection until it closes or a response takes it over.
    pub async fn serve<H: Handler>(self: Arc<Self>, mut connection: Connection, handler: H) {
        let Connection { stream, env, signals, client_host, .. } = &mut connection;
        let limits = &self.limits;
        let progress = stream.progress().clone();
        let is_over_limit = signals.evicted.is_some();
        let http_connection = Http1Connection {
            server: &self,
            env,
            client_host,
            handler: &handler,
            progress: &progress,
            is_over_connection_limit: is_over_limit,
            pending_takeover: OnceLock::new(),
        };
        // hyper's timeout for reading request headers also runs while a connection is idle, so set it only if idle
        // connections should be closed. A client that stalls in the middle of its headers is timed out either way, by
        // the `StallTimeoutStream` that wraps the socket.
        let idle_max = if is_over_limit {
            Some(limits.header_timeout.min(OVER_LIMIT_CONNECTION_HEADER_TIMEOUT))
        } else {
            self.keep_alive.is_some().then_some(limits.header_timeout)
        };
        let mut metered =
            MemoryAccountedStream::new(stream, self.buffers.clone(), &progress, H::closes_connection_on_overload);
        let result = {
            let service = service_fn(|request| http_connection.respond(request).map(Ok::<_, Infallible>));
            let served = http1::Builder::new()
                .timer(PlatformTimer(env.clone()))
                .header_read_timeout(idle_max)
                .keep_alive(!is_over_limit)
                .max_headers(limits.headers_max)
                .max_header_size(limits.header_bytes_max)
                .max_buf_size(limits.header_bytes_max.max(READ_BUFFER_BYTES_MIN))
                // A client may half-close the connection after its last request, and still wait for the response.
                .half_close(true)
                // Omit the `Date` response header, because hyper would read the system's wall clock for it, bypassing
                // `env`.
                .auto_date_header(false)
                .serve_connection(TokioIo::new(&mut metered), service);
            let mut served = pin!(served);
            let stopped = async {
                signals.closing.raised().await;
                env.sleep(IDLE_SHUTDOWN_DELAY).await;
            };
            tokio::select! {
                biased;
                result = poll_until_cell_is_set(&http_connection.pending_takeover, served.as_mut()) => result,
                () = stopped => {
                    served.as_mut().graceful_shutdown();
                    poll_until_cell_is_set(&http_connection.pending_takeover, served).await
                }
                () = signals.evicted() => match progress.is_in_request() {
                    true => poll_until_cell_is_set(&http_connection.pending_takeover, served).await,
                    false => Ok(()),
                },
                () = handler.close_requested() => return,
            }
        };
        if let Err(error) = &result {
            log::debug!(%error, "an HTTP connection ended early");
        }
        let must_refuse_head = metered.is_out_of_memory && !metered.closes_on_out_of_memory;
        drop(metered);
        if let Some((ConnectionTakeover(write), head, is_chunked)) = http_connection.pending_takeover.into_inner() {
            let write = lock(&write).take().expect("a takeover's writer is taken only once");
            let written = write(connection.stream.into_inner(), head, is_chunked);
            let streaming_response_guard = self.stream_shutdown_guard.clone();
            return connection.env.spawn("watch", written.map(move |()| drop(streaming_response_guard)));
        }
        if must_refuse_head {
            within(env, limits.request_deadline, stream.write_all(no_memory_response().as_bytes())).await;
        }
        if must_refuse_head || progress.is_in_request() || result.is_err_and(|error| error.is_parse()) {
            Box::pin(connection.close()).await;
        }
    }
}

impl<H: Handler> Http1Connection<'_, H> {
    async fn respond(&self, request: Request<Incoming>) -> Response {
        self.progress.begin_request();
        let (head, body) = request.into_parts();
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        let supports_chunked = head.version != Version::HTTP_10;
        let connection_header = head.headers.get(header::CONNECTION);
        let wants_keep_alive = connection_header
            .is_some_and(|connection_header| connection_header.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
        // A client that sends `Expect` waits for `100 Continue` before it transmits the body. Do not drain such a body
        // later: reading it would send `100 Continue`, and the client would transmit it for nothing.
        let expects_continue = head.headers.contains_key(header::EXPECT);
        let shared_body = (!body.is_end_stream()).then(|| SharedRequestBody::new(body));
        let mut refusal =
            self.server.browser_guard.reject_if_cross_site(self.env, self.server.port_type, self.client_host, &head);
        let request = Request::from_parts(head, shared_body.clone().map_or_else(Body::empty, Body::new));
        if refusal.is_none() && self.is_over_connection_limit {
            refusal = self.handler.reject_unless_health_probe(&request, too_many_connections());
        }
        self.progress.set_cancels_on_half_close(self.handler.cancels_on_half_close(&request));
        let mut response = match refusal {
            Some(refusal) => {
                drop(request);
                refusal
            }
            None => self.handler.handle(request).await,
        };
        self.progress.set_cancels_on_half_close(false);
        let can_keep_alive = match shared_body.filter(|body| !body.is_end_stream()) {
            // The handler still holds the body: this is a bidirectional stream, which keeps reading after it has
            // responded.
            Some(rest) if rest.is_held_by_handler() => {
                rest.notify_when_fully_read(self.progress.clone());
                true
            }
            Some(rest) if expects_continue || !Box::pin(rest.clone().discard(self.env)).await => false,
            _ => {
                self.progress.end_request();
                true
            }
        };
        self.progress.set_streaming(response.body().size_hint().exact().is_none());
        // Send `Connection: close` during a shutdown too. Otherwise a client's pool would reuse the connection until it
        // breaks in the middle of a write request.
        if !can_keep_alive || self.is_over_connection_limit || self.server.status.is_stopping() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if wants_keep_alive
            && !response.headers().contains_key(header::CONNECTION)
            && let Some(keep_alive) = &self.server.keep_alive
        {
            // Send only the `Keep-Alive` header, without `Connection: keep-alive`. During a shutdown hyper would add a
            // second, contradictory `Connection` header.
            response.headers_mut().insert("keep-alive", keep_alive.clone());
        }
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().entry(header::RETRY_AFTER).or_insert(HeaderValue::from_static("1"));
        }
        if is_read {
            // Forbid HTTP caching of reads, because a cached response could be stale and so would not be linearizable.
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        forbid_embedding(response.headers_mut());
        if let Some(takeover) = response.extensions_mut().remove() {
            self.pending_takeover
                .get_or_init(|| (takeover, encode_response_head(&response, supports_chunked), supports_chunked));
            return pending().await;
        }
        response
    }
}

/// Returns the `Keep-Alive` header that makes a client's pool drop an idle connection one second before this node
/// closes it. A write that races with the close would have an unknown outcome. The timeout is never zero, which some
/// pools treat as unlimited.
fn keep_alive_header(limits: &Limits) -> HeaderValue {
    let seconds = limits.header_timeout.as_secs().saturating_sub(1).max(1);
    format!("timeout={seconds}").try_into().expect("Keep-Alive value is valid ASCII")
}

/// Polls `connection` until it finishes, or until a request handler sets `cell` to take over the connection.
fn poll_until_cell_is_set<T>(
    cell: &OnceLock<T>,
    mut connection: Pin<&mut impl Future<Output = hyper::Result<()>>>,
) -> impl Future<Output = hyper::Result<()>> {
    poll_fn(move |context| match connection.as_mut().poll(context) {
        Poll::Pending if cell.get().is_some() => Poll::Ready(Ok(())),
        polled => polled,
    })
}

/// Encodes the status line and headers of a response whose body has no known length.
fn encode_response_head(response: &Response, is_chunked: bool) -> Vec<u8> {
    let mut head = match is_chunked {
        true => b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n".to_vec(),
        false => b"HTTP/1.0 200 OK\r\n".to_vec(),
    };
    for (name, value) in response.headers().iter().filter(|(name, _)| *name != "content-length") {
        head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend(b"\r\n");
    head
}

#[cold]
fn too_many_connections() -> Error {
    Error::new(Cause::Overloaded, "too many connections (limits.connections-max, limits.connections-per-client-max)")
}

/// Returns the raw 503 response for a request whose headers do not fit into memory. No handler has seen the request.
fn no_memory_response() -> String {
    let body = format!(r#"{{"key":"","error":"{PoolExhausted}","code":"no-memory"}}"#);
    let head = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close";
    format!("{head}\r\nretry-after: 1\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}
