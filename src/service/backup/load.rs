//! Writes pairs through all nodes, many at once: `ctl load` those of a file, a restore those of a backup.
//!
//! Each write has a number in a client session. Repeating it with the same value is not enough: its first try may wait
//! in a paused node, and undo what clients write after the load.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    PATH_BYTES_MAX,
    pairs::{Entry, Pairs},
};
use crate::{
    client::{
        Failure,
        http::{Answer, reason},
        tool::{Request, Tool},
    },
    env::Env,
    http::kv,
    planted::{Bug, planted},
};

/// How hard a load tries.
#[derive(Clone, Copy)]
pub struct Tries {
    /// Requests at once.
    pub in_flight: usize,
    /// The time after which a key is given up.
    pub give_up: Duration,
}

/// How a load went.
#[derive(Debug, Default)]
pub struct Sums {
    /// Keys that are written.
    pub done: u64,
    /// Keys that were there already, where only missing ones are written.
    pub kept: u64,
    /// Tries that did not happen, and were repeated.
    pub tried_again: u64,
    /// Writes with an unknown outcome, which were repeated.
    pub repeated: u64,
    /// Writes that were repeated on a cluster without client sessions. Their first tries may still take effect.
    pub without_session: u64,
    /// The keys among `refused` whose writes have an unknown outcome, and may still take effect.
    pub unknown: u64,
    /// The keys that are not written, each with the reason.
    pub refused: Vec<String>,
    /// Whether a key was given up because the cluster did not serve it.
    pub has_given_up: bool,
}

/// Writes all pairs, and gives `sums` with the outcomes added. `on_key` is called for each key that has one.
pub async fn load<E: Env>(
    env: &E,
    nodes: &[String],
    pairs: Pairs,
    tries: Tries,
    sums: Sums,
    on_key: impl Fn() + Clone + Send + 'static,
) -> Sums {
    let tool = Arc::new(Tool::new(env, nodes, tries.give_up));
    write_pairs(&tool, pairs, Present::Replace, tries.in_flight, sums, on_key).await
}

/// The treatment of a key that the cluster has already.
#[derive(Clone, Copy)]
pub(super) enum Present {
    Replace,
    Keep,
}

/// As [`load`]. All batches of a restore share one `tool`, and so its sessions and its knowledge of silent nodes.
pub(super) async fn write_pairs<E: Env>(
    tool: &Arc<Tool<E>>,
    pairs: Pairs,
    present: Present,
    in_flight: usize,
    sums: Sums,
    on_key: impl Fn() + Clone + Send + 'static,
) -> Sums {
    let workers = in_flight.min(pairs.len());
    let work = Arc::new(Mutex::new(pairs.into_iter()));
    let sums = Arc::new(Mutex::new(sums));
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for _ in 0..workers {
        let (shared, work, sums, on_key, done) =
            (tool.clone(), work.clone(), sums.clone(), on_key.clone(), done.clone());
        tool.env().spawn("load", async move {
            loop {
                let next = work.lock().expect("no holder panics").next();
                let Some((key, entry)) = next else { break };
                let outcome = write(&shared, &key, &entry, present).await;
                sums.lock().expect("no holder panics").count(&key, outcome);
                on_key();
            }
            drop(done);
        });
    }
    drop(done);
    // Resolves when every worker has dropped its end.
    let _ = finished.recv().await;
    let mut sums = std::mem::take(&mut *sums.lock().expect("no holder panics"));
    let retried = tool.take_retried();
    sums.tried_again += retried.after_refusal;
    sums.repeated += retried.after_unknown;
    sums.without_session += retried.without_session;
    sums
}

/// The value goes as it is: the escapes of JSON would make a valid value longer than a body may be.
async fn write<E: Env>(tool: &Tool<E>, key: &[u8], entry: &Entry, present: Present) -> Result<Answer, Failure> {
    // A node cannot parse the longest lifetimes as milliseconds alone.
    let duration = entry.millis.map(|millis| format!("{}s{}ms", millis / 1000, millis % 1000));
    let ttl = |separator| duration.as_ref().map_or_else(String::new, |duration| format!("{separator}ttl={duration}"));
    let path = format!("{}{}", kv::path(key), ttl('?'));
    let headers: &[_] = match present {
        Present::Replace => &[],
        Present::Keep => &[("if-none-match", "*")],
    };
    let put = Request { method: "PUT", path: &path, headers, body: &entry.value, key: Some(key) };
    if planted(Bug::RestoreAsJson) {
        let texts = (str::from_utf8(key), str::from_utf8(&entry.value));
        if let ((Ok(text), Ok(value)), None) = (texts, entry.millis) {
            let body = serde_json::json!(crate::api::keys::Pair { key: text, value }).to_string();
            return tool.write(Request { method: "POST", path: "/set", body: body.as_bytes(), ..put }).await;
        }
    }
    if path.len() > PATH_BYTES_MAX {
        let path = format!("/import?key-bytes={}{}", key.len(), ttl('&'));
        let body = [key, &entry.value].concat();
        let answer = tool.write(Request { method: "POST", path: &path, body: &body, ..put }).await?;
        if !matches!(answer.status, 404 | 405) {
            return Ok(answer);
        }
    }
    tool.write(put).await
}

impl Sums {
    /// Counts the outcome of a key.
    fn count(&mut self, key: &[u8], outcome: Result<Answer, Failure>) {
        let refusal = |why| format!("{:?}: {why}", String::from_utf8_lossy(key));
        match outcome {
            Ok(Answer { status: 200, .. }) => self.done += 1,
            Ok(Answer { status: 412, .. }) => self.kept += 1,
            Ok(answer) => self.refused.push(refusal(reason(answer.status, &answer.body))),
            Err(failure) => {
                self.has_given_up = true;
                self.unknown += u64::from(matches!(failure, Failure::Unknown(_)));
                self.refused.push(refusal(format!("given up: {failure}")));
            }
        }
    }
}
