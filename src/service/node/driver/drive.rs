//! The driver of a state machine: it takes inputs, commits batches and sends messages. Store and Prophet each have one.
//!
//! A batch with nothing but entries and applied rows is staged, and the store goes on while it is
//! [synced](super::syncs). For all other batches the driver waits. It also waits for a sync that has taken a whole
//! tick, so a node whose disk stalls falls silent, and others take over. Beside a flush a sync may take longer.

use std::{path::PathBuf, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, poll_immediate, select};
use tokio::sync::mpsc;

use super::{
    flusher::Flusher,
    inboxes::Inbox,
    pace::{FLUSH_GLANCE, Pace},
    syncs::{Held, Syncs},
    watchdog::Watch,
};
use crate::{
    engine::{Batch, Engine, EngineError, FlushLag, Live, View, rows_scanned},
    env::{Disk, Env, Space, Work, within},
    invariant::invariant,
    metrics::Metrics,
    probe::probe,
    status::LastTick,
    threshold::{Threshold, threshold},
    types::{DiskFact, Fact, Instant, Steady},
};

/// Inputs in one turn. This limits its batch, and the delay of a tick.
const INPUTS_PER_TURN: Threshold<usize> = threshold!("turn-inputs", 1024);
/// Once its inputs have this many bytes a turn takes no more of them: its batch and messages hold several copies.
const BYTES_PER_TURN: Threshold<usize> = threshold!("turn-input-bytes", 4 << 20);
/// A small journal lowers that, down to this.
const BYTES_PER_TURN_MIN: usize = 128 << 10;

/// Two readings of the clock are at most this many ticks apart for the machine. So a clock that jumps, or a process
/// that was paused, does not make all peers look silent.
const LEAP_TICKS_MAX: u32 = 10;

/// A sync that queues behind the engine's own flush shows a busy disk, not a stalled one, and an election would only
/// fail the writes in flight. So the driver goes on for this many ticks, in which its shards commit with the followers.
const SYNC_TICKS_BESIDE_FLUSH: u32 = 30;

/// A state machine: Store or Prophet.
pub(in crate::node) trait Driven: Send + 'static {
    type Input: Send + 'static;
    type Send: Send + 'static;
    /// Whether it can go on while a batch is synced.
    const MAY_STAGE: bool = false;

    fn tick() -> Self::Input;
    /// The input that reports the disk's free space after a commit, if the machine has one.
    fn space(_: Space) -> Option<Self::Input> {
        None
    }
    /// Whether the driver stops.
    fn is_over(&self) -> bool {
        false
    }
    /// Subtracts the time that the input has spent in the inbox, until `clock`, from its timeout.
    fn deduct_wait(_: &mut Self::Input, _clock: Instant) {}
    /// The wall clock shows `unix_time` at `now`. The machine's time has just left out a stall of this length.
    fn set_clocks(&mut self, _now: Instant, _unix_time: Duration, _stall: Duration) {}
    fn step(&mut self, now: Instant, input: Self::Input);
    fn has_work(&self) -> bool;
    fn ready(&mut self, batch: &mut Batch) -> Result<Turn<Self::Send>, EngineError>;
    fn advance(&mut self) -> Vec<Self::Send>;
    /// As [`Self::advance`], where the batch with this number is not durable yet.
    fn advance_staged(&mut self, _batch: u64) -> Vec<Self::Send> {
        unreachable!("its batches are not staged")
    }
    /// All batches up to this one are durable.
    fn synced(&mut self, _batch: u64) {}
    /// Pauses or resumes work that no client waits for, and that writes much. Says whether such work waits.
    fn pause_copying(&mut self, _is_paused: bool) -> bool {
        false
    }
    /// Whether the next turn does a slice of that work, and clients use the machine.
    fn copies_beside_clients(&self) -> bool {
        false
    }
    /// Lets new writes wait, or go on. Gives the number of those that have waited, and go on now.
    fn throttle_writes(&mut self, _now: Instant, _lag: FlushLag) -> usize {
        0
    }
    /// Whether writes wait.
    fn has_throttled_writes(&self) -> bool {
        false
    }
    /// The bytes of its rows, if it counts them.
    fn live_bytes(&self) -> Option<Live> {
        None
    }
    /// Its files have this slack, and the next flush may need so many free bytes.
    fn set_slack(&mut self, _bytes: u64, _flush_bytes: u64) {}
}

