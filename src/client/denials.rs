//! Distinguishes a permanent 401 or 403 from a temporary one, sent by a node that has not yet learned of a new user or
//! permission.

use std::time::Duration;

use matrixkv_base::types::Instant;
use matrixkv_env::Platform;
use serde_json::Value;

use super::{Client, http::host_of};

/// How long a node that can reach Prophet may take to learn of a new user or permission. A node fetches the users from
/// Prophet every five seconds, and a request sent during an outage may have to time out first.
const USER_PROPAGATION_DELAY: Duration = Duration::from_secs(8);

/// Tracks how long a tool has been getting only 401 and 403 responses.
#[derive(Default)]
pub struct AuthFailureTracker {
    /// When the current unbroken series of 401 and 403 responses began. The series ends if the responding node cannot
    /// reach Prophet, because that node may not have learned of a new user or permission yet.
    denied_since: Option<Instant>,
}

impl AuthFailureTracker {
    /// Records whether the latest request to `nodes` was denied. Returns `true` once the denials have lasted so long
    /// that retrying is pointless.
    pub async fn is_permanent(&mut self, env: &Platform, nodes: &[String], is_denied: bool) -> bool {
        if !is_denied || cannot_reach_prophet(env, nodes).await {
            self.denied_since = None;
            return false;
        }
        let now = env.now();
        now.since(*self.denied_since.get_or_insert(now)) >= USER_PROPAGATION_DELAY
    }
}

/// Returns whether the first responsive node in `nodes`, which is the one that receives the requests, cannot reach
/// Prophet. Also returns `true` if no node responds.
async fn cannot_reach_prophet(env: &Platform, nodes: &[String]) -> bool {
    // Use a separate client for each node. A client of all nodes would fail over from a node that reports that it is
    // not ready, but that report is the one needed here.
    for node in nodes {
        let client = Client::with_env(env.clone(), [host_of(node)]);
        if let Ok(response) = client.request("GET", "/ready?verbose", None, &[]).await {
            let ready: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let mut checks = ready["checks"].as_array().into_iter().flatten();
            return checks.any(|check| check["name"] == "prophet" && check["ok"] == false);
        }
    }
    true
}
