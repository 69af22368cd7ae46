//! One seed, from its number to its report.
//!
//! Invariants:
//! - a seed runs on a fresh thread of its own: hash maps draw their keys once a thread, and a bug is planted on one;
//! - a run ends with a report whatever happens in it, a panic of a node and an endless loop included;
//! - the trace is over before anything is checked, and a check adds nothing to it.

mod log;
mod report;
mod results;
mod start;
mod watchdog;

use std::{
    mem::ManuallyDrop,
    path::PathBuf,
    sync::mpsc,
    time::{Duration, Instant},
};

use futures_util::future::LocalBoxFuture;
use madsim::runtime::Runtime;
use matrixkv::{
    planted::{self, Bug},
    probe, threshold,
};
use matrixkv_story::panic;
pub use report::{Report, Verdict, is_quick_build, release_simulator, simulator};
pub use results::{RunResult, json_lines, junit};
pub(crate) use start::start_nodes;

use self::watchdog::Watchdog;
pub use crate::tools::run::*;
use crate::{
    check::{
        Invariant, Violation, linear,
        reads::{Read, Write},
        serving,
    },
    env::{Recording, Trace},
    fault::witness_keys,
    history::{Event, Function, Outcome, Value, operations},
    knobs::Knobs,
    linear::write_events,
    plan::{Plan, fast_clocks},
    record::{Activity, Record},
    world::World,
};

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The knobs, of a seed or of a scenario.
    pub knobs: Knobs,
    /// The faults and requests.
    pub plan: Plan,
    /// A bug on purpose; needs the feature `planted`.
    pub bug: Option<Bug>,
    /// Where to write the history.
    pub history: Option<PathBuf>,
    /// Where to write the trace as text.
    pub trace: Option<PathBuf>,
    /// Where to write the logs of the nodes.
    pub log: Option<PathBuf>,
    /// Whether to keep what a page of the run is drawn from.
    pub recording: bool,
    /// When it is over.
    pub until: Until,
}

/// When a run is over. Up to its first violation it is the same run either way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// When all of its plan is done.
    #[default]
    End,
    /// At the first violation: enough for mutation tests and for shrinking.
    FirstViolation,
}

/// The material for a page of a run.
#[derive(Clone, Debug, Default)]
pub struct Recorded {
    /// Messages, facts, cuts and node states.
    pub recording: Recording,
    /// Which faults happened, and when.
    pub faults: Vec<(std::ops::Range<Duration>, String)>,
    /// The clients' requests and answers.
    pub history: Vec<Event>,
    /// The requests and notes of a user's program.
    pub program: Activity,
}

impl Options {
    /// `plan` instead of the seed's own.
    pub fn of_plan(knobs: Knobs, plan: Plan) -> Self {
        Options { knobs, plan, bug: None, history: None, trace: None, log: None, recording: false, until: Until::End }
    }
}

/// Takes a run from its empty world to its end, and returns the time of that end.
type Course = Box<dyn FnOnce(World) -> LocalBoxFuture<'static, Duration> + Send>;

/// Runs `work` in a world without a plan and without clients. Returns its result, unless the run has ended before.
pub(crate) fn run_in_world<T: Send + 'static>(
    knobs: Knobs,
    work: impl AsyncFnOnce(&World) -> T + Send + 'static,
) -> (Option<T>, Report) {
    let (sender, result) = mpsc::channel();
    let report = run_course(Options::of_plan(knobs, Plan::empty(Duration::ZERO)), async move |world| {
        sender.send(work(&world).await).expect("the caller waits");
        world.abandon().await;
        world.now()
    });
    (result.try_recv().ok(), report)
}

/// Takes `course` on a thread of its own: the simulator's own clients and checks, or a user's program.
pub(crate) fn run_course(options: Options, course: impl AsyncFnOnce(World) -> Duration + Send + 'static) -> Report {
    run_on_thread(options, Box::new(|world| Box::pin(course(world))))
}

fn run_on_thread(options: Options, course: Course) -> Report {
    panic::install();
    let began = Instant::now();
    let trace = if options.trace.is_some() { Trace::with_text() } else { Trace::new() };
    let trace = if options.recording { trace.with_recording() } else { trace };
    let watchdog = Watchdog::new(trace.clone(), watchdog::stuck_after());
    let (name, given, traced) = (format!("seed-{}", options.knobs.seed), options.clone(), trace.clone());
    match watchdog.run(name, move |watchdog| run_here(given, course, traced, watchdog)) {
        Some(report) => report,
        None => stuck(options, &trace, began),
    }
}

/// The report of a run whose thread loops. It may hold any lock of the record, so only the trace is read.
fn stuck(options: Options, trace: &Trace, began: Instant) -> Report {
    let (at, limit) = (Duration::from_nanos(trace.last_at()), watchdog::stuck_after().as_secs());
    let last = trace.tail().pop().unwrap_or_default();
    let message = format!("a task loops without waiting, or blocks on a lock: {limit} s after `{}`", last.trim());
    write_files(&Options { history: None, ..options.clone() }, &[], trace);
    Report {
        violations: vec![Violation::new(Invariant::Stopped, at, message)],
        recorded: trace.take_recording().map(|recording| Recorded { recording, ..Recorded::default() }),
        trace_hash: Some(trace.hash()),
        wall: began.elapsed(),
        ..Report::new(options.knobs, options.plan, options.bug, &Record::default(), at)
    }
}

