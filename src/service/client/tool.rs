//! The client of our own tools: `ctl load`, `ctl restore` and `ctl bench`. It has the failover, retries and sessions
//! of [`super::Client`], for any route.
//!
//! A try without an answer may wait in a paused node, and arrive long after the tool has exited. Invariants:
//! - once a write has an answer, none of its tries takes effect any more.
//!   (test `no_write_of_a_load_or_a_bench_arrives_late`);
//! - a command, which no session covers, is never sent again after a try that may have happened
//!   (test `a_single_command_is_sent_once_and_reports_its_unknown_outcome`).

use std::{sync::Mutex, time::Duration};

use serde::de::DeserializeOwned;

use super::{
    Client, Failure,
    http::{Answer, RequestError, reason},
    nodes::Nodes,
    program::failure,
    retries::Retries,
};
use crate::{
    buggify::buggify,
    env::Env,
    mutex::lock,
    planted,
    types::{Attempts, ClusterVersion},
};

pub use super::{request::Request, retries::Retried};

/// The pause between the tries of a bench. A backoff would count as a part of each failover that it measures.
const BENCH_PAUSE: Duration = Duration::from_millis(2);

/// A client of a cluster. Any number of tasks may use it at once.
pub struct Tool<E: Env> {
    nodes: Nodes<E>,
    retries: Retries,
}

impl<E: Env> Tool<E> {
    /// A client that repeats each request for up to `timeout`.
    pub fn new(env: &E, addresses: &[String], timeout: Duration) -> Self {
        let mut retries = Retries::new(timeout, env.rng());
        // The usual limit keeps retries within the memory of an `Idempotency-Key`. A session has no such limit.
        retries.period = timeout;
        // The keys of a load are sorted, so hints would leave all work on its requests to one leader at a time.
        Tool { nodes: Client::with_env(env.clone(), addresses).nodes.round_robin(), retries }
    }

    /// As [`Self::new`], for a load whose latency is measured.
    pub fn for_bench(env: &E, addresses: &[String], timeout: Duration) -> Self {
        let mut tool = Tool::new(env, addresses, timeout);
        tool.retries.pauses = BENCH_PAUSE..=BENCH_PAUSE;
        tool
    }

    /// Its world.
    pub fn env(&self) -> &E {
        &self.nodes.env
    }

    /// Fails if no node answers. Such nodes are not waited for, since their addresses may be wrong.
    pub async fn reach(&self) -> Result<(), RequestError> {
        self.nodes.ask(Request::get("/health")).await.map(drop)
    }

    /// Repeats a request that changes nothing, until it is done or refused for good.
    pub async fn read(&self, request: Request<'_>) -> Result<Answer, Failure> {
        buggify!(E, Backups, "tool-read-late");
        let try_once = || async {
            final_answer(self.nodes.ask(request).await).map_err(|failure| Failure::NotNow(failure.to_string()))
        };
        self.retries.run(self.env(), try_once).await
    }

    /// The version of the cluster. It fails if that is too old for this build.
    pub async fn cluster_version(&self) -> Result<ClusterVersion, Failure> {
        self.retries.sessions.cluster_version(&self.nodes).await
    }

    /// Sends a request that the tool can do without. It is not repeated.
    pub async fn try_once(&self, request: Request<'_>) -> Result<Answer, RequestError> {
        self.nodes.ask(request).await
    }

    /// The JSON of a `GET` that must succeed.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        parse(&self.read(Request::get(path)).await.map_err(|failure| failure.to_string())?)
    }

    /// Repeats a write of one key in a session, until it is done or refused for good. The answer covers all tries.
    pub async fn write(&self, request: Request<'_>) -> Result<Answer, Failure> {
        buggify!(E, Backups, "tool-write-late");
        let attempts = Mutex::new(Attempts::default());
        let judge = |answer| match final_answer(answer) {
            // Only a shard's verdict is remembered in the session. Any other refusal leaves the earlier try open.
            Ok(refusal) if lock(&attempts).may_have_happened() && !matches!(refusal.status, 200 | 412) => {
                Err(failure(&refusal))
            }
            result => {
                lock(&attempts).note(matches!(result, Err(Failure::Unknown(_))));
                result
            }
        };
        planted!(RestoreWithoutSession, {
            return self.retries.run(self.env(), || async { judge(self.nodes.ask(request).await) }).await;
        });
        self.retries.write(&self.nodes, request, judge).await
    }

    /// Sends a command that cannot carry a session. It is repeated only while it has certainly not happened.
    pub async fn command(&self, path: &str, body: &[u8]) -> Result<Answer, Failure> {
        let request = Request { method: "POST", body, ..Request::get(path) };
        planted!(RestoreWithoutSession, return self.read(request).await);
        let try_once = || async {
            match final_answer(self.nodes.ask(request).await) {
                Err(refusal @ Failure::NotNow(_)) => Err(refusal),
                last => Ok(last),
            }
        };
        self.retries.run(self.env(), try_once).await?
    }

    /// The retries since the last call.
    pub fn take_retried(&self) -> Retried {
        self.retries.take_retried()
    }
}

/// The answer, unless another try may get a better one.
fn final_answer(answer: Result<Answer, RequestError>) -> Result<Answer, Failure> {
    match answer {
        // With 408 a long value has not arrived in time, beside the others.
        Ok(answer @ Answer { status: 408 | 502..=504, .. }) => Err(failure(&answer)),
        Ok(answer) => Ok(answer),
        Err(error @ RequestError::NotSent(_)) => Err(Failure::NotNow(error.to_string())),
        Err(error @ RequestError::Lost(_)) => Err(Failure::Unknown(error.to_string())),
    }
}

/// The JSON of an answer with status 200; otherwise the reason of the node.
pub fn parse<T: DeserializeOwned>(Answer { status, body, .. }: &Answer) -> Result<T, String> {
    if *status != 200 {
        return Err(reason(*status, body));
    }
    serde_json::from_slice(body).map_err(|error| format!("not an answer: {error}"))
}
