//! Runs the reads that would make the store's event loop wait for the disk; see `matrixkv_core::store::ReadJob`. Each
//! [`ReadQueueKind`] has its own permits, so thousands of uncached gets do not delay log entries, and a backup delays
//! neither.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv_base::{buggify::buggify, types::Instant};
use matrixkv_core::store::{Input, ReadJob, ReadQueueKind};
use matrixkv_env::BlockingPool;
use tokio::sync::Semaphore;

use crate::{
    budget::semaphore,
    context::Context,
    corruption::disk_state::DiskState,
    driver::{mailbox::StoreMailbox, watchdog::Watchdog},
};

/// The maximum number of concurrent read jobs for client requests. Log entries have a separate limit of the same size.
const CONCURRENT_CLIENT_READS_MAX: usize = 16;
/// The maximum number of concurrent bulk read jobs. Each job has up to 64 reads in flight.
const CONCURRENT_BULK_READS_MAX: usize = 4;
/// The maximum pause after a background job that reads many rows from disk. If client requests also needed the disk
/// during the job, such background reads pause for as long as the job took, up to this limit.
const PAUSE_AFTER_BULK_READ_MAX: Duration = Duration::from_millis(100);

/// Runs a store's disk reads in the background, with separate permits for each [`ReadQueueKind`]. The store bounds the
/// queue lengths.
#[derive(Clone)]
pub(super) struct ReaderPool {
    context: Arc<Context>,
    store_mailbox: StoreMailbox,
    disk_state: Arc<DiskState>,
    request_permits: Arc<Semaphore>,
    entry_prefetch_permits: Arc<Semaphore>,
    bulk_read_permits: Arc<Semaphore>,
    /// Limits how many long scans read at once, so that they cannot take all of `request_permits`.
    scan_permits: Arc<Semaphore>,
    /// The total number of read jobs started for client requests and for applying log entries. A bulk read job watches
    /// this count to detect whether clients are active.
    foreground_jobs_started: Arc<AtomicU64>,
    watchdog: Watchdog,
}

impl ReaderPool {
    pub fn new(context: Arc<Context>, store_mailbox: StoreMailbox, disk_state: Arc<DiskState>) -> Self {
        ReaderPool {
            watchdog: context.start_watchdog("the disk of readers"),
            context,
            store_mailbox,
            disk_state,
            request_permits: semaphore("reads for requests", CONCURRENT_CLIENT_READS_MAX),
            entry_prefetch_permits: semaphore("reads for entries", CONCURRENT_CLIENT_READS_MAX),
            bulk_read_permits: semaphore("reads for bulk work", CONCURRENT_BULK_READS_MAX),
            scan_permits: semaphore("reads for long scans", CONCURRENT_CLIENT_READS_MAX / 2),
            foreground_jobs_started: Arc::default(),
        }
    }

    /// Runs `job` in a new task, and sends its result to the store.
    pub fn spawn_job(&self, job: Box<ReadJob>) {
        let pool = self.clone();
        let queued = self.context.env.now();
        self.context.env.spawn("read cold rows", async move {
            let env = &pool.context.env;
            let queue = job.queue;
            let _permit = pool.queue_permits(queue).acquire().await;
            match queue {
                ReadQueueKind::ClientReadPrefetches | ReadQueueKind::CommittedEntries => {
                    buggify!(Overload, "cold-read-late")
                }
                ReadQueueKind::Bulk => buggify!(Snapshots, "snapshot-read-late"),
            }
            let began = env.now();
            let foreground_jobs_before = pool.foreground_jobs_started.load(Ordering::Relaxed);
            let result = pool.offload(queue, move || job.run(began.since(queued))).await;
            pool.store_mailbox.send_reliably(Input::ReadJobFinished(result)).await;
            if queue == ReadQueueKind::Bulk
                && pool.foreground_jobs_started.load(Ordering::Relaxed) > foreground_jobs_before
            {
                let _all_permits =
                    pool.bulk_read_permits.try_acquire_many(pool.bulk_read_permits.available_permits() as u32);
                env.sleep(env.now().since(began).min(PAUSE_AFTER_BULK_READ_MAX)).await;
            }
        });
    }

    /// Runs `read` for a long scan once permits are available. Returns `None` if the deadline `until` has passed by
    /// then.
    pub async fn run_read_for_long_scan<T: Send + 'static>(
        &self,
        until: Instant,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let _permits = (self.scan_permits.acquire().await, self.request_permits.acquire().await);
        if self.context.env.now() >= until {
            None
        } else {
            Some(self.offload(ReadQueueKind::ClientReadPrefetches, read).await)
        }
    }

    fn queue_permits(&self, queue: ReadQueueKind) -> &Semaphore {
        match queue {
            ReadQueueKind::ClientReadPrefetches => &self.request_permits,
            ReadQueueKind::CommittedEntries => &self.entry_prefetch_permits,
            ReadQueueKind::Bulk => &self.bulk_read_permits,
        }
    }

    async fn offload<T: Send + 'static>(&self, queue: ReadQueueKind, read: impl FnOnce() -> T + Send + 'static) -> T {
        self.foreground_jobs_started.fetch_add(u64::from(queue != ReadQueueKind::Bulk), Ordering::Relaxed);
        let _guard = self.watchdog.begin_cycle();
        let result = self.context.env.offload_to(BlockingPool::Reads, read).await;
        if self.context.engine.take_has_new_corruption() {
            self.disk_state.begin_repair();
        }
        result
    }
}
