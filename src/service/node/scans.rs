//! Reads the long scans of a store in tasks of their own, so that they use other cores than the driver.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{parts::Parts, watchdog::Watch};
use crate::{
    engine::rows_scanned,
    env::{Env, Work},
    probe::probe,
    store::{DetachedScan, Input, Ticket},
    types::Instant,
    wire::{DataReply, Refusal, Response},
};

/// Scans at once, where `limits.memory-max` has room for as many pages.
const RUNNING_MAX: u64 = 8;

/// The scans that run, and those that wait for their turn.
pub(super) struct Scans<E: Env> {
    parts: Arc<Parts<E>>,
    places: Arc<Semaphore>,
    running: Arc<Semaphore>,
    /// A scan reads on a thread of the runtime, where a disk can hang as well as in a turn.
    watch: Watch,
}

impl<E: Env> Scans<E> {
    /// At most `waiting_max` scans are under way.
    pub fn new(parts: Arc<Parts<E>>, waiting_max: usize) -> Self {
        let pages = parts.config.limits.turn_answers_bytes_max() / DetachedScan::bytes_max();
        // One worker stays free for the driver and for short requests.
        let running = (pages.min(RUNNING_MAX) as usize).min(parts.env.workers() - 1);
        let running = Arc::new(Semaphore::new(running.max(1)));
        let places = Arc::new(Semaphore::new(waiting_max.min(Semaphore::MAX_PERMITS)));
        Scans { watch: parts.watched("the disk of scans"), parts, places, running }
    }

    /// Answers `scan`, or returns it to the store.
    pub fn begin(&self, scan: Box<DetachedScan>) {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            return refuse(&self.parts, scan.ticket, Refusal::Overloaded("too many scans wait in this store".into()));
        };
        let (parts, running, watch) = (self.parts.clone(), self.running.clone(), self.watch.clone());
        let until = parts.env.now() + scan.request.timeout;
        self.parts.env.spawn("scan", async move {
            let running = running.acquire_owned().await.expect("the semaphore is never closed");
            run(&parts, &watch, *scan, until, [place, running]).await;
        });
    }
}

async fn run<E: Env>(
    parts: &Parts<E>,
    watch: &Watch,
    scan: DetachedScan,
    until: Instant,
    _permits: [OwnedSemaphorePermit; 2],
) {
    let ticket = scan.ticket;
    if parts.env.now() >= until {
        return refuse(parts, ticket, Refusal::too_late());
    }
    let (underway, scanned_before) = (watch.begin(), rows_scanned());
    let (page, rows_scanned) = (scan.read(), rows_scanned() - scanned_before);
    drop(underway);
    // The view ends here, and not with this task.
    let mut request = { scan }.request;
    parts.env.compute(Work { rows_scanned, ..Work::default() }).await;
    if parts.engine.take_has_new_damage() {
        probe!(Overload, "a scan beside the turns meets a damaged value");
        parts.disk_state.wake_repair.notify_one();
    }
    let Some(page) = page else {
        request.timeout = until.since(parts.env.now());
        if !parts.inboxes.to_store(Input::Rescan(ticket, Box::new(request))) {
            refuse(parts, ticket, Refusal::inbox_full());
        }
        return;
    };
    parts.store_tickets.answer(&parts.network, ticket.0, Response::Data(DataReply::Done(page)));
    // No limit counts the page until its receiver has it, so the next scan waits for that task.
    parts.env.let_others_run().await;
}

fn refuse<E: Env>(parts: &Parts<E>, ticket: Ticket, refusal: Refusal) {
    parts.store_tickets.answer(&parts.network, ticket.0, Response::Data(DataReply::Refused(refusal)));
}
