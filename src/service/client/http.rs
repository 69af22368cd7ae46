//! A small HTTP/1.1 client over the Env's streams, for `ctl`, discovery and simulated clients. An error says whether
//! the request can have arrived.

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
use serde::Deserialize;

use crate::{
    api::Outcome,
    env::{Env, within},
    text::printable,
};

/// Bytes of the longest answer.
pub(super) const ANSWER_BYTES_MAX: usize = 256 << 20;

/// The time for an answer: a little more than a node's own deadline.
pub(super) const PATIENCE: Duration = Duration::from_secs(8);

/// The reason why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The request did not leave: it did not happen.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request left, and no complete answer came: it may have happened.
    #[error("no answer: {0}")]
    Lost(String),
}

/// The fields of an error's answer by which a client decides.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Refused {
    pub code: Option<String>,
    pub next_number: Option<u64>,
}

impl Refused {
    pub fn of(answer: &Answer) -> Option<Refused> {
        serde_json::from_slice(&answer.body).ok()
    }
}

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The `ETag`, if there is one.
    pub tag: Option<String>,
    /// The body.
    pub body: Bytes,
}

impl Answer {
    /// The version in the `ETag`.
    pub fn version(&self) -> Option<u64> {
        self.tag.as_ref()?.trim_matches('"').parse().ok()
    }
}

impl From<Response<Bytes>> for Answer {
    fn from(answer: Response<Bytes>) -> Answer {
        let tag = answer.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).map(String::from);
        Answer { status: answer.status().as_u16(), tag, body: answer.into_body() }
    }
}

/// A connection for several requests.
pub struct Connection {
    host: String,
    /// The header with the user's token.
    authorization: Option<String>,
    sender: SendRequest<Full<Bytes>>,
    /// An answer has said that the connection ends, as those of a proxy may. hyper shows that only a little later.
    is_ending: bool,
}

impl Connection {
    /// Connects to `address` (`host:port`, or `token@host:port` for the requests of a user).
    pub async fn open<E: Env>(env: &E, address: &str) -> Result<Connection, RequestError> {
        let Some((token, address)) = address.rsplit_once('@') else { return Connection::connect(env, address).await };
        let connection = Connection::open_for_token(env, address, "/version").await?;
        Ok(Connection { authorization: Some(format!("Bearer {token}")), ..connection })
    }

    /// Connects to `address` for requests that carry a token. Without TLS, a `GET` of `probe_path` must first show that
    /// the port does not expect TLS. Otherwise a forgotten CA would send the token in clear text.
    #[doc(hidden)]
    pub async fn open_for_token<E: Env>(env: &E, address: &str, probe_path: &str) -> Result<Connection, RequestError> {
        let mut connection = Connection::connect(env, address).await?;
        if env.has_tls() {
            return Ok(connection);
        }
        let answer = connection.request("GET", probe_path, b"").await.map_err(|error| match error {
            RequestError::NotSent(why) | RequestError::Lost(why) => RequestError::NotSent(why),
        })?;
        // nginx, Apache and Go's server answer so at a TLS port, in clear text.
        if answer.status == 400 {
            let why = "answers a plain request with status 400, so it probably expects TLS";
            return Err(RequestError::NotSent(format!("{address}: {why}")));
        }
        if connection.is_closed() { Connection::connect(env, address).await } else { Ok(connection) }
    }

