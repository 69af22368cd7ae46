//! Helpers that the named scenarios share: preset knobs, and assertions on a run.

use std::{cell::Cell, collections::BTreeSet, sync::Mutex, time::Duration};

use matrixkv::planted::Bug;
use matrixkv_sim::{
    check::Moment,
    fault::{AtMoment, AtProbe, EmptyFolder, Fault, Move, MoveKind, NodeFault},
    history::{Function, Operation, Outcome, operations},
    knobs::{KeyShape, Knobs, LONG_DOWN_TIME, Links, PROPHET_NODES, Transport},
    parallel::cores,
    plan::Plan,
    plan_file::PlanFile,
    run::{Options, Report, Until, Verdict},
    script::{Script, Step},
    search::{mutants::may_break, run},
};

/// The default length of a scenario.
pub const LENGTH: Duration = Duration::from_secs(40);

/// Returns a duration of `seconds` seconds.
pub fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a duration of `millis` milliseconds.
pub fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns the knobs of `seed` with only the register workload, and clients that hardly pause, so that requests are
/// always in flight. With a planted bug they pause even less, which is affordable because such a run ends early.
pub fn busy(seed: u64) -> Knobs {
    let think_max = millis(if planted().is_some() { 10 } else { 80 });
    let (knobs, requests_max) = (Knobs::draw_plain(seed + LATER_SEED.get()), 4096);
    let knobs = Knobs { replicas: 3, clients: 8, think_max, large_value_bytes: 0, requests_max, ..knobs };
    let knobs = Knobs { prophet_nodes: PROPHET_NODES, short_queues: false, ..knobs };
    Knobs { transport: Transport::Datagrams, workloads: BTreeSet::new(), old_builds: false, has_users: false, ..knobs }
}

/// Makes clients pause for at most 10 ms. The run then takes several times as long.
pub fn eager(knobs: Knobs) -> Knobs {
    Knobs { think_max: millis(10), ..knobs }
}

/// Sets the number of nodes, and starts them all at once.
pub fn on_nodes(nodes: usize, knobs: Knobs) -> Knobs {
    Knobs { nodes, starts: vec![Duration::ZERO; nodes], ..knobs }
}

/// Returns knobs for five nodes, busy clients, and a single shard that splits until each key has its own.
pub fn splitting(seed: u64) -> Knobs {
    Knobs { keys: 20, shards: 1, shard_capacity: 64, value_bytes_max: 200, ..on_nodes(5, busy(seed)) }
}

/// Returns knobs under which no shard splits, and stores and replicas are declared down after two seconds.
pub fn moving(seed: u64) -> Knobs {
    let short = millis(2000);
    Knobs { shards: 6, shard_capacity: 64 << 20, peer_down_time: short, store_down_time: short, ..splitting(seed) }
}

/// Prevents stores from being declared down during the run, so that a node returns to its old replicas after an outage.
pub fn patient(knobs: Knobs) -> Knobs {
    Knobs { peer_down_time: LONG_DOWN_TIME, store_down_time: LONG_DOWN_TIME, ..knobs }
}

/// Makes clients send frequent requests, spread evenly over the keys, for plans that require each key to be served
/// soon.
pub fn fair(knobs: Knobs) -> Knobs {
    Knobs { skew: 1, request_deadline: secs(1), think_max: millis(40), ..knobs }
}

/// Returns knobs for five replicas of each shard on five nodes, so that any three nodes are a majority of every shard.
/// There are few keys and no splits, and no store is declared down.
pub fn everywhere(seed: u64) -> Knobs {
    let knobs = fair(patient(splitting(seed)));
    let shape = KeyShape::Short;
    Knobs { replicas: 5, shards: 5, shard_capacity: 64 << 20, keys: 6, key_shape: shape, clients: 12, ..knobs }
}

