//! Writes full segments of an engine's journal to its file, beside the commits.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    engine::{Engine, EngineError},
    env::{Disk, Env},
    types::{DiskFact, Fact},
};

/// A flush that is ahead of the commits pauses for twice the time of its last part, within these limits. That leaves
/// disk and CPU to requests.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Begins the flushes of one engine.
pub(super) struct Flusher {
    /// The name of its file.
    pub file: &'static str,
    is_under_way: Arc<AtomicBool>,
}

impl Flusher {
    pub fn new(file: &'static str) -> Flusher {
        Flusher { file, is_under_way: Arc::default() }
    }

    /// Begins a flush, if there is something to write and no other flush is under way.
    pub fn begin<E: Env>(&self, env: &E, engine: &Engine) {
        if !engine.must_flush() || self.is_under_way.swap(true, Ordering::Relaxed) {
            return;
        }
        let (is_under_way, flush) = (self.is_under_way.clone(), flush(env.clone(), engine.clone(), self.file));
        env.spawn("flush", async move {
            // The driver notices an error.
            let _ = flush.await;
            is_under_way.store(false, Ordering::Relaxed);
        });
    }
}

async fn flush<E: Env>(env: E, engine: Engine, file: &'static str) -> Result<(), EngineError> {
    env.observe(&Fact::Disk(DiskFact::Flushing(file)));
    loop {
        let began = env.now();
        let engine = engine.clone();
        let part = move || engine.flush().map(|has_more| (has_more, engine.is_flush_ahead()));
        match env.disk().offload(part).await? {
            (false, _) => {
                env.observe(&Fact::Disk(DiskFact::Flushed(file)));
                return Ok(());
            }
            (true, true) => env.sleep((2 * env.now().since(began)).clamp(PAUSE_MIN, PAUSE_MAX)).await,
            (true, false) => tokio::task::yield_now().await,
        }
    }
}
