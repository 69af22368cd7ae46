//! The violations of a run, and the events that explain them. A run collects violations instead of stopping at the
//! first, since the second often explains it.

mod events;
mod finding;
mod story;
mod words;

use std::{fmt, ops::Range, sync::Mutex, time::Duration};

use futures_channel::oneshot;
use matrixkv::types::{StoreId, TraceEvent};

use self::events::Events;
pub use self::{
    finding::Finding,
    story::{Line, Story},
};
use super::{Invariant, lock};
use crate::{history::Operation, show};

/// Violations of an invariant that are kept; a broken run can have one for each entry.
const VIOLATIONS_MAX: usize = 8;

/// Something that must not be.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// When, since the start of the run.
    pub at: Duration,
    /// How.
    pub message: String,
    /// The operations of clients that show it, where they do.
    pub operations: Vec<Operation>,
    /// Its kind, where the linearizability checker found it.
    pub kind: Option<&'static str>,
    /// The faults that were under way during these operations.
    pub faults: Vec<String>,
}

impl Violation {
    /// Something that was seen at `at`.
    pub fn new(invariant: Invariant, at: Duration, message: String) -> Self {
        Violation { invariant, at, message, operations: Vec::new(), kind: None, faults: Vec::new() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: {}", self.invariant, show::time(self.at), self.message)
    }
}

/// Collects what the report of a run shows.
#[derive(Default)]
pub struct Reporter(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    violations: Vec<Violation>,
    /// Is dropped at the first violation.
    unviolated: Option<oneshot::Sender<()>>,
    /// See [`Story::status`].
    status: Option<String>,
    events: Events,
    /// While a second cluster runs: its name, and the events of the first one.
    first_cluster: Option<(String, Events)>,
    last_seen: Duration,
}

impl Reporter {
    /// Remembers an event of the world, to be printed with a failure.
    pub fn event(&self, at: Duration, text: String) {
        let mut inner = lock(&self.0);
        inner.last_seen = at;
        inner.events.world(at, text);
    }

    /// Remembers a fault that lasts for so long.
    pub fn fault(&self, at: Duration, lasts: Duration, text: String) {
        let mut inner = lock(&self.0);
        inner.last_seen = at;
        inner.events.fault(at, lasts, text);
    }

    /// All faults so far, with their moments.
    pub fn faults(&self) -> Vec<(Range<Duration>, String)> {
        lock(&self.0).events.faults.iter().map(|fault| (fault.at..fault.until, fault.text.clone())).collect()
    }

    /// No fault acts any more.
    pub fn healed(&self, at: Duration) {
        let mut inner = lock(&self.0);
        inner.last_seen = at;
        inner.events.healed(at);
    }

    /// A second cluster begins, with the same names for nodes, stores and shards. The story and all
    /// violations are about that cluster until [`Self::end_cluster`].
    pub fn begin_cluster(&self, name: &str) {
        let mut inner = lock(&self.0);
        inner.first_cluster = Some((name.into(), std::mem::take(&mut inner.events)));
    }

    /// The second cluster has ended.
    pub fn end_cluster(&self) {
        let mut inner = lock(&self.0);
        if let Some((_, events)) = inner.first_cluster.take().filter(|_| inner.violations.is_empty()) {
            inner.events = events;
        }
    }

    /// A node reports that this store is its own.
    pub fn home(&self, store: StoreId, node: usize) {
        lock(&self.0).events.homes.insert(store, node);
    }

    /// The operation that `process` began at `asked_at` read or named a version, which a report shows in these words.
    pub fn tag(&self, process: u64, asked_at: Duration, words: String) {
        lock(&self.0).events.tags.insert((process, asked_at), words);
    }

    /// A key in words, with the shard that has it now.
    pub fn key(&self, key: &str) -> String {
        self.binary_key(key.as_bytes())
    }

    /// As [`Self::key`], for a key that need not be UTF-8.
    pub fn binary_key(&self, key: &[u8]) -> String {
        let inner = lock(&self.0);
        let shard = inner.events.holder(key, inner.last_seen).map_or(String::new(), |shard| format!(" of {shard}"));
        format!("key {}{shard}", show::text(&String::from_utf8_lossy(key)))
    }

    /// A check has found something.
    pub fn violation(&self, invariant: Invariant, at: Duration, message: String) {
        self.add(Violation::new(invariant, at, message));
    }

    /// The history shows something that must not be.
    pub fn finding(&self, invariant: Invariant, end: Duration, finding: Finding) {
        let Finding { kind, message, operations } = finding;
        // It was there to be seen when the last answer came.
        let seen = operations.iter().filter_map(|one| one.return_time).max().map_or(end, Duration::from_nanos);
        let began = operations.first().map_or(seen, |first| Duration::from_nanos(first.invoke_time));
        let faults = self.faults().into_iter().filter(|(span, _)| span.start <= seen && began <= span.end);
        let faults = faults.map(|(_, text)| text).collect();
        self.add(Violation { invariant, at: seen, message, operations, kind, faults });
    }

    /// Whether the cluster has failed to recover, and its own diagnosis is not noted yet.
    pub fn lacks_status(&self) -> bool {
        let inner = lock(&self.0);
        inner.status.is_none() && inner.violations.iter().any(|violation| violation.invariant.is_of_recovery())
    }

    /// Keeps that diagnosis for the report.
    pub fn note_status(&self, status: String) {
        lock(&self.0).status.get_or_insert(status);
    }

    /// Resolves at the next violation.
    pub fn first_violation(&self) -> oneshot::Receiver<()> {
        let (unviolated, violated) = oneshot::channel();
        lock(&self.0).unviolated = Some(unviolated);
        violated
    }

    /// Whether anything was violated so far.
    pub fn is_violated(&self) -> bool {
        !lock(&self.0).violations.is_empty()
    }

    /// The time of the last fact or event.
    pub fn last_seen(&self) -> Duration {
        lock(&self.0).last_seen
    }

    /// Keeps `violation`, unless its invariant has enough of them.
    pub fn add(&self, mut violation: Violation) {
        let mut inner = lock(&self.0);
        if let Some((name, _)) = &inner.first_cluster {
            violation.message = format!("in {name}, {}", violation.message);
        }
        inner.unviolated = None;
        let same = inner.violations.iter().filter(|other| other.invariant == violation.invariant);
        if same.count() < VIOLATIONS_MAX {
            inner.violations.push(violation);
        }
    }

    pub(super) fn fact(&self, node: usize, at: Duration, fact: &TraceEvent) {
        let mut inner = lock(&self.0);
        inner.events.fact(node, at, fact);
        inner.last_seen = at;
    }

    /// Takes out what was found: the violations, and what led to the first. `explain` may add to each message.
    pub(super) fn finish(&self, explain: impl Fn(&mut String)) -> (Vec<Violation>, Story) {
        let mut inner = lock(&self.0);
        let mut violations = std::mem::take(&mut inner.violations);
        violations.iter_mut().for_each(|violation| explain(&mut violation.message));
        let story = violations.first().map(|first| inner.events.story(first)).unwrap_or_default();
        for violation in &mut violations {
            violation.message = show::named(&violation.message, &inner.events.homes);
        }
        (violations, Story { status: inner.status.take(), ..story })
    }

    /// Forgets all events when the run is over.
    pub fn release(&self) {
        *lock(&self.0) = Inner::default();
    }
}
