//! The methods that a path takes. A request with another method, or for an unknown path, is refused here.

use axum::{
    extract::Request,
    http::{Method, StatusCode, Uri},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
    routing::MethodRouter,
};

use super::{answers::plain_error, parse::ApiError};

/// Accepts `method` only. The error for another method names the right one.
pub(super) fn only<S: Clone + Send + Sync + 'static>(method: Method, handler: MethodRouter<S>) -> MethodRouter<S> {
    handler.layer(from_fn(move |request: Request, next: Next| {
        let method = method.clone();
        async move {
            if request.method() == method {
                return next.run(request).await;
            }
            wrong_method(&request, &method)
        }
    }))
}

/// The answer to a request for a path that takes `method` only.
pub(super) fn wrong_method(request: &Request, method: &Method) -> Response {
    let why = format!("{} {}: this path takes {method}", request.method(), request.uri().path());
    let answer = plain_error(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "", why));
    ([("allow", method.as_str())], answer).into_response()
}

pub(super) fn neither_get_nor_post(method: &Method, path: &str) -> Response {
    let why = format!("{method} {path}: this path takes GET and POST");
    let answer = plain_error(&ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "", why));
    ([("allow", "GET, POST")], answer).into_response()
}

pub(super) async fn unknown_path(uri: Uri) -> Response {
    plain_error(&ApiError::new(StatusCode::NOT_FOUND, "", format!("there is no path {}", uri.path())))
}
