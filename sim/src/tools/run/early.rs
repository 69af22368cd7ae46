//! Ends a run at its first violation. The history is checked as it grows, each time its duration has increased by half.
//!
//! Invariant: up to the violation, the run is identical to one without these checks. A check therefore runs inline when
//! a client appends to the history, takes no simulated time and wakes no task.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};

use crate::{
    check::{Finding, Invariant, ledger::Ledger, linear, model::FastClocks},
    history::Event,
    plan::{Plan, fast_clocks},
    world::World,
};

/// When the history is first checked.
const FIRST_LOOK: Duration = Duration::from_secs(6);

/// Periodically checks a growing history.
struct Looks {
    ledger: Ledger,
    clocks: FastClocks,
    next: Duration,
}

impl Looks {
    fn new(ledger: Ledger, clocks: FastClocks) -> Self {
        Looks { ledger, clocks, next: FIRST_LOOK }
    }

    /// Checks `history` if the next check is due, and returns the violation that it finds, if any.
    fn look(&mut self, history: &[Event]) -> Option<(Invariant, Finding)> {
        let now = Duration::from_nanos(history.last()?.time);
        if now < self.next {
            return None;
        }
        self.next = now * 3 / 2;
        if let linear::Judgement::Violated(finding) = linear::check(history) {
            return Some((Invariant::Linearizable, finding));
        }
        self.ledger.judge(&self.clocks).map(|(_, finding)| (Invariant::Transactions, finding))
    }
}

/// Runs `course` until it ends or an invariant is violated.
pub async fn until_violated(world: &World, plan: &Plan, course: impl Future<Output = ()>) {
    let record = world.record();
    let mut looks = Looks::new(record.ledger.clone(), fast_clocks(plan));
    record.judge_as_it_grows(Box::new(move |history| looks.look(history)));
    let violated = record.observer.reporter().first_violation();
    if let Either::Right(_) = select(pin!(course), violated).await {
        world.abandon().await;
    }
}
