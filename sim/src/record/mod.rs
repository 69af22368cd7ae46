//! Collects the history, counters and violations of a run. The world writes to the record, which survives a panic.

mod batch;
mod counters;
mod decode;
mod exchange;
mod message;
mod readable;
mod transcript;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use matrixkv::probe;

use crate::{
    check::{Finding, Invariant, Observer, ledger::Ledger},
    history::{Event, EventType},
    script::{SentRequest, Step},
    show,
};

pub use counters::{Counters, DONE, REFUSED, Reaches, UNKNOWN};
pub use decode::http_in_words;
pub use exchange::{Activity, Effect, Exchange, Note};
pub use readable::{quoted, replace_quoted};
pub use transcript::{Conversation, Transcript};

/// An incremental checker, called after each event with the history so far. It decides when to check, and returns a
/// violation if it finds one.
pub type Look = Box<dyn FnMut(&[Event]) -> Option<(Invariant, Finding)> + Send>;

/// The record of a run. Cheap to clone; clones share their state.
#[derive(Clone, Default)]
pub struct Record {
    /// Receives every trace event, and collects violations.
    pub observer: Observer,
    /// The requests on the keys of the workload `transactions`.
    pub ledger: Ledger,
    /// Why the linearizability checker could not decide, for the first such history of any cluster in the run.
    pub undecided: Arc<OnceLock<String>>,
    counters: Arc<Mutex<Counters>>,
    history: Arc<Mutex<Vec<Event>>>,
    /// Events scheduled for a future time, by time and process.
    later: Arc<Mutex<BTreeMap<(u64, u64), Event>>>,
    /// Events that were recorded retroactively.
    earlier: Arc<Mutex<Vec<Event>>>,
    /// For each value with a TTL, the time at which its write was acknowledged, and the TTL.
    ttls: Arc<Mutex<BTreeMap<String, (Duration, Duration)>>>,
    /// The keys whose operations are left out of the history.
    excused: Arc<Mutex<BTreeSet<String>>>,
    look: Arc<Mutex<Option<Look>>>,
    asked: Arc<Mutex<Vec<SentRequest>>>,
    /// Prints a progress line. Set only by `aloud`.
    print: Option<fn(&str)>,
}

/// Locks `mutex` and ignores poisoning, because a node's panic must not hide the events that led to it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

impl Record {
    /// Creates a record that prints each fault as it happens.
    pub fn aloud(print: fn(&str)) -> Self {
        Record { print: Some(print), ..Record::default() }
    }

    /// Returns a record that shares this one's clients and history, but uses `observer` for the cluster.
    pub fn with_observer(&self, observer: Observer) -> Self {
        Record { observer, ..self.clone() }
    }

    /// Returns a record for a cluster that has its own clients. It shares only counters and verdicts with the run.
    pub fn of_other_clients(&self, observer: Observer) -> Self {
        Record { observer, undecided: self.undecided.clone(), counters: self.counters.clone(), ..Record::default() }
    }

    /// Prints `line` if this record was created with `aloud`.
    pub fn announce(&self, line: &str) {
        self.print.inspect(|print| print(line));
    }

    /// Counts a fault of `kind` that was skipped because it had no target. `why` gives the reason.
    pub fn skip(&self, kind: &'static str, why: &'static str) {
        lock(&self.counters).skip(kind, why);
    }

    /// Returns how many faults of `kind` have been skipped so far.
    pub fn skips(&self, kind: &str) -> u64 {
        lock(&self.counters).skips(kind)
    }

    /// Adds `n` to a counter.
    pub fn count(&self, name: &str, n: u64) {
        lock(&self.counters).add(name, n);
    }

    /// Counts `n` more faults injected at `site`, a site of the fault `inner-calls`.
    pub fn count_strikes(&self, site: &str, n: u64) {
        lock(&self.counters).strike(site, n);
    }

    /// Counts a client's call of `function`, and whether it worked.
    pub fn count_call(&self, function: &str, has_worked: bool) {
        lock(&self.counters).call(function, has_worked);
    }

    /// Adds how often the nodes reached each probe.
    pub fn count_probes(&self, reached: probe::ProbeHitCounts) {
        let mut counters = lock(&self.counters);
        reached.into_iter().for_each(|(situation, times)| counters.probe(situation, times));
    }

