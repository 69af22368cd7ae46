//! Requests to the nodes of a cluster, which are asked in turn.

use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::{
    client::http::{Answer, Connection, RequestError, ask_one, host_of, reason},
    env::Env,
};

/// Bytes of a path that fits into the smallest `limits.header-bytes-max`.
const PATH_BYTES_MAX: usize = 6000;

/// The pause before [`Nodes::insist`] repeats a request.
const PAUSE: Duration = Duration::from_millis(200);

/// The nodes of a cluster, with a connection to each one that was asked.
pub(super) struct Nodes<E: Env> {
    pub env: E,
    pub addresses: Vec<String>,
    connections: Vec<Option<Connection>>,
    /// The number of the node that is asked.
    turn: usize,
    has_answered: bool,
    /// A header of each request.
    pub condition: Option<(&'static str, &'static str)>,
}

impl<E: Env> Nodes<E> {
    /// The node `first` is asked first.
    pub fn new(env: &E, addresses: &[String], first: usize) -> Self {
        let connections = addresses.iter().map(|_| None).collect();
        let turn = first % addresses.len();
        Nodes {
            env: env.clone(),
            addresses: addresses.to_vec(),
            connections,
            turn,
            has_answered: false,
            condition: None,
        }
    }

    /// The same nodes for the user with this token, or for a client without one.
    pub fn with_token(&self, token: Option<&str>) -> Self {
        let user = token.map_or_else(String::new, |token| format!("{token}@"));
        let addresses: Vec<_> = self.addresses.iter().map(|node| format!("{user}{}", host_of(node))).collect();
        Nodes { has_answered: self.has_answered, ..Nodes::new(&self.env, &addresses, self.turn) }
    }

    /// The node that is asked.
    pub fn host(&self) -> &str {
        host_of(&self.addresses[self.turn])
    }

    /// The next node is asked from now on.
    pub fn rotate(&mut self) {
        self.turn = (self.turn + 1) % self.addresses.len();
    }

    /// Asks once.
    pub async fn ask(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Answer, RequestError> {
        let header = self.condition;
        let (node, connection) = (&self.addresses[self.turn], &mut self.connections[self.turn]);
        let answer = ask_one(&self.env, connection, node, method, path, header, body).await;
        self.has_answered |= answer.is_ok();
        answer
    }

    /// Asks once, with a key in the path. If that is too long, `in_body` gives path and body of a `POST` that does the
    /// same. Older builds do not know those.
    pub async fn ask_with_key(
        &mut self,
        (method, path, body): (&str, &str, &[u8]),
        in_body: impl FnOnce() -> (String, Vec<u8>),
    ) -> Result<Answer, RequestError> {
        if path.len() > PATH_BYTES_MAX {
            let (path, body) = in_body();
            let answer = self.ask("POST", &path, &body).await?;
            if !matches!(answer.status, 404 | 405) {
                return Ok(answer);
            }
        }
        self.ask(method, path, body).await
    }

    /// Repeats a request that may be done twice, until it is done or refused for good, but no longer than `patience`.
    /// Nodes of which none was ever reached are not waited for: their addresses may be wrong.
    pub async fn insist(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
        patience: Duration,
    ) -> Result<Answer, String> {
        let deadline = self.env.now() + patience;
        let mut tries = 0;
        loop {
            let why = match self.ask(method, path, body).await {
                Ok(answer) if !matches!(answer.status, 503 | 504) => return Ok(answer),
                other => other.map_or_else(|error| error.to_string(), |answer| reason(answer.status, &answer.body)),
            };
            tries += 1;
            if self.env.now() >= deadline || !self.has_answered && tries == self.addresses.len() {
                return Err(why);
            }
            self.rotate();
            self.env.sleep(PAUSE).await;
        }
    }

    /// As [`Self::insist`], for a `GET` that must be done.
    pub async fn get<T: DeserializeOwned>(&mut self, path: &str, patience: Duration) -> Result<T, String> {
        parse(&self.insist("GET", path, &[], patience).await?)
    }
}

/// The JSON of an answer with status 200; otherwise the reason of the node.
pub(super) fn parse<T: DeserializeOwned>(Answer { status, body, .. }: &Answer) -> Result<T, String> {
    if *status != 200 {
        return Err(reason(*status, body));
    }
    serde_json::from_slice(body).map_err(|error| format!("not an answer: {error}"))
}