    async fn connect<E: Env>(env: &E, address: &str) -> Result<Connection, RequestError> {
        let not_sent = |error: String| RequestError::NotSent(format!("{address}: {error}"));
        let stream = env.connect(address).await.map_err(|error| {
            // The address is named once.
            not_sent(error.to_string().replace(&format!("cannot connect to {address}"), "cannot connect"))
        })?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| not_sent(error.to_string()))?;
        env.spawn("http client", async move {
            // Callers learn from their own requests how it ended.
            let _ = connection.await;
        });
        Ok(Connection { host: address.to_owned(), authorization: None, sender, is_ending: false })
    }

    /// Sends `host` as the header of that name, in place of the address.
    #[doc(hidden)]
    pub fn with_host(self, host: String) -> Connection {
        Connection { host, ..self }
    }

    /// Whether the other side has closed it, or has announced that.
    pub fn is_closed(&self) -> bool {
        self.is_ending || self.sender.is_closed()
    }

    /// Sends a request, and waits for the complete answer.
    pub async fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Answer, RequestError> {
        self.request_with(method, path, None, body).await
    }

    /// As [`Self::request`], with one more header.
    pub async fn request_with(
        &mut self,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Answer, RequestError> {
        self.exchange(method, path, header.as_slice(), body).await.map(Answer::from)
    }

    /// As [`Self::request`], with any headers, and with all headers of the answer.
    pub async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Bytes>, RequestError> {
        complete(self.send(method, path, headers, body).await?).await
    }

    /// Sends a request, and waits for the head of the answer.
    pub(super) async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Incoming>, RequestError> {
        self.send_owned(method, path, headers, Bytes::copy_from_slice(body)).await
    }

    /// As [`Self::send`], without a copy of the body.
    pub(super) async fn send_owned(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>, RequestError> {
        // Only a connection that was closed before this proves that nothing has left.
        let closed = |_| RequestError::NotSent(format!("{}: the connection was closed", self.host));
        self.sender.ready().await.map_err(closed)?;
        let request = Request::builder().method(method).uri(path).header("host", &self.host);
        let authorization = self.authorization.as_deref().map(|token| ("authorization", token));
        let headers = headers.iter().copied().chain(authorization);
        let request = headers.fold(request, |request, (name, value)| request.header(name, value));
        let request = request.body(Full::new(body)).map_err(|error| RequestError::NotSent(error.to_string()))?;
        let answer = self.sender.send_request(request).await.map_err(|error| without_answer(&error))?;
        self.is_ending =
            answer.headers().get(CONNECTION).is_some_and(|how| how.as_bytes().eq_ignore_ascii_case(b"close"));
        Ok(answer)
    }
}

/// The answer with its whole body.
pub(super) async fn complete(answer: Response<Incoming>) -> Result<Response<Bytes>, RequestError> {
    let (head, body) = answer.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
    Ok(Response::from_parts(head, body.map_err(|error| RequestError::Lost(error.to_string()))?.to_bytes()))
}

/// A request got no answer. hyper's own words leave the cause out. A stream fails with `PermissionDenied` if the other
/// side has refused its handshake, and so has read no request.
fn without_answer(error: &hyper::Error) -> RequestError {
    let causes = || successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
    let why = causes().map(ToString::to_string).collect::<Vec<_>>().join(": ");
    let mut kinds = causes().filter_map(|cause| cause.downcast_ref().map(io::Error::kind));
    let is_unsent = error.is_canceled() || kinds.any(|kind| kind == io::ErrorKind::PermissionDenied);
    if is_unsent { RequestError::NotSent(why) } else { RequestError::Lost(why) }
}

/// The `host:port` of a node's address, without a token.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once('@').map_or(address, |(_, host)| host)
}

/// The `error` of an answer. It may quote a key, so control characters become escapes.
pub fn reason(status: u16, body: &[u8]) -> String {
    let parsed: Option<Outcome> = serde_json::from_slice(body).ok();
    let error = parsed.as_ref().map(|outcome| outcome.error.as_str()).filter(|error| !error.is_empty());
    format!("{} (status {status})", printable(error.unwrap_or("no reason was given")))
}

/// Asks over `connection`, which is opened first if there is none, and kept if it is still good.
pub async fn ask_one<E: Env>(
    env: &E,
    connection: &mut Option<Connection>,
    node: &str,
    method: &str,
    path: &str,
    header: Option<(&str, &str)>,
    body: &[u8],
) -> Result<Answer, RequestError> {
    let kept = connection.take().filter(|connection| !connection.is_closed());
    let asking = async {
        let mut open = match kept {
            Some(open) => open,
            None => Connection::open(env, node).await?,
        };
        let answer = open.request_with(method, path, header, body).await?;
        Ok((open, answer))
    };
    match within(env, PATIENCE, asking).await {
        Some(Ok((open, answer))) => {
            *connection = Some(open);
            Ok(answer)
        }
        Some(Err(error)) => Err(error),
        None => Err(RequestError::Lost(format!("{}: no answer within {PATIENCE:?}", host_of(node)))),
    }
}
