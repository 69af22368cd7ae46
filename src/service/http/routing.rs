//! Tables of routes. A request with another method than its path takes, or for an unknown path, is refused here.

use std::sync::Arc;

use axum::{
    Router,
    body::HttpBody,
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::any,
};
use futures_util::future::BoxFuture;

use super::{
    answers::plain_error,
    error::ApiError,
    request::{conditions::Conditions, head::is_read},
};

/// The paths whose reads check their parameters.
const WITH_PARAMETERS: [&str; 8] =
    ["/scan", "/watch", "/export", "/explain", "/recovery", "/shards", "/status", "/ready"];

/// Bytes of a body that says nothing, such as `{}` or `null`.
const EMPTY_BODY_BYTES_MAX: u64 = 4;

/// A router with this state, from a handler for each path and method. Each route is a probe, whose name begins with
/// `$title`. The handler of GET answers HEAD too, and axum drops the body.
macro_rules! routes {
    ($title:literal, $state:ty, $($path:literal: $($method:ident $handler:expr),+;)+) => {{
        use axum::{handler::Handler, http::Method};
        use $crate::http::routing::{Endpoint, is_served, router};
        router::<$state>(&[$(($path, &[$(Endpoint {
            method: Method::$method,
            handler: |request, state| Box::pin(Handler::call($handler, request, state)),
            probe: |answer| {
                $crate::probe::probe!(Protocols, is_served(answer), concat!($title, " ", stringify!($method), " ", $path))
            },
        }),+])),+])
    }};
}
pub(super) use routes;

/// One method of a path. All endpoints have one type, since axum compiles its layers again for each type of handler.
#[derive(Clone)]
pub(super) struct Endpoint<S> {
    pub method: Method,
    pub handler: fn(Request, S) -> BoxFuture<'static, Response>,
    pub probe: fn(&Response),
}

/// A router for these paths, see [`routes`].
#[allow(clippy::disallowed_methods, reason = "these routes are declared as probes")]
pub(super) fn router<S: Clone + Send + Sync + 'static>(paths: &[(&str, &[Endpoint<S>])]) -> Router<S> {
    let mut router = Router::new();
    for &(path, endpoints) in paths {
        let endpoints = Arc::from(endpoints);
        router = router.route(path, any(move |State(state), request| dispatch(endpoints, state, request)));
    }
    router
}

async fn dispatch<S>(endpoints: Arc<[Endpoint<S>]>, state: S, request: Request) -> Response {
    let method = as_get(request.method());
    let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.method == method) else {
        let methods: Vec<_> = endpoints.iter().map(|endpoint| endpoint.method.clone()).collect();
        return wrong_method(&request, &methods);
    };
    let answer = call(request, |request| (endpoint.handler)(request, state)).await;
    (endpoint.probe)(&answer);
    answer
}

/// GET for HEAD, otherwise the method itself.
pub(super) fn as_get(method: &Method) -> Method {
    if is_read(method) { Method::GET } else { method.clone() }
}

/// Calls a handler, and obeys the parts of a read that no handler looks at. None of their answers has an `ETag`.
async fn call<F: Future<Output = Response>>(request: Request, handler: impl FnOnce(Request) -> F) -> Response {
    if !is_read(request.method()) {
        return handler(request).await;
    }
    let (path, has_body) = (request.uri().path(), request.body().size_hint().lower() > EMPTY_BODY_BYTES_MAX);
    let has_query = request.uri().query().is_some_and(|query| !query.is_empty());
    let has_surplus = has_body || has_query && !WITH_PARAMETERS.contains(&path);
    // Without their optional parameters these would answer another question.
    if has_body && matches!(path, "/scan" | "/watch" | "/export" | "/status" | "/recovery") {
        return plain_error(&ApiError::bad("", format!("GET {path} takes no body; its parameters are in the URL")));
    }
    let instead = match Conditions::of_read(request.headers()) {
        Ok(conditions) => conditions.instead_of_untagged(),
        Err(error) => return plain_error(&error),
    };
    let mut answer = handler(request).await;
    match instead.filter(|_| answer.status().is_success()) {
        Some(StatusCode::NOT_MODIFIED) => return StatusCode::NOT_MODIFIED.into_response(),
        Some(status) => return plain_error(&ApiError::new(status, "", "if-match: this path has no ETag")),
        None => {}
    }
    if has_surplus && answer.status().is_success() {
        let warning = "299 - \"a body or a parameter had no effect: this is the full answer of the path\"";
        answer.headers_mut().insert(header::WARNING, HeaderValue::from_static(warning));
    }
    answer
}

/// Whether the request was carried out.
pub(super) fn is_served(answer: &Response) -> bool {
    answer.status().is_success() || answer.status().is_redirection()
}

/// The answer to a request for a path that takes only these methods.
pub(super) fn wrong_method(request: &Request, methods: &[Method]) -> Response {
    let why = format!("{} {}: this path takes {}", request.method(), request.uri().path(), list(methods, " and "));
    let answer = plain_error(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "", why));
    let allowed = list(methods, ", ").replace("GET", "GET, HEAD");
    ([(header::ALLOW, allowed)], answer).into_response()
}

pub(super) fn list(methods: &[Method], separator: &str) -> String {
    methods.iter().map(Method::as_str).collect::<Vec<_>>().join(separator)
}

pub(super) async fn unknown_path(uri: Uri) -> Response {
    plain_error(&ApiError::new(StatusCode::NOT_FOUND, "", format!("there is no path {}", uri.path())))
}
