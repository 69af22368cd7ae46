//! An administrator's HTTP requests to nodes. Each request opens its own connection, and its outcome is checked.

use std::{fmt, time::Duration};

use matrixkv::{
    client::http::{Answer, Connection, RequestError},
    env::{Platform, within},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{Cluster, TIMEOUT};
use crate::{check::register::Fate, world::World};

/// An HTTP request.
#[derive(Clone, Debug)]
pub struct Call {
    /// The HTTP method.
    pub method: &'static str,
    /// The path, including the query string.
    pub path: String,
    /// An optional header, sent in addition to the token.
    pub header: Option<(&'static str, String)>,
    /// The request body.
    pub body: String,
}

/// The response to a [`Call`], or the error that prevented one.
#[derive(Clone, Debug)]
pub struct Called(pub Result<Answer, RequestError>);

/// Percent-encodes `text` for use in a URL.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Returns the elements of a JSON array, or an empty slice for any other value.
pub fn elements(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Call {
    /// Creates a request without an extra header.
    pub fn new(method: &'static str, path: impl Into<String>, body: impl Into<String>) -> Call {
        Call { method, path: path.into(), header: None, body: body.into() }
    }

    /// Creates a `GET` request.
    pub fn get(path: impl Into<String>) -> Call {
        Call::new("GET", path, "")
    }

    /// Creates a `POST` request with a JSON body.
    pub fn post(path: &str, body: Value) -> Call {
        Call::new("POST", path, body.to_string())
    }

    /// Sets the request's extra header.
    pub fn with(self, name: &'static str, value: impl Into<String>) -> Call {
        Call { header: Some((name, value.into())), ..self }
    }

    /// Sends the request to `node`, with the administrator's token.
    pub async fn to(&self, world: &World, node: usize) -> Called {
        let began = world.now();
        let called = self.at(world, world.client_address(node), TIMEOUT).await;
        // 408 means that the body arrived long after the headers, which only a fault can cause.
        if called.status() == Some(408) && world.model().is_calm_since(began) {
            world.report_wrong_admin_response(format!(
                "node{node} answers {self} with {called}, although nothing has delayed it"
            ));
        }
        called
    }

    /// Sends the request to a running node, chosen by `number` modulo the number of running nodes.
    pub async fn to_any(&self, world: &World, number: u64) -> Called {
        let up = world.nodes_up();
        match number.checked_rem(up.len() as u64) {
            Some(place) => self.to(world, up[place as usize]).await,
            None => Called(Err(RequestError::NotSent("no node is up".into()))),
        }
    }

    /// Sends the request to `address`, with `patience` as the timeout.
    pub async fn at(&self, world: &World, address: String, timeout: Duration) -> Called {
        world.send(self, address, timeout).await
    }

    /// Sends the request like [`Self::at`], but from the machine of `env`.
    pub(crate) async fn exchange(&self, env: &Platform, address: &str, timeout: Duration) -> Called {
        let Call { method, path, header, body } = self;
        let header = header.as_ref().map(|(name, value)| (*name, value.as_str()));
        let exchange =
            async { Connection::open(env, address).await?.request_with(method, path, header, body.as_bytes()).await };
        Called(
            within(env, timeout, exchange).await.unwrap_or_else(|| Err(RequestError::Lost("it takes too long".into()))),
        )
    }
}

impl Called {
    /// Returns the HTTP status, or `None` if there was no response.
    pub fn status(&self) -> Option<u16> {
        self.0.as_ref().ok().map(|answer| answer.status)
    }

    /// Returns the response body, or an empty string if there was no response.
    pub fn text(&self) -> String {
        self.0.as_ref().map_or_else(|_| String::new(), |answer| String::from_utf8_lossy(&answer.body).into_owned())
    }

    /// Returns the body parsed as JSON, or `null` if it is not valid JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text()).unwrap_or_default()
    }

    /// Returns whether the request was neither accepted nor rejected, which is allowed during faults. 408 counts
    /// because the node never saw the body.
    pub fn is_undecided(&self) -> bool {
        matches!(self.status(), None | Some(408 | 503 | 504))
    }

    /// Returns the outcome of a write that got this result at time `now`.
    pub fn fate(&self, now: Duration) -> Fate {
        match &self.0 {
            Ok(Answer { status: 200, .. }) => Fate::Done(now),
            Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) => Fate::Open,
            Ok(_) | Err(RequestError::NotSent(_)) => Fate::Refused,
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", format!("{} {:.200} {:.300}", self.method, self.path, self.body).trim_end())
    }
}

impl fmt::Display for Called {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(answer) => write!(f, "{} {:.400}", answer.status, self.text()),
            Err(error) => write!(f, "nothing ({error})"),
        }
    }
}

/// Sends `call` to `node`, which serves at `address`. The error names the node.
pub(super) async fn ask(cluster: &impl Cluster, node: usize, address: String, call: Call) -> Result<Answer, String> {
    let called = cluster.send(&call, address, TIMEOUT).await;
    called.0.map_err(|error| format!("node{node} does not answer {}: {error}", call.path))
}
