//! Admits costly requests: pages of rows, and long writes. A store does all its work in turns, so a few of them at once
//! use it fully, and more would only make its other clients and raft wait. The rest wait here, where they cost nothing
//! and can still be refused for certain. Callers take turns by bytes, however many connections each has.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::oneshot;

use super::Router;
use crate::{
    env::{Env, within},
    gauge::gauge,
    invariant::invariant,
    mutex::lock,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::StoreId,
    wire::{Op, RangeOp, TxnOp},
};

/// Bytes of costly reads, and as many of writes, that a node has under way to one near store.
const ADMITTED_BYTES: Threshold<u64> = threshold!("admitted-bytes", 2 << 20);
/// A request is costly with more than this part of them.
const COSTLY_PART: u64 = 64;
/// A distant store gets as many more for each such time of its round trip.
const ROUND_TRIP_STEP: Duration = Duration::from_millis(5);
/// Bytes that count for each row that a page may have.
const ROW_BYTES: u64 = 256;
/// A request waits for at most this time, and for half of its own.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The sender of requests, for taking turns. The default is the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin(pub u64);

impl Origin {
    /// Its requests do not wait. Their sender bounds them itself.
    pub const URGENT: Origin = Origin(u64::MAX);
}

/// A store, and whether the requests are reads.
type Lane = (StoreId, bool);

/// The requests of one lane, with start-time fair queueing.
#[derive(Default)]
struct Queue {
    under_way: u64,
    budget: u64,
    /// The start of the last request that was admitted, and the end of the last one of each origin. All are in bytes.
    clock: u64,
    ends: BTreeMap<Origin, u64>,
    arrivals: u64,
    /// By start and arrival, with the cost.
    waiting: BTreeMap<(u64, u64), (u64, oneshot::Sender<Pass>)>,
}

/// The lanes with a request under way.
#[derive(Clone, Default)]
pub(super) struct Admission(Arc<Mutex<BTreeMap<Lane, Queue>>>);

/// The place of a request, until it is dropped.
pub(super) struct Pass {
    admission: Admission,
    lane: Lane,
    cost: u64,
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.admission.release(self.lane, self.cost);
    }
}

impl Admission {
    pub fn new() -> Admission {
        let admission = Admission::default();
        gauge("lanes with costly requests", &admission.0, |lanes| lock(lanes).len());
        admission
    }

    /// Queues a request. Its pass comes at once if there is room.
    fn enter(&self, lane: Lane, origin: Origin, cost: u64, budget: u64) -> oneshot::Receiver<Pass> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut lanes = lock(&self.0);
            let queue = lanes.entry(lane).or_default();
            let end = queue.ends.entry(origin).or_default();
            let start = queue.clock.max(*end);
            (*end, queue.arrivals, queue.budget) = (start + cost, queue.arrivals + 1, budget);
            queue.waiting.insert((start, queue.arrivals), (cost, sender));
        }
        self.release(lane, 0);
        receiver
    }

    /// Takes `cost` back, and admits the next requests.
    fn release(&self, lane: Lane, cost: u64) {
        let mut admitted = Vec::new();
        {
            let mut lanes = lock(&self.0);
            let Some(queue) = lanes.get_mut(&lane) else { return };
            queue.under_way -= cost;
            while let Some(next) = queue.waiting.first_entry() {
                let (cost, is_gone) = (next.get().0, next.get().1.is_closed());
                if !is_gone && queue.under_way > 0 && queue.under_way + cost > queue.budget {
                    break;
                }
                let ((start, _), (_, sender)) = next.remove_entry();
                if !is_gone {
                    (queue.under_way, queue.clock) = (queue.under_way + cost, start);
                    admitted.push((sender, cost));
                }
            }
            invariant!(
                admitted.iter().all(|(_, cost)| queue.under_way <= queue.budget.max(*cost)),
                "{} bytes are admitted of {}",
                queue.under_way,
                queue.budget
            );
            invariant!(queue.under_way > 0 || queue.waiting.is_empty(), "costly requests wait in an idle lane");
            // An origin whose end has passed is as one that is new.
            if queue.ends.len() > 2 * queue.waiting.len() {
                queue.ends.retain(|_, end| *end > queue.clock);
            }
            if queue.under_way == 0 {
                lanes.remove(&lane);
            }
        }
        // A pass that comes back takes the lock.
        for (sender, cost) in admitted {
            drop(sender.send(Pass { admission: self.clone(), lane, cost }));
        }
    }
}

/// The bytes that count for `op`, if it is costly. The later steps of a transaction never wait, since its keys are
/// locked.
#[inline]
pub(super) fn cost(op: &Op) -> Option<u64> {
    let page = |rows: u32, bytes: u32| u64::from(bytes).min(u64::from(rows) * ROW_BYTES);
    let cost = match op {
        Op::Write(_) => op.bytes() as u64,
        Op::Txn(step) if matches!(**step, TxnOp::Run(..) | TxnOp::RunSteps(_)) => op.bytes() as u64,
        Op::Scan { rows_max, bytes_max, .. } => page(*rows_max, *bytes_max),
        Op::Export { bytes_max, .. } => page(u32::MAX, *bytes_max),
        Op::Range(op) => match **op {
            RangeOp::List { rows_max, bytes_max, .. } => page(rows_max, bytes_max),
            _ => 0,
        },
        _ => 0,
    };
    (cost > ADMITTED_BYTES.get() / COSTLY_PART).then_some(cost)
}

impl<E: Env> Router<E> {
    /// Waits until a request of this `cost` may go to `store`. It has `left` until its deadline. An error says why it
    /// must not.
    pub(super) async fn admit(&self, lane: Lane, origin: Origin, cost: u64, left: Duration) -> Result<Pass, String> {
        let steps = self.round_trip(lane.0).unwrap_or_default().div_duration_f64(ROUND_TRIP_STEP) as u64;
        let budget = ADMITTED_BYTES.get() * (1 + steps);
        planted!(AdmitAll, let budget = u64::MAX);
        let mut pass = self.admission.enter(lane, origin, cost, budget);
        if let Ok(pass) = pass.try_recv() {
            return Ok(pass);
        }
        probe!(Overload, "a costly request waits for its turn");
        let kinds = if lane.1 { "scans" } else { "long writes" };
        let refusal = || format!("overloaded: too many {kinds} wait for {}", lane.0);
        within(&self.env, WAIT_MAX.min(left / 2), pass).await.and_then(Result::ok).ok_or_else(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modest_caller_passes_the_queue_of_a_greedy_one() {
        let (admission, lane) = (Admission::default(), (StoreId(1), true));
        let enter = |origin| admission.enter(lane, Origin(origin), 10, 10);
        let mut greedy: Vec<_> = (0..50).map(|_| enter(1)).collect();
        let mut modest = enter(2);
        let first = greedy[0].try_recv().unwrap();
        assert!(modest.try_recv().is_err() && greedy[1].try_recv().is_err());
        assert!(admission.enter((StoreId(2), true), Origin(1), 99, 10).try_recv().is_ok(), "another store has room");
        drop(first);
        let second = modest.try_recv().unwrap();
        drop(greedy.drain(..49));
        drop(second);
        drop(greedy[0].try_recv().unwrap());
        assert!(lock(&admission.0).is_empty());
    }
}
