//! Runs the reads that would make a turn of the store wait for the disk, see `store::readers`. Each [`Lane`] has a
//! queue of its own, so thousands of cold gets hold up no entry, and a backup holds up neither.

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

/// Jobs at once for requests, and as many for entries.
const CLIENT_JOBS_MAX: usize = 16;
/// The same for bulk work. Each of these has up to 64 reads under way.
const BULK_JOBS_MAX: usize = 4;
/// If clients have waited for the disk too, a bulk job is followed by a rest of its own length, up to this.
const REST_MAX: Duration = Duration::from_millis(100);

/// The queues of a store's reads. The store limits their lengths.
#[derive(Clone)]
pub(super) struct Readers<E: Env> {
    context: Arc<Context<E>>,
    store: StoreMailbox<E>,
    disk_state: Arc<DiskState>,
    requests: Arc<Semaphore>,
    entries: Arc<Semaphore>,
    bulk: Arc<Semaphore>,
    /// Long scans take only a part of the places for requests.
    scans: Arc<Semaphore>,
    /// The number of jobs for requests and entries so far.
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

    /// Runs `job`, and gives its result to the store.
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

    /// Runs a read for a long scan, when its turn has come. `None` if its sender has given up by then.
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
