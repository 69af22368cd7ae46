//! Compares the checkers for counters, sets, banks, queues, locks and ID generators with a brute-force search of all
//! orders. Each verdict must be right, with and without `--linearizable`, and each explanation must be true of the
//! whole history.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use matrixkv_checker::judge::{Model, Options, Report, Status, check_text};

use crate::brute_force;

/// The balances of a bank before its first transfer.
const BALANCES: [i64; 3] = [2, 1, 0];

/// An operation. Each has its own client, so a client number in an explanation identifies the operation.
#[derive(Clone, Debug)]
struct Call {
    f: &'static str,
    argument: Vec<i64>,
    answer: Vec<i64>,
    outcome: &'static str,
    began: u64,
    ended: u64,
}

impl Call {
    fn is_done(&self) -> bool {
        self.outcome == "ok"
    }

    fn precedes(&self, other: &Call) -> bool {
        self.is_done() && self.ended < other.began
    }

    /// Returns whether this call may have taken effect before `other`.
    fn may_precede(&self, other: &Call) -> bool {
        self.outcome != "fail" && !other.precedes(self)
    }
}

/// Returns the possible responses of a correct store in `state`, each with the next state. For a queue, the FIFO
/// response comes first.
fn results(model: Model, state: &[i64], call: &Call) -> Vec<(Vec<i64>, Vec<i64>)> {
    let mut next = state.to_vec();
    match (model, call.f, &call.argument[..]) {
        (_, "read", _) => return vec![(next.clone(), next)],
        (_, "drain", _) => return vec![(next, Vec::new())],
        (_, "dequeue", _) if !state.is_empty() => {
            return (0..state.len()).map(|at| (vec![state[at]], [&state[..at], &state[at + 1..]].concat())).collect();
        }
        (_, "dequeue", _) => {}
        (_, "generate", _) => return vec![(next, vec![state[0] + 1])],
        (_, "enqueue", [element]) => next.push(*element),
        (Model::Counter, "add", [amount]) => next[0] += amount,
        (_, "add", [element]) => next = BTreeSet::from_iter(next.into_iter().chain([*element])).into_iter().collect(),
        (_, "transfer", [from, to, amount]) if from == to || state[*from as usize] >= *amount => {
            next[*from as usize] -= amount;
            next[*to as usize] += amount;
        }
        (_, "acquire", _) if state == [0] => next[0] = 1,
        (_, "release", _) if state == [1] => next[0] = 0,
        _ => return Vec::new(),
    }
    vec![(Vec::new(), next)]
}

fn first_state(model: Model) -> Vec<i64> {
    match model {
        Model::Bank => BALANCES.into(),
        Model::Counter | Model::Mutex | Model::UniqueIds => vec![0],
        _ => Vec::new(),
    }
}

