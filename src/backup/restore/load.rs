//! Writes pairs concurrently through all nodes. `ctl load` takes the pairs from a file, and a restore from a backup.
//!
//! Adjacent keys are written in [groups] if the tool knows the shard boundaries, and otherwise one by one.
//!
//! Each write has a sequence number in a client session. Retrying with the same value would not be safe without one:
//! the first attempt may wait in a paused node, and later overwrite what clients write after the load.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::probe::probe;
use matrixkv_client::{
    Failure,
    http::{Answer, format_error_response},
    tool::{Request, ToolClient},
};
use matrixkv_env::Platform;

use super::{
    groups::{self, Group},
    layout::Layout,
    target_clock::TargetClock,
};
use crate::{Entry, PATH_BYTES_MAX, Pairs};

/// The concurrency and the retry timeout of a load.
#[derive(Clone, Copy)]
pub struct RetryOptions {
    /// The maximum number of concurrent requests.
    pub in_flight: usize,
    /// How long the write of a key is retried.
    pub give_up: Duration,
}

/// The outcomes of the writes of a load.
#[derive(Debug, Default)]
pub struct LoadStats {
    /// The number of keys written.
    pub done: u64,
    /// The number of keys that already existed, if the load writes only missing keys.
    pub kept: u64,
    /// The number of keys skipped because their TTL has expired since the stamp of their file.
    pub ended: u64,
    /// The latest expiry among the skipped keys, as Unix time in milliseconds.
    pub ended_until: Option<u64>,
    /// The number of keys that a rewind has deleted.
    pub deleted: u64,
    /// Whether stamped TTLs were left unshortened, because the cluster's release cannot report its time.
    pub has_kept_ttls: bool,
    /// The number of retries after an attempt that certainly had no effect.
    pub tried_again: u64,
    /// The number of retries after an attempt with an unknown outcome.
    pub repeated: u64,
    /// The number of keys in `refused` whose writes have an unknown outcome, and may still take effect.
    pub unknown: u64,
    /// The keys that were not written, each with the reason.
    pub refused: Vec<String>,
    /// Whether the load gave up on a key because the cluster was unavailable.
    pub has_given_up: bool,
}

/// Writes all pairs, and returns `stats` with their outcomes added. `on_key` is called once for each finished key.
pub async fn load(
    env: &Platform,
    nodes: &[String],
    pairs: Pairs,
    retry: RetryOptions,
    stats: LoadStats,
    on_key: impl Fn() + Clone + Send + 'static,
) -> LoadStats {
    let tool = Arc::new(ToolClient::new(env, nodes, retry.give_up));
    let mut layout = Layout::read(&tool).await;
    if let Some(layout) = &mut layout {
        let pieces: Vec<_> =
            pairs.iter().map(|(key, entry)| (&key[..], (key.len() + entry.value.len()) as u64)).collect();
        layout.prepare(&tool, &pieces).await;
    }
    write_pairs(&tool, pairs, Present::Replace, layout.as_mut(), retry.in_flight, stats, on_key).await
}

/// The policy for a key that already exists in the cluster.
#[derive(Clone, Copy)]
pub(super) enum Present {
    Replace,
    Keep,
}

/// Writes one batch like [`load`]. All batches of a restore share one `tool`, and thus its sessions and its knowledge
/// of unresponsive nodes.
pub(super) async fn write_pairs(
    tool: &Arc<ToolClient>,
    pairs: Pairs,
    present: Present,
    layout: Option<&mut Layout>,
    in_flight: usize,
    mut stats: LoadStats,
    on_key: impl Fn() + Clone + Send + 'static,
) -> LoadStats {
    let clock = match TargetClock::for_pairs(tool, &pairs).await {
        Ok(clock) => clock,
        Err(error) => {
            stats.has_given_up = true;
            stats.refused.push(format!("{error}; --keep-ttls does without it"));
            return stats;
        }
    };
    stats.has_kept_ttls |= matches!(clock, TargetClock::Unsupported);
    let on_key = Mutex::new(on_key);
    let progress = Arc::new(Progress { clock, stats: Mutex::new(stats), singles: Mutex::default(), on_key });
    // Groups cannot keep existing keys, because a step of a transaction has no condition of its own.
    let singles = match layout.filter(|_| matches!(present, Present::Replace)) {
        Some(layout) => {
            layout.refresh(tool).await;
            let shared = tool.clone();
            let progress_of_groups = progress.clone();
            let write = move |group| write_group(shared.clone(), group, progress_of_groups.clone());
            for_each(tool.env(), Group::all(pairs, layout), in_flight.min(groups::IN_FLIGHT_MAX), write).await;
            std::mem::take(&mut *lock(&progress.singles))
        }
        None => pairs.into_iter().collect(),
    };
    let shared = tool.clone();
    let progress_of_singles = progress.clone();
    let write_one = move |(key, mut entry): (Vec<u8>, Entry)| {
        let tool = shared.clone();
        let progress = progress_of_singles.clone();
        async move {
            if progress.shorten_ttl(tool.env(), &mut entry) {
                progress.count(&key, write(&tool, &key, &entry, present).await);
            }
        }
    };
    for_each(tool.env(), singles, in_flight, write_one).await;
    let mut stats = std::mem::take(&mut *lock(&progress.stats));
    let retried = tool.take_retry_counts();
    stats.tried_again += retried.after_refusal;
    stats.repeated += retried.after_unknown_outcome;
    stats
}

