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

/// The number of violations that are kept for each invariant. A broken run can have one for every log entry.
const VIOLATIONS_MAX: usize = 8;

/// A violation of an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// When it was observed, relative to the start of the run.
    pub at: Duration,
    /// A description of the violation.
    pub message: String,
    /// The client operations that demonstrate it, if any.
    pub operations: Vec<Operation>,
    /// The kind of anomaly, if the linearizability checker found it.
    pub kind: Option<&'static str>,
    /// The faults that were active during these operations.
    pub faults: Vec<String>,
}

impl Violation {
    /// Creates a violation that was observed at `at`.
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
    /// Dropped at the first violation, which wakes the receiver.
    unviolated: Option<oneshot::Sender<()>>,
    /// See [`Story::status`].
    status: Option<String>,
    events: Events,
    /// While a second cluster runs: its name, and the events of the first one.
    first_cluster: Option<(String, Events)>,
    last_seen: Duration,
}

impl Inner {
    /// Returns the events, in order to add one that happens at `at`.
    fn events_at(&mut self, at: Duration) -> &mut Events {
        self.last_seen = at;
        &mut self.events
    }
}

impl Reporter {
    /// Records an event in the simulated world, to be printed with a failure.
    pub fn event(&self, at: Duration, text: String) {
        lock(&self.0).events_at(at).world(at, text);
    }

    /// Records a fault that starts at `at` and has the duration `lasts`.
    pub fn fault(&self, at: Duration, lasts: Duration, text: String) {
        lock(&self.0).events_at(at).fault(at, lasts, text);
    }

    /// Returns all faults so far, each with the interval in which it was active.
    pub fn faults(&self) -> Vec<(Range<Duration>, String)> {
        lock(&self.0).events.faults.iter().map(|fault| (fault.at..fault.until, fault.text.clone())).collect()
    }

    /// Records that all faults are healed.
    pub fn healed(&self, at: Duration) {
        lock(&self.0).events_at(at).healed(at);
    }

    /// Records the start of a second cluster, which reuses the names of nodes, stores and shards. The story and all
    /// violations refer to that cluster until [`Self::end_cluster`].
    pub fn begin_cluster(&self, name: &str) {
        let mut inner = lock(&self.0);
        inner.first_cluster = Some((name.into(), std::mem::take(&mut inner.events)));
    }

    /// Returns to the events of the first cluster, unless there is a violation to report.
    pub fn end_cluster(&self) {
        let mut inner = lock(&self.0);
        if let Some((_, events)) = inner.first_cluster.take().filter(|_| inner.violations.is_empty()) {
            inner.events = events;
        }
    }

    /// Records that `store` belongs to `node`.
    pub fn home(&self, store: StoreId, node: usize) {
        lock(&self.0).events.homes.insert(store, node);
    }

    /// Records that the operation that `process` invoked at `asked_at` read or named a version. A report shows `words`
    /// next to the operation.
    pub fn tag(&self, process: u64, asked_at: Duration, words: String) {
        lock(&self.0).events.tags.insert((process, asked_at), words);
    }

    /// Describes a key, with the shard that currently owns it.
    pub fn key(&self, key: impl AsRef<[u8]>) -> String {
        let (inner, key) = (lock(&self.0), key.as_ref());
        let shard = inner.events.holder(key, inner.last_seen).map_or(String::new(), |shard| format!(" of {shard}"));
        format!("key {}{shard}", show::bytes(key))
    }

    /// Records a violation that a check has found.
    pub fn violation(&self, invariant: Invariant, at: Duration, message: String) {
        self.add(Violation::new(invariant, at, message));
    }

    /// Records a violation that was found in the client history.
    pub fn finding(&self, invariant: Invariant, end: Duration, finding: Finding) {
        let Finding { kind, message, operations } = finding;
        // Date the violation by the last response, which is when it became observable.
        let seen = operations.iter().filter_map(|one| one.return_time).max().map_or(end, Duration::from_nanos);
        let began = operations.first().map_or(seen, |first| Duration::from_nanos(first.invoke_time));
        let faults = self.faults().into_iter().filter(|(span, _)| span.start <= seen && began <= span.end);
        let faults = faults.map(|(_, text)| text).collect();
        self.add(Violation { invariant, at: seen, message, operations, kind, faults });
    }

    /// Returns whether the cluster has failed to recover, and its own status report is not recorded yet.
    pub fn lacks_status(&self) -> bool {
        let inner = lock(&self.0);
        inner.status.is_none() && inner.violations.iter().any(|violation| violation.invariant.is_of_recovery())
    }

    /// Records the cluster's own status report, to be shown with the failure.
    pub fn note_status(&self, status: String) {
        lock(&self.0).status.get_or_insert(status);
    }

    /// Returns a future that resolves at the next violation.
    pub fn first_violation(&self) -> oneshot::Receiver<()> {
        let (unviolated, violated) = oneshot::channel();
        lock(&self.0).unviolated = Some(unviolated);
        violated
    }

    /// Returns whether any violation has been recorded.
    pub fn is_violated(&self) -> bool {
        !lock(&self.0).violations.is_empty()
    }

    /// Returns the time of the last recorded event.
    pub fn last_seen(&self) -> Duration {
        lock(&self.0).last_seen
    }

    /// Records `violation`, unless the limit for its invariant is reached.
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

    pub(super) fn on_event(&self, node: usize, at: Duration, event: &TraceEvent) {
        lock(&self.0).events_at(at).on_event(node, at, event);
    }

    /// Takes the violations, and the story of the events that led to the first one. `explain` may add to each message.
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
