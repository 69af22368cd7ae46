//! Seeded histories of each model in each format, and small ones against brute force.

use std::collections::BTreeMap;

use fastrand::Rng;
use matrixkv_checker::judge::{Model, Options, Status, check_text};

use crate::{
    brute_force,
    formats::{Event, FORMATS, Format, V, on_two_keys, write},
    store::{Plan, history},
};

fn plan(model: Model, seed: u64, has_anomaly: bool) -> Plan {
    Plan { model, operations: 40, clients: 1 + seed as usize % 5, unknown_percent: 8, has_anomaly }
}

fn assert_verdict(text: &str, plan: Plan, seed: u64) {
    let report = check_text("history", text, &Options::default());
    let expected = if plan.has_anomaly { Status::Violation } else { Status::Valid };
    assert_eq!(report.status, expected, "{}, seed {seed}: {}\n{text}", plan.model, report.text);
    assert_eq!(report.card.is_some(), plan.has_anomaly, "{}", report.text);
    // A set history with more than one successful read is detected as set-full.
    let model = report.json["model"].as_str().unwrap();
    assert!(model == plan.model.name() || plan.model == Model::Set && model == "set-full", "{}", report.text);
}

#[test]
fn a_correct_store_passes_and_one_anomaly_fails_in_each_format() {
    for (model, seed) in Model::VARIANTS.iter().copied().flat_map(|model| (0..6).map(move |seed| (model, seed))) {
        let plan = plan(model, seed, seed % 2 == 1);
        let events = history(plan, seed);
        for format in FORMATS {
            let line_end = ["\n", "\r\n", "\r"][seed as usize % 3];
            assert_verdict(&write(&events, format).replace('\n', line_end), plan, seed);
        }
    }
}

/// The queue of these histories is a stack, whose order `--linearizable` leaves undecided.
#[test]
fn with_linearizable_a_correct_store_passes_and_one_anomaly_fails() {
    let mut options = Options::default();
    options.linearizable = true;
    for (model, seed) in Model::VARIANTS.iter().copied().flat_map(|model| (0..4).map(move |seed| (model, seed))) {
        let plan = Plan { operations: 600, clients: 5, unknown_percent: 2, ..plan(model, seed, seed % 2 == 1) };
        let report = check_text("history", &write(&history(plan, seed), Format::Edn), &options);
        let passed = if model == Model::Queue { Status::Undecided } else { Status::Valid };
        assert_eq!(report.status, if plan.has_anomaly { Status::Violation } else { passed }, "{}", report.text);
        assert!(report.json["complete"] != false, "{}", report.text);
    }
}

#[test]
fn timeouts_before_a_violation_leave_it_decided() {
    for model in [Model::CasRegister, Model::MultiRegister] {
        let plan = Plan { model, operations: 600, clients: 3, unknown_percent: 20, has_anomaly: true };
        assert_verdict(&write(&history(plan, 1), Format::Text), plan, 1);
    }
}

#[test]
fn independent_keys_are_judged_one_by_one() {
    let models =
        Model::VARIANTS.iter().copied().filter(|model| !matches!(model, Model::RwRegister | Model::ListAppend));
    for (model, seed) in models.flat_map(|model| (0..14).map(move |seed| (model, seed))) {
        let second = plan(model, seed, seed % 2 == 1);
        let events = on_two_keys(&history(plan(model, seed, false), seed + 100), &history(second, seed));
        assert_verdict(&write(&events, FORMATS[seed as usize % FORMATS.len()]), second, seed);
    }
}

/// An operation that did not fail: its invocation index, its response index if it succeeded, and its reads and writes.
type Call = (usize, Option<usize>, Vec<(bool, i64, V)>);