/// The state that the workers of a load share.
struct Progress<F> {
    clock: TargetClock,
    stats: Mutex<LoadStats>,
    /// The pairs of rejected groups, which are then written one by one.
    singles: Mutex<Vec<(Vec<u8>, Entry)>>,
    on_key: Mutex<F>,
}

impl<F: Fn()> Progress<F> {
    /// Shortens the TTL of `entry`. If the key has expired, counts it and returns false. Call this just before the
    /// write, because a load may take hours.
    fn shorten_ttl(&self, env: &Platform, entry: &mut Entry) -> bool {
        let expiry = entry.expiry();
        let is_alive = self.clock.shorten(entry, env.now());
        if !is_alive {
            probe!(Backups, "a restore skips a key whose TTL has ended");
            let mut stats = lock(&self.stats);
            stats.ended += 1;
            stats.ended_until = stats.ended_until.max(expiry);
            drop(stats);
            lock(&self.on_key)();
        }
        is_alive
    }

    fn count(&self, key: &[u8], outcome: Result<Answer, Failure>) {
        lock(&self.stats).count(key, outcome);
        lock(&self.on_key)();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

/// Runs `work` for all `items` in their order, in up to `workers` tasks.
async fn for_each<T: Send + 'static, F: Future<Output = ()> + Send>(
    env: &Platform,
    items: Vec<T>,
    workers: usize,
    work: impl Fn(T) -> F + Clone + Send + 'static,
) {
    let workers = workers.min(items.len());
    let items = Arc::new(Mutex::new(items.into_iter()));
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for _ in 0..workers {
        let items = items.clone();
        let work = work.clone();
        let done = done.clone();
        env.spawn("load", async move {
            loop {
                let next = lock(&items).next();
                let Some(item) = next else { break };
                work(item).await;
            }
            drop(done);
        });
    }
    drop(done);
    // The call returns when every worker has dropped its sender.
    let _ = finished.recv().await;
}

async fn write_group(tool: Arc<ToolClient>, mut group: Group, progress: Arc<Progress<impl Fn()>>) {
    group.0.retain_mut(|(_, entry)| progress.shorten_ttl(tool.env(), entry));
    let outcome = match group.write(&tool).await {
        Ok(false) => return lock(&progress.singles).extend(group.0),
        Ok(true) => Ok(Answer { status: 200, tag: None, body: Default::default() }),
        Err(failure) => Err(failure),
    };
    group.0.iter().for_each(|(key, _)| progress.count(key, outcome.clone()));
}

/// Writes one key. The value is sent as the raw body, because JSON escapes could make a valid value exceed the body
/// limit.
async fn write(tool: &ToolClient, key: &[u8], entry: &Entry, present: Present) -> Result<Answer, Failure> {
    let duration = entry.ttl();
    let ttl = |separator| duration.as_ref().map_or_else(String::new, |duration| format!("{separator}ttl={duration}"));
    let path = format!("{}{}", matrixkv_client::key_path(key), ttl('?'));
    let headers: &[_] = match present {
        Present::Replace => &[],
        Present::Keep => &[("if-none-match", "*")],
    };
    let put = Request { method: "PUT", path: &path, headers, body: &entry.value, key: Some(key) };
    if path.len() > PATH_BYTES_MAX {
        let path = format!("/import?key-bytes={}{}", key.len(), ttl('&'));
        let body = [key, &entry.value].concat();
        return tool.write(Request { method: "POST", path: &path, body: &body, ..put }).await;
    }
    tool.write(put).await
}

impl LoadStats {
    fn count(&mut self, key: &[u8], outcome: Result<Answer, Failure>) {
        let refusal = |reason| format!("{:?}: {reason}", String::from_utf8_lossy(key));
        match outcome {
            Ok(Answer { status: 200, .. }) => self.done += 1,
            Ok(Answer { status: 412, .. }) => self.kept += 1,
            Ok(response) => self.refused.push(refusal(format_error_response(response.status, &response.body))),
            Err(failure) => {
                self.has_given_up = true;
                self.unknown += u64::from(matches!(failure, Failure::Unknown(_)));
                self.refused.push(refusal(format!("given up: {failure}")));
            }
        }
    }
}
