//! Reads the long scans of a store in tasks of their own, so that they use other cores than the driver. A scan
//! of cold rows waits for a reader thread, and meanwhile lets other scans pass.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::readers::Readers;
use crate::{
    budget::semaphore,
    buggify::buggify,
    engine::{Patience, rows_scanned},
    env::{Env, Work},
    node::{
        context::Context,
        damage::disk_state::DiskState,
        driver::{mailbox::StoreMailbox, watchdog::Watch},
    },
    probe::probe,
    store::{DetachedScan, Input, ScanResult, Ticket},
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
    readers: Readers<E>,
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
        readers: Readers<E>,
        waiting_max: usize,
    ) -> Self {
        let pages = context.config.limits.turn_answers_bytes_max() / DetachedScan::bytes_max();
        // One worker stays free for the driver and for short requests.
        let running = (pages.min(RUNNING_MAX) as usize).min(context.env.workers() - 1);
        let running = semaphore("running scans", running.max(1));
        let places = semaphore("waiting scans", waiting_max.min(Semaphore::MAX_PERMITS));
        Scans { watch: context.watched("the disk of scans"), context, store, disk_state, readers, places, running }
    }

    /// Answers `scan`, or returns it to the store.
    pub fn begin(&self, scan: Box<DetachedScan>) {
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            return self.refuse(scan.ticket, Refusal::overloaded("too many scans wait in this store".into()));
        };
        let (scans, until) = (self.clone(), self.context.env.now() + scan.request.timeout);
        self.context.env.spawn("scan", async move {
            scans.run(*scan, until, place).await;
        });
    }

    /// Reads the page on this thread, if its rows are cached.
    async fn read_cached(&self, scan: &DetachedScan) -> ScanResult {
        let (underway, scanned_before) = (self.watch.begin(), rows_scanned());
        let (page, rows_scanned) = (scan.read(Patience::Fails), rows_scanned() - scanned_before);
        drop(underway);
        self.context.env.compute(Work { rows_scanned, ..Work::default() }).await;
        page
    }

    async fn run(&self, mut scan: DetachedScan, until: Instant, _place: OwnedSemaphorePermit) {
        let Scans { context, store, disk_state, readers, .. } = self;
        let ticket = scan.ticket;
        let mut running = self.running.acquire().await;
        buggify!(E, Reads, "scan-late");
        if context.env.now() >= until {
            return self.refuse(ticket, Refusal::too_late());
        }
        let mut page = self.read_cached(&scan).await;
        if let ScanResult::Cold = page {
            probe!(Reads, "a scan beside the turns waits until its cold rows are read");
            drop(running);
            let prefetch = move || {
                scan.prefetch();
                scan
            };
            let Some(prefetched) = readers.run(until, prefetch).await else {
                return self.refuse(ticket, Refusal::too_late());
            };
            scan = prefetched;
            running = self.running.acquire().await;
            page = self.read_cached(&scan).await;
        }
        if let ScanResult::Cold = page {
            // The caches are too small for this page.
            let read = readers.run(until, move || (scan.read(Patience::Waits), scan)).await;
            let Some(read) = read else { return self.refuse(ticket, Refusal::too_late()) };
            (page, scan) = read;
        }
        // The view ends here, and not with this task.
        let mut request = { scan }.request;
        if context.engine.take_has_new_damage() {
            probe!(Overload, "a scan beside the turns meets a damaged value");
            disk_state.begin_repair();
        }
        let ScanResult::Page(page) = page else {
            request.timeout = until.since(context.env.now());
            if !store.send(Input::Rescan(ticket, Box::new(request))) {
                self.refuse(ticket, Refusal::inbox_full());
            }
            return;
        };
        store.answer(ticket.0, Response::Data(DataReply::Done(page)));
        // No limit counts the page until its receiver has it, so the next scan waits for that task.
        context.env.let_others_run().await;
        drop(running);
    }

    fn refuse(&self, ticket: Ticket, refusal: Refusal) {
        self.store.answer(ticket.0, Response::Data(DataReply::Refused(refusal)));
    }
}
