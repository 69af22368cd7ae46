//! Writes full segments of an engine's journal to its files, and gives the space of deleted rows back, beside the
//! commits.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use crate::{
    engine::{Engine, EngineError, Shrinking},
    env::{Disk, Env},
    types::{DiskFact, Fact, Instant},
};

/// A flush that is ahead of the commits pauses for twice the time of its last part, within these limits. That leaves
/// disk and CPU to requests.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The time between two looks for space to give back, and the same while the disk is short.
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOK_EVERY_IF_SHORT: Duration = Duration::from_secs(1);
/// Space is given back when the rows have shrunk by this part, and by `limits.file-slack-max`.
const SHRUNK_PART: u64 = 16;

/// Begins the flushes of one engine.
pub(super) struct Flusher {
    /// The name of its file.
    pub file: &'static str,
    path: PathBuf,
    state: Arc<Mutex<State>>,
    last_look: Instant,
    /// The most bytes of rows since space was given back.
    most_held: u64,
}

#[derive(Default)]
struct State {
    is_under_way: bool,
    shrinking: Option<Shrinking>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no holder panics")
}

impl Flusher {
    /// For the engine with this file, before its first flush.
    pub fn new(folder: &Path, file: &'static str, engine: &Engine) -> Flusher {
        // Long values that are mostly garbage show deletions before the start.
        let most_held = engine.bytes_of_long_values() / 2;
        Flusher { file, path: folder.join(file), state: Arc::default(), last_look: Instant::default(), most_held }
    }

    /// Begins a flush, if there is something to write and no other flush is under way.
    pub fn begin<E: Env>(&self, env: &E, engine: &Engine) {
        if engine.must_flush() {
            self.spawn(env, engine);
        }
    }

    /// At a tick: gives space back if the rows, which have `held` bytes, have shrunk, or if the disk `is_short`. After
    /// that it gives the most bytes that can be free in redb's file, once.
    pub fn look<E: Env>(
        &mut self,
        env: &E,
        engine: &Engine,
        held: u64,
        limits: (u64, u64),
        is_short: bool,
    ) -> Option<u64> {
        let ((slack, reserve), now, mut state) = (limits, env.now(), lock(&self.state));
        let free_pages = state.shrinking.take_if(|done| done.free_pages_max().is_some());
        self.most_held = self.most_held.max(held);
        let is_due = now.since(self.last_look) >= if is_short { LOOK_EVERY_IF_SHORT } else { LOOK_EVERY };
        if is_due && state.shrinking.is_none() {
            self.last_look = now;
            if is_short || self.most_held - held > slack.max(self.most_held / SHRUNK_PART) {
                (self.most_held, state.shrinking) = (held, Some(Shrinking::new(held, slack, reserve)));
            }
        }
        let has_work = state.shrinking.is_some() || engine.can_release();
        drop(state);
        if has_work {
            self.spawn(env, engine);
        }
        free_pages?.free_pages_max()
    }

    fn spawn<E: Env>(&self, env: &E, engine: &Engine) {
        if std::mem::replace(&mut lock(&self.state).is_under_way, true) {
            return;
        }
        let work = Work {
            env: env.clone(),
            engine: engine.clone(),
            file: self.file,
            path: self.path.clone(),
            state: self.state.clone(),
        };
        env.spawn("flush", async move {
            // The driver notices an error.
            let _ = work.run().await;
            lock(&work.state).is_under_way = false;
        });
    }
}

/// The task of a [`Flusher`].
struct Work<E> {
    env: E,
    engine: Engine,
    file: &'static str,
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

impl<E: Env> Work<E> {
    async fn run(&self) -> Result<(), EngineError> {
        loop {
            let (engine, disk, path) = (self.engine.clone(), self.env.disk().clone(), self.path.clone());
            let shrinking = lock(&self.state).shrinking.filter(|shrinking| shrinking.free_pages_max().is_none());
            if engine.must_flush() {
                self.flush().await?;
            } else if let Some(shrinking) = shrinking {
                let began = self.env.now();
                let shrinking = self.env.disk().offload(move || engine.shrink(&disk, &path, shrinking)).await?;
                lock(&self.state).shrinking = Some(shrinking);
                self.env.sleep(self.env.now().since(began).min(PAUSE_MIN)).await;
            } else if engine.can_release() {
                self.env.disk().offload(move || engine.release()).await?;
            } else {
                return Ok(());
            }
        }
    }

    async fn flush(&self) -> Result<(), EngineError> {
        let env = &self.env;
        env.observe(&Fact::Disk(DiskFact::Flushing(self.file)));
        loop {
            let began = env.now();
            let engine = self.engine.clone();
            let part = move || engine.flush().map(|has_more| (has_more, engine.is_flush_ahead()));
            match env.disk().offload(part).await? {
                (false, _) => {
                    env.observe(&Fact::Disk(DiskFact::Flushed(self.file)));
                    return Ok(());
                }
                (true, true) => env.sleep((2 * env.now().since(began)).clamp(PAUSE_MIN, PAUSE_MAX)).await,
                (true, false) => tokio::task::yield_now().await,
            }
        }
    }
}
