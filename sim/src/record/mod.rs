//! The record of a run. The world writes into it, and a panic does not destroy it.

mod batch;
mod counters;
mod decode;
mod exchange;
mod readable;
mod transcript;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::probe;

use crate::{
    check::{Finding, Invariant, Observer, ledger::Ledger},
    history::{Event, EventType},
    script::{Asked, Step},
    show,
};

pub use counters::{Counters, DONE, REFUSED, Reaches, UNKNOWN};
pub use decode::http_in_words;
pub use exchange::{Activity, Effect, Exchange, Note};
pub use readable::{quoted, replace_quoted};
pub use transcript::{Conversation, Transcript};

/// Finds the fault in a history that grows, if it is time for a look and there is one.
pub type Look = Box<dyn FnMut(&[Event]) -> Option<(Invariant, Finding)> + Send>;

/// The record of a run. Cheap to clone; all clones are one.
#[derive(Clone, Default)]
pub struct Record {
    /// Hears every fact, and collects violations.
    pub observer: Observer,
    /// The requests on the keys of the workload `transactions`.
    pub ledger: Ledger,
    counters: Arc<Mutex<Counters>>,
    history: Arc<Mutex<Vec<Event>>>,
    /// Events with a time that has not come, by time and process.
    later: Arc<Mutex<BTreeMap<(u64, u64), Event>>>,
    /// Events that were written down after their time.
    earlier: Arc<Mutex<Vec<Event>>>,
    /// Values with a TTL: when each was acknowledged, and for how long it lives.
    ttls: Arc<Mutex<BTreeMap<String, (Duration, Duration)>>>,
    /// The keys whose operations are left out of the history.
    excused: Arc<Mutex<BTreeSet<String>>>,
    look: Arc<Mutex<Option<Look>>>,
    asked: Arc<Mutex<Vec<Asked>>>,
    /// Prints a line, in a record that is aloud.
    print: Option<fn(&str)>,
}

/// Ignores poison, since a panic of a node must not hide what led to it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

impl Record {
    /// A record that prints each fault as it happens.
    pub fn aloud(print: fn(&str)) -> Self {
        Record { print: Some(print), ..Record::default() }
    }

    /// The record of the same clients, whose cluster `observer` hears.
    pub fn with_observer(&self, observer: Observer) -> Self {
        Record { observer, ..self.clone() }
    }

    /// The record of a cluster with clients of its own. Only the counters and the violations are those of the whole run.
    pub fn of_other_clients(&self, observer: Observer) -> Self {
        Record { observer, counters: self.counters.clone(), ..Record::default() }
    }

    /// Prints a line if the record is aloud.
    pub fn announce(&self, line: &str) {
        self.print.inspect(|print| print(line));
    }

    /// A fault of `kind` found nothing to harm, for this reason.
    pub fn skip(&self, kind: &'static str, why: &'static str) {
        lock(&self.counters).skip(kind, why);
    }

    /// How often a fault was skipped so far.
    pub fn skips(&self, kind: &str) -> u64 {
        lock(&self.counters).skips(kind)
    }

    /// Adds `n` to a counter.
    pub fn count(&self, name: &str, n: u64) {
        lock(&self.counters).add(name, n);
    }

    /// The site of a fault at inner calls has struck `n` more times.
    pub fn count_strikes(&self, site: &str, n: u64) {
        lock(&self.counters).strike(site, n);
    }

    /// A client has called `function`.
    pub fn count_call(&self, function: &str, has_worked: bool) {
        lock(&self.counters).call(function, has_worked);
    }

    /// Adds how often the nodes reached each probe.
    pub fn count_probes(&self, reached: probe::ProbeHitCounts) {
        let mut counters = lock(&self.counters);
        reached.into_iter().for_each(|(situation, times)| counters.probe(situation, times));
    }

    /// A fault happened: `what`, which lasts for so long, if it lasts.
    pub fn fault(&self, kind: &str, at: Duration, lasts: Duration, what: &str) {
        lock(&self.counters).fault(kind);
        let lasting = if lasts.is_zero() { String::new() } else { format!(" (for {})", show::time(lasts)) };
        let text = format!("{kind}: {what}{lasting}");
        self.announce(&format!("{:>9.3} s  {text}", at.as_secs_f64()));
        self.observer.reporter().fault(at, lasts, text);
    }

    /// How often a fault happened so far.
    pub fn faults(&self, kind: &str) -> u64 {
        lock(&self.counters).faults(kind)
    }

    /// A client asked, or was answered. Where clients are threads, one that looked at the clock first may come later:
    /// the order of events is what counts, and their times do not go backwards.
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

    /// This event happens at its own time, which has not come.
    pub fn event_later(&self, event: Event) {
        lock(&self.later).insert((event.time, event.process), event);
    }

    /// This operation took place at the times of its events, which are over. Only the complete history has it.
    pub fn operation_earlier(&self, asked: Event, answered: Event) {
        lock(&self.earlier).extend([asked, answered]);
    }

    /// A write of `value` was acknowledged at `now`; the key is removed after `ttl`.
    pub fn note_ttl(&self, value: &str, now: Duration, ttl: Duration) {
        lock(&self.ttls).insert(value.to_owned(), (now, ttl));
    }

    /// When this value was acknowledged, and its TTL, if it has one.
    pub fn ttl(&self, value: &str) -> Option<(Duration, Duration)> {
        lock(&self.ttls).get(value).copied()
    }

    /// From now on the history is judged while it grows.
    pub fn judge_as_it_grows(&self, look: Look) {
        *lock(&self.look) = Some(look);
    }

    /// The keys that begin with `prefix` and were asked for so far.
    pub fn keys_asked(&self, prefix: &str) -> BTreeSet<String> {
        let history = lock(&self.history);
        let keys = history.iter().map(|event| &event.key);
        keys.filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// `client` takes `step` now. The number of the request, for [`Self::answered`].
    pub fn asks(&self, client: usize, step: Step, now: Duration) -> usize {
        let mut asked = lock(&self.asked);
        asked.push(Asked { client, step, began: now, ended: now });
        asked.len() - 1
    }

    /// The client does not wait any more.
    pub fn answered(&self, number: usize, now: Duration) {
        // The list is gone if a panic ended the run.
        if let Some(asked) = lock(&self.asked).get_mut(number) {
            asked.ended = now;
        }
    }

    /// Takes out what was asked, in the order of asking.
    pub fn take_asked(&self) -> Vec<Asked> {
        std::mem::take(&mut *lock(&self.asked))
    }

    /// Something must not be.
    pub fn violation(&self, invariant: Invariant, at: Duration, message: String) {
        self.observer.reporter().violation(invariant, at, message);
    }

    /// The counters so far.
    pub fn counters(&self) -> Counters {
        lock(&self.counters).clone()
    }

    /// A restore may lose the writes of `key`, so the history is to have no operation on it.
    pub fn excuse(&self, key: String) {
        lock(&self.excused).insert(key);
    }

    /// Takes out the history.
    pub fn take_history(&self) -> Vec<Event> {
        let earlier = std::mem::take(&mut *lock(&self.earlier));
        // Such an operation overlaps all others of its first and its last instant.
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