/// The output of a turn.
pub(in crate::node) struct Turn<S> {
    pub send_before_commit: Vec<S>,
    pub send_after_commit: Vec<S>,
    pub facts: Vec<Fact>,
}

/// The settings of a driver.
#[derive(Clone)]
pub(in crate::node) struct DriverSetup {
    pub tick_interval: Duration,
    /// The watchdog for turns that do not end.
    pub watch: Watch,
    /// Shows the rest of the node that the driver runs.
    pub last_tick: LastTick,
    /// The folder with the engine's file.
    pub folder: PathBuf,
    /// `limits.disk-reserve`.
    pub disk_reserve: u64,
    /// The flush of the engine.
    pub flush: Flusher,
    /// The metrics of the node.
    pub metrics: Arc<Metrics>,
}

/// Drives `machine` until the inbox is closed or the machine is over, and returns it. `deliver` sends its messages;
/// for the store that is `Outbox::deliver` in [`crate::node::store_tasks`].
pub(in crate::node) async fn drive<E: Env, M: Driven>(
    env: E,
    engine: Engine,
    machine: M,
    inbox: &mut Inbox<M::Input>,
    setup: DriverSetup,
    deliver: impl FnMut(&M, Vec<M::Send>) + Send,
) -> Result<M, EngineError> {
    let steady = Steady::new(env.now(), setup.tick_interval * LEAP_TICKS_MAX);
    let (next_tick, syncs, pace) = (env.now() + setup.tick_interval, Syncs::new(), Pace::default());
    let mut driver = Driver {
        env,
        engine,
        machine,
        setup,
        deliver,
        steady,
        next_tick,
        last_flushing: Instant::default(),
        backlog_begins_by: Instant::default(),
        view: None,
        syncs,
        pace,
        work: Work::default(),
    };
    // The start may have left a full segment.
    driver.setup.flush.begin(&driver.env, &driver.engine);
    while !driver.machine.is_over() && driver.take_inputs(inbox).await {
        driver.work().await?;
    }
    Ok(driver.machine)
}

struct Driver<E, M: Driven, D> {
    env: E,
    engine: Engine,
    machine: M,
    setup: DriverSetup,
    deliver: D,
    steady: Steady,
    next_tick: Instant,
    /// The last tick at which the flusher was writing.
    last_flushing: Instant,
    /// A sync that begins by this time has the entries that piled up while the one before waited for a flush.
    backlog_begins_by: Instant,
    /// The engine's state, if it is known. Other tasks commit only rows of [`Table::Meta`](crate::engine::Table::Meta),
    /// which no machine reads.
    view: Option<View>,
    syncs: Syncs<M::Send>,
    pace: Pace,
    /// The size of the next turn so far.
    work: Work,
}

impl<E: Env, M: Driven, D: FnMut(&M, Vec<M::Send>) + Send> Driver<E, M, D> {
    /// Gives the machine the inputs of one turn. Without work it waits for one, a tick, or the end of a sync. False if
    /// the inbox is closed.
    async fn take_inputs(&mut self, inbox: &mut Inbox<M::Input>) -> bool {
        let (mut count, mut bytes) = (0, 0);
        let (clock, is_flush_behind) = (self.env.now(), self.engine.is_flush_behind());
        let pause = self.pace.pauses_until(clock, is_flush_behind);
        let waits = self.machine.pause_copying(pause.is_some());
        probe!(Commits, waits && is_flush_behind, "the rows of a snapshot or of garbage wait for a flush");
        probe!(Commits, waits && !is_flush_behind, "the rows of a snapshot or of garbage give way to clients");
        let lag = self.engine.flush_lag();
        let now = self.machine_time(clock);
        let released = self.machine.throttle_writes(now, lag);
        self.setup.metrics.throttled_writes(released as u64);
        let glance = self.machine.has_throttled_writes().then(|| clock + FLUSH_GLANCE);
        let end = pause.filter(|_| waits).into_iter().chain(glance).fold(self.next_tick, Instant::min);
        // The entries and rows of a turn have to fit into a segment of the journal, beside those of the last ones.
        let room = self.engine.segment_bytes() / if lag == FlushLag::None { 4 } else { 16 };
        let bytes_max = BYTES_PER_TURN.get().min(room.max(BYTES_PER_TURN_MIN));
        while count < INPUTS_PER_TURN.get() && bytes < bytes_max {
            let next = match inbox.try_recv() {
                Ok(next) => Some(next),
                Err(mpsc::error::TryRecvError::Disconnected) => None,
                Err(mpsc::error::TryRecvError::Empty) if count > 0 || self.machine.has_work() => break,
                Err(mpsc::error::TryRecvError::Empty) => {
                    let (input, synced) = (pin!(inbox.recv()), pin!(self.syncs.ended()));
                    match within(&self.env, end.since(self.env.now()), select(input, synced)).await {
                        Some(Either::Left((next, _))) => {
                            // More inputs are on their way, and share the turn.
                            self.env.let_others_run().await;
                            next
                        }
                        _ => break,
                    }
                }
            };
            let Some((mut input, length)) = next else { return false };
            (count, bytes) = (count + 1, bytes + length);
            // Each input has a time of its own: the TTL of a key must not begin before its request came.
            let clock = self.env.now();
            M::deduct_wait(&mut input, clock);
            let now = self.machine_time(clock);
            self.machine.step(now, input);
        }
        self.work.inputs += count as u64;
        self.work.bytes += bytes as u64;
        true
    }

