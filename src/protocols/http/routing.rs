//! Calls the handlers of a route table, and rejects requests with an unknown path or an unsupported method.

use std::{future::ready, mem};

use axum_core::{
    body::Body,
    extract::Request,
    response::{IntoResponse, Response},
};
use futures_util::{FutureExt, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header, request::Parts};
use hyper::body::Body as _;
use matrixkv_node::gateway::{AdminGateway, Exporter, Gateway, ViewerGateway};

use super::{
    authorized::{AuthorizedGateway, authorize, unauthorized},
    error::ApiError,
    request::{conditions::Conditions, head::is_read_only_method},
    responses::error_response,
};

/// The paths whose GET handlers validate their own query parameters. On other paths, a query is ignored with a warning.
const PATHS_WITH_PARAMETERS: [&str; 8] =
    ["/scan", "/watch", "/export", "/explain", "/recovery", "/shards", "/status", "/ready"];

/// Maximum length of a placeholder body such as `{}` or `null`, which is treated as no body.
const IGNORABLE_BODY_BYTES_MAX: u64 = 4;

/// Builds the [`Endpoint`]s of a path from a list such as `GET show(Viewer), POST change(Admin, Body)`. Each entry has
/// a method, an async handler, and the types of the handler's [`HandlerArgument`]s. It also declares a coverage probe
/// for the simulator, whose name starts with `$title`. GET handlers serve HEAD too.
macro_rules! endpoints {
    ($title:literal, $path:literal, $($method:ident $($handler:ident)::+ ($($argument:ty),*)),+) => {
        &[$($crate::routing::Endpoint {
            method: http::Method::$method,
            call_handler: |_head, _body, _state| {
                Ok($crate::routing::box_response_future($($handler)::+(
                    $(<$argument as $crate::routing::HandlerArgument<_>>::extract(_head, _body, _state)?),*
                )))
            },
            fire_coverage_probe: |response| {
                use $crate::routing::is_success_or_redirect;
                matrixkv_base::probe::probe!(Protocols, is_success_or_redirect(response), concat!($title, " ", stringify!($method), " ", $path))
            },
        }),+]
    };
}
pub(super) use endpoints;

/// The handler for one method of a path, on a port whose state has the type `S`.
pub(super) struct Endpoint<S> {
    pub method: Method,
    /// Extracts the handler's arguments and calls it. Fails if the request is not authorized.
    pub call_handler: fn(&Parts, &mut Body, &S) -> Result<ResponseFuture, ApiError>,
    /// Fires the route's coverage probe if the response shows that the request was served.
    pub fire_coverage_probe: fn(&Response),
}

/// A running handler, with its type erased.
pub(super) type ResponseFuture = BoxFuture<'static, Response>;

pub(super) fn box_response_future(response: impl Future<Output: IntoResponse> + Send + 'static) -> ResponseFuture {
    Box::pin(response.map(IntoResponse::into_response))
}

/// A value that a handler can take as an argument, on a port whose state has the type `S`.
///
/// The state of the API's port is the connection's [`Gateway`]. Every argument that contains it is built by
/// [`authorize`], so a handler cannot forget that check.
pub(super) trait HandlerArgument<S>: Sized {
    /// Extracts this handler argument from a request and from `state`, which the listening port passes to all of its
    /// handlers.
    fn extract(head: &Parts, body: &mut Body, state: &S) -> Result<Self, ApiError>;
}

/// Implements [`HandlerArgument`] for parts of a request, which are available on every port.
macro_rules! request_arguments {
    ($($kind:ty: |$head:pat_param, $body:pat_param| $value:expr;)+) => {
        $(impl<S> HandlerArgument<S> for $kind {
            fn extract($head: &Parts, $body: &mut Body, _: &S) -> Result<Self, ApiError> {
                Ok($value)
            }
        })+
    };
}

request_arguments! {
    Method: |head, _| head.method.clone();
    Uri: |head, _| head.uri.clone();
    HeaderMap: |head, _| head.headers.clone();
    Body: |_, body| mem::take(body);
}

impl HandlerArgument<Gateway> for AuthorizedGateway {
    fn extract(head: &Parts, _: &mut Body, gateway: &Gateway) -> Result<Self, ApiError> {
        authorize(head, gateway).map(AuthorizedGateway)
    }
}

/// Implements [`HandlerArgument`] for gateways whose constructor also checks the caller's permissions.
macro_rules! privileged_arguments {
    ($($kind:ident),+) => {
        $(impl HandlerArgument<Gateway> for $kind {
            fn extract(head: &Parts, _: &mut Body, gateway: &Gateway) -> Result<Self, ApiError> {
                Ok($kind::new(authorize(head, gateway)?)?)
            }
        })+
    };
}

privileged_arguments!(ViewerGateway, Exporter, AdminGateway);

/// Calls the endpoint for the request's method, or responds with 405 if there is none.
pub(super) async fn dispatch<S>(endpoints: &[Endpoint<S>], state: &S, request: Request) -> Response {
    let method = head_as_get(request.method());
    let Some(endpoint) = endpoints.iter().find(|endpoint| endpoint.method == method) else {
        let methods: Vec<_> = endpoints.iter().map(|endpoint| endpoint.method.clone()).collect();
        return wrong_method(&request, &methods);
    };
    let start = |request: Request| {
        let (head, mut body) = request.into_parts();
        (endpoint.call_handler)(&head, &mut body, state)
            .unwrap_or_else(|error| box_response_future(ready(unauthorized(&error))))
    };
    let response = call_route_handler(request, start).await;
    (endpoint.fire_coverage_probe)(&response);
    response
}

/// Adds `Content-Length` to a response whose length is known, and then drops the body if the request's method is HEAD.
pub(super) fn finish_response(method: &Method, mut response: Response) -> Response {
    if let Some(bytes) = response.body().size_hint().exact() {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(bytes.into());
    }
    if method == Method::HEAD {
        *response.body_mut() = Body::empty();
    }
    response
}

/// Maps HEAD to GET, and returns any other method unchanged.
pub(super) fn head_as_get(method: &Method) -> Method {
    if is_read_only_method(method) { Method::GET } else { method.clone() }
}

/// Calls a route's handler. For `GET` and `HEAD`, also evaluates conditional headers, and rejects or warns about an
/// unexpected body or query, since the handlers ignore these. No route that is served this way has an `ETag`.
async fn call_route_handler(request: Request, handler: impl FnOnce(Request) -> ResponseFuture) -> Response {
    if !is_read_only_method(request.method()) {
        return handler(request).await;
    }
    let path = request.uri().path();
    let has_body = request.body().size_hint().lower() > IGNORABLE_BODY_BYTES_MAX;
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
pub(super) fn is_success_or_redirect(response: &Response) -> bool {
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

pub(super) fn unknown_path(uri: &Uri) -> Response {
    error_response(&ApiError::new(StatusCode::NOT_FOUND, "", format!("there is no path {}", uri.path())))
}
