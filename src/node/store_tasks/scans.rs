//! Runs a store's long scans in separate tasks, so that they use other cores than the driver. A scan of uncached rows
//! waits for a reader thread, and lets other scans run in the meantime.

use std::sync::Arc;

use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    types::Instant,
    wire::{DataReply, Refusal, Response},
};
use matrixkv_core::{
    engine::{ReadBlockingMode, rows_scanned},
    store::{Input, OffloadedScan, ScanResult, Ticket},
};
use matrixkv_env::CpuWorkAmount;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::readers::ReaderPool;
use crate::{
    budget::semaphore,
    context::Context,
    corruption::disk_state::DiskState,
    driver::{mailbox::StoreMailbox, watchdog::Watchdog},
};

/// The maximum number of concurrent scans. The actual limit is lower if `limits.memory-max` has no room for that many
/// result pages.
const CONCURRENT_SCANS_MAX: u64 = 8;

/// Runs long scans outside the driver, and limits how many are running or queued.
#[derive(Clone)]
pub(super) struct ScanRunner {
    context: Arc<Context>,
    store_mailbox: StoreMailbox,
    disk_state: Arc<DiskState>,
    readers: ReaderPool,
    pending_scan_permits: Arc<Semaphore>,
    running_permits: Arc<Semaphore>,
    /// Detects a hung disk during a scan. Scans read on a runtime thread, outside the store's event loop, but can hang
    /// on the disk in the same way.
    watchdog: Watchdog,
}

impl ScanRunner {
    /// Creates a runner that accepts at most `pending_max` scans at a time, counting both running and queued ones.
    pub fn new(
        context: Arc<Context>,
        store_mailbox: StoreMailbox,
        disk_state: Arc<DiskState>,
        readers: ReaderPool,
        pending_max: usize,
    ) -> Self {
        let pages = context.config.limits.cycle_response_bytes_max() / OffloadedScan::page_bytes_max();
        // Run fewer scans than there are worker threads, so that one thread stays free for the driver loop and for
        // short requests.
        let running = (pages.min(CONCURRENT_SCANS_MAX) as usize).min(context.env.parallelism() - 1);
        let running_permits = semaphore("running scans", running.max(1));
        let pending_scan_permits = semaphore("waiting scans", pending_max.min(Semaphore::MAX_PERMITS));
        ScanRunner {
            watchdog: context.start_watchdog("the disk of scans"),
            context,
            store_mailbox,
            disk_state,
            readers,
            pending_scan_permits,
            running_permits,
        }
    }

    /// Starts `scan` in a new task, which either responds to it or hands it back to the store. Rejects the scan if too
    /// many are pending.
    pub fn begin(&self, scan: Box<OffloadedScan>) {
        let Ok(permit) = self.pending_scan_permits.clone().try_acquire_owned() else {
            return self.refuse(scan.ticket, Refusal::overloaded("too many scans are queued in this store".into()));
        };
        let scans = self.clone();
        let until = self.context.env.now() + scan.request.timeout;
        self.context.env.spawn("scan", async move {
            scans.run(*scan, until, permit).await;
        });
    }

    /// Reads the scan's page on the current thread. Returns [`ScanResult::NotCached`] if its rows are not cached.
    async fn read_page_if_cached(&self, scan: &OffloadedScan) -> ScanResult {
        let guard = self.watchdog.begin_cycle();
        let scanned_before = rows_scanned();
        let page = scan.read(ReadBlockingMode::NonBlocking);
        let rows_scanned = rows_scanned() - scanned_before;
        drop(guard);
        self.context.env.simulate_cpu_work(CpuWorkAmount { rows_scanned, ..CpuWorkAmount::default() }).await;
        page
    }

    async fn run(&self, mut scan: OffloadedScan, until: Instant, _permit: OwnedSemaphorePermit) {
        let ScanRunner { context, store_mailbox, disk_state, readers, .. } = self;
        let ticket = scan.ticket;
        let mut running = self.running_permits.acquire().await;
        buggify!(Reads, "scan-late");
        if context.env.now() >= until {
            return self.refuse(ticket, Refusal::deadline_exceeded());
        }
        let mut page = self.read_page_if_cached(&scan).await;
        if let ScanResult::NotCached = page {
            probe!(Reads, "a scan beside the turns waits until its cold rows are read");
            drop(running);
            let prefetch = move || {
                scan.prefetch();
                scan
            };
            let Some(prefetched) = readers.run_read_for_long_scan(until, prefetch).await else {
                return self.refuse(ticket, Refusal::deadline_exceeded());
            };
            scan = prefetched;
            running = self.running_permits.acquire().await;
            page = self.read_page_if_cached(&scan).await;
        }
        if let ScanResult::NotCached = page {
            // The scan still hits uncached data after prefetching, which means that its rows do not all fit in the
            // caches. Fall back to a blocking read on a reader thread.
            let read =
                readers.run_read_for_long_scan(until, move || (scan.read(ReadBlockingMode::Blocking), scan)).await;
            let Some(read) = read else { return self.refuse(ticket, Refusal::deadline_exceeded()) };
            (page, scan) = read;
        }
        // Drop the scan's engine view now, rather than when this task finishes.
        let mut request = { scan }.request;
        if context.engine.take_has_new_corruption() {
            probe!(Overload, "a scan beside the turns meets a damaged value");
            disk_state.begin_repair();
        }
        let ScanResult::Page(page) = page else {
            request.timeout = until.since(context.env.now());
            if !store_mailbox.send(Input::RetryOffloadedScan(ticket, Box::new(request))) {
                self.refuse(ticket, Refusal::inbox_full());
            }
            return;
        };
        store_mailbox.respond(ticket.0, Response::Data(DataReply::Done(page)));
        // The page counts against no memory limit until the requesting task receives it. Yield, so that the task can
        // receive it before the next scan starts.
        context.env.yield_now().await;
        drop(running);
    }

    fn refuse(&self, ticket: Ticket, refusal: Refusal) {
        self.store_mailbox.respond(ticket.0, Response::Data(DataReply::Refused(refusal)));
    }
}