/// Replaces a few busy clients with many occasional ones, so that some can still send requests while others wait for an
/// unresponsive node. Also raises the latency, so that every fault hits requests in flight.
pub fn crowd(knobs: Knobs) -> Knobs {
    let links = Links { latency: (millis(4), millis(15)), ..knobs.links };
    Knobs { clients: 60, think_max: millis(300), skew: 1, links, ..knobs }
}

/// Maximum number of seeds with which a scenario tries to trigger a planted bug.
const TRIES: u64 = 8;

thread_local! {
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    /// An offset added to the seed of a scenario's knobs.
    static LATER_SEED: Cell<u64> = const { Cell::new(0) };
}

/// The panic payload that signals that the planted bug violated an expected invariant.
struct Broken;

/// Returns whether `scenario`, with `bug` planted, violates one of that bug's expected invariants within `TRIES` seeds.
pub fn breaks(bug: Bug, scenario: fn()) -> bool {
    PLANTED.set(Some(bug));
    let broken = (0..TRIES).any(|attempt| {
        LATER_SEED.set(attempt * 10_000);
        std::panic::catch_unwind(scenario).is_err_and(|panic| panic.is::<Broken>())
    });
    PLANTED.set(None);
    LATER_SEED.set(0);
    broken
}

/// Returns the bug planted by [`breaks`], or else by the environment. Use the latter to see how a scenario fails:
/// `MATRIXKV_PLANT=give-id-twice cargo test --test runs prophet`.
fn planted() -> Option<Bug> {
    if let Some(bug) = PLANTED.get() {
        return Some(bug);
    }
    let name = std::env::var("MATRIXKV_PLANT").ok().filter(|name| !name.is_empty())?;
    let bug = Bug::ALL.iter().copied().find(|bug| bug.name() == name);
    Some(bug.unwrap_or_else(|| panic!("no such bug: {name}")))
}

/// Runs `plan`, and asserts that all invariants hold.
pub fn must_hold(knobs: Knobs, plan: Plan) -> Report {
    all_hold(Options::of_plan(knobs, plan))
}

/// Like `must_hold`, but also asserts that at least `times` faults of `kind` were injected.
pub fn must_survive(knobs: Knobs, plan: Plan, kind: &str, times: u64) -> Report {
    let report = must_hold(knobs, plan);
    at_least(&report, &format!("fault {kind}"), times);
    report
}

/// Like `must_hold`, for the `text` of a plan file and the given `seed`.
pub fn text_must_hold(seed: u64, text: &str) -> Report {
    let PlanFile { knobs, plan, .. } = PlanFile::parse(text).unwrap();
    must_hold(Knobs { seed, ..knobs }, plan)
}

/// Like `must_hold`, but the report also contains a recording and the history.
pub fn must_hold_recorded(knobs: Knobs, plan: Plan) -> Report {
    all_hold(Options { recording: true, ..Options::of_plan(knobs, plan) })
}

fn all_hold(options: Options) -> Report {
    let Some(bug) = planted() else { return passes(options) };
    let report = run(Options { bug: Some(bug), until: Until::FirstViolation, ..options });
    let broken = report.violations.first().is_some_and(|violation| may_break(bug, violation.invariant));
    if broken && PLANTED.get().is_some() {
        std::panic::resume_unwind(Box::new(Broken));
    }
    assert!(!broken, "{report}");
    report
}

/// Runs `options`, and asserts that the run passes. Plants no bug other than the one in `options`.
pub fn passes(options: Options) -> Report {
    passes_as("the run", options)
}

/// Like `passes`, but a failure shows the `name` of the run.
pub fn passes_as(name: &str, options: Options) -> Report {
    let report = run(options);
    assert_eq!(report.verdict(), Verdict::Passed, "{name}: {report}");
    report
}