/// Generates the calls of a correct store, about `overlap` at a time. A call without a response may take effect long
/// after its timeout.
fn correct(model: Model, count: u64, overlap: u64, unknown_percent: u8, rng: &mut Rng) -> Vec<Call> {
    let amounts = rng.choice([1..2, 1..4, -2..4]).unwrap();
    let is_short = count < 20;
    let repeats = is_short && rng.u8(..4) == 0;
    let mut timed = Vec::new();
    for number in 0..count {
        let element = if repeats { rng.i64(..).rem_euclid(2) } else { number as i64 };
        let (f, argument) = match (model, rng.bool()) {
            (Model::UniqueIds, _) => ("generate", vec![]),
            (Model::Mutex, is_first) => (if is_first { "acquire" } else { "release" }, vec![]),
            (Model::Queue, true) => (if is_short && rng.u8(..5) == 0 { "drain" } else { "dequeue" }, vec![]),
            (Model::Queue, false) => ("enqueue", vec![element]),
            (_, true) => ("read", vec![]),
            (Model::Counter, _) => ("add", vec![rng.i64(amounts.clone())]),
            (Model::Bank, _) => ("transfer", vec![rng.i64(0..3), rng.i64(0..3), rng.i64(1..3)]),
            _ => ("add", vec![element]),
        };
        // Adding `number` below keeps the timestamps of different calls distinct.
        let began = rng.u64(..count * 10);
        let acts = began + rng.u64(1..=overlap * 10);
        let ended = acts + rng.u64(1..=overlap * 10);
        let is_unknown = rng.u8(..100) < unknown_percent;
        let acts = if is_unknown { rng.bool().then(|| acts + rng.u64(..50)) } else { Some(acts) };
        let outcome = if is_unknown { "info" } else { "ok" };
        let [began, ended] = [began, ended].map(|time| time * count + number);
        timed.push((acts, Call { f, argument, answer: Vec::new(), outcome, began, ended }));
    }
    timed.sort_by_key(|(acts, _)| *acts);
    let mut state = first_state(model);
    for (_, call) in timed.iter_mut().filter(|(acts, _)| acts.is_some()) {
        match results(model, &state, call).into_iter().next() {
            Some(result) => (call.answer, state) = result,
            None if call.is_done() => call.outcome = "fail",
            None => {}
        }
    }
    timed.into_iter().map(|(_, call)| call).collect()
}

/// Changes the outcome or the response of one call.
fn corrupt(model: Model, calls: &mut [Call], rng: &mut Rng) {
    let other = calls[rng.usize(..calls.len())].clone();
    if matches!(model, Model::Set | Model::SetFull) && rng.bool() {
        // Each read keeps the elements of finished adds, and gets any of those that overlap it.
        let adds: Vec<Call> = calls.iter().filter(|call| call.f == "add").cloned().collect();
        for read in calls.iter_mut().filter(|call| call.f == "read") {
            let seen = adds.iter().filter(|add| add.precedes(read) || add.may_precede(read) && rng.bool());
            read.answer = BTreeSet::from_iter(seen.map(|add| add.argument[0])).into_iter().collect();
        }
        return;
    }
    let call = &mut calls[rng.usize(..calls.len())];
    match call.f {
        _ if !call.is_done() && !call.argument.is_empty() => call.outcome = "ok",
        "acquire" | "release" => call.outcome = if call.is_done() { "fail" } else { "ok" },
        _ if !call.is_done() => {}
        "add" | "enqueue" | "transfer" => call.outcome = "fail",
        f if f == other.f && other.is_done() => call.answer = other.answer,
        "generate" => {}
        _ if model == Model::Counter => call.answer[0] += rng.i64(-2..3),
        _ if model == Model::Bank => call.answer.swap(0, rng.usize(1..3)),
        "dequeue" => call.answer = other.argument,
        _ if call.answer.is_empty() || rng.bool() => call.answer = other.argument,
        _ => _ = call.answer.remove(rng.usize(..call.answer.len())),
    }
}

fn text(model: Model, calls: &[Call]) -> String {
    let mut events = BTreeMap::new();
    for (client, call) in calls.iter().enumerate() {
        let asked = match &call.argument[..] {
            [] => "nil".into(),
            [from, to, amount] => format!("{{:from {from} :to {to} :amount {amount}}}"),
            one => one[0].to_string(),
        };
        let answer = match call.f {
            _ if !call.is_done() => asked.clone(),
            "read" | "drain" if model != Model::Counter => format!("{:?}", call.answer),
            _ => call.answer.first().map_or(asked.clone(), i64::to_string),
        };
        events.insert(call.began, format!("{client} :invoke :{} {asked}\n", call.f));
        events.insert(call.ended, format!("{client} :{} :{} {answer}\n", call.outcome, call.f));
    }
    events.into_values().collect()
}

