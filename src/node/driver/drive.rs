//! The driver loop of a state machine: it receives inputs, commits batches and sends messages. Store and Prophet each
//! have a driver.
//!
//! A batch that contains only log entries and applied rows is *staged*: the store keeps working while the batch is
//! [synced](super::syncs) in the background. The driver waits for the commit of all other batches. It also waits for a
//! sync that has taken a whole tick, so a node with a stalled disk stops sending messages and other nodes take over. A
//! sync that overlaps a flush is allowed to take longer.

use std::{path::PathBuf, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, poll_immediate, select};
use matrixkv_base::{
    invariant::invariant,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{DiskEvent, Instant, SteadyClock, TraceEvent},
};
use matrixkv_core::engine::{Batch, Engine, EngineError, FlushLag, LiveDataSize, View, rows_scanned};
use matrixkv_env::{BlockingPool, CpuWorkAmount, DiskSpaceStats, Platform, within};
use tokio::sync::mpsc;

use super::{
    flusher::Flusher,
    inboxes::Inbox,
    pace::{BackgroundPacer, FLUSH_POLL_INTERVAL},
    syncs::{OutputAwaitingSync, SyncQueue},
    watchdog::Watchdog,
};
use crate::{metrics::Metrics, status::LastTick};

/// The maximum number of inputs per ready cycle. This bounds the size of the cycle's write batch, and how long a tick
/// can be delayed.
const INPUTS_PER_CYCLE: Threshold<usize> = threshold!("turn-inputs", 1024);
/// The input bytes after which a ready cycle accepts no more inputs. The cycle's write batch and messages hold several
/// copies of these bytes.
const INPUT_BYTES_PER_CYCLE: Threshold<usize> = threshold!("turn-input-bytes", 4 << 20);
/// A ready cycle normally accepts up to [`INPUT_BYTES_PER_CYCLE`] bytes of input. That limit is reduced if the WAL
/// segments are small, but never below this value.
const INPUT_BYTES_PER_CYCLE_MIN: usize = 128 << 10;

/// The maximum number of ticks by which the state machine's time advances between two clock readings. Without this cap,
/// a clock jump or a paused process would make all peers look unresponsive.
const CLOCK_JUMP_TICKS_MAX: u32 = 10;

/// The maximum number of ticks for which the driver keeps running while a sync is queued behind the engine's own flush.
/// After that, the disk counts as stalled. Until then it is merely busy: pausing the driver would cause an election,
/// which would only fail the writes in flight. Meanwhile the shards commit with a quorum of followers.
const FLUSH_BLOCKED_SYNC_TICKS_MAX: u32 = 30;

/// A state machine that [`drive`] can run: Store or Prophet.
pub(crate) trait DrivenMachine: Send + 'static {
    type Input: Send + 'static;
    type Send: Send + 'static;
    /// Whether the state machine can keep working while a batch is being synced.
    const CAN_WORK_DURING_SYNC: bool = false;

    fn tick() -> Self::Input;
    /// Returns the input that reports free disk space after a commit, or `None` if the state machine has no such input.
    fn disk_space_input(_: DiskSpaceStats) -> Option<Self::Input> {
        None
    }
    /// Returns whether the state machine has stopped permanently, which ends the driver loop.
    fn has_stopped(&self) -> bool {
        false
    }
    /// Reduces the timeout of a queued input, such as a client request, by the time that it has waited in the driver's
    /// inbox. `_clock` is the current time.
    fn deduct_queue_time(_: &mut Self::Input, _clock: Instant) {}
    /// Reports that the wall clock reads `_unix_time` at `_now`. If the process has just been stalled, `_stall` says
    /// for how long. The state machine's time did not advance during that stall.
    fn set_clocks(&mut self, _now: Instant, _unix_time: Duration, _stall: Duration) {}
    fn step(&mut self, now: Instant, input: Self::Input);
    fn has_work(&self) -> bool;
    fn ready(&mut self, batch: &mut Batch) -> Result<CycleOutput<Self::Send>, EngineError>;
    fn advance(&mut self) -> Vec<Self::Send>;
    /// Replaces [`Self::advance`] after a write batch was staged, which means that it is synced in the background and
    /// not durable yet. `_batch` is its number.
    fn advance_before_sync(&mut self, _batch: u64) -> Vec<Self::Send> {
        unreachable!("this state machine does not stage batches")
    }
    /// Reports that all write batches up to and including the number `_batch` are durable.
    fn on_batch_synced(&mut self, _batch: u64) {}
    /// Pauses or resumes background work that writes a lot of data and that no client waits for, such as copying the
    /// rows of a raft snapshot. Returns whether any such work is waiting because of the pause.
    fn set_background_io_paused(&mut self, _is_paused: bool) -> bool {
        false
    }
    /// Returns whether the next [`Self::ready`] will do some background work, such as copying the rows of a raft
    /// snapshot, at a time when the state machine is also serving clients.
    fn has_background_work_while_serving(&self) -> bool {
        false
    }
    /// Throttles or releases new writes according to the flush lag. Returns the number of throttled writes that were
    /// released.
    fn throttle_writes(&mut self, _now: Instant, _lag: FlushLag) -> usize {
        0
    }
    /// Returns whether any writes are held back by throttling.
    fn has_throttled_writes(&self) -> bool {
        false
    }
    /// Returns the size of the live rows, or `None` if the state machine does not track it.
    fn live_bytes(&self) -> Option<LiveDataSize> {
        None
    }
    /// Reports the reusable bytes inside the data files, and the free disk space in bytes that the next flush may need.
    fn report_reclaimable_space(&mut self, _bytes: u64, _flush_bytes: u64) {}
}

