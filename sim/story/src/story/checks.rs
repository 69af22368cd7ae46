//! The checks of a story that uses the command `check`. They are the same as in a seeded run: the observer receives
//! every trace event, and the responses go to the linearizability checker.

use std::{cell::RefCell, time::Duration};

use matrixkv::{
    engine::{Table, View},
    read_trace::{self, ReadTraceEvent},
    store::{inspect, stored_orphaned_ranges},
    types::TraceEvent,
};

use super::{Cluster, Verdict, answers, turns::Node};
use crate::{
    check::{
        Invariant, Observer, Violation,
        coverage::Coverage,
        linear::{self, CheckResult},
        matching::StoredLogs,
    },
    show,
};

/// In the messages of the checks, the number of a node is the id of its store.
#[derive(Default)]
pub(super) struct Checks {
    pub observer: Observer,
    coverage: RefCell<Coverage>,
}

thread_local! {
    /// The read trace events of the store that is being called.
    static READ_EVENTS: RefCell<Vec<ReadTraceEvent>> = const { RefCell::new(Vec::new()) };
}

impl Cluster {
    /// Calls store `id`, and checks the read trace events that it reports during the call.
    pub(super) fn call<T>(&mut self, id: u64, call: impl FnOnce(&mut Node) -> T) -> T {
        read_trace::set_trace_listener(|claim| READ_EVENTS.with_borrow_mut(|claims| claims.push(claim)));
        READ_EVENTS.take();
        let result = call(self.node(id));
        for claim in READ_EVENTS.take() {
            self.checks.iter().for_each(|checks| checks.observer.claim(id as usize, self.now(), &claim));
        }
        result
    }

    pub(super) fn observe(&self, id: u64, event: &TraceEvent) {
        if let Some(Checks { observer, coverage }) = &self.checks {
            observer.on_event(id as usize, self.now(), event);
            coverage.borrow_mut().on_event(id as usize, self.now(), event);
        }
    }

    /// Reports a violation, if the story has checks.
    pub(super) fn violation(&self, invariant: Invariant, message: String) {
        if let Some(checks) = &self.checks {
            checks.observer.reporter().violation(invariant, self.now(), message);
        }
    }

    /// Checks that the stats of a store's replicas match their rows. This runs in every story, even without `check`.
    pub(super) fn recount(&self, id: u64) {
        let node = &self.nodes[&id];
        for shard in node.store.find_stats_mismatches(&node.disk.view()).unwrap() {
            self.fail(Invariant::Applied, format!("the sums of {shard} on store {id} are not those of its rows"));
        }
    }

    /// Checks that a commit deletes no row of an orphaned range, which may be the last copy. The exception is a row
    /// that the former replica changed in the same commit, as the commit's `events` report.
    pub(super) fn check_orphaned_rows(&self, id: u64, before: &View, events: &[TraceEvent]) {
        let after = self.nodes[&id].disk.view();
        for orphan in stored_orphaned_ranges(&after).unwrap() {
            let range = &orphan.shard.range;
            for row in before.scan(Table::Data, &range.start, &range.end).unwrap() {
                let (key, _) = row.unwrap();
                let changes_key =
                    |event: &TraceEvent| matches!(event, TraceEvent::RowChanged { change, .. } if change.key == key);
                if after.get(Table::Data, &key).unwrap().is_none() && !events.iter().any(changes_key) {
                    let (key, range) = (show::bytes(&key), show::range(range));
                    self.fail(Invariant::Durable, format!("store {id} deletes {key} from its orphaned range {range}"));
                }
            }
        }
    }

    /// Reports a violation. A story without checks panics instead.
    fn fail(&self, invariant: Invariant, message: String) {
        assert!(self.checks.is_some(), "{message}");
        self.violation(invariant, message);
    }

    /// Checks that the logs match, that no two replicas of a store overlap, and that every row has an owner.
    fn inspect_disks(&self) {
        let mut logs = StoredLogs::default();
        for (id, node) in &self.nodes {
            let view = node.disk.view();
            match logs.read(*id as usize, &view).and_then(|()| inspect(&view)) {
                Ok(found) => {
                    found
                        .inconsistencies
                        .iter()
                        .for_each(|why| self.violation(Invariant::Ranges, format!("store {id}: {why}")));
                }
                Err(error) => self.violation(Invariant::Applied, format!("store {id} cannot be read: {error}")),
            }
        }
        logs.check().into_iter().for_each(|why| self.violation(Invariant::LogMatching, why));
    }

    /// Ends the story, and checks its responses and its disks.
    pub fn verdict(self) -> Verdict {
        let mut verdict = Verdict::default();
        if let Some(Checks { observer, coverage }) = &self.checks {
            let (history, contradiction) =
                answers::history(self.requests.all.iter().chain(&self.requests.snapshots.scans));
            match linear::check(&history) {
                CheckResult::Linearizable => {}
                CheckResult::Violated(finding) => {
                    observer.reporter().finding(Invariant::Linearizable, self.now(), finding)
                }
                CheckResult::Undecided(_) => verdict.is_undecided = true,
            }
            contradiction.into_iter().for_each(|why| self.violation(Invariant::Linearizable, why));
            self.check_watches(Duration::ZERO);
            self.inspect_disks();
            verdict.violations = observer.finish().0;
            verdict.reached = coverage.borrow_mut().take();
        }
        verdict.violations.extend(self.panic.clone().map(|why| Violation::new(Invariant::Panic, self.now(), why)));
        verdict.violations.extend(self.assertions);
        verdict
    }
}
