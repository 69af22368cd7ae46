//! Admission control for costly requests: scan pages and large writes. A store does all its work in one loop, so a few
//! such requests saturate it, and more would only delay raft and other clients. The excess waits here, where it costs
//! nothing and can still be rejected with a definite outcome. Callers get equal shares of bytes, regardless of how many
//! connections each has.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv_base::{
    gauge::gauge,
    invariant::invariant,
    mutex::lock,
    probe::probe,
    threshold::{Threshold, threshold},
    types::StoreId,
    wire::{Op, RangeOp, TxnOp},
};
use matrixkv_env::within;
use tokio::sync::oneshot;

use super::Router;
use crate::error::{Cause, Error};

/// Maximum bytes of costly requests (scan pages and large writes) that a node has in flight to one store. Reads and
/// writes each have this budget. A store with a long round-trip time gets a multiple of it.
const IN_FLIGHT_BYTES_MAX: Threshold<u64> = threshold!("admitted-bytes", 2 << 20);
/// A request is costly, and must pass the admission queue, if its bytes exceed [`IN_FLIGHT_BYTES_MAX`] divided by this.
const COSTLY_REQUEST_THRESHOLD_DIVISOR: u64 = 64;
/// The limit on the bytes in flight to a store grows with the round-trip time to that store, so that distance does not
/// limit throughput. Each interval of this length adds [`IN_FLIGHT_BYTES_MAX`].
const ROUND_TRIP_PER_BUDGET_INCREMENT: Duration = Duration::from_millis(5);
/// Estimated bytes per row, used to derive the cost of a page from its row limit.
const ESTIMATED_ROW_BYTES: u64 = 256;
/// Maximum time that a request waits for admission. It also waits no longer than half of its remaining time.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(10);

/// Identifies the sender of a request for fair queueing. The default value stands for the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestOrigin(pub u64);

impl RequestOrigin {
    /// The origin whose requests skip admission control. The caller must limit such requests itself.
    pub const BYPASSES_ADMISSION: RequestOrigin = RequestOrigin(u64::MAX);
}

/// The key of an admission queue: the target store, and whether the queue is for reads.
type AdmissionQueueKey = (StoreId, bool);

/// The admission queue for one store's reads or writes, with start-time fair queueing.
#[derive(Default)]
struct FairQueue {
    in_flight_bytes: u64,
    in_flight_bytes_max: u64,
    /// The virtual clock of the start-time fair queueing algorithm, measured in bytes. It equals the virtual start time
    /// of the most recently admitted request.
    virtual_time: u64,
    /// For each sender, the value of `virtual_time` at which its last request counts as finished: that request's
    /// virtual start time plus its cost in bytes.
    finish_tags: BTreeMap<RequestOrigin, u64>,
    arrival_counter: u64,
    /// The waiting requests with their costs, ordered by virtual start time and then by arrival.
    waiting_requests: BTreeMap<(u64, u64), (u64, oneshot::Sender<AdmissionPermit>)>,
}

/// Limits the bytes of costly requests in flight to each store. Holds one fair queue for a store's reads and one for
/// its writes, each only while it has a request in flight.
#[derive(Clone, Default)]
pub(super) struct AdmissionControl(Arc<Mutex<BTreeMap<AdmissionQueueKey, FairQueue>>>);

/// An admitted request's share of its queue's byte budget, released on drop.
pub(super) struct AdmissionPermit {
    admission: AdmissionControl,
    queue_key: AdmissionQueueKey,
    cost_bytes: u64,
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.admission.release(self.queue_key, self.cost_bytes);
    }
}

impl AdmissionControl {
    pub fn new() -> AdmissionControl {
        let admission = AdmissionControl::default();
        gauge("lanes with costly requests", &admission.0, |queues| lock(queues).len());
        admission
    }

