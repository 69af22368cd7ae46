//! Writes pairs through all nodes, many at once: `ctl load` those of a file, a restore those of a backup.
//!
//! No other client writes these keys, so a write with an unknown outcome may be repeated: the value is the same.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    nodes::Nodes,
    pairs::{Entry, Pairs},
};
use crate::{
    client::http::{Answer, RequestError, reason},
    env::{Backoff, Env},
    http::kv,
    planted::{Bug, planted},
};

/// The first pause before a key is tried again. It doubles up to a second.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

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
    load_unless_present(env, nodes, pairs, false, tries, sums, on_key).await
}

/// As [`load`]. If it `keeps_present` keys, it writes only those that are missing.
pub(super) async fn load_unless_present<E: Env>(
    env: &E,
    nodes: &[String],
    pairs: Pairs,
    keeps_present: bool,
    Tries { in_flight, give_up }: Tries,
    sums: Sums,
    on_key: impl Fn() + Clone + Send + 'static,
) -> Sums {
    let workers = in_flight.min(pairs.len());
    let work = Arc::new(Mutex::new(pairs.into_iter()));
    let sums = Arc::new(Mutex::new(sums));
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for worker in 0..workers {
        let mut nodes = Nodes::new(env, nodes, worker);
        nodes.condition = keeps_present.then_some(("if-none-match", "*"));
        let (work, sums, on_key, done) = (work.clone(), sums.clone(), on_key.clone(), done.clone());
        env.spawn("load", async move {
            loop {
                let next = work.lock().expect("no holder panics").next();
                let Some((key, entry)) = next else { break };
                write(&mut nodes, &key, &entry, give_up, &sums).await;
                on_key();
            }
            drop(done);
        });
    }
    drop(done);
    // Resolves when every worker has dropped its end.
    let _ = finished.recv().await;
    std::mem::take(&mut *sums.lock().expect("no holder panics"))
}

/// The value goes as it is: the escapes of JSON would make a valid value longer than a body may be.
async fn write<E: Env>(nodes: &mut Nodes<E>, key: &[u8], entry: &Entry, give_up: Duration, sums: &Mutex<Sums>) {
    let deadline = nodes.env.now() + give_up;
    // A node cannot parse the longest lifetimes as milliseconds alone.
    let duration = entry.millis.map(|millis| format!("{}s{}ms", millis / 1000, millis % 1000));
    let ttl = |separator| duration.as_ref().map_or_else(String::new, |duration| format!("{separator}ttl={duration}"));
    let path = format!("{}{}", kv::path(key), ttl('?'));
    let in_body = || (format!("/import?key-bytes={}{}", key.len(), ttl('&')), [key, &entry.value].concat());
    let (mut backoff, mut may_be_written) = (Backoff::new(PAUSE, PAUSE_MAX), false);
    loop {
        nodes.rotate();
        if planted(Bug::RestoreAsJson) {
            let texts = (str::from_utf8(key), str::from_utf8(&entry.value));
            if let ((Ok(text), Ok(value)), None) = (texts, entry.millis) {
                let body = serde_json::json!(crate::api::keys::Pair { key: text, value }).to_string();
                let answer = nodes.ask("POST", "/set", body.as_bytes()).await;
                if sums.lock().expect("no holder panics").count(key, answer, nodes.env.now() >= deadline) {
                    return;
                }
                nodes.env.sleep(backoff.next_delay()).await;
                continue;
            }
        }
        let answer = nodes.ask_with_key(("PUT", &path, &entry.value), in_body).await;
        let answer = match answer {
            // The key that is present is most likely that of the earlier try.
            Ok(answer @ Answer { status: 412, .. }) if may_be_written => Ok(Answer { status: 200, ..answer }),
            answer => answer,
        };
        may_be_written |= matches!(answer, Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)));
        let is_late = nodes.env.now() >= deadline;
        if sums.lock().expect("no holder panics").count(key, answer, is_late) {
            return;
        }
        nodes.env.sleep(backoff.next_delay()).await;
    }
}

impl Sums {
    /// Counts a try. True if it was the last one of its key.
    fn count(&mut self, key: &[u8], answer: Result<Answer, RequestError>, is_late: bool) -> bool {
        let (counter, is_last) = match &answer {
            Ok(Answer { status: 200, .. }) => (Some(&mut self.done), true),
            Ok(Answer { status: 412, .. }) => (Some(&mut self.kept), true),
            // With 408 a long value has not arrived in time, beside the others.
            Ok(Answer { status: 408 | 503, .. }) | Err(RequestError::NotSent(_)) => {
                (Some(&mut self.tried_again), false)
            }
            Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) => (Some(&mut self.repeated), false),
            Ok(_) => (None, true),
        };
        if let Some(counter) = counter.filter(|_| is_last || !is_late) {
            *counter += 1;
            return is_last;
        }
        let why = answer.map_or_else(|error| error.to_string(), |answer| reason(answer.status, &answer.body));
        self.has_given_up |= !is_last;
        let given_up = if is_last { "" } else { "given up: " };
        self.refused.push(format!("{:?}: {given_up}{why}", String::from_utf8_lossy(key)));
        true
    }
}
