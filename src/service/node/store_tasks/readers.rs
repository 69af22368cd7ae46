//! Runs the reads that would make a turn of the store wait for the disk; see `store::readers`. Each [`Lane`] has its
//! own queue, so thousands of uncached gets do not delay log entries, and a backup delays neither.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::Semaphore;

use crate::{
    budget::semaphore,
    buggify::buggify,
    env::{Disk, Env},
    node::{
        context::Context,
        damage::disk_state::DiskState,
        driver::{mailbox::StoreMailbox, watchdog::Watch},
    },
    store::{Input, Lane, ReadJob},
    types::Instant,
};

/// The maximum number of concurrent read jobs for client requests. Log entries have a separate limit of the same size.
const CLIENT_JOBS_MAX: usize = 16;
/// The maximum number of concurrent bulk read jobs. Each job has up to 64 reads in flight.
const BULK_JOBS_MAX: usize = 4;
/// The maximum pause after a bulk job. If clients also needed the disk during the job, bulk work pauses for as long as
/// the job took.
const REST_MAX: Duration = Duration::from_millis(100);

/// Runs a store's disk reads in the background, with one queue per lane. The store bounds the queue lengths.
#[derive(Clone)]
pub(super) struct Readers<E: Env> {
    context: Arc<Context<E>>,
    store: StoreMailbox<E>,
    disk_state: Arc<DiskState>,
    requests: Arc<Semaphore>,
    entries: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
    /// Limits long scans to a share of the permits for requests.
    scans: Arc<Semaphore>,
    /// The total number of jobs started for requests and entries. A bulk job uses it to detect client activity.
    client_jobs: Arc<AtomicU64>,
    watch: Watch,
}

impl<E: Env> Readers<E> {
    pub fn new(context: Arc<Context<E>>, store: StoreMailbox<E>, disk_state: Arc<DiskState>) -> Self {
        Readers {
            watch: context.watched("the disk of readers"),
            context,
            store,
            disk_state,
            requests: semaphore("reads for requests", CLIENT_JOBS_MAX),
            entries: semaphore("reads for entries", CLIENT_JOBS_MAX),
            bulk: semaphore("reads for bulk work", BULK_JOBS_MAX),
            scans: semaphore("reads for long scans", CLIENT_JOBS_MAX / 2),
            client_jobs: Arc::default(),
        }
    }

    /// Runs `job` in a new task, and sends its result to the store.
    pub fn begin(&self, job: Box<ReadJob>) {
        let (own, queued) = (self.clone(), self.context.env.now());
        self.context.env.spawn("read cold rows", async move {
            let (env, lane) = (&own.context.env, job.lane);
            let _place = own.queue(lane).acquire().await;
            match lane {
                Lane::Requests | Lane::Entries => buggify!(E, Overload, "cold-read-late"),
                Lane::Bulk => buggify!(E, Snapshots, "snapshot-read-late"),
            }
            let (began, client_jobs) = (env.now(), own.client_jobs.load(Ordering::Relaxed));
            let result = own.offload(lane, move || job.run(began.since(queued))).await;
            own.store.send_surely(Input::Read(result)).await;
            if lane == Lane::Bulk && own.client_jobs.load(Ordering::Relaxed) > client_jobs {
                let _all_places = own.bulk.try_acquire_many(own.bulk.available_permits() as u32);
                env.sleep(env.now().since(began).min(REST_MAX)).await;
            }
        });
    }

    /// Runs `read` for a long scan once permits are available. Returns `None` if the deadline `until` has passed by
    /// then.
    pub async fn run<T: Send + 'static>(&self, until: Instant, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let _places = (self.scans.acquire().await, self.requests.acquire().await);
        if self.context.env.now() >= until { None } else { Some(self.offload(Lane::Requests, read).await) }
    }

    fn queue(&self, lane: Lane) -> &Semaphore {
        match lane {
            Lane::Requests => &self.requests,
            Lane::Entries => &self.entries,
            Lane::Bulk => &self.bulk,
        }
    }

    async fn offload<T: Send + 'static>(&self, lane: Lane, read: impl FnOnce() -> T + Send + 'static) -> T {
        self.client_jobs.fetch_add(u64::from(lane != Lane::Bulk), Ordering::Relaxed);
        let _underway = self.watch.begin();
        let result = self.context.env.disk().offload_read(read).await;
        if self.context.engine.take_has_new_damage() {
            self.disk_state.begin_repair();
        }
        result
    }
}
