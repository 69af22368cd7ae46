//! Serves HTTP/1.1 over the Env's streams.

mod lent;
mod metered;
mod stream;

use std::{
    convert::Infallible,
    future::{pending, poll_fn},
    io,
    pin::{Pin, pin},
    sync::OnceLock,
    task::Poll,
    time::Duration,
};

use axum::{
    Router,
    body::{Body, HttpBody},
    extract::Request,
    http::{HeaderValue, Version, header},
    response::Response,
};
use futures_util::future::{FutureExt, select};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

use super::{request::head::is_read, timer::EnvTimer};
use crate::{
    budget::Full,
    config::Limits,
    env::{Env, Signal, within},
    front::{SPARE_CONNECTIONS, accept},
    log,
};

pub(super) use self::stream::Events;
use self::{
    lent::Lent,
    metered::{BUFFER_MIN, Buffers, Metered, Progress},
    stream::Streamed,
};

/// The time for watchers to take their last events when the server stops.
const LAST_EVENTS: Duration = Duration::from_millis(500);

/// When the server stops, an idle connection stays for this time. A busy client sends a request meanwhile, and its
/// answer announces the close. Otherwise that request would cross the close, with an unknown outcome.
const LAST_REQUEST: Duration = Duration::from_millis(250);

/// The time for the head of a request on a spare connection.
const SPARE_HEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers the requests of a port.
pub trait Handler: Clone + Send + Sync + 'static {
    /// The handler for a connection from this address.
    fn for_client(&self, _address: &str) -> Self {
        self.clone()
    }

    /// The handler for a connection beyond the limits.
    fn for_probes(self) -> Self {
        self
    }

    /// The answer to `request`.
    fn answer(&self, request: Request) -> impl Future<Output = Response> + Send;
}

impl Handler for Router {
    async fn answer(&self, request: Request) -> Response {
        let Ok(answer) = TowerToHyperService::new(self.clone()).call(request).await;
        answer
    }
}

/// Serves `app` until `stop` is raised, then answers the requests in flight.
pub async fn serve<E: Env>(env: E, listener: E::Listener, app: impl Handler, limits: Limits, stop: Signal) {
    let buffers = Buffers::new(&limits);
    let (streaming, mut streams) = mpsc::channel(1);
    let connection = |stream, from: &str, evicted: Option<Signal>| {
        let app = if evicted.is_some() { app.for_client(from).for_probes() } else { app.for_client(from) };
        let ends = Ends { stop: stop.clone(), evicted };
        connection(env.clone(), stream, app, buffers.clone(), limits.clone(), ends, streaming.clone())
    };
    accept(env.clone(), listener, limits.clone(), stop.clone(), SPARE_CONNECTIONS, connection).await;
    drop(streaming);
    within(&env, LAST_EVENTS, streams.recv()).await;
}

/// The signals that end a connection.
struct Ends {
    stop: Signal,
    /// On a spare connection: a newer one needs its place.
    evicted: Option<Signal>,
}

impl Ends {
    async fn evicted(&self) {
        match &self.evicted {
            Some(evicted) => evicted.raised().await,
            None => pending().await,
        }
    }
}

