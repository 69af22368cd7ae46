//! Runs one seed and produces its report.
//!
//! Invariants:
//! - each seed runs on a fresh thread, because the random keys of hash maps and the planted bug are thread-local;
//! - a run always produces a report, even if a node panics or loops forever;
//! - the trace is complete before the final checks start, and no check adds to it.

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
pub use report::{Report, Verdict, command_line, is_quick_build, release_simulator};
pub use results::{RunResult, json_lines, junit};
pub(crate) use start::start_nodes;

use self::watchdog::Watchdog;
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
    /// The configuration of the run, drawn from a seed or by a scenario.
    pub knobs: Knobs,
    /// The faults and requests.
    pub plan: Plan,
    /// The bug to plant, if any. Requires the feature `planted`.
    pub bug: Option<Bug>,
    /// Where to write the history.
    pub history: Option<PathBuf>,
    /// Where to write the trace as text.
    pub trace: Option<PathBuf>,
    /// Where to write the logs of the nodes.
    pub log: Option<PathBuf>,
    /// Whether to record the data from which the run's HTML page is drawn.
    pub recording: bool,
    /// When to stop the run.
    pub until: Until,
}

/// When a run stops. The choice does not affect the run up to its first violation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Until {
    /// After the whole plan has been executed.
    #[default]
    End,
    /// At the first violation: enough for mutation tests and for shrinking.
    FirstViolation,
}

/// The recorded data from which a run's HTML page is drawn.
#[derive(Clone, Debug, Default)]
pub struct Recorded {
    /// Messages, trace events, cut links and node states.
    pub recording: Recording,
    /// Which faults happened, and when.
    pub faults: Vec<(std::ops::Range<Duration>, String)>,
    /// The clients' requests and responses.
    pub history: Vec<Event>,
    /// The requests and notes of a user's program.
    pub program: Activity,
}

impl Options {
    /// Returns the default options for running `plan` with `knobs`.
    pub fn of_plan(knobs: Knobs, plan: Plan) -> Self {
        Options { knobs, plan, bug: None, history: None, trace: None, log: None, recording: false, until: Until::End }
    }
}

/// Drives a run, starting from an empty world, and returns the simulated time at which it ended.
type Driver = Box<dyn FnOnce(World) -> LocalBoxFuture<'static, Duration> + Send>;

/// Runs `work` in a world that has no faults and no clients. Returns its result, or `None` if the run ended before
/// `work` finished, together with the report.
pub(crate) fn run_in_world<T: Send + 'static>(
    knobs: Knobs,
    work: impl AsyncFnOnce(&World) -> T + Send + 'static,
) -> (Option<T>, Report) {
    let (sender, result) = mpsc::channel();
    let report = run_simulation(Options::of_plan(knobs, Plan::empty(Duration::ZERO)), async move |world| {
        sender.send(work(&world).await).expect("the caller waits");
        world.abandon().await;
        world.now()
    });
    (result.try_recv().ok(), report)
}

/// Runs `course` on a fresh thread and returns the report. `course` drives either the simulator's own clients and
/// checks, or a user's program.
pub(crate) fn run_simulation(options: Options, course: impl AsyncFnOnce(World) -> Duration + Send + 'static) -> Report {
    run_on_thread(options, Box::new(|world| Box::pin(course(world))))
}

fn run_on_thread(options: Options, course: Driver) -> Report {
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

/// Builds the report for a run whose thread is stuck. That thread may hold any of the record's locks, so only the trace
/// is read.
fn stuck(options: Options, trace: &Trace, began: Instant) -> Report {
    let (at, limit) = (Duration::from_nanos(trace.last_at()), watchdog::stuck_after().as_secs());
    let last = trace.last_entry().unwrap_or_default();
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

fn run_here(options: Options, course: Driver, trace: Trace, watchdog: &Watchdog) -> Report {
    let began = Instant::now();
    planted::plant(options.bug);
    threshold::set_overrides(options.knobs.thresholds.clone());
    probe::start_counting_hits();
    let record = Record::default();
    // With a planted bug, report failed assertions only after the run. Otherwise they could end it before the check
    // that should detect the bug has had a chance to fail.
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
    if !is_cut_short {
        check(&options.knobs, &options.plan, &record, &history, end);
        compare_with_model(&record, &history);
    }
    if options.bug.is_some() {
        assertions.into_iter().for_each(|message| record.violation(Invariant::Assertion, end, message));
    }
    write_files(&options, &history, &trace);
    let report = Report::new(options.knobs, options.plan, options.bug, &record, end);
    let recorded = trace.take_recording().map(|mut recording| {
        // The HTML page only has lanes for the cluster's own nodes.
        recording.keep_nodes(report.knobs.nodes);
        Recorded { recording, faults: record.observer.reporter().faults(), history, ..Recorded::default() }
    });
    record.observer.release();
    record.observer.reporter().release();
    Report { recorded, trace_hash: Some(trace.hash()), wall: began.elapsed(), ..report }
}

fn simulate(options: &Options, course: Driver, record: &Record, trace: &Trace) -> Duration {
    let runtime = Runtime::with_seed_and_config(options.knobs.seed, madsim::Config::default());
    // Leak the runtime on a panic: dropping its half-broken state would panic again and abort the process.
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

/// Runs the checks that need the complete history: linearizability, serializability, and the progress that the plan
/// requires. The verdicts go into `record`.
pub(crate) fn check(knobs: &Knobs, plan: &Plan, record: &Record, history: &[Event], at: Duration) {
    match linear::check(history) {
        linear::CheckResult::Linearizable => {}
        linear::CheckResult::Violated(finding) => {
            record.observer.reporter().finding(Invariant::Linearizable, at, finding)
        }
        linear::CheckResult::Undecided(message) => _ = record.undecided.set(message),
    }
    if let Some((seen, finding)) = record.ledger.check(&fast_clocks(plan)) {
        record.observer.reporter().finding(Invariant::Transactions, seen, finding);
    }
    let keys = (0..knobs.keys).map(|key| knobs.key(key));
    let missing = serving::check(history, keys, &plan.serving).expect("a recorded history is well-formed");
    missing.into_iter().for_each(|finding| record.observer.reporter().finding(Invariant::Converged, at, finding));
}

/// Checks safety by comparing the operations in the history, and those that workloads have recorded, with the model of
/// committed changes.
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
            // Every non-empty value is written only once, so it identifies its write.
            (Function::Set, Value::Text(Some(value))) | (Function::Cas, Value::Pair([_, Some(value)]))
                if !value.is_empty() =>
            {
                record.observer.requests().note_write(Write::new(key, value.as_bytes(), operation.outcome, ended));
            }
            _ => {}
        }
    }
    let wrong = record.observer.requests().check(&record.observer.model(), &witness_keys());
    for violation in wrong {
        record.observer.reporter().add(violation);
    }
}

/// Writes the history and trace files, if requested. A write error only prints a warning, because it must not change
/// the seed's verdict.
fn write_files(options: &Options, history: &[Event], trace: &Trace) {
    let warn_unwritten = |path: &PathBuf, error: std::io::Error| eprintln!("cannot write {}: {error}", path.display());
    if let Some(path) = &options.history {
        write_events(path, history).unwrap_or_else(|error| warn_unwritten(path, error));
    }
    if let Some(path) = &options.trace {
        std::fs::write(path, trace.text()).unwrap_or_else(|error| warn_unwritten(path, error));
    }
}