/// Returns how many requests of `kind` started between `from` and `until`, and how many of those completed.
pub fn requests(report: &Report, kind: Function, from: Duration, until: Duration) -> (usize, usize) {
    let recorded = report.recorded.as_ref().expect("the run was recorded");
    let asked = operations(&recorded.history).expect("clients write a sound history");
    let is_within = |operation: &&Operation| (from..until).contains(&Duration::from_nanos(operation.invoke_time));
    let asked: Vec<_> = asked.iter().filter(is_within).filter(|operation| operation.f == kind).collect();
    (asked.len(), asked.iter().filter(|operation| operation.outcome == Outcome::Done).count())
}

/// Calls `work` for each item, with one thread per processor.
pub fn share<T: Send>(items: Vec<T>, work: impl Fn(T) + Sync) {
    let left = Mutex::new(items.into_iter());
    let next = || left.lock().expect("no holder panics").next();

    std::thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some(item) = next() {
                    work(item);
                }
            });
        }
    });
}

/// Asserts that `counter` is at least `times`, to show that the event which the scenario tests did happen.
pub fn at_least(report: &Report, counter: &str, times: u64) {
    let counted = report.counters.get(counter);
    assert!(counted >= times, "{counter}: {counted} instead of {times}\n{report}");
}

/// Returns a fault that restarts `node` with an empty data directory after one second.
pub fn empty_folder(node: usize) -> EmptyFolder {
    EmptyFolder { node, down: secs(1), ahead: secs(0), also: Vec::new(), is_drained: false }
}

/// Returns a fault that applies `harm` to the next node that reaches `moment`, after `delay`.
pub fn at_moment(moment: Moment, delay: Duration, harm: NodeFault, lasts: Duration) -> AtMoment {
    AtMoment { moment, delay, victim: None, harm, lasts }
}

/// Returns command `n` of a series that cycles through `kinds`, and strides over the shards and five nodes.
pub fn nth_move(n: u32, kinds: &[MoveKind], shard_stride: u64, node_stride: usize) -> Move {
    Move {
        what: kinds[n as usize % kinds.len()],
        group: u64::from(n) * shard_stride,
        node: n as usize * node_stride % 5,
    }
}

/// Returns a fault that applies `harm` to the next node that reaches `probe`.
pub fn at_probe(probe: &str, harm: NodeFault, lasts: Duration) -> AtProbe {
    AtProbe { probe: probe.into(), hit: 1, patience: secs(0), delay: secs(0), further: 0, harm, lasts }
}

/// Returns a plan of the default length with the faults of [`PlanExt::every`].
pub fn repeated<F: Into<Fault>>(from: Duration, period: Duration, times: u32, fault: impl Fn(u32) -> F) -> Plan {
    Plan::empty(LENGTH).every(from, period, times, fault)
}

/// Adds series of faults, and client scripts, to a plan.
pub trait PlanExt {
    /// Adds `times` faults, one every `period` starting at `from`. `fault` builds each from its index.
    fn every<F: Into<Fault>>(self, from: Duration, period: Duration, times: u32, fault: impl Fn(u32) -> F) -> Plan;
    /// Adds several faults at the same time.
    fn with_all<F: Into<Fault>>(self, at: Duration, faults: impl IntoIterator<Item = F>) -> Plan;
    /// Replaces the random requests with a script for each of the first `clients` clients.
    fn with_scripts(self, clients: usize, steps: impl Fn(usize) -> Vec<Step>) -> Plan;
}

impl PlanExt for Plan {
    fn every<F: Into<Fault>>(self, from: Duration, period: Duration, times: u32, fault: impl Fn(u32) -> F) -> Plan {
        (0..times).fold(self, |plan, n| plan.with(from + period * n, fault(n)))
    }

    fn with_all<F: Into<Fault>>(self, at: Duration, faults: impl IntoIterator<Item = F>) -> Plan {
        faults.into_iter().fold(self, |plan, fault| plan.with(at, fault))
    }

    fn with_scripts(self, clients: usize, steps: impl Fn(usize) -> Vec<Step>) -> Plan {
        Plan { scripts: Some((0..clients).map(|client| Script { client, asks: steps(client) }).collect()), ..self }
    }
}
