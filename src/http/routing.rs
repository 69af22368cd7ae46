//! Tables of routes. A request with another method than its path takes, or for an unknown path, is refused here.

use axum::{
    extract::Request,
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};

use super::{answers::plain_error, parse::ApiError};

/// A router with this state, from a handler for each path and method. Each route is a probe, whose name begins with
/// `$title`. axum's own routing by method would answer HEAD too.
macro_rules! routes {
    ($title:literal, $state:ty, $($path:literal: $($method:ident $handler:expr),+;)+) => {{
        use axum::{extract::{Request, State}, handler::Handler, http::Method, routing::any};
        #[allow(clippy::disallowed_methods, reason = "these routes are declared as probes")]
        let app = axum::Router::new()$(.route($path, any(|State(state): State<$state>, request: Request| async move {
            match *request.method() {
                $(Method::$method => {
                    let answer = Handler::call($handler, request, state).await;
                    $crate::probe::probe!(
                        $crate::http::routing::is_served(&answer),
                        concat!($title, " ", stringify!($method), " ", $path)
                    );
                    answer
                })+
                _ => $crate::http::routing::wrong_method(&request, &[$(Method::$method),+]),
            }
        })))+;
        app
    }};
}
pub(super) use routes;

/// Whether the request was carried out.
pub(super) fn is_served(answer: &Response) -> bool {
    answer.status().is_success() || answer.status().is_redirection()
}

/// The answer to a request for a path that takes only these methods.
pub(super) fn wrong_method(request: &Request, methods: &[Method]) -> Response {
    let why = format!("{} {}: this path takes {}", request.method(), request.uri().path(), list(methods, " and "));
    let answer = plain_error(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "", why));
    ([("allow", list(methods, ", "))], answer).into_response()
}

pub(super) fn list(methods: &[Method], separator: &str) -> String {
    methods.iter().map(Method::as_str).collect::<Vec<_>>().join(separator)
}

pub(super) async fn unknown_path(uri: Uri) -> Response {
    plain_error(&ApiError::new(StatusCode::NOT_FOUND, "", format!("there is no path {}", uri.path())))
}
