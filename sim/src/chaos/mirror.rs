//! Checks watches with two programs. One mirrors a prefix through [`Client::watch`], while the other writes its keys
//! and splits and merges their shards. The mirror must receive each acknowledged write exactly once and in order, and
//! must end up equal to the cluster. No value that was deleted or has a TTL may be left by then.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use matrixkv::{
    api::cluster::Shards,
    client::{Client, Event, Failure, Keys, Start, Step, Txn, http::Answer},
    types::Rng,
};
use serde_json::json;
use tokio::task::JoinHandle;

use super::cluster::ProcessCluster;
use crate::{
    check::Invariant,
    cluster::{Cluster, retry},
    knobs::seeded_rng,
    record::lock,
};

const PREFIX: &str = "mirror/";
const KEYS: u64 = 60;
/// Number of concurrent writers. Several are needed, because a write that hits a fault blocks its writer for seconds.
const WRITERS: usize = 4;
/// The pauses after a write, after a split or a merge, and before a step is tried again.
const WRITE_PAUSE: Duration = Duration::from_millis(40);
const RESHAPE_PAUSE: Duration = Duration::from_millis(700);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The longest TTL of a key.
const TTL_MAX: Duration = Duration::from_secs(1);
/// Timeout for each of the final steps, which run without faults.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

/// The state shared by the mirroring and writing programs. Cheap to clone.
#[derive(Clone)]
struct Programs {
    cluster: ProcessCluster,
    client: Arc<Client>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The mirrored keys and values.
    rows: BTreeMap<Bytes, Bytes>,
    /// The last version seen of each key, including deleted keys.
    versions: BTreeMap<Bytes, u64>,
    /// The ranges that the watch has not finished listing.
    listing: Vec<Keys>,
    /// Number of writes so far. Each write uses its sequence number as its value.
    writes: u64,
    /// Writes, from value to key, that were sent after their key was listed and that the mirror has not received yet.
    unheard: BTreeMap<Bytes, Bytes>,
    acknowledged: BTreeSet<Bytes>,
    /// Values that must disappear: they have a TTL, or the mirror had them before an acknowledged deletion was sent.
    doomed: BTreeSet<Bytes>,
    /// The last error from trying to open the watch. Cleared once it opens.
    refusal: Option<Failure>,
    has_begun: bool,
}

impl State {
    /// Returns a unique value for a write of `key`, and records whether the mirror must receive the write.
    fn next_value(&mut self, key: &str) -> Bytes {
        self.writes += 1;
        let value = Bytes::from(self.writes.to_string());
        if self.has_begun && !self.listing.iter().any(|keys| keys.contains(key)) {
            self.unheard.insert(value.clone(), key.to_owned().into());
        }
        value
    }

    fn values_in(&self, keys: &Keys) -> Vec<Bytes> {
        self.rows.iter().filter(|(key, _)| keys.contains(key)).map(|(_, value)| value.clone()).collect()
    }

    /// Applies a watch event to the mirror. Returns an error if a correct watch could not have sent it.
    fn apply(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Put { key, value, version, .. } => {
                self.unheard.remove(&value);
                self.rows.insert(key.clone(), value);
                if let Some(last) = self.versions.insert(key.clone(), version).filter(|last| *last >= version) {
                    return Err(format!("hears version {version} of {key:?} after version {last}"));
                }
            }
            Event::Delete(key) | Event::Expire(key) => {
                self.rows.remove(&key).ok_or_else(|| format!("hears that {key:?} is gone, which it does not have"))?;
            }
            Event::DeleteRange(keys) => self.rows.retain(|key, _| !keys.contains(key)),
            Event::ReadAgain(keys) => {
                self.rows.retain(|key, _| !keys.contains(key));
                self.versions.retain(|key, _| !keys.contains(key));
                self.unheard.retain(|_, key| !keys.contains(key));
                self.listing.push(keys);
            }
            Event::Listed => self.listing.clear(),
            _ => {}
        }
        Ok(())
    }

    /// Describes the first mismatch between the mirror and the cluster's `rows`: a wrong value, a missed write or an
    /// unfinished listing. A doomed value counts too, even if both have it.
    fn differs_from(&self, rows: &BTreeMap<Bytes, Bytes>) -> Option<String> {
        if let Some((key, value)) = rows.iter().find(|(_, value)| self.doomed.contains(*value)) {
            return Some(format!("finds {value:?} at {key:?} in the cluster, despite a deletion or a TTL"));
        }
        let wrong = self.rows.keys().chain(rows.keys()).find(|key| self.rows.get(*key) != rows.get(*key));
        let wrong =
            wrong.map(|key| format!("has {:?} at {key:?}, and the cluster {:?}", self.rows.get(key), rows.get(key)));
        let missed = self.unheard.iter().find(|(value, _)| self.acknowledged.contains(*value));
        let missed =
            missed.map(|(value, key)| format!("has not heard of the acknowledged write of {value:?} to {key:?}"));
        wrong.or(missed).or_else(|| self.listing.first().map(|keys| format!("still waits for the list of {keys:?}")))
    }
}