/// Returns whether `calls` are linearizable, by trying every order. A queue may deliver its elements in any order.
fn has_order(model: Model, calls: &[Call]) -> bool {
    let sorted = |values: &[i64]| {
        let mut values = values.to_vec();
        if model == Model::Queue {
            values.sort_unstable();
        }
        values
    };
    let apply = |state: &Vec<i64>, call: &&Call| {
        let mut results = results(model, state, call);
        results.retain(|(answer, _)| !call.is_done() || sorted(answer) == sorted(&call.answer));
        results.into_iter().map(|(_, next)| next)
    };
    let span = |call: &&Call| (call.began as usize, call.is_done().then_some(call.ended as usize));
    let left: Vec<&Call> = calls.iter().filter(|call| call.outcome != "fail").collect();
    let from = |state| brute_force::has_order(&left, span, state, apply);
    match model {
        Model::UniqueIds => {
            let ids: Vec<_> = calls.iter().filter(|call| call.is_done()).map(|call| &call.answer).collect();
            BTreeSet::from_iter(&ids).len() == ids.len()
        }
        // The history does not record the opening balances, so try them all.
        Model::Bank => (0..=3).any(|a| (0..=3 - a).any(|b| from(vec![a, b, 3 - a - b]))),
        _ => from(first_state(model)),
    }
}

fn judge(model: Model, calls: &[Call], linearizable: bool) -> Report {
    let mut options = Options::default();
    options.model = Some(model);
    options.linearizable = linearizable;
    options.total_amount = Some(BALANCES.iter().sum());
    check_text("history", &text(model, calls), &options)
}

/// Returns the possible net changes of the counter, or of the bank's `account`, up to `read`. They are measured from
/// the read `since` if given, and otherwise from the start.
fn sums(calls: &[Call], account: Option<i64>, since: Option<&Call>, read: &Call) -> BTreeSet<i64> {
    let mut sums = BTreeSet::from([0]);
    for call in calls.iter().filter(|call| call.may_precede(read) && since.is_none_or(|since| !call.precedes(since))) {
        let amount = match call.argument[..] {
            [amount] => amount,
            [from, to, amount] => amount * (i64::from(Some(to) == account) - i64::from(Some(from) == account)),
            _ => continue,
        };
        let with: BTreeSet<i64> = sums.iter().map(|sum| sum + amount).collect();
        let is_certain = call.precedes(read) && since.is_none_or(|since| since.precedes(call));
        sums = if is_certain { with } else { &sums | &with };
    }
    sums
}

