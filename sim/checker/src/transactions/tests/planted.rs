//! Tests with long histories of correct stores, both unmodified and with one planted anomaly.

use std::assert_matches;

use fastrand::Rng;

use super::{WORKLOADS, judged, models, one_by_one, overlapping, store::Run};
use crate::{
    card::card_of_anomaly,
    history::Outcome,
    transactions::{
        Action,
        Consistency::{self, *},
        Finding, History, Value, Workload,
    },
};

fn run(workload: Workload, consistency: Consistency, rng: &mut Rng) -> History {
    let (clients, keys) = (rng.usize(1..12), rng.i64(1..10));
    let keys_last = if workload == Workload::RwRegister && rng.bool() { usize::MAX } else { 100 };
    Run { workload, consistency, transactions: 400, clients, keys, keys_last }.history(rng.u64(..))
}

fn implies(stronger: Consistency, weaker: Consistency) -> bool {
    let ((level, timing), (other_level, other_timing)) = (stronger.parts(), weaker.parts());
    level >= other_level && timing as u8 >= other_timing as u8
}

#[test]
fn a_store_passes_its_model_and_the_weaker_ones() {
    for (workload, store) in WORKLOADS.into_iter().flat_map(|workload| models().map(move |store| (workload, store))) {
        for seed in 0..3 {
            let history = run(workload, store, &mut Rng::with_seed(seed));
            for model in models().filter(|model| implies(store, *model)) {
                let report = judged(&history, model);
                assert_matches!(report.finding, Finding::Valid, "{workload}, {store}, seed {seed}: {report}");
                assert!(report.failed > 0 && report.unobserved > 0, "{report:?}");
            }
        }
    }
}

#[test]
fn a_store_fails_each_stronger_model() {
    for (workload, store) in WORKLOADS.into_iter().flat_map(|workload| models().map(move |store| (workload, store))) {
        let history =
            Run { workload, consistency: store, transactions: 1000, clients: 4, keys: 4, keys_last: 100 }.history(1);
        for model in models().filter(|model| !implies(store, *model)) {
            let report = judged(&history, model);
            assert_matches!(report.finding, Finding::Violation(_), "{workload}, {store}: {report}");
        }
    }
}

/// An anomaly: its name, the weakest model that forbids it, and its transactions in the order in which they run.
type Anomaly = (&'static str, Consistency, &'static [&'static str]);

/// Anomalies of both workloads, written for lists. For a register, a read returns the list's last element.
#[rustfmt::skip]
const OF_BOTH: [Anomaly; 19] = [
    ("garbage-read", ReadUncommitted, &["ok [[:r :x [1]]]"]),
    ("G1a", ReadCommitted, &["fail [[:append :x 1]]", "ok [[:r :x [1]]]"]),
    ("G1b", ReadCommitted, &["info [[:append :x 1] [:append :x 2]]", "ok [[:r :x [1]]]"]),
    ("G1c", ReadCommitted, &["ok [[:append :x 1] [:r :y [1]]]", "ok [[:append :y 1] [:r :x [1]]]"]),
    ("future-read", ReadCommitted, &["ok [[:r :x [1]] [:r :x nil] [:append :x 1]]"]),
    ("internal", SnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:r :x nil] [:r :x [1]]]"]),
    ("lost-update", SnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:r :x [1]] [:append :x 2]]", "ok [[:r :x [1]] [:append :x 3]]"]),
    ("G-single", SnapshotIsolation, &["info [[:append :x 1] [:append :y 1]]", "ok [[:r :x [1]] [:r :y nil]]"]),
    ("G-single", SnapshotIsolation, &["ok [[:append :x 1] [:append :y 1]]", "ok [[:append :x 2] [:append :y 2]]", "ok [[:r :x [1]] [:r :y [1 2]]]"]),
    ("G-nonadjacent", SnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:append :y 1]]", "ok [[:r :x [1]] [:r :y nil]]", "ok [[:r :x nil] [:r :y [1]]]"]),
    ("G2-item", Serializable, &["ok [[:r :x nil] [:append :y 1]]", "ok [[:r :y nil] [:append :x 1]]"]),
    ("G2-item", Serializable, &["ok [[:append :x 1] [:append :y 1]]", "ok [[:r :x [1]] [:append :y 2]]", "ok [[:r :y [1]] [:append :x 2]]"]),
    ("G1c-process", StrongSessionSnapshotIsolation, &["ok [[:r :x [1]]]", "ok [[:append :x 1]]"]),
    ("G-single-process", StrongSessionSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:r :x nil]]"]),
    ("G-single-process", StrongSessionSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [1]]]"]),
    ("G1c-realtime", StrongSnapshotIsolation, &["ok [[:r :x [1]]]", "ok [[:append :x 1]]"]),
    ("G-single-realtime", StrongSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:r :x nil]]"]),
    ("G-single-realtime", StrongSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [1]]]"]),
    ("G-single-realtime", StrongSnapshotIsolation, &["ok [[:append :x 1]]", "info [[:append :x 2]]", "ok [[:r :x [1 2]]]", "ok [[:r :x [1]]]"]),
];

