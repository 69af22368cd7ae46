//! Builds axum routers from route tables, and rejects requests with an unknown path or an unsupported method.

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
    error::ApiError,
    request::{conditions::Conditions, head::is_read},
    responses::error_response,
};

/// The paths whose GET handlers validate their own query parameters. On other paths, a query is ignored with a warning.
const PATHS_WITH_PARAMETERS: [&str; 8] =
    ["/scan", "/watch", "/export", "/explain", "/recovery", "/shards", "/status", "/ready"];

/// Maximum length of a placeholder body such as `{}` or `null`, which is treated as no body.
const EMPTY_BODY_BYTES_MAX: u64 = 4;

/// Builds a router with the state type `$state` from a table of paths, methods and handlers. Each route also declares a
/// coverage probe for the simulator, whose name starts with `$title`. GET handlers serve HEAD too, and axum drops the
/// body.
macro_rules! routes {
    ($title:literal, $state:ty, $($path:literal: $($method:ident $handler:expr),+;)+) => {{
        use axum::{handler::Handler, http::Method};
        use $crate::routing::{Endpoint, is_served, router};
        router::<$state>(&[$(($path, &[$(Endpoint {
            method: Method::$method,
            handler: |request, state| Box::pin(Handler::call($handler, request, state)),
            probe: |response| {
                matrixkv_base::probe::probe!(Protocols, is_served(response), concat!($title, " ", stringify!($method), " ", $path))
            },
        }),+])),+])
    }};
}
pub(super) use routes;

/// The handler for one method of a path. The handler's type is erased, because axum would otherwise monomorphize its
/// layers once per handler.
#[derive(Clone)]
pub(super) struct Endpoint<S> {
    pub method: Method,
    pub handler: fn(Request, S) -> BoxFuture<'static, Response>,
    /// Fires the route's coverage probe if the response shows that the request was served.
    pub probe: fn(&Response),
}

/// Builds a router from paths and their endpoints. Use it through the [`routes`] macro.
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
    let method = head_as_get(request.method());
    let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.method == method) else {
        let methods: Vec<_> = endpoints.iter().map(|endpoint| endpoint.method.clone()).collect();
        return wrong_method(&request, &methods);
    };
    let response = call(request, |request| (endpoint.handler)(request, state)).await;
    (endpoint.probe)(&response);
    response
}

/// Maps HEAD to GET, and returns any other method unchanged.
pub(super) fn head_as_get(method: &Method) -> Method {
    if is_read(method) { Method::GET } else { method.clone() }
}

/// Calls a route's handler. For `GET` and `HEAD`, also evaluates conditional headers, and rejects or warns about an
/// unexpected body or query, since the handlers ignore these. No route that is served this way has an `ETag`.
async fn call<F: Future<Output = Response>>(request: Request, handler: impl FnOnce(Request) -> F) -> Response {
    if !is_read(request.method()) {
        return handler(request).await;
    }
    let path = request.uri().path();
    let has_body = request.body().size_hint().lower() > EMPTY_BODY_BYTES_MAX;
    let has_query = request.uri().query().is_some_and(|query| !query.is_empty());
    let has_ignored_input = has_body || has_query && !PATHS_WITH_PARAMETERS.contains(&path);
    // Reject a GET with a body, since the client has probably put its parameters there. The route would otherwise run
    // with its default parameters, and return something other than what the client wanted.
    if has_body && matches!(path, "/scan" | "/watch" | "/export" | "/status" | "/recovery") {
        return error_response(&ApiError::bad_request(
            "",
            format!("GET {path} takes no body; its parameters are in the URL"),
        ));
    }
    let conditional_status = match Conditions::for_read(request.headers()) {
        Ok(conditions) => conditions.failure_status_without_etag(),
        Err(error) => return error_response(&error),
    };
    let mut response = handler(request).await;
    match conditional_status.filter(|_| response.status().is_success()) {
        Some(StatusCode::NOT_MODIFIED) => return StatusCode::NOT_MODIFIED.into_response(),
        Some(status) => return error_response(&ApiError::new(status, "", "if-match: this path has no ETag")),
        None => {}
    }
    if has_ignored_input && response.status().is_success() {
        let warning = "299 - \"a body or a parameter had no effect: the response is unfiltered\"";
        response.headers_mut().insert(header::WARNING, HeaderValue::from_static(warning));
    }
    response
}

/// Returns whether the request was carried out, that is, whether the status is 2xx or 3xx.
pub(super) fn is_served(response: &Response) -> bool {
    response.status().is_success() || response.status().is_redirection()
}

/// Builds the 405 response for a path that allows only `methods`.
pub(super) fn wrong_method(request: &Request, methods: &[Method]) -> Response {
    let reason =
        format!("{} {}: this path takes {}", request.method(), request.uri().path(), join_methods(methods, " and "));
    let response = error_response(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "", reason));
    let allowed = join_methods(methods, ", ").replace("GET", "GET, HEAD");
    ([(header::ALLOW, allowed)], response).into_response()
}

pub(super) fn join_methods(methods: &[Method], separator: &str) -> String {
    methods.iter().map(Method::as_str).collect::<Vec<_>>().join(separator)
}

pub(super) async fn unknown_path(uri: Uri) -> Response {
    error_response(&ApiError::new(StatusCode::NOT_FOUND, "", format!("there is no path {}", uri.path())))
}