    /// Queues a request, and returns a receiver for its permit. The permit is available immediately if the budget has
    /// room.
    fn enqueue(
        &self,
        queue_key: AdmissionQueueKey,
        origin: RequestOrigin,
        cost: u64,
        budget: u64,
    ) -> oneshot::Receiver<AdmissionPermit> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut queues = lock(&self.0);
            let queue = queues.entry(queue_key).or_default();
            let finish_tag = queue.finish_tags.entry(origin).or_default();
            let start = queue.virtual_time.max(*finish_tag);
            (*finish_tag, queue.arrival_counter, queue.in_flight_bytes_max) =
                (start + cost, queue.arrival_counter + 1, budget);
            queue.waiting_requests.insert((start, queue.arrival_counter), (cost, sender));
        }
        self.release(queue_key, 0);
        receiver
    }

    /// Returns `cost` bytes to the queue's budget, and admits the waiting requests that fit.
    fn release(&self, queue_key: AdmissionQueueKey, cost: u64) {
        let mut admitted = Vec::new();
        {
            let mut queues = lock(&self.0);
            let Some(queue) = queues.get_mut(&queue_key) else { return };
            queue.in_flight_bytes -= cost;
            while let Some(next) = queue.waiting_requests.first_entry() {
                let cost = next.get().0;
                let is_cancelled = next.get().1.is_closed();
                if !is_cancelled
                    && queue.in_flight_bytes > 0
                    && queue.in_flight_bytes + cost > queue.in_flight_bytes_max
                {
                    break;
                }
                let ((start, _), (_, sender)) = next.remove_entry();
                if !is_cancelled {
                    (queue.in_flight_bytes, queue.virtual_time) = (queue.in_flight_bytes + cost, start);
                    admitted.push((sender, cost));
                }
            }
            invariant!(
                admitted.iter().all(|(_, cost)| queue.in_flight_bytes <= queue.in_flight_bytes_max.max(*cost)),
                "admitted {} bytes, more than the budget of {}",
                queue.in_flight_bytes,
                queue.in_flight_bytes_max
            );
            invariant!(
                queue.in_flight_bytes > 0 || queue.waiting_requests.is_empty(),
                "requests are waiting in an admission queue with nothing in flight"
            );
            // Forget the senders whose virtual finish time is not after the queue's `virtual_time`. This does not
            // affect fairness: their next request starts at `virtual_time` anyway, exactly like that of a new sender.
            if queue.finish_tags.len() > 2 * queue.waiting_requests.len() {
                queue.finish_tags.retain(|_, finish_tag| *finish_tag > queue.virtual_time);
            }
            if queue.in_flight_bytes == 0 {
                queues.remove(&queue_key);
            }
        }
        // Send outside the lock: a permit whose receiver is gone is dropped here, and its release takes the lock.
        for (sender, cost) in admitted {
            drop(sender.send(AdmissionPermit { admission: self.clone(), queue_key, cost_bytes: cost }));
        }
    }
}

/// Returns the cost of `op` in bytes for admission control, or `None` if `op` may be sent without waiting for
/// admission. The later requests of a transaction never wait, because the transaction already holds locks.
#[inline]
pub(super) fn admission_cost_bytes(op: &Op) -> Option<u64> {
    let page = |rows: u32, bytes: u32| u64::from(bytes).min(u64::from(rows) * ESTIMATED_ROW_BYTES);
    let cost = match op {
        Op::Write(_) => op.bytes() as u64,
        Op::Txn(step) if matches!(**step, TxnOp::Run(..) | TxnOp::RunStepsNonAtomically(_)) => op.bytes() as u64,
        Op::Scan { rows_max, bytes_max, .. } => page(*rows_max, *bytes_max),
        Op::Export { bytes_max, .. } => page(u32::MAX, *bytes_max),
        Op::Range(op) => match **op {
            RangeOp::ListForWatch { rows_max, bytes_max, .. } => page(rows_max, bytes_max),
            _ => 0,
        },
        _ => 0,
    };
    (cost > IN_FLIGHT_BYTES_MAX.get() / COSTLY_REQUEST_THRESHOLD_DIVISOR).then_some(cost)
}

impl Router {
    /// Waits in the admission queue `queue_key` until this node may send a request of `cost` bytes. `remaining` is the
    /// time until the request's deadline. Fails as overloaded if the wait times out.
    pub(super) async fn admit(
        &self,
        queue_key: AdmissionQueueKey,
        origin: RequestOrigin,
        cost: u64,
        remaining: Duration,
    ) -> Result<AdmissionPermit, Error> {
        let steps =
            self.median_round_trip(queue_key.0).unwrap_or_default().div_duration_f64(ROUND_TRIP_PER_BUDGET_INCREMENT)
                as u64;
        let budget = IN_FLIGHT_BYTES_MAX.get() * (1 + steps);
        let mut permit = self.admission.enqueue(queue_key, origin, cost, budget);
        if let Ok(permit) = permit.try_recv() {
            return Ok(permit);
        }
        probe!(Overload, "a costly request waits for its turn");
        let kinds = if queue_key.1 { "scans" } else { "long writes" };
        let refusal =
            || Error::new(Cause::Overloaded, format!("overloaded: too many {kinds} wait for {}", queue_key.0));
        within(&self.env, ADMISSION_WAIT_MAX.min(remaining / 2), permit).await.and_then(Result::ok).ok_or_else(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_light_caller_overtakes_the_backlog_of_a_heavy_one() {
        let admission = AdmissionControl::default();
        let queue_key = (StoreId(1), true);
        let enter = |origin| admission.enqueue(queue_key, RequestOrigin(origin), 10, 10);
        let mut heavy: Vec<_> = (0..50).map(|_| enter(1)).collect();
        let mut light = enter(2);
        let first = heavy[0].try_recv().unwrap();
        assert!(light.try_recv().is_err() && heavy[1].try_recv().is_err());
        assert!(
            admission.enqueue((StoreId(2), true), RequestOrigin(1), 99, 10).try_recv().is_ok(),
            "another store has room"
        );
        drop(first);
        let second = light.try_recv().unwrap();
        drop(heavy.drain(..49));
        drop(second);
        drop(heavy[0].try_recv().unwrap());
        assert!(lock(&admission.0).is_empty());
    }
}