#[rustfmt::skip]
const OF_LISTS: [Anomaly; 7] = [
    ("duplicate-elements", ReadUncommitted, &["ok [[:append :x 1]]", "ok [[:r :x [1 1]]]"]),
    ("G0", ReadUncommitted, &["ok [[:append :x 1] [:append :y 1]]", "ok [[:append :x 2] [:append :y 2]]", "ok [[:r :x [1 2]] [:r :y [2 1]]]"]),
    ("incompatible-order", ReadCommitted, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [1]]]", "ok [[:r :x [2]]]"]),
    ("incompatible-order", ReadCommitted, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [1]] [:r :x [2]]]"]),
    ("incompatible-order", ReadCommitted, &["ok [[:append :x 1] [:append :x 2]]", "ok [[:r :x [2]]]"]),
    ("G0-process", StrongSessionSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [2 1]]]"]),
    ("G0-realtime", StrongSnapshotIsolation, &["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [2 1]]]"]),
];

/// Parses `text`, which is written for lists, and converts its transactions to `workload`.
fn parse(text: &str, workload: Workload) -> History {
    let mut history = History::parse(text).unwrap();
    for operation in history.transactions.iter_mut().flat_map(|one| &mut one.operations) {
        operation.action = match (workload, &operation.action) {
            (Workload::RwRegister, Action::Append(value)) => Action::Write(value.clone()),
            (Workload::RwRegister, Action::Read(elements)) => Action::ReadRegister(elements.last().cloned()),
            (_, action) => action.clone(),
        };
    }
    history
}

/// Spreads the transactions of `anomaly` over `history`, each between two of its events.
fn plant(history: &mut History, (name, _, steps): Anomaly, rng: &mut Rng) {
    for one in &mut history.transactions {
        (one.began, one.ended) = (100 * one.began, one.ended.map(|end| 100 * end));
    }
    let mut moments: Vec<usize> = steps.iter().map(|_| 100 * rng.usize(..2 * history.transactions.len())).collect();
    moments.sort_unstable();
    for (mut one, moment) in parse(&one_by_one(steps), history.workload()).transactions.into_iter().zip(moments) {
        one.process = if name.ends_with("-process") { 100 } else { 100 + one.process };
        (one.began, one.ended) = (moment + one.began, one.ended.map(|end| moment + end));
        history.transactions.push(one);
    }
    history.transactions.sort_by_key(|one| one.began);
}

