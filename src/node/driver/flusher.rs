//! Background work on an engine, concurrent with its commits: flushes full WAL segments to the data files, and reclaims
//! the space of deleted rows.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::{
    buggify::buggify,
    config::Limits,
    types::{DiskEvent, Instant, TraceEvent},
};
use matrixkv_core::engine::{Engine, EngineError, LiveDataSize, Reclaimer, ShrinkJob};
use matrixkv_env::Platform;

/// The bounds for the pause between two parts of a flush. A flush that is progressing faster than commits fill the WAL
/// pauses for twice the duration of its last part, to leave disk and CPU to requests.
const FLUSH_PAUSE_MIN: Duration = Duration::from_millis(25);
const FLUSH_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The interval between two checks for reclaimable space.
const RECLAIMABLE_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the background flushes of one engine. All clones share their state, so only one flush runs at a time.
#[derive(Clone)]
pub(crate) struct Flusher {
    /// The name of the engine's data file.
    pub data_file_name: &'static str,
    path: PathBuf,
    /// The disk space in bytes to keep free (`limits.disk-reserve`).
    disk_reserve_bytes: u64,
    state: Arc<Mutex<FlusherState>>,
    last_reclaim_check: Instant,
}

struct FlusherState {
    is_running: bool,
    /// Whether the background task is in a write-heavy step: flushing a WAL segment, or shrinking the data files.
    is_flushing_or_shrinking: bool,
    reclaimer: Reclaimer,
    /// `Some` if a check for reclaimable disk space has been requested and has not run yet. The inner value is the
    /// total size of the live rows, or `None` if the state machine does not track it.
    pending_reclaim_check: Option<Option<LiveDataSize>>,
    /// The reusable bytes inside the data files, as measured by the last check. `None` once the driver has taken the
    /// value.
    reusable_file_bytes: Option<u64>,
    file_shrink_job: Option<ShrinkJob>,
}

impl FlusherState {
    fn record_shrink_progress(&mut self, job: ShrinkJob) {
        self.file_shrink_job = Some(job).filter(|job| !job.is_done());
        if job.is_done() {
            self.reclaimer.on_shrink_done(&job);
        }
    }
}

fn lock(state: &Mutex<FlusherState>) -> MutexGuard<'_, FlusherState> {
    state.lock().expect("lock poisoned")
}

impl Flusher {
    /// Creates the flusher for the engine whose data file is `data_file_name` in `dir`.
    pub fn new(dir: &Path, data_file_name: &'static str, limits: &Limits) -> Flusher {
        let reclaimer = Reclaimer::new(limits.file_slack_max, limits.disk_reserve);
        let state = FlusherState {
            is_running: false,
            is_flushing_or_shrinking: false,
            reclaimer,
            pending_reclaim_check: None,
            reusable_file_bytes: None,
            file_shrink_job: None,
        };
        Flusher {
            data_file_name,
            path: dir.join(data_file_name),
            disk_reserve_bytes: limits.disk_reserve,
            state: Arc::new(Mutex::new(state)),
            last_reclaim_check: Instant::default(),
        }
    }

    /// Starts a flush if there is something to write and the background task is not already running.
    pub fn start_if_needed(&self, env: &Platform, engine: &Engine) {
        if engine.must_flush() {
            self.spawn(env, engine);
        }
    }

    /// Returns whether a flush or a shrinking of the files is in progress.
    pub fn is_flushing_or_shrinking(&self) -> bool {
        lock(&self.state).is_flushing_or_shrinking
    }

    /// Periodically measures the reusable bytes in the data files, and starts reclaiming space. Called on every tick.
    /// Returns each new measurement once.
    pub fn poll_reusable_file_bytes(
        &mut self,
        env: &Platform,
        engine: &Engine,
        live: Option<LiveDataSize>,
    ) -> Option<u64> {
        let mut state = lock(&self.state);
        if env.now().since(self.last_reclaim_check) >= RECLAIMABLE_SPACE_CHECK_INTERVAL {
            (self.last_reclaim_check, state.pending_reclaim_check) = (env.now(), Some(live));
        }
        let has_work = state.pending_reclaim_check.is_some() || engine.can_release_space();
        let reusable_bytes = state.reusable_file_bytes.take();
        drop(state);
        if has_work {
            self.spawn(env, engine);
        }
        reusable_bytes
    }

