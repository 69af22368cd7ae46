//! Checks a history of registers, and handles their initial value.

use std::collections::BTreeSet;

use super::{
    options::{self, Options, suggestion},
    report::{Draft, Status},
    successes::cas_refused_in_vain,
    survey::Survey,
};
use crate::{
    card::card,
    edn::{Edn, excerpt},
    history::{Event, EventType, Function, HistoryError, Operation, Outcome, Value, operations},
    linear::{self, Budget, History, Spelling, Verdict, to_json, verdict_json},
    source::Source,
};

/// The maximum number of initial values to try as an explanation for a violation.
const CANDIDATES_MAX: usize = 3;

pub fn check(name: &str, source: Source, survey: &Survey, options: &Options) -> Result<Draft, HistoryError> {
    // Drop the fields that no verdict needs, because they take most of an event's memory.
    let mut history = History::read(source, |field| matches!(field, "node" | linear::SUM))?;
    let spelling = Spelling::of(&std::mem::take(&mut history.records));
    let spelled = |value: &Edn| spelling.text(&to_json(value, survey.syntax.is_json()));
    let (budget, count) = (options.budget(), history.operations.len());
    let mut notes = Vec::new();
    if let Some(initial) = options.initial().as_ref().and_then(spelled) {
        history.events = with_initial(&history.events, &initial);
        history.operations = operations(&history.events)?;
    }
    let mut verdict = linear::check_operations(&history.operations, budget);
    match &mut verdict {
        Verdict::Linearizable { operations, .. } => *operations = count,
        Verdict::Violation { .. } if history.operations.len() > count => {
            notes.push(format!("Client {} stands for --initial: it writes the first value", history.events[0].process));
        }
        Verdict::Violation { key, shortest, .. } => {
            notes.extend(explaining(&history, key, shortest, budget).map(|value| {
                let is_read_back = spelled(&options::value(&value)).as_ref() == Some(&value);
                suggestion(&if is_read_back { value } else { Edn::Str(value.into()).to_string() })
            }))
        }
        Verdict::Undecided { .. } => {}
    }
    let status = match verdict {
        Verdict::Linearizable { .. } => Status::Valid,
        Verdict::Violation { .. } => Status::Violation,
        Verdict::Undecided { .. } => Status::Undecided,
    };
    let twin = spelling.twin().filter(|_| status == Status::Violation).map(|twin| excerpt(twin));
    notes.extend(twin.map(|twin| format!("The history has both {twin} and the string \"{twin}\", which differ")));
    let (text, card) = (verdict.to_string(), card(&verdict));
    let never_worked = cas_refused_in_vain(&history.operations);
    let checked = Ok((history, verdict));
    let json = verdict_json(name, &checked);
    let registers = checked.ok().map(|(history, verdict)| (history.events, verdict));
    Ok(Draft { card, registers, notes, never_worked, ..Draft::new(status, text, json) })
}

/// Returns `events` preceded by a write of `initial` to each key. The writes use an otherwise unused client number.
fn with_initial(events: &[Event], initial: &str) -> Vec<Event> {
    let clients: BTreeSet<u64> = events.iter().map(|event| event.process).collect();
    let process = (0..).find(|process| !clients.contains(process)).expect("a history has fewer clients than numbers");
    let keys: BTreeSet<&String> = events.iter().map(|event| &event.key).collect();
    let write = |key: &String| {
        [EventType::Invoke, EventType::Ok].map(|event_type| {
            let value = Value::Text(Some(initial.into()));
            Event { process, event_type, f: Function::Set, key: key.clone(), value, time: 0, node: None }
        })
    };
    keys.into_iter().flat_map(write).chain(events.iter().cloned()).collect()
}

/// Looks for an initial value that makes the history linearizable, among the first values observed on `key`. Each
/// candidate is tried on `piece` first, where most fail, which saves a search of the whole history.
fn explaining(history: &History, key: &str, piece: &[Operation], budget: Budget) -> Option<String> {
    let mut candidates = Vec::new();
    for one in history.operations.iter().filter(|one| one.key == key && one.outcome != Outcome::Failed) {
        if let (Function::Get, Value::Text(Some(found))) | (Function::Cas, Value::Pair([Some(found), _])) =
            (one.f, &one.value)
            && candidates.len() < CANDIDATES_MAX
            && !candidates.contains(&found)
        {
            candidates.push(found);
        }
    }
    let with = |events: &[Event], value: &str| operations(&with_initial(events, value)).expect("it was paired before");
    let first = history.events.iter().find(|event| event.key == key)?;
    let later = |one: &Operation| Operation {
        invoke_index: one.invoke_index + 2,
        return_index: one.return_index.map(|answer| answer + 2),
        ..one.clone()
    };
    let explains = |value: &&String| {
        let write = with(std::slice::from_ref(first), value).into_iter().take(1);
        linear::is_linearizable(&write.chain(piece.iter().map(later)).collect::<Vec<_>>(), budget)
            && linear::is_linearizable(&with(&history.events, value), budget)
    };
    candidates.into_iter().find(explains).cloned()
}