/// A handle to the running programs.
pub(super) struct Mirror {
    programs: Programs,
    watcher: JoinHandle<()>,
}

impl Mirror {
    /// Starts the programs. Keys and shards change until `until`, and the mirror keeps watching until the final check.
    pub fn start(cluster: &ProcessCluster, until: Duration) -> Mirror {
        let client = Client::new((0..cluster.knobs().nodes).map(|node| cluster.http_address(node)));
        let programs = Programs { cluster: cluster.clone(), client: Arc::new(client), state: Arc::default() };
        for writer in 0..WRITERS {
            cluster.run(programs.clone().keep_writing(writer, until));
        }
        cluster.run(programs.clone().keep_reshaping(until));
        Mirror { watcher: cluster.run(programs.clone().follow()), programs }
    }

    /// Splits and merges once more, so that every passing run includes both. The cluster must be healed.
    pub async fn reshape(&self) {
        let Programs { cluster, state, .. } = &self.programs;
        let mut rng = seeded_rng(cluster.seed(), "last border of the mirror");
        // No key lies between these boundaries, and Prophet never refuses to merge an empty shard for its size.
        let key = key(rng.below(KEYS));
        for (path, end) in [("/split", '+'), ("/split", ','), ("/merge", '+')] {
            if !lock(state).has_begun {
                return;
            }
            let boundary = format!("{key}{end}");
            self.programs.require(|| self.programs.reshape(path, &boundary)).await;
            self.programs.write_some(&mut rng).await;
        }
    }

    /// Writes some more keys, and reports a violation unless the mirror converges to the cluster's contents.
    pub async fn check(self) {
        let cluster = &self.programs.cluster;
        self.programs.write_some(&mut seeded_rng(cluster.seed(), "last writes of the mirror")).await;
        cluster.sleep(TTL_MAX).await;
        self.programs.require(|| self.programs.compare()).await;
        self.watcher.abort();
    }
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:02}")
}

impl Programs {
    async fn follow(self) {
        let mut watch = loop {
            match self.client.watch(Keys::prefix(PREFIX), Start::List).await {
                Ok(watch) => break watch,
                Err(failure) => lock(&self.state).refusal = Some(failure),
            }
            self.cluster.sleep(RETRY_PAUSE).await;
        };
        {
            let mut state = lock(&self.state);
            (state.refusal, state.has_begun, state.listing) = (None, true, vec![Keys::all()]);
        }
        let why = loop {
            let event = match watch.event().await {
                Ok(event) => event,
                Err(failure) => break format!("loses its watch: {failure}"),
            };
            let name = if matches!(event, Event::ReadAgain(_)) { "mirror reads again" } else { "mirror events" };
            self.cluster.record().count(name, u64::from(!matches!(event, Event::Position | Event::Interrupted(_))));
            if let Err(why) = lock(&self.state).apply(event) {
                break why;
            }
        };
        self.fail(&why);
    }

    async fn keep_writing(self, writer: usize, until: Duration) {
        let mut rng = seeded_rng(self.cluster.seed(), &format!("writer {writer} of the mirror"));
        while self.cluster.now() < until {
            self.write(&mut rng).await;
            self.cluster.sleep(WRITE_PAUSE).await;
        }
    }

    async fn write_some(&self, rng: &mut Rng) {
        for _ in 0..KEYS / 3 {
            self.write(rng).await;
        }
    }

    /// Sends one write of a random kind. The mirror is not required to receive a write that fails.
    async fn write(&self, rng: &mut Rng) {
        let first = rng.below(KEYS);
        let (one, other) = (key(first), key((first + rng.between(1, KEYS - 1)) % KEYS));
        let mut values = Vec::new();
        let mut value = |key: &str| {
            let value = lock(&self.state).next_value(key);
            values.push(value.clone());
            value
        };
        let mut deleted = Vec::new();
        let written = match rng.below(20) {
            0 => {
                let keys = Keys::range(&one, key(first + 8));
                deleted = lock(&self.state).values_in(&keys);
                self.client.delete_range(keys).await
            }
            1..4 => {
                deleted = lock(&self.state).values_in(&Keys::one(&one));
                self.client.delete(&one).await
            }
            4..7 => {
                let value = value(&one);
                lock(&self.state).doomed.insert(value.clone());
                self.client.set_for(&one, value, rng.duration(WRITE_PAUSE, TTL_MAX)).await
            }
            7..10 => {
                let txn = Txn::new().then(Step::set(&one, value(&one))).then(Step::set(&other, value(&other)));
                self.client.txn(&txn).await.map(drop)
            }
            _ => self.client.set(&one, value(&one)).await,
        };
        if written.is_ok() {
            lock(&self.state).acknowledged.extend(values);
            lock(&self.state).doomed.extend(deleted);
        }
    }

