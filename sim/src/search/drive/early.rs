//! Ends a run at its first violation. The history is checked as it grows, each time its duration has increased by half.
//!
//! Invariant: up to the violation, the run is identical to one without these checks. A check therefore runs inline when
//! a client appends to the history, takes no simulated time and wakes no task.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, select};

use crate::{
    check::{Invariant, linear},
    plan::{Plan, fast_clocks},
    world::World,
};

/// When the history is first checked.
const FIRST_CHECK: Duration = Duration::from_secs(6);

/// Runs `course` until it ends or an invariant is violated.
pub async fn until_violated(world: &World, plan: &Plan, course: impl Future<Output = ()>) {
    let record = world.record();
    let (ledger, clocks, mut next) = (record.ledger.clone(), fast_clocks(plan), FIRST_CHECK);
    record.check_as_it_grows(Box::new(move |history| {
        let now = Duration::from_nanos(history.last()?.time);
        if now < next {
            return None;
        }
        next = now * 3 / 2;
        if let linear::CheckResult::Violated(finding) = linear::check(history) {
            return Some((Invariant::Linearizable, finding));
        }
        ledger.check(&clocks).map(|(_, finding)| (Invariant::Transactions, finding))
    }));
    let violated = record.observer.reporter().first_violation();
    if let Either::Right(_) = select(pin!(course), violated).await {
        world.abandon().await;
    }
}
