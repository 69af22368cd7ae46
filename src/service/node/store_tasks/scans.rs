//! Reads the long scans of a store in tasks of their own, so that they use other cores than the driver.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    budget::semaphore,
    buggify::buggify,
    engine::rows_scanned,
    env::{Env, Work},
    node::{
        context::Context,
        damage::disk_state::DiskState,
        driver::{mailbox::StoreMailbox, watchdog::Watch},
    },
    probe::probe,
    store::{DetachedScan, Input, Ticket},
    types::Instant,
    wire::{DataReply, Refusal, Response},
};

/// Scans at once, where `limits.memory-max` has room for as many pages.
const RUNNING_MAX: u64 = 8;

/// The scans that run, and those that wait for their turn.
#[derive(Clone)]
pub(super) struct Scans<E: Env> {
    context: Arc<Context<E>>,
    store: StoreMailbox<E>,
    disk_state: Arc<DiskState>,
    places: Arc<Semaphore>,
    running: Arc<Semaphore>,
    /// A scan reads on a thread of the runtime, where a disk can hang as well as in a turn.
    watch: Watch,
}

impl<E: Env> Scans<E> {
    /// At most `waiting_max` scans are under way.
    pub fn new(
        context: Arc<Context<E>>,
        store: StoreMailbox<E>,
        disk_state: Arc<DiskState>,
        waiting_max: usize,
    ) -> Self {
        let pages = context.config.limits.turn_answers_bytes_max() / DetachedScan::bytes_max();
        // One worker stays free for the driver and for short requests.
        let running = (pages.min(RUNNING_MAX) as usize).min(context.env.workers() - 1);
        let running = semaphore("running scans", running.max(1));
        let places = semaphore("waiting scans", waiting_max.min(Semaphore::MAX_PERMITS));
        Scans { watch: context.watched("the disk of scans"), context, store, disk_state, places, running }
    }

    /// Answers `scan`, or returns it to the store.
    pub fn begin(&self, scan: Box<DetachedScan>) {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            return self.refuse(scan.ticket, Refusal::Overloaded("too many scans wait in this store".into()));
        };
        let (scans, until) = (self.clone(), self.context.env.now() + scan.request.timeout);
        self.context.env.spawn("scan", async move {
            let running = scans.running.clone().acquire_owned().await.expect("the semaphore is never closed");
            buggify!(E, Reads, "scan-late");
            scans.run(*scan, until, [place, running]).await;
        });
    }

    async fn run(&self, scan: DetachedScan, until: Instant, _permits: [OwnedSemaphorePermit; 2]) {
        let Scans { context, store, disk_state, watch, .. } = self;
        let ticket = scan.ticket;
        if context.env.now() >= until {
            return self.refuse(ticket, Refusal::too_late());
        }
        let (underway, scanned_before) = (watch.begin(), rows_scanned());
        let (page, rows_scanned) = (scan.read(), rows_scanned() - scanned_before);
        drop(underway);
        // The view ends here, and not with this task.
        let mut request = { scan }.request;
        context.env.compute(Work { rows_scanned, ..Work::default() }).await;
        if context.engine.take_has_new_damage() {
            probe!(Overload, "a scan beside the turns meets a damaged value");
            disk_state.begin_repair();
        }
        let Some(page) = page else {
            request.timeout = until.since(context.env.now());
            if !store.send(Input::Rescan(ticket, Box::new(request))) {
                self.refuse(ticket, Refusal::inbox_full());
            }
            return;
        };
        store.answer(ticket.0, Response::Data(DataReply::Done(page)));
        // No limit counts the page until its receiver has it, so the next scan waits for that task.
        context.env.let_others_run().await;
    }

    fn refuse(&self, ticket: Ticket, refusal: Refusal) {
        self.store.answer(ticket.0, Response::Data(DataReply::Refused(refusal)));
    }
}