fn run_here(options: Options, course: Course, trace: Trace, watchdog: &Watchdog) -> Report {
    let began = Instant::now();
    planted::plant(options.bug);
    threshold::set_overrides(options.knobs.thresholds.clone());
    probe::start_counting_hits();
    let record = Record::default();
    // A planted bug is to show that its own check can fail, so assertions must not end its run before that.
    let live_record = options.bug.is_none().then(|| record.clone());
    let report = move |message: &str| {
        if let Some(record) = &live_record {
            record.violation(Invariant::Assertion, record.observer.reporter().last_seen(), message.to_owned());
        }
    };
    let (outcome, assertions) = matrixkv::invariant::run_with_invariant_checks(report, || {
        watchdog.watch(|| panic::catch(|| simulate(&options, course, &record, &trace)))
    });
    let end = match outcome {
        Ok((end, contained)) => {
            for message in contained.into_iter().filter(|message| !record.observer.explains(message)) {
                record.violation(Invariant::Panic, end, message);
            }
            end
        }
        Err(message) => {
            let at = record.observer.reporter().last_seen();
            record.violation(Invariant::Panic, at, message);
            at
        }
    };
    record.count_probes(probe::take_hit_counts());
    let history = record.take_history();
    let is_cut_short = options.until == Until::FirstViolation && record.observer.reporter().is_violated();
    let undecided = if is_cut_short { None } else { judge(&options.knobs, &options.plan, &record, &history, end) };
    if !is_cut_short {
        compare_with_model(&record, &history);
    }
    if options.bug.is_some() {
        assertions.into_iter().for_each(|message| record.violation(Invariant::Assertion, end, message));
    }
    write_files(&options, &history, &trace);
    let report = Report::new(options.knobs, options.plan, options.bug, &record, end);
    let recorded = trace.take_recording().map(|mut recording| {
        // A page has lanes for the nodes of the cluster only.
        recording.keep_nodes(report.knobs.nodes);
        Recorded { recording, faults: record.observer.reporter().faults(), history, ..Recorded::default() }
    });
    record.observer.release();
    record.observer.reporter().release();
    Report { undecided, recorded, trace_hash: Some(trace.hash()), wall: began.elapsed(), ..report }
}

fn simulate(options: &Options, course: Course, record: &Record, trace: &Trace) -> Duration {
    let runtime = Runtime::with_seed_and_config(options.knobs.seed, madsim::Config::default());
    // After a panic it is left as it is: dropping what is half broken would panic again, and end the process.
    let runtime = ManuallyDrop::new(runtime);
    let (world, end) = runtime.block_on(async {
        let world = World::new(options.knobs.clone(), trace.clone(), record.clone());
        let _logging = options.log.as_ref().and_then(|path| log::write(&world, path));
        let end = course(world.clone()).await;
        (world, end)
    });
    world.release();
    drop(ManuallyDrop::into_inner(runtime));
    end
}

/// The checks that need the complete history: linearizability, serializability, and the progress that the plan demands.
pub(crate) fn judge(knobs: &Knobs, plan: &Plan, record: &Record, history: &[Event], at: Duration) -> Option<String> {
    let undecided = match linear::check(history) {
        linear::Judgement::Linearizable => None,
        linear::Judgement::Violated(finding) => {
            record.observer.reporter().finding(Invariant::Linearizable, at, finding);
            None
        }
        linear::Judgement::Undecided(message) => Some(message),
    };
    if let Some((seen, finding)) = record.ledger.judge(&fast_clocks(plan)) {
        record.observer.reporter().finding(Invariant::Transactions, seen, finding);
    }
    let keys = (0..knobs.keys).map(|key| knobs.key(key));
    let missing = serving::check(history, keys, &plan.serving).expect("a recorded history is well-formed");
    missing.into_iter().for_each(|finding| record.observer.reporter().finding(Invariant::Converged, at, finding));
    undecided
}

/// The judge of safety: the operations of the history, and those that workloads have noted, against the committed
/// changes.
pub(crate) fn compare_with_model(record: &Record, history: &[Event]) {
    for operation in operations(history).expect("a recorded history is well-formed") {
        let (key, asked) = (operation.key.as_bytes(), Duration::from_nanos(operation.invoke_time));
        let ended = operation.return_time.map_or(asked, Duration::from_nanos);
        match (operation.f, &operation.value) {
            (Function::Get, Value::Text(found)) if operation.outcome == Outcome::Done => {
                let what = format!("the read of client {}", operation.process);
                record.observer.requests().note_read(Read::of_key(
                    what,
                    asked..=ended,
                    key,
                    found.as_deref().map(str::as_bytes),
                ));
            }
            // Each value but the empty one has one write.
            (Function::Set, Value::Text(Some(value))) | (Function::Cas, Value::Pair([_, Some(value)]))
                if !value.is_empty() =>
            {
                record.observer.requests().note_write(Write::new(key, value.as_bytes(), operation.outcome, ended));
            }
            _ => {}
        }
    }
    let wrong = record.observer.requests().judge(&record.observer.model(), &witness_keys());
    for violation in wrong {
        record.observer.reporter().add(violation);
    }
}

/// If a file cannot be written, that is reported but fails nothing: the verdict is about the seed.
fn write_files(options: &Options, history: &[Event], trace: &Trace) {
    let warn_unwritten = |path: &PathBuf, error: std::io::Error| eprintln!("cannot write {}: {error}", path.display());
    if let Some(path) = &options.history {
        write_events(path, history).unwrap_or_else(|error| warn_unwritten(path, error));
    }
    if let Some(path) = &options.trace {
        std::fs::write(path, trace.text()).unwrap_or_else(|error| warn_unwritten(path, error));
    }
}