    /// The machine's time when the monotonic clock shows `clock`. It leaves out most of a stall, which the machine
    /// learns of separately, since TTLs must count it.
    fn machine_time(&mut self, clock: Instant) -> Instant {
        let (now, stall) = self.steady.at(clock);
        self.machine.set_clocks(now, self.env.unix_time(), stall);
        now
    }

    /// All that is due after the inputs.
    async fn work(&mut self) -> Result<(), EngineError> {
        let is_tick = self.env.now() >= self.next_tick;
        if is_tick && self.is_sync_overdue() {
            probe!(Commits, "a store waits for a sync that has taken a whole tick");
            let _underway = self.setup.watch.begin();
            self.syncs.ended().await;
        }
        poll_immediate(self.syncs.ended()).await;
        if let Some((synced, began)) = self.syncs.take_ended(&self.engine) {
            let space = synced.inspect_err(|error| self.failed(error))?;
            self.setup.metrics.commit(self.env.now().since(began));
            self.release();
            self.take_space(space).await?;
        }
        if is_tick {
            self.tick()?;
        }
        let has_work = self.machine.has_work();
        if has_work {
            let began = self.machine.copies_beside_clients().then(|| self.env.now());
            self.turn().await?;
            began.into_iter().for_each(|began| self.pace.rest_after(began, self.env.now()));
        }
        self.syncs.begin(&self.env, &self.engine, &self.setup.folder, is_tick);
        poll_immediate(self.syncs.ended()).await;
        if has_work {
            // Long work comes in slices, and other tasks of this thread run between them.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// At a tick: whether the sync under way has taken so long that the disk may have stalled.
    fn is_sync_overdue(&mut self) -> bool {
        let (now, tick) = (self.env.now(), self.setup.tick_interval);
        if self.setup.flush.is_writing() {
            self.last_flushing = now;
        }
        let Some(began) = self.syncs.began().filter(|began| now.since(*began) >= tick) else { return false };
        // The flush may have ended since, with this sync still queued behind its last part.
        let waits_for_flush = self.last_flushing >= began;
        if waits_for_flush {
            self.backlog_begins_by = now + tick;
        }
        let is_excused = waits_for_flush || began <= self.backlog_begins_by;
        let is_beside_flush = is_excused && now.since(began) < tick * SYNC_TICKS_BESIDE_FLUSH;
        probe!(Commits, is_beside_flush, "a store goes on while a sync waits behind its flush");
        !is_beside_flush
    }

    fn tick(&mut self) -> Result<(), EngineError> {
        let clock = self.env.now();
        // Missed ticks are skipped: a burst of ticks after a stalled disk would start elections.
        self.next_tick = clock + self.setup.tick_interval;
        self.setup.last_tick.set(clock);
        // An old view would keep the engine from reusing freed pages.
        self.view = None;
        // The flush may have failed, and there may be no commit that would notice it.
        self.engine.check().inspect_err(|error| self.failed(error))?;
        let now = self.machine_time(clock);
        self.machine.step(now, M::tick());
        if let Some(slack) = self.setup.flush.look(&self.env, &self.engine, self.machine.live_bytes()) {
            self.machine.set_slack(slack, self.engine.flush_bytes(self.setup.disk_reserve));
        }
        Ok(())
    }

    async fn turn(&mut self) -> Result<(), EngineError> {
        // The machine reads rows on this thread, where a disk can hang as well as in a commit.
        let watch = self.setup.watch.clone();
        let _underway = watch.begin();
        let mut batch = Batch::new(self.view.take().unwrap_or_else(|| self.engine.view()));
        let (began, scanned_before) = (self.env.now(), rows_scanned());
        let Turn { send_before_commit, send_after_commit, mut facts } = self.machine.ready(&mut batch)?;
        self.work.rows_scanned += rows_scanned() - scanned_before;
        self.work.bytes += batch.bytes();
        // The checks take the time of a fact for that of its step, so no time may pass before these.
        facts.extract_if(.., |fact| fact.is_early()).for_each(|fact| self.env.observe(&fact));
        let work = std::mem::take(&mut self.work);
        self.env.compute(work).await;
        self.setup.metrics.strain.turn(self.env.now().since(began).saturating_sub(time_for(&work)));
        (self.deliver)(&self.machine, send_before_commit);
        let (mut staged, mut space) = (None, None);
        let (bytes, must_sync, durable) = (batch.bytes(), batch.must_sync(), self.engine.last_durable());
        if batch.is_empty() {
            self.view = Some(batch.into_view()).filter(|view| !view.lacks_gaps());
        } else {
            facts.iter().filter_map(Fact::before_commit).for_each(|fact| self.env.observe(&fact));
            match if M::MAY_STAGE && !batch.must_wait() { self.engine.stage(batch) } else { Err(batch) } {
                Ok(number) => staged = must_sync.then_some(number),
                Err(batch) => space = self.commit(batch).await.inspect_err(|error| self.failed(error))?,
            }
            self.setup.flush.begin(&self.env, &self.engine);
            self.report(&Fact::Disk(DiskFact::Committed { bytes }));
        }
        // New entries count as durable only when the engine did sync, whatever the machine believes.
        let is_new = |fact: &mut Fact| matches!(fact, Fact::Logged { is_new: true, .. });
        let is_synced = staged.is_none() && self.engine.last_durable() > durable;
        let unsynced: Vec<_> = facts.extract_if(.., |fact| !is_synced && is_new(fact)).collect();
        facts.iter().for_each(|fact| self.report(fact));
        staged.into_iter().for_each(|number| self.syncs.need(number));
        probe!(
            Commits,
            staged.is_some() && self.syncs.began().is_some(),
            "a store stages entries while it syncs earlier ones"
        );
        self.syncs.hold(send_after_commit, if staged.is_some() { unsynced } else { Vec::new() });
        self.send_held();
        let released = match staged {
            Some(number) => self.machine.advance_staged(number),
            None => self.machine.advance(),
        };
        (self.deliver)(&self.machine, released);
        self.machine.synced(self.syncs.durable);
        self.take_space(space).await
    }

    /// A sync has ended.
    fn release(&mut self) {
        self.send_held();
        self.machine.synced(self.syncs.durable);
    }

    fn send_held(&mut self) {
        // Together they share envelopes.
        let mut all = Vec::new();
        while let Some(Held { batch, sends, facts }) = self.syncs.release() {
            invariant!(batch <= self.engine.last_durable(), "messages leave before batch {batch} is durable");
            facts.iter().filter(|_| batch <= self.engine.last_durable()).for_each(|fact| self.report(fact));
            all.extend(sends);
        }
        if !all.is_empty() {
            (self.deliver)(&self.machine, all);
        }
    }

    /// Commits `batch` and measures the disk's free space.
    async fn commit(&mut self, batch: Batch) -> Result<Option<Space>, EngineError> {
        let (began, must_sync) = (self.env.now(), batch.must_sync());
        let is_brief = self.engine.is_brief(&batch);
        let writes_through = self.engine.writes_through();
        let (committer, disk, folder) = (self.engine.clone(), self.env.disk().clone(), self.setup.folder.clone());
        let work = move || committer.commit(batch).map(|()| disk.space(&folder).ok());
        let disk = self.env.disk();
        let space = if is_brief { disk.run_briefly(work).await? } else { disk.offload(work).await? };
        self.setup.metrics.commit(self.env.now().since(began));
        if self.engine.writes_through() > writes_through {
            self.env.observe(&Fact::Disk(DiskFact::WroteThrough(self.setup.flush.file)));
        }
        if must_sync {
            self.syncs.committed();
        }
        Ok(space)
    }

    /// Gives the machine the disk's free space after a write.
    async fn take_space(&mut self, space: Option<Space>) -> Result<(), EngineError> {
        let Some(space) = space else { return Ok(()) };
        if let Some(input) = M::space(space) {
            let now = self.machine_time(self.env.now());
            self.machine.step(now, input);
        }
        // While the disk is short, rows are flushed early, because redb reuses the pages of deleted rows only after a
        // flush. Below half of the reserve the store refuses deletions too, so a flush would only use up pages.
        let reserve = self.setup.disk_reserve;
        if (reserve / 2..reserve).contains(&space.available) && !self.engine.must_flush() {
            let (engine, _underway) = (self.engine.clone(), self.setup.watch.begin());
            self.env
                .disk()
                .offload(move || engine.end_segment())
                .await
                .inspect_err(|error| failed(&self.env, error))?;
            self.setup.flush.begin(&self.env, &self.engine);
        }
        Ok(())
    }

    fn report(&self, fact: &Fact) {
        self.setup.metrics.count(fact);
        self.setup.metrics.telemetry.fact(fact, || self.env.now());
        self.env.observe(fact);
    }

    fn failed(&self, error: &EngineError) {
        failed(&self.env, error);
    }
}

/// The time that a sound CPU needs at most for `work`.
fn time_for(work: &Work) -> Duration {
    Duration::from_nanos(work.inputs * 50_000 + work.rows_scanned * 5_000 + work.bytes * 10)
}

fn failed<E: Env>(env: &E, error: &EngineError) {
    env.observe(&Fact::Disk(DiskFact::Failed(error.to_string())));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::{env::real::RealEnv, node::driver::inboxes::inbox};

    /// A machine that reads a row which does not come until the test releases it.
    struct Hangs(Receiver<()>);

    impl Driven for Hangs {
        type Input = ();
        type Send = ();

        fn tick() {}
        fn step(&mut self, _: Instant, (): ()) {}

        fn has_work(&self) -> bool {
            true
        }

        fn ready(&mut self, _: &mut Batch) -> Result<Turn<()>, EngineError> {
            let _ = self.0.recv();
            Ok(Turn { send_before_commit: Vec::new(), send_after_commit: Vec::new(), facts: Vec::new() })
        }

        fn advance(&mut self) -> Vec<()> {
            Vec::new()
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_read_that_hangs_is_noticed() {
        let (env, limit) = (RealEnv::new(), Duration::from_millis(80));
        let folder = std::env::temp_dir().join(format!("matrixkv-drive-{}", std::process::id()));
        env.disk().create_dir(&folder).unwrap();
        let engine = Engine::open(env.disk(), &folder.join("hangs.redb")).unwrap();
        let (release, held): (Sender<()>, _) = channel();
        let (input, inbox) = inbox(1, 1);
        let setup = DriverSetup {
            tick_interval: limit,
            watch: Watch::default(),
            last_tick: LastTick::default(),
            folder: folder.clone(),
            disk_reserve: 0,
            flush: Flusher::new(&folder, "hangs.redb", &crate::config::Config::default().limits),
            metrics: Arc::default(),
        };
        let watch = setup.watch.clone();
        let (end, ended) = tokio::sync::oneshot::channel();
        let own_env = env.clone();
        env.spawn("driver", async move {
            let mut inbox = inbox;
            end.send(drive(own_env, engine, Hangs(held), &mut inbox, setup, |_, _| {}).await.map(drop)).unwrap()
        });
        let reported = within(&env, limit * 50, watch.watch(env.clone(), limit)).await;
        assert!(reported.is_some(), "the watchdog did not notice");
        drop((release, input));
        ended.await.unwrap().unwrap();
        let files = env.disk().list(&folder).unwrap();
        files.iter().for_each(|file| env.disk().remove(&folder.join(file)).unwrap());
    }
}
