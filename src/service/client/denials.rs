//! Tells a refusal of a token that cannot change from that of a node which has not heard of a new user or right yet.

use std::time::Duration;

use serde_json::Value;

use super::{Client, http::host_of};
use crate::{env::Env, types::Instant};

/// The time in which a node that reaches Prophet gets the current users. It asks every five seconds, and a question
/// that was under way during an outage may have to time out first.
const USERS_KNOWN_AFTER: Duration = Duration::from_secs(8);

/// The answers 401 and 403 that a tool has got in a row.
#[derive(Default)]
pub struct Denials {
    /// Since when each request was denied by a node that reaches Prophet.
    since: Option<Instant>,
}

impl Denials {
    /// Takes the result of each request to `nodes`, and says whether every further one would be denied too.
    pub async fn are_final<E: Env>(&mut self, env: &E, nodes: &[String], is_denied: bool) -> bool {
        if !is_denied || lacks_prophet(env, nodes).await {
            self.since = None;
            return false;
        }
        let now = env.now();
        now.since(*self.since.get_or_insert(now)) >= USERS_KNOWN_AFTER
    }
}

/// Whether Prophet does not answer the first of `nodes` that runs, which is the node that gets the requests.
async fn lacks_prophet<E: Env>(env: &E, nodes: &[String]) -> bool {
    // A request to all nodes would pass over one that is not ready.
    for node in nodes {
        let client = Client::with_env(env.clone(), [host_of(node)]);
        if let Ok(answer) = client.request("GET", "/ready?verbose", None, &[]).await {
            let ready: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            let mut checks = ready["checks"].as_array().into_iter().flatten();
            return checks.any(|check| check["name"] == "prophet" && check["ok"] == false);
        }
    }
    true
}
