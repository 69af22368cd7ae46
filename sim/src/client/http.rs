//! Requests over HTTP/1.1.

use std::{fmt, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::HeaderMap;
use matrixkv::client::http::Connection;
use serde_json::Value;

use super::{BACK_OFF, Client, Error, Outcome, abandon_after, in_time};
use crate::{cluster::Cluster, show};

/// Maximum number of times that a write with an id is sent while its outcome is unknown.
const COPIES_MAX: usize = 4;

/// Base of the session numbers. It is ahead of any Rust client's clock, so a healthy cluster rejects none of these
/// numbers, while Rust clients have to catch up once such a session has expired.
const FIRST_SESSION_NUMBER: u64 = 4_000_000_000_000_000;

/// An HTTP request.
#[derive(Clone)]
pub struct Request {
    pub method: String,
    /// The path, with its parameters.
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
}

/// An HTTP response.
#[derive(Clone, Default)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The id that makes a write safe to retry.
#[derive(Clone)]
pub enum WriteId {
    IdempotencyKey(String),
    /// The name of a client session, and the number of the write.
    Session(String, u64),
}

impl Request {
    pub fn new(method: &str, path: impl Into<String>, body: impl Into<Bytes>) -> Request {
        Request { method: method.into(), path: path.into(), headers: Vec::new(), body: body.into() }
    }

    pub fn get(path: impl Into<String>) -> Request {
        Request::new("GET", path, "")
    }

    pub fn post(path: impl Into<String>, body: Value) -> Request {
        Request::new("POST", path, body.to_string())
    }

    /// Adds a header.
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Request {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds the header that carries `id`, if there is one.
    pub fn with_id(self, id: Option<&WriteId>) -> Request {
        match id {
            Some(WriteId::IdempotencyKey(name)) => self.with("idempotency-key", name),
            Some(WriteId::Session(name, number)) => self.with("client-session", format!("{name} {number}")),
            None => self,
        }
    }

    /// Returns an error if `response` says that the cluster failed to serve this request, and the response otherwise.
    pub fn classify(&self, response: Response) -> Outcome<Response> {
        let is_in_session = self.headers.iter().any(|(name, _)| *name == "client-session");
        match response.status {
            401 | 408 | 503 => Err(Error::Refused(response.to_string())),
            // A clock jump or a recovery has expired the session.
            409 if is_in_session => Err(Error::Refused(response.to_string())),
            504 => Err(Error::Unknown(response.to_string())),
            _ => Ok(response),
        }
    }
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the version in the `ETag` header.
    pub fn version(&self) -> Option<u64> {
        self.header("etag")?.strip_prefix('"')?.strip_suffix('"')?.parse().ok()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body as JSON, or `null` if it does not parse.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Turns every status but 200 into an error. After a 4xx the request has had no effect.
    pub fn success(self) -> Outcome<Response> {
        match self.status {
            200 => Ok(self),
            412 => Err(Error::Unmet),
            400..500 => Err(Error::Refused(self.to_string())),
            _ => Err(Error::Unknown(self.to_string())),
        }
    }
}

/// Returns the bytes of the field `name` of a JSON object. The field must be in base64 if and only if its bytes are not
/// UTF-8.
pub fn bytes_field(object: &Value, name: &str) -> Option<Bytes> {
    let Some(base64) = object[format!("{name}-base64")].as_str() else {
        return Some(object[name].as_str()?.to_owned().into());
    };
    BASE64_STANDARD.decode(base64).ok().filter(|bytes| str::from_utf8(bytes).is_err()).map(Bytes::from)
}

impl<G: Cluster> Client<G> {
    /// Sends a request to `node`, and returns the response unless it says that the cluster failed to serve the request.
    pub async fn send(&mut self, node: usize, request: &Request) -> Outcome<Response> {
        request.classify(self.exchange(node, request).await?)
    }

    /// Sends a request, and returns the response if its status is 200.
    pub async fn execute(&mut self, node: usize, request: &Request) -> Outcome<Response> {
        self.send(node, request).await?.success()
    }

    /// Sends a write with an id to one node after another, until `read` maps a response to a definite outcome or the
    /// attempts run out. Abandons the first copy after `timeout`, so that the second copy races with it.
    pub async fn send_copies<T>(
        &mut self,
        node: usize,
        request: &Request,
        timeout: Option<Duration>,
        read: fn(Response) -> Outcome<T>,
    ) -> Outcome<T> {
        let env = self.env.clone();
        let mut outcome = abandon_after(&env, timeout, self.send(node, request)).await.and_then(read);
        for copy in 1..COPIES_MAX {
            match outcome {
                Err(Error::Unknown(_)) => self.cluster.sleep(BACK_OFF.1).await,
                Err(Error::Abandoned) => {}
                _ => break,
            }
            outcome = match self.send((node + copy) % self.cluster.knobs().nodes, request).await.and_then(read) {
                // This copy had no effect, but an earlier one may have.
                Err(Error::Refused(why)) => Err(Error::Unknown(why)),
                other => other,
            };
        }
        outcome
    }

    /// Returns a sequence number for the next write of a session.
    pub fn session_number(&self) -> u64 {
        FIRST_SESSION_NUMBER + self.now().as_micros() as u64
    }

    /// Returns an id for the next write in the session `name` on about half of the calls, and `None` on the others.
    pub fn maybe_in_session(&self, name: &str) -> Option<WriteId> {
        self.now().as_millis().is_multiple_of(2).then(|| WriteId::Session(name.into(), self.session_number()))
    }

    /// Sends a request, and returns the response whatever its status is.
    pub async fn exchange(&mut self, node: usize, request: &Request) -> Outcome<Response> {
        if let Some((connection, _)) = self.http.remove(&node).filter(|(_, used)| !self.may_be_broken(*used)) {
            match self.exchange_on(Some(connection), node, request).await {
                // The node has closed the idle connection, so the request was not sent.
                Err(Error::Refused(_)) => {}
                outcome => return outcome,
            }
        }
        self.exchange_on(None, node, request).await
    }

    async fn exchange_on(&mut self, idle: Option<Connection>, node: usize, request: &Request) -> Outcome<Response> {
        let address = if self.logs_in { self.cluster.client_address(node) } else { self.cluster.http_address(node) };
        let headers: Vec<_> = request.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let exchange = async {
            let mut connection = match idle {
                Some(connection) => connection,
                None => Connection::open(&self.env, &address).await?,
            };
            let response = connection.exchange(&request.method, &request.path, &headers, &request.body).await?;
            Ok((connection, response.into_parts()))
        };
        let (connection, (head, body)) = in_time(&self.env, self.timeout(), exchange).await?;
        self.http.insert(node, (connection, self.now()));
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body })
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:.200}", self.method, self.path)?;
        self.headers.iter().try_for_each(|(name, value)| write!(f, " {name}: {value}"))?;
        match str::from_utf8(&self.body) {
            Ok("") => Ok(()),
            Ok(json) if json.starts_with('{') => write!(f, " {json:.400}"),
            _ => write!(f, " {}", show::bytes(&self.body)),
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        for name in ["etag", "ttl"] {
            self.header(name).into_iter().try_for_each(|value| write!(f, " {name}: {value}"))?;
        }
        write!(f, " {:.600}", matrixkv::text::printable(self.text().trim_end()))
    }
}