fn calls(events: &[Event]) -> Vec<Call> {
    let invocations = events.iter().enumerate().filter(|(_, event)| event.kind == "invoke");
    let call = |(began, asked): (usize, &Event)| {
        let (ended, answer) =
            events.iter().enumerate().skip(began + 1).find(|(_, one)| one.process == asked.process)?;
        let step = |step: &V| match step {
            V::List(parts) => match &parts[..] {
                [V::Word(name), V::Int(key), value] => (*name == "write", *key, value.clone()),
                _ => unreachable!(),
            },
            _ => unreachable!(),
        };
        let steps = match (asked.f, &answer.value) {
            ("acquire", _) => vec![(false, 0, V::Nil), (true, 0, V::Int(1))],
            ("release", _) => vec![(false, 0, V::Int(1)), (true, 0, V::Nil)],
            (_, V::List(steps)) => steps.iter().map(step).filter(|step| step.0 || answer.kind == "ok").collect(),
            _ => unreachable!(),
        };
        (answer.kind != "fail").then_some((began, (answer.kind == "ok").then_some(ended), steps))
    };
    invocations.filter_map(call).collect()
}

/// Returns whether `calls` are linearizable, by trying every order.
fn has_order(calls: &[Call]) -> bool {
    let apply = |registers: &BTreeMap<i64, V>, (_, _, steps): &Call| {
        let mut registers = registers.clone();
        for (is_write, key, value) in steps {
            if *is_write {
                registers.insert(*key, value.clone());
            } else if registers.get(key).unwrap_or(&V::Nil) != value {
                return None;
            }
        }
        Some(registers)
    };
    brute_force::has_order(calls, |call| (call.0, call.1), BTreeMap::new(), apply)
}

/// Changes the outcome of an operation, or the value of a read.
fn corrupt(events: &mut [Event], rng: &mut Rng) {
    let answers = events.iter_mut().filter(|event| event.kind != "invoke" && event.process.is_some());
    let answer = rng.choice(answers.collect::<Vec<_>>()).unwrap();
    if let V::List(steps) = &mut answer.value
        && let Some(V::List(parts)) = steps.last_mut()
        && parts[0] == V::Word("read")
    {
        parts[2] = V::Int(rng.i64(0..3));
    } else {
        answer.kind = if answer.kind == "fail" { "ok" } else { "fail" };
    }
}

#[test]
fn mutexes_and_multi_registers_agree_with_brute_force() {
    let seeds = std::env::var("ORACLE_SEEDS").map_or(600, |seeds| seeds.parse().unwrap());
    for model in [Model::Mutex, Model::MultiRegister] {
        let mut counts = [0, 0];
        for seed in 0..seeds {
            let mut rng = Rng::with_seed(seed);
            let plan = Plan { operations: 9, unknown_percent: rng.u8(..40), ..plan(model, seed, false) };
            let mut events = history(plan, seed);
            corrupt(&mut events, &mut rng);
            let text = write(&events, Format::Text);
            let report = check_text("history", &text, &Options::default());
            if events.iter().any(|event| event.kind == "ok") {
                let is_valid = has_order(&calls(&events));
                let expected = if is_valid { Status::Valid } else { Status::Violation };
                assert_eq!(report.status, expected, "seed {seed}: {}\n{text}", report.text);
                counts[usize::from(is_valid)] += 1;
                if let Some((_, rest)) = report.text.split_once("The marked operation begins on line ") {
                    let line: usize = rest.split([';', '\n']).next().unwrap().parse().unwrap();
                    // Lines and events need not match one to one, so find the marked operation by counting invocations.
                    let invocations = text.lines().take(line).filter(|line| line.contains(":invoke")).count();
                    let began = (0..events.len()).filter(|at| events[*at].kind == "invoke").nth(invocations - 1);
                    let mut until_then = calls(&events);
                    let end = until_then.iter().find(|call| Some(call.0) == began).unwrap().1;
                    until_then.retain(|call| Some(call.0) < end);
                    until_then.iter_mut().for_each(|call| call.1 = call.1.filter(|ended| Some(*ended) <= end));
                    assert!(!has_order(&until_then), "seed {seed}: {}\n{text}", report.text);
                }
            }
        }
        assert!(counts.iter().all(|count| *count > seeds / 10), "{model}: {counts:?}");
    }
}