    /// Splits shards, and merges them again in the same order, until `until`.
    async fn keep_reshaping(self, until: Duration) {
        let mut rng = seeded_rng(self.cluster.seed(), "borders of the mirror");
        let mut boundaries = Vec::new();
        while self.cluster.now() < until {
            // Both may fail under faults.
            if boundaries.len() < rng.between(1, 3) as usize {
                let boundary = key(rng.below(KEYS));
                boundaries.extend(self.reshape("/split", &boundary).await.ok().map(|()| boundary));
            } else {
                let _ = self.reshape("/merge", &boundaries.remove(0)).await;
            }
            self.cluster.sleep(RESHAPE_PAUSE).await;
        }
    }

    /// Requests a split or merge at `boundary`. Also succeeds if the boundary is already in the desired state, because
    /// an earlier attempt may have taken effect without a response.
    async fn reshape(&self, path: &str, boundary: &str) -> Result<(), String> {
        let body = json!({ "key": boundary }).to_string();
        match self.client.request("POST", path, None, body.as_bytes()).await {
            Ok(Answer { status: 200, .. }) => self.cluster.record().count(&format!("mirror {}s", &path[1..]), 1),
            _ if self.has_boundary(boundary).await == Some(path == "/split") => {}
            other => return Err(format!("gets {other:?} for {path} at {boundary}")),
        }
        Ok(())
    }

    async fn has_boundary(&self, boundary: &str) -> Option<bool> {
        let answer = self.client.request("GET", "/shards", None, &[]).await.ok()?;
        let shards = serde_json::from_slice::<Shards>(&answer.body).ok()?.shards?;
        Some(shards.iter().any(|shard| shard.range.start == boundary || shard.range.end == boundary))
    }

    async fn compare(&self) -> Result<(), String> {
        let (mut rows, mut next) = (BTreeMap::new(), Some(Bytes::from(PREFIX)));
        while let Some(start) = next.filter(|start| start.starts_with(PREFIX.as_bytes())) {
            let page = self.client.scan(start, 10).await.map_err(|failure| format!("cannot be compared: {failure}"))?;
            rows.extend(page.rows.into_iter().filter(|(key, _)| key.starts_with(PREFIX.as_bytes())));
            next = page.next;
        }
        let state = lock(&self.state);
        if let Some(failure) = &state.refusal {
            return Err(format!("cannot begin its watch: {failure}"));
        }
        state.differs_from(&rows).map_or(Ok(()), Err)
    }

    /// Retries `step` until it succeeds, and reports a violation on timeout.
    async fn require<F: Future<Output = Result<(), String>>>(&self, step: impl Fn() -> F) {
        if let Err(why) = retry(&self.cluster, self.cluster.now() + STEP_TIMEOUT, RETRY_PAUSE, step).await {
            self.fail(&why);
        }
    }

    fn fail(&self, why: &str) {
        self.cluster.record().violation(Invariant::Watch, self.cluster.now(), format!("the mirror of {PREFIX} {why}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: &Bytes, version: u64) -> Event {
        Event::Put { key: "k".into(), value: value.clone(), version, lifetime: None, is_listed: false }
    }

    #[test]
    fn a_gap_a_duplicate_and_a_difference_are_found() {
        let mut state = State { has_begun: true, ..State::default() };
        let [first, second] = [state.next_value("k"), state.next_value("k")];
        let cluster = BTreeMap::from([("k".into(), second.clone())]);
        assert!(state.differs_from(&cluster).unwrap().contains("has None"));
        state.apply(put(&second, 2)).unwrap();
        assert_eq!(state.differs_from(&cluster), None, "the first write may not have happened");
        state.acknowledged.insert(first);
        assert!(state.differs_from(&cluster).unwrap().contains("has not heard"));
        state.doomed.extend(state.values_in(&Keys::one("k")));
        assert!(state.differs_from(&cluster).unwrap().contains("despite a deletion"));
        assert!(state.apply(put(&second, 2)).is_err() && state.apply(Event::Delete("other".into())).is_err());
    }
}
