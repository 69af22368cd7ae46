//! Server-sent events, as browsers and proxies need them.
//!
//! A browser's `EventSource` connects again after a stream has ended or broken, but gives up for good at any status
//! other than 200. So a transient refusal reaches it as a stream that ends at once.

use axum::{
    body::to_bytes,
    extract::Request,
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
    response::{IntoResponse, Response},
};

use super::request::keys::LAST_EVENT_ID;
use crate::api::{
    Outcome,
    watch::{Code, Event},
};

const MEDIA_TYPE: &str = "text/event-stream";

/// The routes that answer with events.
const PATHS: [&str; 2] = ["/watch", "/ui/events"];

/// The headers of every stream. Without the last one nginx holds events back.
pub(super) const HEADERS: [(HeaderName, &str); 3] = [
    (header::CONTENT_TYPE, MEDIA_TYPE),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];

/// The time after which a refused browser connects again.
const RETRY_MILLIS: u32 = 1000;

/// Bytes of the body of a refusal from which its reason is read.
const REFUSAL_BYTES_MAX: usize = 64 << 10;

/// A client that accepts nothing but events.
pub(super) struct EventSource {
    last_event_id: Option<HeaderValue>,
}

impl EventSource {
    /// `None` for other clients, which get the status of a refusal and can fail over by it.
    pub fn of(request: &Request) -> Option<EventSource> {
        if request.method() != Method::GET || !PATHS.contains(&request.uri().path()) {
            return None;
        }
        let headers = request.headers();
        let accepts_only_events = headers.get(header::ACCEPT)?.as_bytes().eq_ignore_ascii_case(MEDIA_TYPE.as_bytes());
        accepts_only_events.then(|| EventSource { last_event_id: headers.get(LAST_EVENT_ID).cloned() })
    }

    /// Turns a transient refusal into a stream with one event `error`, and leaves any other answer as it is.
    pub async fn keep_trying(self, answer: Response) -> Response {
        // `/watch` answers 404 until a rolling upgrade has ended.
        let transient = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT, StatusCode::NOT_FOUND];
        let status = answer.status();
        if !transient.contains(&status) {
            return answer;
        }
        let body = to_bytes(answer.into_body(), REFUSAL_BYTES_MAX).await.unwrap_or_default();
        let error = serde_json::from_slice(&body).map_or_else(|_| status.to_string(), |Outcome { error }| error);
        self.stream_of(error)
    }

    /// A stream with one event `error`, after which the browser connects again.
    pub fn stream_of(self, error: String) -> Response {
        let mut stream = format!("retry: {RETRY_MILLIS}\n").into_bytes();
        stream.extend(Event::Error { code: Code::Unavailable, error }.lines());
        // A client that starts each stream with an empty id would otherwise lose its position at this event.
        if let Some(id) = self.last_event_id {
            stream.extend([b"id: ", id.as_bytes(), b"\n"].concat());
        }
        stream.push(b'\n');
        // A load balancer may give the next connection to another node.
        (HEADERS, [(header::CONNECTION, "close")], stream).into_response()
    }
}

/// Whether a request that begins with these bytes may come from an `EventSource`.
pub(super) fn may_have_sent(head: &[u8]) -> bool {
    head.strip_prefix(b"GET ").is_some_and(|target| PATHS.iter().any(|path| target.starts_with(path.as_bytes())))
}