/// Returns whether the explanation `why` of a violation of this `kind` is true of all `calls`.
fn is_true(model: Model, calls: &[Call], kind: &str, why: &str) -> bool {
    let words = why.split(|letter: char| !letter.is_ascii_digit() && letter != '-');
    let numbers: Vec<i64> = words.filter_map(|word| word.parse().ok()).collect();
    let call = |client: i64| &calls[client as usize];
    let wrong = call(numbers[0]);
    let adds = |element: i64| calls.iter().filter(move |call| call.argument == [element]);
    let takers = |element: i64| calls.iter().filter(move |call| call.is_done() && call.answer.contains(&element));
    let is_beyond = |value: i64, bound: i64, start: i64, sums: BTreeSet<i64>| match kind.ends_with("low") {
        true => value < bound && sums.iter().all(|sum| start + sum >= bound),
        false => value > bound && sums.iter().all(|sum| start + sum <= bound),
    };
    let has = |call: &Call, element: i64| call.is_done() && call.answer.contains(&element);
    let lacks = |call: &Call, element: i64| call.is_done() && !call.answer.contains(&element);
    let possible = |f: &'static str| calls.iter().filter(move |call| call.f == f && call.may_precede(wrong));
    let opposite = if wrong.f == "acquire" { "release" } else { "acquire" };
    let holds = match (kind, &numbers[1..]) {
        ("counter too low" | "counter too high", &[value, bound]) => {
            wrong.answer == [value] && is_beyond(value, bound, 0, sums(calls, None, None, wrong))
        }
        ("counter too low" | "counter too high", &[value, other, start, bound]) => {
            (wrong.answer == [value] && call(other).answer == [start] && call(other).precedes(wrong))
                && is_beyond(value, bound, start, sums(calls, None, Some(call(other)), wrong))
        }
        ("balance too low" | "balance too high", &[value, account, other, start, bound]) => {
            [wrong, call(other)].map(|read| read.answer[account as usize]) == [value, start]
                && call(other).precedes(wrong)
                && is_beyond(value, bound, start, sums(calls, Some(account), Some(call(other)), wrong))
        }
        ("impossible sum", &[value]) => wrong.answer == [value] && !sums(calls, None, None, wrong).contains(&value),
        ("impossible read" | "overdraft", _) => {
            let mut until_then = calls.to_vec();
            until_then.retain(|call| call.began < wrong.ended);
            for call in until_then.iter_mut().filter(|call| call.is_done() && call.ended > wrong.ended) {
                call.outcome = "info";
            }
            (wrong.f == "read") == (kind == "impossible read") && !has_order(model, &until_then)
        }
        ("unexpected element", &[element]) => has(wrong, element) && adds(element).count() == 0,
        ("read from the future" | "dequeue from the future", &[element]) => {
            has(wrong, element) && adds(element).count() > 0 && adds(element).all(|add| wrong.precedes(add))
        }
        ("read of a refused add" | "dequeue of a refused enqueue", &[element]) => {
            has(wrong, element)
                && adds(element).any(|add| add.began < wrong.ended)
                && adds(element).all(|add| !add.may_precede(wrong))
        }
        ("lost element" | "stale read", &[element, other, ..]) if model != Model::Queue => {
            let other = call(other);
            lacks(wrong, element) && other.precedes(wrong) && (other.argument == [element] || has(other, element))
        }
        ("adds out of order", &[later, earlier, other]) => {
            (has(wrong, later) && lacks(wrong, earlier) && call(other).argument == [earlier])
                && adds(later).all(|add| add.outcome == "fail" || call(other).precedes(add))
        }
        ("reads that disagree", &[one, another, other, ..]) => {
            has(wrong, one) && lacks(wrong, another) && has(call(other), another) && lacks(call(other), one)
        }
        ("lost element", &[element, ..]) => {
            wrong.f == "drain" && adds(element).filter(|add| add.precedes(wrong)).count() > takers(element).count()
        }
        ("duplicate delivery", &[element, times, enqueues]) => {
            let until_then = takers(element).filter(|taker| taker.ended <= wrong.ended);
            let delivered = until_then.flat_map(|taker| &taker.answer).filter(|one| **one == element).count();
            let added = adds(element).filter(|add| add.may_precede(wrong)).count();
            has(wrong, element) && delivered >= times as usize && added == enqueues as usize && times > enqueues
        }
        ("missed element", &[element, other]) => {
            let mut unanswered = possible("dequeue").chain(possible("drain")).filter(|call| !call.is_done());
            (call(other).argument == [element] && call(other).precedes(wrong))
                && takers(element).all(|taker| wrong.precedes(taker))
                && (wrong.f == "drain" || wrong.answer.is_empty())
                && (unanswered.next().is_none() || adds(element).count() == 1 && takers(element).count() > 0)
        }
        ("duplicate ID", &[id, other, ..]) => has(wrong, id) && has(call(other), id) && call(other).ended < wrong.ended,
        ("release of a free lock", []) => possible("acquire").count() == 0,
        ("release of a free lock", &[times, acquires]) => {
            let releases = calls.iter().filter(|call| call.f == "release" && call.is_done());
            releases.filter(|call| call.ended <= wrong.ended).count() == times as usize
                && possible("acquire").count() == acquires as usize
                && times > acquires
        }
        ("lock held twice" | "release of a free lock", &[other]) => {
            let other = call(other);
            other.f == wrong.f && possible(opposite).all(|call| call.precedes(other) && call.precedes(wrong))
        }
        ("lock held twice" | "release of a free lock", &[line, times, others]) => {
            let moments = BTreeSet::from_iter(calls.iter().flat_map(|call| [call.began, call.ended]));
            let start = moments.into_iter().nth(line as usize - 1).unwrap();
            let same = calls.iter().filter(|call| call.f == wrong.f && call.is_done());
            same.filter(|call| call.began >= start && call.ended <= wrong.ended).count() == times as usize
                && possible(opposite).filter(|call| !call.is_done() || call.ended > start).count() == others as usize
                && times > others + 1
        }
        _ => false,
    };
    wrong.is_done() && holds
}