/// The output of one ready cycle, as returned by [`DrivenMachine::ready`].
pub(crate) struct CycleOutput<S> {
    pub send_before_commit: Vec<S>,
    pub send_after_commit: Vec<S>,
    pub trace_events: Vec<TraceEvent>,
}

/// The settings of a driver.
#[derive(Clone)]
pub(crate) struct DriverOptions {
    pub tick_interval: Duration,
    /// The watchdog that exits the node if a ready cycle hangs on the disk.
    pub watchdog: Watchdog,
    /// The time of the driver's last tick, which tells the rest of the node that the driver is alive.
    pub last_tick: LastTick,
    /// The directory that contains the engine's files.
    pub data_dir: PathBuf,
    /// The disk space in bytes to keep free (`limits.disk-reserve`).
    pub disk_reserve_bytes: u64,
    /// Runs the engine's flushes in the background.
    pub flusher: Flusher,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Drives `machine` until the inbox closes or the state machine stops, then returns it. `deliver_output` sends its
/// messages; for the store that is `Outbox::deliver` in [`crate::store_tasks`].
pub(crate) async fn drive<M: DrivenMachine>(
    env: Platform,
    engine: Engine,
    machine: M,
    inbox: &mut Inbox<M::Input>,
    options: DriverOptions,
    deliver_output: impl FnMut(&M, Vec<M::Send>) + Send,
) -> Result<M, EngineError> {
    let steady_clock = SteadyClock::new(env.now(), options.tick_interval * CLOCK_JUMP_TICKS_MAX);
    let next_tick_at = env.now() + options.tick_interval;
    let disk_sync_queue = SyncQueue::new();
    let pacer = BackgroundPacer::default();
    let mut driver = Driver {
        env,
        engine,
        machine,
        options,
        deliver_output,
        steady_clock,
        next_tick_at,
        last_flush_activity_at: Instant::default(),
        slow_sync_tolerated_until: Instant::default(),
        cached_engine_view: None,
        disk_sync_queue,
        pacer,
        pending_cpu_work: CpuWorkAmount::default(),
    };
    // Start a flush now if one is needed, because the engine may have been opened with a full WAL segment that is not
    // flushed yet.
    driver.options.flusher.start_if_needed(&driver.env, &driver.engine);
    while !driver.machine.has_stopped() && driver.receive_inputs(inbox).await {
        driver.run_due_work().await?;
    }
    Ok(driver.machine)
}

struct Driver<M: DrivenMachine, D> {
    env: Platform,
    engine: Engine,
    machine: M,
    options: DriverOptions,
    deliver_output: D,
    steady_clock: SteadyClock,
    next_tick_at: Instant,
    /// The time of the last tick at which the engine's background task was flushing or shrinking the data files.
    last_flush_activity_at: Instant,
    /// A WAL sync that starts before this time may be slow without counting as a stalled disk. This is set after a sync
    /// has had to wait for a flush, because the next sync then has a backlog of entries to write.
    slow_sync_tolerated_until: Instant,
    /// A cached read snapshot of the engine, to reuse in the next ready cycle. It stays valid because other tasks
    /// commit only rows of [`Table::Meta`](matrixkv_core::engine::Table::Meta), which no state machine reads.
    cached_engine_view: Option<View>,
    disk_sync_queue: SyncQueue<M::Send>,
    pacer: BackgroundPacer,
    /// The inputs, bytes and scanned rows accumulated for the next ready cycle, from which its CPU time is estimated.
    pending_cpu_work: CpuWorkAmount,
}

impl<M: DrivenMachine, D: FnMut(&M, Vec<M::Send>) + Send> Driver<M, D> {
    /// Feeds the inputs of one ready cycle to the state machine. If it has no work, waits for an input, a tick or a
    /// completed sync. Returns `false` if the inbox is closed.
    async fn receive_inputs(&mut self, inbox: &mut Inbox<M::Input>) -> bool {
        let mut count = 0;
        let mut bytes = 0;
        let clock = self.env.now();
        let is_flush_behind = self.engine.is_flush_behind();
        let pause = self.pacer.paused_until(clock, is_flush_behind);
        let is_copying_paused = self.machine.set_background_io_paused(pause.is_some());
        probe!(Commits, is_copying_paused && is_flush_behind, "the rows of a snapshot or of garbage wait for a flush");
        probe!(
            Commits,
            is_copying_paused && !is_flush_behind,
            "the rows of a snapshot or of garbage give way to clients"
        );
        let lag = self.engine.flush_lag();
        let now = self.advance_state_machine_clock(clock);
        let released = self.machine.throttle_writes(now, lag);
        self.options.metrics.record_throttled_writes(released as u64);
        let throttle_recheck_at = self.machine.has_throttled_writes().then(|| clock + FLUSH_POLL_INTERVAL);
        let end = pause
            .filter(|_| is_copying_paused)
            .into_iter()
            .chain(throttle_recheck_at)
            .fold(self.next_tick_at, Instant::min);
        // Limit the input bytes of this ready cycle to a fraction of a WAL segment. The raft entries and rows that the
        // cycle writes must fit into the active segment, which already holds the writes of earlier cycles.
        let room = self.engine.wal_segment_bytes() / if lag == FlushLag::None { 4 } else { 16 };
        let bytes_max = INPUT_BYTES_PER_CYCLE.get().min(room.max(INPUT_BYTES_PER_CYCLE_MIN));
        while count < INPUTS_PER_CYCLE.get() && bytes < bytes_max {
            let next = match inbox.try_recv() {
                Ok(next) => Some(next),
                Err(mpsc::error::TryRecvError::Disconnected) => None,
                Err(mpsc::error::TryRecvError::Empty) if count > 0 || self.machine.has_work() => break,
                Err(mpsc::error::TryRecvError::Empty) => {
                    let input = pin!(inbox.recv());
                    let synced = pin!(self.disk_sync_queue.wait_for_sync_completion());
                    match within(&self.env, end.since(self.env.now()), select(input, synced)).await {
                        Some(Either::Left((next, _))) => {
                            // Let other tasks queue their inputs first, so that they share this ready cycle.
                            self.env.yield_now().await;
                            next
                        }
                        _ => break,
                    }
                }
            };
            let Some((mut input, length)) = next else { return false };
            (count, bytes) = (count + 1, bytes + length);
            // Read the clock for each input, because a key's TTL must not start before its request arrived.
            let clock = self.env.now();
            M::deduct_queue_time(&mut input, clock);
            let now = self.advance_state_machine_clock(clock);
            self.machine.step(now, input);
        }
        self.pending_cpu_work.processed_message_count += count as u64;
        self.pending_cpu_work.processed_bytes += bytes as u64;
        true
    }

