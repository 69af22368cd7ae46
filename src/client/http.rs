//! A minimal HTTP/1.1 client on top of a [`Platform`]'s streams, used by `ctl`, discovery and simulated clients. Its
//! errors state whether the request may have reached the server.

use std::{error::Error, io, iter::successors, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
    header::{CONNECTION, ETAG},
};
use hyper_util::rt::TokioIo;
use matrixkv_base::text::printable;
use matrixkv_env::{Env, Platform, within};
use serde::Deserialize;

use crate::api::Outcome;

/// Maximum size of a response body, in bytes.
pub(super) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Default timeout for a response. Slightly longer than a node's default request deadline.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(8);

/// The error when a request gets no HTTP response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request was not sent, and had no effect.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was sent, but no complete response arrived. It may have taken effect.
    #[error("no answer: {0}")]
    Lost(String),
}

/// The fields of an error response that a client acts on.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
#[doc(hidden)]
pub struct ErrorFields {
    pub code: Option<String>,
    pub next_number: Option<u64>,
}

impl ErrorFields {
    pub fn parse(response: &Answer) -> Option<ErrorFields> {
        serde_json::from_slice(&response.body).ok()
    }
}

/// A complete HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The HTTP status code.
    pub status: u16,
    /// The `ETag` header, if present.
    pub tag: Option<String>,
    /// The response body.
    pub body: Bytes,
}

impl Answer {
    /// Returns the key's version, parsed from the `ETag` header.
    pub fn version(&self) -> Option<u64> {
        self.tag.as_ref()?.trim_matches('"').parse().ok()
    }
}

impl From<Response<Bytes>> for Answer {
    fn from(response: Response<Bytes>) -> Answer {
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).map(String::from);
        Answer { status: response.status().as_u16(), tag, body: response.into_body() }
    }
}

/// An HTTP/1.1 connection to one node, which can be reused for consecutive requests.
pub struct Connection {
    host: String,
    /// The value of the `Authorization` header, if the address included a token.
    authorization: Option<String>,
    /// A further header that every request on this connection gets.
    extra_header: Option<(&'static str, &'static str)>,
    sender: SendRequest<Full<Bytes>>,
    /// Whether the last response had `Connection: close`, as a proxy's may. hyper reports the closure only a little
    /// later.
    is_closing: bool,
}

impl Connection {
    /// Connects to `address`, which is `host:port`, or `token@host:port` to authenticate every request with that token.
    pub async fn open<E: Env>(env: &E, address: &str) -> Result<Connection, RequestError> {
        let env = env.platform();
        let Some((token, address)) = address.rsplit_once('@') else { return Connection::connect(env, address).await };
        let connection = Connection::open_with_tls_probe(env, address, "/version").await?;
        Ok(Connection { authorization: Some(format!("Bearer {token}")), ..connection })
    }

    /// Adds `extra_header` to every request on this connection.
    pub(super) fn with_header(self, extra_header: Option<(&'static str, &'static str)>) -> Connection {
        Connection { extra_header, ..self }
    }

    /// Opens a connection on which a token can safely be sent. Without TLS, first sends a `GET` of `probe_path` to
    /// check that the port does not expect TLS. Otherwise a user who forgot to configure the CA would leak the token in
    /// clear text.
    #[doc(hidden)]
    pub async fn open_with_tls_probe<E: Env>(
        env: &E,
        address: &str,
        probe_path: &str,
    ) -> Result<Connection, RequestError> {
        let env = env.platform();
        let mut connection = Connection::connect(env, address).await?;
        if env.network().has_tls() {
            return Ok(connection);
        }
        let response = connection.request("GET", probe_path, b"").await.map_err(|error| match error {
            RequestError::NotSent(message) | RequestError::Lost(message) => RequestError::NotSent(message),
        })?;
        // nginx, Apache and Go's server all send a plain-text 400 when they get a plain request on a TLS port. An
        // S3 server may refuse the unsigned probe with that status too, but its XML shows that it has read the request.
        if response.status == 400 && !String::from_utf8_lossy(&response.body).contains("<Error") {
            let message = "answers a plain request with status 400, so it probably expects TLS";
            return Err(RequestError::NotSent(format!("{address}: {message}")));
        }
        if connection.is_closed() { Connection::connect(env, address).await } else { Ok(connection) }
    }