/// Compares the verdicts on short histories with the search. Returns the kinds of violations that were reported.
fn compare(model: Model) -> Vec<String> {
    let mut kinds = BTreeSet::new();
    let mut counts = [0; 4];
    let seeds = std::env::var("ORACLE_SEEDS").map_or(1500, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut rng = Rng::with_seed(seed);
        let mut calls = correct(model, rng.u64(3..9), rng.u64(1..5), rng.u8(..30), &mut rng);
        for _ in 0..rng.u8(..4) {
            corrupt(model, &mut calls, &mut rng);
        }
        let is_possible = has_order(model, &calls);
        for linearizable in [false, true] {
            let report = judge(model, &calls, linearizable);
            let context = format!("seed {seed}, {linearizable}: {}\n{}", report.text, text(model, &calls));
            match report.status {
                Status::Valid => assert!(is_possible || !linearizable, "{context}"),
                Status::Violation => {
                    let [kind, why] = ["kind", "why"].map(|field| report.json[field].as_str().unwrap());
                    assert!(!is_possible && is_true(model, &calls, kind, why), "{context}");
                    kinds.insert(kind.to_owned());
                }
                // Only a queue may leave an impossible history undecided, unless no read shows anything.
                Status::Undecided => {
                    let has_excuse = model == Model::Queue || report.text.contains("no read");
                    assert!(is_possible || !linearizable || has_excuse, "{context}");
                }
                Status::Unreadable => panic!("{context}"),
            }
            counts[report.status as usize] += u64::from(linearizable);
        }
    }
    assert!(
        counts[Status::Valid as usize] > seeds / 4 && counts[Status::Violation as usize] > seeds / 10,
        "{counts:?}"
    );
    kinds.into_iter().collect()
}

#[test]
fn counters_agree_with_brute_force() {
    assert_eq!(compare(Model::Counter), ["counter too high", "counter too low", "impossible read", "impossible sum"]);
}

#[test]
fn sets_agree_with_brute_force() {
    for model in [Model::Set, Model::SetFull] {
        let kinds = compare(model);
        assert!(["adds out of order", "reads that disagree"].iter().all(|kind| kinds.contains(&kind.to_string())));
    }
}

#[test]
fn banks_agree_with_brute_force() {
    assert_eq!(compare(Model::Bank), ["balance too high", "balance too low", "impossible read", "overdraft"]);
}

#[test]
fn queues_agree_with_brute_force() {
    let kinds = compare(Model::Queue);
    assert!(["duplicate delivery", "missed element"].iter().all(|kind| kinds.contains(&kind.to_string())));
}

#[test]
fn locks_and_ids_agree_with_brute_force() {
    assert_eq!(compare(Model::Mutex), ["lock held twice", "release of a free lock"]);
    assert_eq!(compare(Model::UniqueIds), ["duplicate ID"]);
}

#[test]
fn long_histories_of_a_correct_store_are_shown_to_be_linearizable() {
    for (model, count) in [(Model::Counter, 2000), (Model::Bank, 2000), (Model::Queue, 2000), (Model::SetFull, 200)] {
        for seed in 0..6 {
            let calls = correct(model, count, 5, 2, &mut Rng::with_seed(seed));
            let report = judge(model, &calls, true);
            assert_eq!(report.status, Status::Valid, "seed {seed}: {}", report.text);
        }
    }
}
