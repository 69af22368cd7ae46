//! Runs a node's [scrubs](matrixkv_core::store::Scrub). The background scrub reads one replica at a time, spread over
//! `limits.scrub-interval`. `ctl verify` starts a *verification*, which is a scrub at full speed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    threshold::{Threshold, threshold},
    wire::{VerificationProgress, decode, encode},
};
use matrixkv_core::{
    data_dir_lifecycle::FILE_AND_PEER_POLL_INTERVAL,
    engine::{CORRUPT_VALUES_MAX, Engine, EngineError, Table},
    store::{self, Scrub, ScrubStepResult},
};
use matrixkv_env::within;
use serde::{Deserialize, Serialize};

use super::disk_state::DiskState;
use crate::{
    NodeError,
    context::Context,
    data::data_dir::{PROPHET_FILE, ProphetMembership, STORE_FILE, SharedDataDir, put_meta},
    driver::mailbox::StoreMailbox,
};

/// The `Table::Meta` key of the row that stores the background scrub's [`ScrubPosition`].
const SCRUB_POSITION_ROW_KEY: &[u8] = b"scrub";
/// The number of bytes that one scrub step reads.
const SCRUB_STEP_BYTES: Threshold<u64> = threshold!("scrub-step-bytes", 256 << 10);
/// The number of bytes of redb's file that are checked at a time. No flush can start during a check.
const BLOCK_CHECK_STEP_BYTES: u64 = 1 << 20;
/// The maximum time that a verification (`ctl verify`) waits for a WAL flush, which a steady load may postpone.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(60);
/// The background scrub's pause after a step, as a multiple of the step's duration and at least
/// [`SCRUB_STEP_PAUSE_MIN`]. This makes the scrub yield when clients keep the disk or the CPU busy.
const PAUSE_TO_WORK_RATIO: u32 = 19;
const SCRUB_STEP_PAUSE_MIN: Duration = Duration::from_millis(5);
/// The scrub's position is persisted only if the wait before the next replica is longer than this. With shorter waits
/// the scrub advances quickly, so losing its position in a restart costs little time.
const PAUSE_WITHOUT_CHECKPOINT_MAX: Duration = Duration::from_secs(10);
/// The longest time that the scrub task sleeps before it checks its schedule again.
const SCHEDULE_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The delay before each scrub step while the engine's list of corrupt values is more than half full, so that repairs
/// can catch up.
const REPAIR_BACKLOG_SCRUB_DELAY: Duration = Duration::from_secs(1);

/// The progress of the background scrub. It is persisted, because a node that restarts often would otherwise never
/// reach its last keys.
#[derive(Clone, Serialize, Deserialize)]
struct ScrubPosition {
    /// The first key of the next replica to scrub.
    from: Vec<u8>,
    /// The time at which the scrub of the next replica is due, measured since the Unix epoch.
    due: Duration,
}

struct Scrubber {
    context: Arc<Context>,
    disk_state: Arc<DiskState>,
    store: StoreMailbox,
    data_dir: SharedDataDir,
    prophet_engine: Option<Engine>,
}

/// Runs the background scrub and any requested verifications until the node stops.
pub(crate) async fn run(
    context: Arc<Context>,
    disk_state: Arc<DiskState>,
    store: StoreMailbox,
    data_dir: SharedDataDir,
) -> Result<(), NodeError> {
    let prophet_engine = disk_state.prophet_engine.clone();
    let interval = context.config.limits.scrub_interval;
    let engine = context.engine.clone();
    let saved = context.env.offload(move || engine.view().get(Table::Meta, SCRUB_POSITION_ROW_KEY)).await?;
    let saved = saved.and_then(|row| decode::<ScrubPosition>(&row).ok());
    let scrubber =
        Scrubber { context: context.clone(), disk_state: disk_state.clone(), store, data_dir, prophet_engine };
    let mut is_saved = saved.is_some();
    let mut position = saved.unwrap_or(ScrubPosition { from: Vec::new(), due: context.env.unix_time() + interval / 2 });
    loop {
        // Keep the next scrub at most one interval away, even if the wall clock was set back or the configured interval
        // was lowered.
        position.due = position.due.min(context.env.unix_time() + interval);
        let wait = if interval.is_zero() {
            SCHEDULE_CHECK_INTERVAL_MAX
        } else {
            position.due.saturating_sub(context.env.unix_time())
        };
        within(&context.env, wait.min(SCHEDULE_CHECK_INTERVAL_MAX), disk_state.wake_scrub.notified()).await;
        if disk_state.has_corrupt_file() {
            // Do not scrub while this node is known to have a corrupt file. A scrub would only hit the corrupt page
            // again, and stop a node that a quorum may need.
            while disk_state.has_corrupt_file() {
                context.env.sleep(FILE_AND_PEER_POLL_INTERVAL).await;
            }
        }
        if disk_state.is_verification_requested.swap(false, Ordering::AcqRel) {
            buggify!(QuarantineRecovery, "verification-late");
            scrubber.verify_all_data().await?;
        } else if !interval.is_zero() && position.due <= context.env.unix_time() {
            (position, is_saved) = (scrubber.scrub_next_replica(position.from, interval).await?, false);
        }
        let is_far = position.due > context.env.unix_time() + PAUSE_WITHOUT_CHECKPOINT_MAX;
        if !is_saved && is_far {
            put_meta(&context.env, &context.engine, SCRUB_POSITION_ROW_KEY, encode(&position)).await?;
            is_saved = true;
        }
    }
}