    fn spawn(&self, env: &Platform, engine: &Engine) {
        if std::mem::replace(&mut lock(&self.state).is_running, true) {
            return;
        }
        let work = FlushTask {
            env: env.clone(),
            engine: engine.clone(),
            data_file_name: self.data_file_name,
            path: self.path.clone(),
            disk_reserve_bytes: self.disk_reserve_bytes,
            state: self.state.clone(),
        };
        env.spawn("flush", async move {
            buggify!(Engine, "flush-late");
            // The engine records any error, and the driver picks it up from there.
            let _ = work.run().await;
            lock(&work.state).is_running = false;
        });
    }
}

/// The background task of a [`Flusher`].
struct FlushTask {
    env: Platform,
    engine: Engine,
    data_file_name: &'static str,
    path: PathBuf,
    /// The disk space in bytes to keep free (`limits.disk-reserve`).
    disk_reserve_bytes: u64,
    state: Arc<Mutex<FlusherState>>,
}

impl FlushTask {
    async fn run(&self) -> Result<(), EngineError> {
        loop {
            let engine = self.engine.clone();
            let disk = self.env.shared_disk();
            let path = self.path.clone();
            let (reclaim_check, shrink_job, mut reclaimer) = {
                let mut state = lock(&self.state);
                state.is_flushing_or_shrinking =
                    state.pending_reclaim_check.is_none() && (engine.must_flush() || state.file_shrink_job.is_some());
                (state.pending_reclaim_check.take(), state.file_shrink_job, state.reclaimer)
            };
            // If a check for reclaimable disk space is pending, run it first, even if a flush is due too. A busy engine
            // always has something to flush, so the check would otherwise never run.
            if let Some(live) = reclaim_check {
                let reclaim_check = move || {
                    engine.check_reclaimable_space(&mut reclaimer, &*disk, &path, live).map(|found| (found, reclaimer))
                };
                let ((reusable_bytes, new_shrink_job), reclaimer) = self.env.offload(reclaim_check).await?;
                let mut state = lock(&self.state);
                (state.reclaimer, state.reusable_file_bytes, state.file_shrink_job) =
                    (reclaimer, Some(reusable_bytes), shrink_job.or(new_shrink_job));
            } else if engine.must_flush() {
                self.flush().await?;
            } else if let Some(shrink_job) = shrink_job {
                buggify!(DiskSpace, "file-shrinking-late");
                let began = self.env.now();
                let shrink_job = self.env.offload(move || engine.shrink(&*disk, &path, shrink_job)).await?;
                lock(&self.state).record_shrink_progress(shrink_job);
                self.env.sleep(self.env.now().since(began).min(FLUSH_PAUSE_MIN)).await;
            } else if engine.is_row_metadata_index_incomplete() && self.has_space_beyond_reserve() {
                let began = self.env.now();
                self.env.offload(move || engine.continue_row_metadata_index_build()).await?;
                self.env.sleep(self.env.now().since(began).min(FLUSH_PAUSE_MAX)).await;
            } else if engine.can_release_space() {
                buggify!(Engine, "space-release-late");
                self.env.offload(move || engine.release_space()).await?;
            } else {
                return Ok(());
            }
        }
    }

    /// Returns whether the disk has more free space than the configured disk reserve. Background work that can be
    /// postponed runs only if it does.
    fn has_space_beyond_reserve(&self) -> bool {
        let dir = self.path.parent().expect("the engine's file has a parent directory");
        self.env.disk().space(dir).is_ok_and(|space| space.available_bytes > self.disk_reserve_bytes)
    }

    async fn flush(&self) -> Result<(), EngineError> {
        let env = &self.env;
        env.observe(&TraceEvent::Disk(DiskEvent::FlushStarted(self.data_file_name)));
        loop {
            buggify!(Engine, "flush-part-late");
            let began = env.now();
            let engine = self.engine.clone();
            let part = move || engine.flush().map(|has_more| (has_more, engine.is_flush_ahead_of_writes()));
            match env.offload(part).await? {
                (false, _) => {
                    env.observe(&TraceEvent::Disk(DiskEvent::Flushed(self.data_file_name)));
                    return Ok(());
                }
                (true, true) => env.sleep((2 * env.now().since(began)).clamp(FLUSH_PAUSE_MIN, FLUSH_PAUSE_MAX)).await,
                (true, false) => tokio::task::yield_now().await,
            }
        }
    }
}