    async fn connect(env: &Platform, address: &str) -> Result<Connection, RequestError> {
        let not_sent = |error: String| RequestError::NotSent(format!("{address}: {error}"));
        let stream = env.connect(address).await.map_err(|error| {
            // Strip the address from the inner error, because `not_sent` already adds it.
            not_sent(error.to_string().replace(&format!("cannot connect to {address}"), "cannot connect"))
        })?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| not_sent(error.to_string()))?;
        env.spawn("http client", async move {
            // Ignore the result: callers see a connection error through their own requests.
            let _ = connection.await;
        });
        Ok(Connection { host: address.to_owned(), authorization: None, extra_header: None, sender, is_closing: false })
    }

    /// Overrides the `Host` header, which defaults to the address.
    #[doc(hidden)]
    pub fn with_host(self, host: String) -> Connection {
        Connection { host, ..self }
    }

    /// Returns whether the server has closed the connection, or has announced that it will.
    pub fn is_closed(&self) -> bool {
        self.is_closing || self.sender.is_closed()
    }

    /// Sends a request, and waits for the complete response.
    pub async fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Answer, RequestError> {
        self.request_with(method, path, None, body).await
    }

    /// Sends a request with an optional extra header, and waits for the complete response.
    pub async fn request_with(
        &mut self,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Answer, RequestError> {
        self.exchange(method, path, header.as_slice(), body).await.map(Answer::from)
    }

    /// Sends a request with the given headers, and returns the complete response including all of its headers.
    pub async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Bytes>, RequestError> {
        read_full_response(self.send(method, path, headers, body).await?).await
    }

    /// Sends a request, and returns as soon as the response headers arrive.
    pub(super) async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Incoming>, RequestError> {
        self.send_owned(method, path, headers, Bytes::copy_from_slice(body)).await
    }

    /// Sends a request like [`Self::send`], but takes ownership of the body to avoid a copy.
    pub(super) async fn send_owned(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>, RequestError> {
        // Check for a closed connection before sending. Only at this point does a closure prove that the request was
        // not sent.
        let closed = |_| RequestError::NotSent(format!("{}: the connection was closed", self.host));
        self.sender.ready().await.map_err(closed)?;
        let request = Request::builder().method(method).uri(path).header("host", &self.host);
        let authorization = self.authorization.as_deref().map(|token| ("authorization", token));
        let headers = headers.iter().copied().chain(authorization).chain(self.extra_header);
        let request = headers.fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Full::new(body)).map_err(|error| RequestError::NotSent(error.to_string()))?;
        let response = self.sender.send_request(request).await.map_err(|error| classify_send_error(&error))?;
        self.is_closing =
            response.headers().get(CONNECTION).is_some_and(|how| how.as_bytes().eq_ignore_ascii_case(b"close"));
        Ok(response)
    }
}

/// Reads the whole body of a response, up to [`RESPONSE_BYTES_MAX`].
pub(super) async fn read_full_response(response: Response<Incoming>) -> Result<Response<Bytes>, RequestError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    Ok(Response::from_parts(head, body.map_err(|error| RequestError::Lost(error.to_string()))?.to_bytes()))
}

/// Converts a hyper error into `NotSent` if the request cannot have reached the server, and into `Lost` otherwise. Adds
/// the chain of causes that hyper's own message omits. `PermissionDenied` counts as not sent: it means that the server
/// rejected the handshake, and so read no request.
fn classify_send_error(error: &hyper::Error) -> RequestError {
    let causes = || successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
    let message = causes().map(ToString::to_string).collect::<Vec<_>>().join(": ");
    let mut kinds = causes().filter_map(|cause| cause.downcast_ref().map(io::Error::kind));
    let is_unsent = error.is_canceled() || kinds.any(|kind| kind == io::ErrorKind::PermissionDenied);
    if is_unsent { RequestError::NotSent(message) } else { RequestError::Lost(message) }
}

/// Returns the `host:port` part of a node's address, without any `token@` prefix.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once('@').map_or(address, |(_, host)| host)
}

/// Formats the `error` field and the status of an error response as a message. Control characters are escaped, because
/// the error may quote a key.
pub fn format_error_response(status: u16, body: &[u8]) -> String {
    let parsed: Option<Outcome> = serde_json::from_slice(body).ok();
    let error = parsed.as_ref().map(|outcome| outcome.error.as_str()).filter(|error| !error.is_empty());
    format!("{} (status {status})", printable(error.unwrap_or("no reason was given")))
}

/// Sends one request to `node`, with the default timeout. Reuses `connection` or opens a new one, and stores it back
/// for reuse if a response arrives.
pub async fn send_to_node(
    env: &Platform,
    connection: &mut Option<Connection>,
    node: &str,
    method: &str,
    path: &str,
    header: Option<(&str, &str)>,
    body: &[u8],
) -> Result<Answer, RequestError> {
    let idle = connection.take().filter(|connection| !connection.is_closed());
    let exchange = async {
        let mut open = match idle {
            Some(open) => open,
            None => Connection::open(env, node).await?,
        };
        let response = open.request_with(method, path, header, body).await?;
        Ok((open, response))
    };
    match within(env, DEFAULT_TIMEOUT, exchange).await {
        Some(Ok((open, response))) => {
            *connection = Some(open);
            Ok(response)
        }
        Some(Err(error)) => Err(error),
        None => Err(RequestError::Lost(format!("{}: no answer within {DEFAULT_TIMEOUT:?}", host_of(node)))),
    }
}
