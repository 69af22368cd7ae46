//! The driver of a state machine: it takes inputs, commits batches and sends messages. Store and Prophet each have one.

use std::{ops::Range, path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::{flusher::Flusher, inboxes::Inbox, watchdog::Watch};
use crate::{
    engine::{Batch, Engine, EngineError, View},
    env::{Disk, Env, Space, within},
    metrics::Metrics,
    types::{DiskFact, Fact, Instant, Steady},
};

/// Inputs in one turn. This limits its batch, and the delay of a tick.
const INPUTS_PER_TURN: usize = 1024;
/// Once its inputs have this many bytes a turn takes no more of them: its batch and messages hold several copies.
const BYTES_PER_TURN: usize = 4 << 20;

/// Two readings of the clock are at most this many ticks apart for the machine. So a clock that jumps, or a process
/// that was paused, does not make all peers look silent.
const LEAP_TICKS_MAX: u32 = 10;

/// A turn of this length shows a slow disk. Timers are too coarse for a shorter one, and a longer one is a stall.
const SLOW_TURN: Range<Duration> = Duration::from_millis(2)..Duration::from_millis(50);

/// A state machine: Store or Prophet.
pub(super) trait Driven: Send + 'static {
    type Input: Send + 'static;
    type Send: Send + 'static;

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
    fn step(&mut self, now: Instant, input: Self::Input);
    fn has_work(&self) -> bool;
    /// Whether the last turn has left entries that a majority has not acknowledged yet.
    fn awaits_followers(&self) -> bool {
        false
    }
    fn ready(&mut self, batch: &mut Batch) -> Result<Turn<Self::Send>, EngineError>;
    fn advance(&mut self) -> Vec<Self::Send>;
}

/// The output of a turn.
pub(super) struct Turn<S> {
    pub send_before_commit: Vec<S>,
    pub send_after_commit: Vec<S>,
    pub facts: Vec<Fact>,
}