/// Serves a connection. A watch goes on in a task of its own, which keeps `streaming` until it ends, and no longer
/// counts as a connection.
async fn connection<E: Env>(
    env: E,
    mut stream: E::Stream,
    app: impl Handler,
    buffers: Buffers,
    limits: Limits,
    ends: Ends,
    streaming: mpsc::Sender<Infallible>,
) {
    let progress = Progress::default();
    let streamed = OnceLock::new();
    let keep_alive = keep_alive(&limits);
    let is_spare = ends.evicted.is_some();
    let header_timeout = if is_spare { limits.header_timeout.min(SPARE_HEADER_TIMEOUT) } else { limits.header_timeout };
    let mut metered = Metered::new(&mut stream, buffers, &progress);
    let ended = {
        let service = service_fn(|request| {
            answer(&env, &app, &progress, &streamed, &keep_alive, request).map(Ok::<_, Infallible>)
        });
        let connection = http1::Builder::new()
            .timer(EnvTimer(env.clone()))
            .header_read_timeout(header_timeout)
            .keep_alive(!is_spare)
            .max_headers(limits.headers_max)
            .max_buf_size(limits.header_bytes_max.max(BUFFER_MIN))
            // A client may close its side after its last request, and wait for the answer.
            .half_close(true)
            // The header `date` would need a wall clock.
            .auto_date_header(false)
            .serve_connection(TokioIo::new(&mut metered), service);
        let mut connection = pin!(connection);
        let stopped = async {
            ends.stop.raised().await;
            env.sleep(LAST_REQUEST).await;
        };
        tokio::select! {
            biased;
            ended = until_set(&streamed, connection.as_mut()) => ended,
            () = stopped => {
                connection.as_mut().graceful_shutdown();
                until_set(&streamed, connection).await
            }
            () = ends.evicted() => match progress.is_in_request() {
                true => until_set(&streamed, connection).await,
                false => Ok(()),
            },
        }
    };
    if let Err(error) = &ended {
        log::debug!(%error, "an HTTP connection ended early");
    }
    // An `EventSource` tries again after a closed connection, but not after the 503 of `linger`.
    let is_full = metered.is_full && !metered.may_be_event_source;
    drop(metered);
    if let Some(streamed) = streamed.into_inner() {
        return env.spawn("watch", streamed.run(env.clone(), stream).map(move |()| drop(streaming)));
    }
    if is_full || progress.is_in_request() || ended.is_err_and(|error| error.is_parse()) {
        let lingering = within(&env, limits.request_deadline, linger(&mut stream, is_full));
        select(Box::pin(lingering), select(pin!(ends.stop.raised()), pin!(ends.evicted()))).await;
    }
}

/// The header `Keep-Alive`, which makes a pool drop an idle connection a second before this node closes it. A write
/// that crosses the close has an unknown outcome for its client. Some pools take a timeout of zero for none.
fn keep_alive(limits: &Limits) -> HeaderValue {
    let seconds = limits.header_timeout.as_secs().saturating_sub(1).max(1);
    format!("timeout={seconds}").try_into().expect("it has only letters, digits and an equals sign")
}

/// Runs `connection` until it ends, or until its handler has set `cell`.
fn until_set<T>(
    cell: &OnceLock<T>,
    mut connection: Pin<&mut impl Future<Output = hyper::Result<()>>>,
) -> impl Future<Output = hyper::Result<()>> {
    poll_fn(move |context| match connection.as_mut().poll(context) {
        Poll::Pending if cell.get().is_some() => Poll::Ready(Ok(())),
        polled => polled,
    })
}

async fn answer<E: Env>(
    env: &E,
    app: &impl Handler,
    progress: &Progress,
    streamed: &OnceLock<Streamed<E>>,
    keep_alive: &HeaderValue,
    request: Request<Incoming>,
) -> Response {
    progress.begin_request();
    let (head, body) = request.into_parts();
    let is_read = is_read(&head.method);
    let knows_chunks = head.version != Version::HTTP_10;
    let asks_to_stay =
        head.headers.get(header::CONNECTION).is_some_and(|wish| wish.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
    // A read of the body would ask such a client to send it.
    let awaits_leave = head.headers.contains_key(header::EXPECT);
    let lent = (!body.is_end_stream()).then(|| Lent::new(body));
    let mut answer = app.answer(Request::from_parts(head, lent.clone().map_or_else(Body::empty, Body::new))).await;
    let has_ended = match lent.filter(|body| !body.is_end_stream()) {
        Some(rest) => !awaits_leave && Box::pin(rest.discard(env)).await,
        None => true,
    };
    if has_ended {
        progress.end_request();
    } else {
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if asks_to_stay && !answer.headers().contains_key(header::CONNECTION) {
        // Without `Connection: keep-alive`: at a shutdown hyper would add a second, contrary line.
        answer.headers_mut().insert("keep-alive", keep_alive.clone());
    }
    if is_read {
        // An answer from a cache would not be linearizable.
        answer.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    if let Some(rest) = Streamed::of(&mut answer, knows_chunks) {
        streamed.get_or_init(|| rest);
        return pending().await;
    }
    answer
}

/// Drops the rest of a refused request. The kernel resets a connection that is closed with unread bytes, and a client
/// that sends all before it reads would never see its answer.
async fn linger(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), is_full: bool) -> io::Result<u64> {
    if is_full {
        let body = format!(r#"{{"key":"","error":"{Full}","code":"no-memory"}}"#);
        let head = "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close";
        stream
            .write_all(format!("{head}\r\nretry-after: 1\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await?;
    }
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await
}