#[test]
fn a_planted_anomaly_is_found_under_its_name() {
    let of_both = OF_BOTH.into_iter().flat_map(|anomaly| WORKLOADS.map(|workload| (workload, anomaly)));
    let cases = of_both.chain(OF_LISTS.map(|anomaly| (Workload::ListAppend, anomaly)));
    for (seed, (workload, anomaly @ (name, weakest, _))) in (0..).zip(cases) {
        let mut rng = Rng::with_seed(seed);
        let mut history = run(workload, StrictSerializable, &mut rng);
        plant(&mut history, anomaly, &mut rng);
        // Write skew by transactions that do not overlap is a stale read too.
        let is_stale_read = |model| weakest == Serializable && model == StrongSnapshotIsolation;
        for model in models().filter(|model| !is_stale_read(*model)) {
            let report = judged(&history, model);
            let Finding::Violation(found) = &report.finding else {
                assert!(!implies(model, weakest), "{workload}, {anomaly:?}: {report}");
                continue;
            };
            // Real-time order subsumes each client's own order.
            let is_timed = implies(model, StrongSnapshotIsolation);
            let name = if is_timed { name.replace("-process", "-realtime") } else { name.into() };
            assert!(implies(model, weakest) && found.anomaly == name, "{workload}, {anomaly:?}: {report}");
            assert!(found.transactions.iter().all(|one| one.process >= 100), "{workload}, {anomaly:?}: {report}");
            let card = card_of_anomaly(found, model);
            assert!(card.contains(&name) && card.contains(&format!("not {}", model.verdict())), "{card}");
        }
    }
}

#[test]
fn a_stale_read_of_a_register_is_found_at_any_distance() {
    for seed in 0..40 {
        let mut rng = Rng::with_seed(seed);
        let mut history = run(Workload::RwRegister, StrictSerializable, &mut rng);
        let transactions = &history.transactions;
        let is_done = |transaction: usize| transactions[transaction].outcome == Outcome::Done;
        let precedes =
            |one: usize, other: usize| is_done(one) && transactions[one].ended < Some(transactions[other].began);
        let writes: Vec<_> = history.writes().collect();
        let reads: Vec<_> =
            history.operations().filter(|(place, one)| is_done(place[0]) && one.action.found().is_some()).collect();
        let (place, value): ([usize; 2], Value) = std::iter::repeat_with(|| {
            let (place, read) = rng.choice(&reads)?;
            let (_, value, old) = rng.choice(&writes).filter(|write| *write.0 == read.key)?;
            let mut newer = writes.iter().filter(|write| *write.0 == read.key).map(|write| write.2[0]);
            newer.any(|new| precedes(old[0], new) && precedes(new, place[0])).then(|| (*place, (*value).clone()))
        })
        .find_map(|found| found)
        .unwrap();
        history.transactions[place[0]].operations[place[1]].action = Action::ReadRegister(Some(value));
        let report = judged(&history, StrictSerializable);
        assert_matches!(report.finding, Finding::Violation(_), "seed {seed}: {report}");
    }
}

/// No read shows the order of the writes of `:z`, but snapshot isolation does not let them overlap.
#[test]
fn writes_that_no_read_shows_conflict_too() {
    let steps = ["ok [[:r :x nil] [:append :y 1] [:append :z 1]]", "ok [[:r :y nil] [:append :x 1] [:append :z 2]]"];
    for workload in WORKLOADS {
        let report = judged(&parse(&overlapping(&steps), workload), SnapshotIsolation);
        let Finding::Violation(found) = &report.finding else { panic!("{report}") };
        assert!(found.anomaly == "G-single" && found.why.ends_with("has an anomaly too"), "{report}");
    }
}

/// Each order of the writes of `:x` is possible by itself, and so is each order for `:y`, but no combination of the two
/// is.
#[test]
fn a_short_history_is_searched() {
    let steps = [
        "ok [[:w :x 1] [:w :a 1]]",
        "ok [[:w :x 2] [:w :b 1]]",
        "ok [[:w :y 1] [:w :c 1]]",
        "ok [[:w :y 2] [:w :d 1]]",
        "ok [[:r :x 1] [:r :c 1] [:r :d 1]]",
        "ok [[:r :x 2] [:r :c 1] [:r :d 1]]",
        "ok [[:r :y 1] [:r :a 1] [:r :b 1]]",
        "ok [[:r :y 2] [:r :a 1] [:r :b 1]]",
    ];
    let report = |steps| judged(&History::parse(&overlapping(steps)).unwrap(), Serializable);
    assert_matches!(report(&steps).finding, Finding::Violation(found) if found.anomaly == "G-nonadjacent");
    assert_matches!(report(&steps[..7]).finding, Finding::Valid);
}