impl Scrubber {
    /// Scrubs (reads and verifies) the rows of the replica whose key range starts at `from`. If that is the store's
    /// last replica, also scrubs all remaining rows, Prophet's engine, and the blocks of the data files. Returns the
    /// position at which the next call continues.
    async fn scrub_next_replica(&self, from: Vec<u8>, interval: Duration) -> Result<ScrubPosition, EngineError> {
        let env = &self.context.env;
        let began = self.context.env.unix_time();
        let mut scrub = self.start_scrub(from.clone()).await?;
        let due = began + interval / scrub.replica_count.max(1) as u32;
        let mut engine = &self.context.engine;
        let mut next = self.prophet_engine.as_ref();
        while !self.disk_state.is_verification_requested.load(Ordering::Acquire) {
            buggify!(Corruption, "scrub-late");
            let step_began = env.now();
            (scrub, _) = self.run_scrub_step(engine, scrub).await?;
            // Measure the step's duration before calling `verify_data_file_blocks`, whose own pauses must not count as
            // work.
            let step_duration = env.now().since(step_began);
            if let Some(from) = scrub.resume_key_between_replicas() {
                return Ok(ScrubPosition { from: from.to_vec(), due });
            }
            if scrub.is_done() {
                if !self.verify_data_file_blocks(engine, true).await? {
                    break;
                }
                let Some(prophet) = next.take() else {
                    probe!(Corruption, "a slow scrub has read all data of a node");
                    return Ok(ScrubPosition { from: Vec::new(), due });
                };
                (engine, scrub) = (prophet, Scrub::for_engine_without_shards());
            }
            self.pause_after_step(step_duration).await;
        }
        Ok(ScrubPosition { from, due })
    }

    /// Pauses after a step of the background scrub. On a slow disk the pause can last minutes, so it ends early if a
    /// verification (a scrub at full speed) is requested.
    async fn pause_after_step(&self, step_duration: Duration) {
        let DiskState { wake_scrub, is_verification_requested, .. } = &*self.disk_state;
        within(
            &self.context.env,
            (step_duration * PAUSE_TO_WORK_RATIO).max(SCRUB_STEP_PAUSE_MIN),
            wake_scrub.notified(),
        )
        .await;
        // The wait above may have consumed the notification of a requested verification. Notify again, so that the next
        // wait also returns immediately and the request is not missed.
        if is_verification_requested.load(Ordering::Acquire) {
            wake_scrub.notify_one();
        }
    }

    /// Reads all data at full speed. A later verification request aborts this pass and starts a new one.
    async fn verify_all_data(&self) -> Result<(), EngineError> {
        let store_scrub = self.start_scrub(Vec::new()).await?;
        let mut progress =
            VerificationProgress { bytes_total: store_scrub.bytes_total, ..VerificationProgress::default() };
        let prophet_scrub = self.prophet_engine.iter().map(|engine| (engine, Scrub::for_engine_without_shards()));
        for (engine, mut scrub) in [(&self.context.engine, store_scrub)].into_iter().chain(prophet_scrub) {
            while !scrub.is_done() {
                let scrubbed;
                (scrub, scrubbed) = self.run_scrub_step(engine, scrub).await?;
                progress.bytes_read += scrubbed.bytes_read;
                progress.mismatched_shards.extend(scrubbed.stats_mismatch);
                if !self.publish_progress(&progress) {
                    return Ok(());
                }
            }
            if !self.verify_data_file_blocks(engine, false).await? {
                return Ok(());
            }
        }
        self.wait_for_file_repairs().await?;
        probe!(Corruption, "a node has verified all its data");
        self.publish_progress(&VerificationProgress { is_done: true, ..progress });
        Ok(())
    }