    /// Converts `clock`, a reading of the monotonic clock, to the state machine's time. If the process was paused, the
    /// result excludes most of the pause. The excluded duration is reported to the state machine separately, because
    /// TTLs keep running during a pause.
    fn advance_state_machine_clock(&mut self, clock: Instant) -> Instant {
        let (now, stall) = self.steady_clock.advance(clock);
        self.machine.set_clocks(now, self.env.unix_time(), stall);
        now
    }

    /// Does the work that is due after the inputs: handles a completed sync, ticks, runs a ready cycle and starts the
    /// next sync.
    async fn run_due_work(&mut self) -> Result<(), EngineError> {
        let is_tick = self.env.now() >= self.next_tick_at;
        if is_tick && self.is_sync_overdue() {
            probe!(Commits, "a store waits for a sync that has taken a whole tick");
            let _guard = self.options.watchdog.begin_cycle();
            self.disk_sync_queue.wait_for_sync_completion().await;
        }
        poll_immediate(self.disk_sync_queue.wait_for_sync_completion()).await;
        if let Some((synced, began)) = self.disk_sync_queue.take_completed(&self.engine) {
            let space = synced.inspect_err(|error| self.report_disk_error(error))?;
            self.options.metrics.record_commit(self.env.now().since(began));
            self.on_disk_sync_completed();
            self.on_disk_space(space).await?;
        }
        if is_tick {
            self.tick()?;
        }
        let has_work = self.machine.has_work();
        if has_work {
            let began = self.machine.has_background_work_while_serving().then(|| self.env.now());
            self.run_cycle().await?;
            began.into_iter().for_each(|began| self.pacer.pause_after_background_work(began, self.env.now()));
        }
        self.disk_sync_queue.start_if_needed(&self.env, &self.engine, &self.options.data_dir, is_tick);
        poll_immediate(self.disk_sync_queue.wait_for_sync_completion()).await;
        if has_work {
            // The state machine does long-running work a little at a time, and may have more left. Yield before it
            // continues, so that other tasks on this thread can run.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Returns whether the sync in flight has taken so long that the disk may have stalled. Called once per tick.
    fn is_sync_overdue(&mut self) -> bool {
        let now = self.env.now();
        let tick = self.options.tick_interval;
        if self.options.flusher.is_flushing_or_shrinking() {
            self.last_flush_activity_at = now;
        }
        let Some(began) = self.disk_sync_queue.in_flight_since().filter(|began| now.since(*began) >= tick) else {
            return false;
        };
        // Check whether a flush was writing at any time since this sync began. Even if that flush has finished, the
        // sync may still be queued on the disk behind its last write.
        let waits_for_flush = self.last_flush_activity_at >= began;
        if waits_for_flush {
            self.slow_sync_tolerated_until = now + tick;
        }
        let is_delay_expected = waits_for_flush || began <= self.slow_sync_tolerated_until;
        let may_continue = is_delay_expected && now.since(began) < tick * FLUSH_BLOCKED_SYNC_TICKS_MAX;
        probe!(Commits, may_continue, "a store goes on while a sync waits behind its flush");
        !may_continue
    }

    fn tick(&mut self) -> Result<(), EngineError> {
        let clock = self.env.now();
        // Missed ticks are skipped: a burst of ticks after a stalled disk would start elections.
        self.next_tick_at = clock + self.options.tick_interval;
        self.options.last_tick.set(clock);
        // Drop the cached read snapshot, which would keep the engine from reusing freed pages.
        self.cached_engine_view = None;
        // Check for a failed flush, since an idle store has no commit that would notice the error.
        self.engine.check_disk_health().inspect_err(|error| self.report_disk_error(error))?;
        let now = self.advance_state_machine_clock(clock);
        self.machine.step(now, M::tick());
        if let Some(reusable_bytes) =
            self.options.flusher.poll_reusable_file_bytes(&self.env, &self.engine, self.machine.live_bytes())
        {
            self.machine.report_reclaimable_space(
                reusable_bytes,
                self.engine.space_needed_for_flush(self.options.disk_reserve_bytes),
            );
        }
        Ok(())
    }

    /// Runs one ready cycle: collects the state machine's writes, commits or stages them, and sends its messages.
    async fn run_cycle(&mut self) -> Result<(), EngineError> {
        // Let the disk watchdog time the whole cycle, not only the commit. The state machine reads rows on this thread,
        // and a read can hang on the disk too.
        let watchdog = self.options.watchdog.clone();
        let _guard = watchdog.begin_cycle();
        let mut batch = Batch::new(self.cached_engine_view.take().unwrap_or_else(|| self.engine.view()));
        let began = self.env.now();
        let scanned_before = rows_scanned();
        let CycleOutput { send_before_commit, send_after_commit, mut trace_events } = self.machine.ready(&mut batch)?;
        self.pending_cpu_work.rows_scanned += rows_scanned() - scanned_before;
        self.pending_cpu_work.processed_bytes += batch.bytes();
        // Report the trace events that do not depend on the commit before any time passes. The simulator's checks
        // assume that an event happened at the time at which it is reported.
        trace_events
            .extract_if(.., |event| event.is_visible_before_batch_commit())
            .for_each(|event| self.env.observe(&event));
        let work = std::mem::take(&mut self.pending_cpu_work);
        self.env.simulate_cpu_work(work).await;
        self.options
            .metrics
            .driver_delays
            .record_ready_cycle_overrun(self.env.now().since(began).saturating_sub(cpu_time_budget(&work)));
        (self.deliver_output)(&self.machine, send_before_commit);
        let mut staged = None;
        let mut space = None;
        let bytes = batch.bytes();
        let must_sync = batch.must_sync();
        let durable = self.engine.last_durable_batch();
        if batch.is_empty() {
            self.cached_engine_view = Some(batch.into_view()).filter(|view| !view.has_new_deleted_key_gaps());
        } else {
            trace_events.iter().filter_map(TraceEvent::pre_commit_event).for_each(|event| self.env.observe(&event));
            match if M::CAN_WORK_DURING_SYNC && !batch.must_wait_for_sync() {
                self.engine.commit_to_memory(batch)
            } else {
                Err(batch)
            } {
                Ok(number) => staged = must_sync.then_some(number),
                Err(batch) => space = self.commit(batch).await.inspect_err(|error| self.report_disk_error(error))?,
            }
            self.options.flusher.start_if_needed(&self.env, &self.engine);
            self.emit_trace_event(&TraceEvent::Disk(DiskEvent::Committed { bytes }));
        }
        // Hold back the trace events that report new log entries as durable, unless the engine has really synced them.
        // The state machine's own assumption about the sync is not trusted.
        let is_new = |event: &mut TraceEvent| matches!(event, TraceEvent::LogPersisted { is_new: true, .. });
        let is_synced = staged.is_none() && self.engine.last_durable_batch() > durable;
        let unsynced: Vec<_> = trace_events.extract_if(.., |event| !is_synced && is_new(event)).collect();
        trace_events.iter().for_each(|event| self.emit_trace_event(event));
        staged.into_iter().for_each(|number| self.disk_sync_queue.require_sync(number));
        probe!(
            Commits,
            staged.is_some() && self.disk_sync_queue.in_flight_since().is_some(),
            "a store stages entries while it syncs earlier ones"
        );
        self.disk_sync_queue.hold_until_synced(send_after_commit, if staged.is_some() { unsynced } else { Vec::new() });
        self.release_synced_output();
        let released = match staged {
            Some(number) => self.machine.advance_before_sync(number),
            None => self.machine.advance(),
        };
        (self.deliver_output)(&self.machine, released);
        self.machine.on_batch_synced(self.disk_sync_queue.last_durable_batch);
        self.on_disk_space(space).await
    }

    /// Handles a completed sync: sends the messages that waited for it, and notifies the state machine.
    fn on_disk_sync_completed(&mut self) {
        self.release_synced_output();
        self.machine.on_batch_synced(self.disk_sync_queue.last_durable_batch);
    }

    fn release_synced_output(&mut self) {
        // Collect the messages that were waiting for write batches that are now durable. Deliver them in one call, so
        // that messages to the same node can be sent together.
        let mut all = Vec::new();
        while let Some(OutputAwaitingSync { awaited_batch_number: batch, outgoing_messages, trace_events }) =
            self.disk_sync_queue.pop_durable_output()
        {
            invariant!(batch <= self.engine.last_durable_batch(), "messages released before batch {batch} is durable");
            trace_events
                .iter()
                .filter(|_| batch <= self.engine.last_durable_batch())
                .for_each(|event| self.emit_trace_event(event));
            all.extend(outgoing_messages);
        }
        if !all.is_empty() {
            (self.deliver_output)(&self.machine, all);
        }
    }

    /// Commits `batch` and measures the disk's free space.
    async fn commit(&mut self, batch: Batch) -> Result<Option<DiskSpaceStats>, EngineError> {
        let began = self.env.now();
        let must_sync = batch.must_sync();
        let is_fast = self.engine.can_commit_quickly(&batch);
        let bypasses_before = self.engine.commits_bypassing_wal();
        let committer = self.engine.clone();
        let disk = self.env.shared_disk();
        let dir = self.options.data_dir.clone();
        let work = move || committer.commit(batch).map(|()| disk.space(&dir).ok());
        let pool = if is_fast { BlockingPool::Inline } else { BlockingPool::General };
        let space = self.env.offload_to(pool, work).await?;
        self.options.metrics.record_commit(self.env.now().since(began));
        if self.engine.commits_bypassing_wal() > bypasses_before {
            self.env.observe(&TraceEvent::Disk(DiskEvent::CommitBypassedWal(self.options.flusher.data_file_name)));
        }
        if must_sync {
            self.disk_sync_queue.on_synchronous_commit();
        }
        Ok(space)
    }

    /// Tells the state machine how much disk space was free after the last disk write, and starts an early flush if
    /// space is low.
    async fn on_disk_space(&mut self, space: Option<DiskSpaceStats>) -> Result<(), EngineError> {
        let Some(space) = space else { return Ok(()) };
        if let Some(input) = M::disk_space_input(space) {
            let now = self.advance_state_machine_clock(self.env.now());
            self.machine.step(now, input);
        }
        // Flush early if the free disk space is between half of the reserve and the full reserve, because redb reuses
        // the pages of deleted rows only after a flush. With even less space, the store rejects deletions too, so a
        // flush would free nothing and only use up more pages.
        let reserve = self.options.disk_reserve_bytes;
        if (reserve / 2..reserve).contains(&space.available_bytes) && !self.engine.must_flush() {
            let engine = self.engine.clone();
            let _guard = self.options.watchdog.begin_cycle();
            self.env
                .offload(move || engine.close_wal_segment())
                .await
                .inspect_err(|error| report_disk_failure(&self.env, error))?;
            self.options.flusher.start_if_needed(&self.env, &self.engine);
        }
        Ok(())
    }

    fn emit_trace_event(&self, event: &TraceEvent) {
        self.options.metrics.record_trace_event(event);
        self.options.metrics.telemetry.record_trace_event(event, || self.env.now());
        self.env.observe(event);
    }

    fn report_disk_error(&self, error: &EngineError) {
        report_disk_failure(&self.env, error);
    }
}

/// Returns an upper bound on the time that a healthy CPU needs for `work`.
fn cpu_time_budget(work: &CpuWorkAmount) -> Duration {
    Duration::from_nanos(work.processed_message_count * 50_000 + work.rows_scanned * 5_000 + work.processed_bytes * 10)
}

fn report_disk_failure(env: &Platform, error: &EngineError) {
    env.observe(&TraceEvent::Disk(DiskEvent::Failed(error.to_string())));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use matrixkv_env::real::RealEnv;

    use super::*;
    use crate::driver::inboxes::inbox_channel;

    /// A state machine whose `ready` blocks, like a hung disk read, until the test releases it.
    struct HangingMachine(Receiver<()>);

    impl DrivenMachine for HangingMachine {
        type Input = ();
        type Send = ();

        fn tick() {}
        fn step(&mut self, _: Instant, (): ()) {}

        fn has_work(&self) -> bool {
            true
        }

        fn ready(&mut self, _: &mut Batch) -> Result<CycleOutput<()>, EngineError> {
            let _ = self.0.recv();
            Ok(CycleOutput { send_before_commit: Vec::new(), send_after_commit: Vec::new(), trace_events: Vec::new() })
        }

        fn advance(&mut self) -> Vec<()> {
            Vec::new()
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watchdog_detects_a_hung_read() {
        let env = RealEnv::new().into_platform();
        let limit = Duration::from_millis(80);
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().to_owned();
        let engine = Engine::open(env.disk(), &dir.join("hangs.redb")).unwrap();
        let (release, held): (Sender<()>, _) = channel();
        let (input, inbox) = inbox_channel(1, 1);
        let options = DriverOptions {
            tick_interval: limit,
            watchdog: Watchdog::default(),
            last_tick: LastTick::default(),
            data_dir: dir.clone(),
            disk_reserve_bytes: 0,
            flusher: Flusher::new(&dir, "hangs.redb", &matrixkv_base::config::Config::default().limits),
            metrics: Arc::default(),
        };
        let watchdog = options.watchdog.clone();
        let (end, ended) = tokio::sync::oneshot::channel();
        let own_env = env.clone();
        env.spawn("driver", async move {
            let mut inbox = inbox;
            end.send(drive(own_env, engine, HangingMachine(held), &mut inbox, options, |_, _| {}).await.map(drop))
                .unwrap()
        });
        let reported = within(&env, limit * 50, watchdog.run(env.clone(), limit)).await;
        assert!(reported.is_some(), "the watchdog did not notice");
        drop((release, input));
        ended.await.unwrap().unwrap();
    }
}