/// The settings of a driver.
pub(super) struct DriverSetup {
    pub tick_interval: Duration,
    /// The watchdog for turns that do not end.
    pub watch: Watch,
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
/// for the store that is [`super::dispatch::Outbox::deliver`].
pub(super) async fn drive<E: Env, M: Driven>(
    env: E,
    engine: Engine,
    mut machine: M,
    mut inbox: Inbox<M::Input>,
    setup: DriverSetup,
    mut deliver: impl FnMut(&M, Vec<M::Send>) + Send,
) -> Result<M, EngineError> {
    let tick_interval = setup.tick_interval;
    let mut next_tick = env.now() + tick_interval;
    let mut steady = Steady::new(env.now(), tick_interval * LEAP_TICKS_MAX);
    let mut view = None;
    let mut acknowledgements_due = Instant::default();
    // The start may have left a full segment.
    setup.flush.begin(&env, &engine);
    while !machine.is_over() {
        let until = Until { next_tick, acknowledgements_due };
        if !take_inputs(&env, &mut machine, &mut inbox, &mut steady, until).await {
            return Ok(machine);
        }
        let clock = env.now();
        let now = steady.at(clock);
        if clock >= next_tick {
            // Missed ticks are skipped: a burst of ticks after a stalled disk would start elections.
            next_tick = clock + tick_interval;
            // An old view would keep the engine from reusing freed pages.
            view = None;
            // The flush may have failed, and there may be no commit that would notice it.
            engine.check().inspect_err(|error| failed(&env, error))?;
            machine.step(now, M::tick());
        }
        if machine.has_work() {
            if let Some(input) = turn(&env, &engine, &mut view, &mut machine, &setup, &mut deliver).await? {
                machine.step(now, input);
            }
            acknowledgements_due = env.now() + patience_for_followers(env.now().since(clock));
            // Long work comes in slices, and other tasks of this thread run between them.
            tokio::task::yield_now().await;
        }
    }
    Ok(machine)
}

/// How long the driver waits for inputs.
#[derive(Clone, Copy)]
struct Until {
    /// The deadline while the machine has no work.
    next_tick: Instant,
    /// The deadline while the machine has work, and followers are about to acknowledge its entries.
    acknowledgements_due: Instant,
}

/// Followers sync in parallel with their leader, so they acknowledge just after its commit has ended. If the next
/// commit had begun by then, clients would wait for that one too. On a slow disk a short wait is cheaper.
fn patience_for_followers(last_turn: Duration) -> Duration {
    if SLOW_TURN.contains(&last_turn) { last_turn / 3 } else { Duration::ZERO }
}

/// Gives the machine the inputs of one turn. False if the inbox is closed.
async fn take_inputs<E: Env, M: Driven>(
    env: &E,
    machine: &mut M,
    inbox: &mut Inbox<M::Input>,
    steady: &mut Steady,
    until: Until,
) -> bool {
    let (mut count, mut bytes) = (0, 0);
    while count < INPUTS_PER_TURN && bytes < BYTES_PER_TURN {
        let next = match inbox.try_recv() {
            Ok(next) => Some(next),
            Err(mpsc::error::TryRecvError::Disconnected) => None,
            Err(mpsc::error::TryRecvError::Empty) => {
                let end = match machine.has_work() {
                    false if count == 0 => until.next_tick,
                    true if env.now() < until.acknowledgements_due && machine.awaits_followers() => {
                        until.acknowledgements_due
                    }
                    _ => break,
                };
                let Some(next) = within(env, end.since(env.now()), inbox.recv()).await else { break };
                next
            }
        };
        let Some((mut input, length)) = next else { return false };
        (count, bytes) = (count + 1, bytes + length);
        // Each input has a time of its own: the lifetime of a key must not begin before its request came.
        let clock = env.now();
        M::deduct_wait(&mut input, clock);
        machine.step(steady.at(clock), input);
    }
    true
}

/// One turn. Gives the disk's free space after a commit, as an input for the machine. `view` is the engine's state if
/// it is known. Other tasks commit only rows of [`Table::Meta`](crate::engine::Table::Meta), which no machine reads.
async fn turn<E: Env, M: Driven>(
    env: &E,
    engine: &Engine,
    view: &mut Option<View>,
    machine: &mut M,
    setup: &DriverSetup,
    deliver: &mut (impl FnMut(&M, Vec<M::Send>) + Send),
) -> Result<Option<M::Input>, EngineError> {
    // The machine reads rows on this thread, where a disk can hang as well as in a commit.
    let _underway = setup.watch.begin();
    let mut batch = Batch::new(view.take().unwrap_or_else(|| engine.view()));
    let turn = machine.ready(&mut batch)?;
    turn.facts.iter().filter(|fact| fact.is_early()).for_each(|fact| env.observe(fact));
    deliver(machine, turn.send_before_commit);
    let mut space = None;
    let durable = engine.last_durable();
    if batch.is_empty() {
        *view = Some(batch.into_view());
    } else {
        let bytes = batch.bytes();
        turn.facts.iter().filter_map(Fact::before_commit).for_each(|fact| env.observe(&fact));
        space = commit(env, engine, batch, setup).await.inspect_err(|error| failed(env, error))?;
        setup.flush.begin(env, engine);
        report(env, setup, &Fact::Disk(DiskFact::Committed { bytes }));
    }
    // New entries count as durable only if the engine did sync, whatever the machine believes.
    let is_synced = engine.last_durable() > durable;
    let is_true = |fact: &&Fact| is_synced || !matches!(fact, Fact::Logged { is_new: true, .. });
    turn.facts.iter().filter(|fact| !fact.is_early()).filter(is_true).for_each(|fact| report(env, setup, fact));
    deliver(machine, turn.send_after_commit);
    let released = machine.advance();
    deliver(machine, released);
    Ok(space.and_then(M::space))
}

fn report<E: Env>(env: &E, setup: &DriverSetup, fact: &Fact) {
    setup.metrics.count(fact);
    env.observe(fact);
}

/// Commits `batch` and measures the disk's free space.
async fn commit<E: Env>(
    env: &E,
    engine: &Engine,
    batch: Batch,
    setup: &DriverSetup,
) -> Result<Option<Space>, EngineError> {
    let began = env.now();
    let is_brief = engine.is_brief(&batch);
    let writes_through = engine.writes_through();
    let (committer, disk, folder) = (engine.clone(), env.disk().clone(), setup.folder.clone());
    let work = move || committer.commit(batch).map(|()| disk.space(&folder).ok());
    let space = if is_brief { env.disk().run_briefly(work).await? } else { env.disk().offload(work).await? };
    setup.metrics.commit(env.now().since(began));
    if engine.writes_through() > writes_through {
        env.observe(&Fact::Disk(DiskFact::WroteThrough(setup.flush.file)));
    }
    let reserve = setup.disk_reserve;
    // While the disk is short, rows are flushed early, because redb reuses the pages of deleted rows only after a
    // flush. Below half of the reserve the store refuses deletions too, so a flush would free nothing and use up pages.
    if space.is_some_and(|space| (reserve / 2..reserve).contains(&space.available)) && !engine.must_flush() {
        let engine = engine.clone();
        env.disk().offload(move || engine.end_segment()).await?;
    }
    Ok(space)
}

fn failed<E: Env>(env: &E, error: &EngineError) {
    env.observe(&Fact::Disk(DiskFact::Failed(error.to_string())));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::{env::real::RealEnv, node::inboxes::inbox};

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
            folder: folder.clone(),
            disk_reserve: 0,
            flush: Flusher::new("store.redb"),
            metrics: Arc::default(),
        };
        let watch = setup.watch.clone();
        let (end, ended) = tokio::sync::oneshot::channel();
        let driver = drive(env.clone(), engine, Hangs(held), inbox, setup, |_, _| {});
        env.spawn("driver", async move { end.send(driver.await.map(drop)).unwrap() });
        let reported = within(&env, limit * 50, watch.watch(env.clone(), limit)).await;
        assert!(reported.is_some(), "the watchdog did not notice");
        drop((release, input));
        ended.await.unwrap().unwrap();
        let files = env.disk().list(&folder).unwrap();
        files.iter().for_each(|file| env.disk().remove(&folder.join(file)).unwrap());
    }
}