    /// Waits until the faults that the scrub found are dealt with: a flush has made the old WAL records unnecessary,
    /// and every file with a corrupt block is rewritten. Does not wait for a file that lacks the disk space for its
    /// rewrite, which the node's disk report lists instead.
    async fn wait_for_file_repairs(&self) -> Result<(), EngineError> {
        let until = self.context.env.now() + FLUSH_WAIT_MAX;
        loop {
            // Wait for the repair of Prophet's data file only if this node is a member of Prophet. On other nodes that
            // file is unused and never flushed.
            let is_member = matches!(self.data_dir.lock().await.node_record.membership, ProphetMembership::Member(_));
            let mut is_repairing = false;
            for engine in
                std::iter::once(&self.context.engine).chain(self.prophet_engine.as_ref().filter(|_| is_member))
            {
                engine.check_disk_health()?;
                is_repairing |= engine.is_scrub_repair_pending()
                    && (engine.needs_repair_rewrite() || self.context.env.now() < until);
            }
            if !is_repairing {
                return Ok(());
            }
            self.context.env.sleep(SCRUB_STEP_PAUSE_MIN * 20).await;
        }
    }

    /// Checks the blocks of the data file of `engine`, with the background scrub's pauses if `is_slow` is set. Returns
    /// `false` if interrupted by a verification request, which checks all blocks itself.
    async fn verify_data_file_blocks(&self, engine: &Engine, is_slow: bool) -> Result<bool, EngineError> {
        let env = &self.context.env;
        let is_store = std::ptr::eq(engine, &self.context.engine);
        let path = self.context.config.dir_data.join(if is_store { STORE_FILE } else { PROPHET_FILE });
        let mut next = Some(0);
        while let Some(offset) = next {
            if self.disk_state.is_verification_requested.load(Ordering::Acquire) {
                return Ok(false);
            }
            let engine = engine.clone();
            let disk = env.shared_disk();
            let path = path.clone();
            let began = env.now();
            next = env.offload(move || engine.scrub_blocks(&*disk, &path, offset, BLOCK_CHECK_STEP_BYTES)).await?;
            if is_slow {
                self.pause_after_step(env.now().since(began)).await;
            }
        }
        Ok(true)
    }

    /// Publishes the `progress` of a verification (a scrub at full speed) in the disk report. If another verification
    /// has been requested meanwhile, publishes nothing and returns `false`. The caller must then start over, because
    /// the new request also covers the rows that were already read.
    fn publish_progress(&self, progress: &VerificationProgress) -> bool {
        let mut report = self.disk_state.lock_report();
        let is_current = !self.disk_state.is_verification_requested.load(Ordering::Acquire);
        if is_current {
            report.verification = Some(progress.clone());
        }
        is_current
    }

    async fn start_scrub(&self, from: Vec<u8>) -> Result<Scrub, EngineError> {
        let engine = self.context.engine.clone();
        let begin = move || {
            let view = engine.view();
            Scrub::for_store(&view, from)?.with_incoming_snapshots(&view)
        };
        self.context.env.offload(begin).await
    }

    async fn run_scrub_step(&self, engine: &Engine, mut scrub: Scrub) -> Result<(Scrub, ScrubStepResult), EngineError> {
        if engine.corrupt_value_count() > CORRUPT_VALUES_MAX / 2 {
            self.context.env.sleep(REPAIR_BACKLOG_SCRUB_DELAY).await;
        }
        let engine = engine.clone();
        let step = move || scrub.step(engine.view(), SCRUB_STEP_BYTES.get()).map(|scrubbed| (scrub, scrubbed));
        let (scrub, scrubbed) = self.context.env.offload(step).await?;
        self.context.metrics.record_scrubbed_bytes(scrubbed.bytes_read);
        if self.context.engine.take_has_new_corruption() {
            self.disk_state.begin_repair();
        }
        if let Some(shard) = scrubbed.stats_mismatch {
            self.store.send(store::Input::StatsMismatch(shard));
        }
        Ok((scrub, scrubbed))
    }
}
