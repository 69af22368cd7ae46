//! Adapts server-sent event streams to the needs of browsers and proxies.
//!
//! A browser's `EventSource` reconnects when a stream ends or breaks, but gives up permanently if the status is not 200
//! OK. A transient error is therefore sent to it as a 200 stream that ends immediately.

use axum_core::{
    extract::Request,
    response::{IntoResponse, Response},
};
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use http_body_util::{BodyExt, Collected, Limited};
use matrixkv_client::api::{
    Outcome,
    watch::{Code, Event},
};

use super::request::keys::LAST_EVENT_ID;

const EVENT_STREAM_MEDIA_TYPE: &str = "text/event-stream";

/// The routes that respond with server-sent events.
const EVENT_STREAM_PATHS: [&str; 2] = ["/watch", "/ui/events"];

/// Response headers of every event stream. Without `x-accel-buffering`, nginx buffers the events.
pub(super) const EVENT_STREAM_HEADERS: [(HeaderName, &str); 3] = [
    (header::CONTENT_TYPE, EVENT_STREAM_MEDIA_TYPE),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];

/// How long a browser waits before it reconnects after a transient error, in milliseconds.
const RETRY_MILLIS: u32 = 1000;

/// Maximum size of an error response from which the message is extracted, in bytes.
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;

/// An HTTP client that can only read responses of the type `text/event-stream` (server-sent events), such as a
/// browser's `EventSource`.
pub(super) struct EventSource {
    last_event_id: Option<HeaderValue>,
}

impl EventSource {
    /// Detects an `EventSource` from its request. Returns `None` for other clients, which get a transient error as an
    /// HTTP status rather than as an `error` event, and can use that status to fail over.
    pub fn from_request(request: &Request) -> Option<EventSource> {
        if request.method() != Method::GET || !EVENT_STREAM_PATHS.contains(&request.uri().path()) {
            return None;
        }
        let headers = request.headers();
        let accepts_only_events =
            headers.get(header::ACCEPT)?.as_bytes().eq_ignore_ascii_case(EVENT_STREAM_MEDIA_TYPE.as_bytes());
        accepts_only_events.then(|| EventSource { last_event_id: headers.get(LAST_EVENT_ID).cloned() })
    }

    /// Converts a transient error response into a stream with a single `error` event, so that the browser reconnects.
    /// Other responses are returned unchanged.
    pub async fn wrap_transient_error(self, response: Response) -> Response {
        let transient = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT];
        let status = response.status();
        if !transient.contains(&status) {
            return response;
        }
        let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect().await;
        let body = body.map(Collected::to_bytes).unwrap_or_default();
        let error = serde_json::from_slice(&body).map_or_else(|_| status.to_string(), |Outcome { error }| error);
        self.error_stream(error)
    }

    /// Builds a stream with a single `error` event, after which the browser reconnects.
    pub fn error_stream(self, error: String) -> Response {
        let mut stream = format!("retry: {RETRY_MILLIS}\n").into_bytes();
        stream.extend(Event::Error { code: Code::Unavailable, error }.lines());
        // Repeat the `Last-Event-ID` of the request. Some clients forget the id whenever a new stream begins, and would
        // otherwise lose their position in the watch.
        if let Some(id) = self.last_event_id {
            stream.extend([b"id: ", id.as_bytes(), b"\n"].concat());
        }
        stream.push(b'\n');
        // Close the connection, so that when the browser reconnects, a load balancer can send it to another node.
        (EVENT_STREAM_HEADERS, [(header::CONNECTION, "close")], stream).into_response()
    }
}

/// Returns whether a request that begins with the bytes `head` may come from an `EventSource`.
pub(super) fn may_be_event_source(head: &[u8]) -> bool {
    head.strip_prefix(b"GET ")
        .is_some_and(|target| EVENT_STREAM_PATHS.iter().any(|path| target.starts_with(path.as_bytes())))
}
