//! Ends a run at its first violation. The history is judged while it grows, each time that it covers half as much time
//! again.
//!
//! Invariant: up to the violation the run is what it would be otherwise. So a look at the history takes place where a
//! client writes into it, takes no simulated time and wakes no task.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};

use crate::{
    check::{Finding, Invariant, ledger::Ledger, linear, model::FastClocks},
    history::Event,
    plan::{Plan, fast_clocks},
    world::World,
};

/// When the history is judged for the first time.
const FIRST_LOOK: Duration = Duration::from_secs(6);

/// Judges a history that grows.
struct Looks {
    ledger: Ledger,
    clocks: FastClocks,
    next: Duration,
}

impl Looks {
    fn new(ledger: Ledger, clocks: FastClocks) -> Self {
        Looks { ledger, clocks, next: FIRST_LOOK }
    }

    /// The fault in `history`, if it is time for a look and there is one.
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

/// Takes `course` until it ends, or until something is violated.
pub async fn until_violated(world: &World, plan: &Plan, course: impl Future<Output = ()>) {
    let record = world.record();
    let mut looks = Looks::new(record.ledger.clone(), fast_clocks(plan));
    record.judge_as_it_grows(Box::new(move |history| looks.look(history)));
    let violated = record.observer.reporter().first_violation();
    if let Either::Right(_) = select(pin!(course), violated).await {
        world.abandon().await;
    }
}