    /// Records a fault that was injected at time `at`, and is described by `what`. `lasts` is zero if it is
    /// instantaneous.
    pub fn fault(&self, kind: &str, at: Duration, lasts: Duration, what: &str) {
        lock(&self.counters).fault(kind);
        let lasting = if lasts.is_zero() { String::new() } else { format!(" (for {})", show::time(lasts)) };
        let text = format!("{kind}: {what}{lasting}");
        self.announce(&format!("{:>9.3} s  {text}", at.as_secs_f64()));
        self.observer.reporter().fault(at, lasts, text);
    }

    /// Returns how many faults of `kind` have been injected so far.
    pub fn faults(&self, kind: &str) -> u64 {
        lock(&self.counters).faults(kind)
    }

    /// Appends a client's invocation or completion to the history. Clients on real threads may get here in a different
    /// order than they read the clock. The order of events is authoritative, so times are raised to stay monotonic.
    pub fn event(&self, mut event: Event) {
        let mut history = lock(&self.history);
        let mut later = lock(&self.later);
        while let Some(due) = later.first_entry().filter(|due| due.key().0 <= event.time) {
            history.push(due.remove());
        }
        drop(later);
        event.time = event.time.max(history.last().map_or(0, |last| last.time));
        history.push(event);
        let found = lock(&self.look).as_mut().and_then(|look| look(&history));
        if let Some((invariant, finding)) = found {
            let now = Duration::from_nanos(history.last().expect("pushed just now").time);
            self.observer.reporter().finding(invariant, now, finding);
        }
    }

    /// Schedules an event with a future timestamp. It enters the history once the history reaches that time.
    pub fn event_later(&self, event: Event) {
        lock(&self.later).insert((event.time, event.process), event);
    }

    /// Records an operation retroactively, at the past timestamps of its events. It appears only in the final history.
    pub fn operation_earlier(&self, asked: Event, answered: Event) {
        lock(&self.earlier).extend([asked, answered]);
    }

    /// Records that a write of `value` was acknowledged at `now`, and that its key expires after `ttl`.
    pub fn note_ttl(&self, value: &str, now: Duration, ttl: Duration) {
        lock(&self.ttls).insert(value.to_owned(), (now, ttl));
    }

    /// Returns when the write of `value` was acknowledged and its TTL, or `None` if it has no TTL.
    pub fn ttl(&self, value: &str) -> Option<(Duration, Duration)> {
        lock(&self.ttls).get(value).copied()
    }

    /// Installs `look` to check the history incrementally as events are added.
    pub fn check_as_it_grows(&self, look: Look) {
        *lock(&self.look) = Some(look);
    }

    /// Returns the keys in the history so far that start with `prefix`.
    pub fn keys_asked(&self, prefix: &str) -> BTreeSet<String> {
        let history = lock(&self.history);
        let keys = history.iter().map(|event| &event.key);
        keys.filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// Records that `client` starts `step` at `now`. Returns the request number to pass to [`Self::answered`].
    pub fn asks(&self, client: usize, step: Step, now: Duration) -> usize {
        let mut asked = lock(&self.asked);
        asked.push(SentRequest { client, step, began: now, ended: now });
        asked.len() - 1
    }

    /// Records that the client stopped waiting for request `number` at `now`.
    pub fn answered(&self, number: usize, now: Duration) {
        // The list is gone if a panic ended the run.
        if let Some(asked) = lock(&self.asked).get_mut(number) {
            asked.ended = now;
        }
    }

    /// Removes and returns all requests, in the order in which they started.
    pub fn take_sent_requests(&self) -> Vec<SentRequest> {
        std::mem::take(&mut *lock(&self.asked))
    }

    /// Reports a violation of `invariant`.
    pub fn violation(&self, invariant: Invariant, at: Duration, message: String) {
        self.observer.reporter().violation(invariant, at, message);
    }

    /// Returns a snapshot of the counters.
    pub fn counters(&self) -> Counters {
        lock(&self.counters).clone()
    }

    /// Excludes all operations on `key` from the history, because a restore may lose its writes.
    pub fn excuse(&self, key: String) {
        lock(&self.excused).insert(key);
    }

    /// Removes and returns the complete history, sorted by time.
    pub fn take_history(&self) -> Vec<Event> {
        let earlier = std::mem::take(&mut *lock(&self.earlier));
        // The sort is stable, so putting invocations first and completions last makes a retroactive operation overlap
        // all events that share its start or end time.
        let (asked, answered): (Vec<_>, Vec<_>) =
            earlier.into_iter().partition(|event| event.event_type == EventType::Invoke);
        let mut history = asked;
        history.append(&mut lock(&self.history));
        history.extend(answered);
        history.retain(|event| !lock(&self.excused).contains(&event.key));
        history.sort_by_key(|event| event.time);
        history
    }
}
