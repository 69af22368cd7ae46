//! Checks histories of mutexes, counters, sets, banks, queues, unique IDs and multi-registers. Each key is checked
//! independently.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use super::{
    model::Model,
    options::{Options, suggestion},
    report::{Draft, LeftOut, Status},
    survey::Survey,
};
use crate::{
    card::card_of_bars,
    edn::{Edn, counted, excerpt},
    history::{HistoryError, Outcome},
    linear::Budget,
    models::{Call, Found, Violation, bank, calls_by_key, counter, multi_register, mutex, queue, set, unique_ids},
    source::{Source, Syntax, is_read},
    timeline,
};

/// The calls of a history, and the settings for checking them.
struct Case<'c> {
    keys: &'c BTreeMap<Edn<'c>, Vec<Call<'c>>>,
    model: Model,
    options: &'c Options,
    budget: Budget,
    /// Whether a counter is eventually consistent, as in Maelstrom.
    final_only: bool,
}

/// The worst verdict of all keys.
struct Worst<'c> {
    key: &'c Edn<'c>,
    found: Found,
    stale_reads: usize,
}

pub fn check(
    name: &str,
    source: Source,
    survey: &Survey,
    model: Model,
    options: &Options,
) -> Result<Draft, HistoryError> {
    // Set elements may themselves be pairs. If a read has no key, treat the added pairs as elements, not as
    // `[key value]`.
    let is_set = matches!(model, Model::Set | Model::SetFull);
    let without_key = survey.read_without_key.filter(|_| is_set && survey.keys.are_independent());
    let keys = calls_by_key(source, survey.keys.are_independent() && without_key.is_none())?;
    let final_only = model == Model::Counter && survey.has_final_reads && !options.linearizable;
    let case = Case { keys: &keys, model, options, budget: options.budget(), final_only };
    let initial = options.initial().unwrap_or(Edn::Nil);
    let mut worst = case.judge(&initial)?;
    // Jepsen passes a counter that no client tried to read, so do the same, with a note that the result proves nothing.
    // If reads were attempted and none succeeded, the verdict is undecided.
    let has_reads = survey.functions.keys().any(|f| is_read(f));
    if model == Model::Counter && has_reads && survey.tally.reads_done == 0 {
        (worst.key, worst.found) = (&Edn::Nil, Found::Undecided("no read of the counter succeeded".into()));
    }
    if model == Model::Counter && options.linearizable && survey.has_sums && matches!(worst.found, Found::Valid) {
        let why = "adds return their sums, which this model does not check; use --model register with --initial";
        (worst.key, worst.found) = (&Edn::Nil, Found::Undecided(why.into()));
    }
    let mut draft = draft(&worst, model, survey.tally.operations, keys.len());
    draft.json["file"] = name.into();
    draft.json["format"] = survey.syntax.to_string().into();
    draft.left_out = case.left_out();
    draft.notes = case.notes(&worst, survey);
    if model == Model::Queue {
        add_queue_counts(&mut draft, &keys, options)?;
    }
    draft.notes.extend(without_key.map(|line| {
        format!("The read on line {} returned no [key set], so each pair that was added counts as an element", line + 1)
    }));
    Ok(draft)
}

/// Reports duplicate deliveries and elements that were never drained. A queue may have both and still pass.
fn add_queue_counts(draft: &mut Draft, keys: &BTreeMap<Edn, Vec<Call>>, options: &Options) -> Result<(), HistoryError> {
    let mut counts = queue::Counts::default();
    for calls in keys.values() {
        counts.add(calls)?;
    }
    let words = ["enqueue that no drain came after", "enqueues that no drain came after"];
    draft.left_out.push((counts.undrained, "undrained-enqueues", words));
    draft.json["duplicates"] = counts.duplicates.into();
    if counts.duplicates > 0 && !options.linearizable {
        let duplicates = counted(counts.duplicates, "duplicate");
        draft.notes.push(format!("{duplicates} came out, which at-least-once delivery allows"));
    }
    if counts.undrained > 0 && draft.status == Status::Valid {
        let elements = counted(counts.undrained, "acknowledged element");
        draft.notes.push(format!("{elements} may be lost or still in the queue; only a final drain shows which"));
    }
    Ok(())
}

impl<'c> Case<'c> {
    fn judge<'a>(&'a self, initial: &'a Edn<'a>) -> Result<Worst<'a>, HistoryError> {
        let mut worst = Worst { key: &Edn::Nil, found: Found::Valid, stale_reads: 0 };
        for (key, calls) in self.keys {
            match (self.judge_key(calls, initial, &mut worst.stale_reads)?, &worst.found) {
                (found @ Found::Violation(_), _) => return Ok(Worst { key, found, stale_reads: 0 }),
                (found @ Found::Undecided(_), Found::Valid) => (worst.key, worst.found) = (key, found),
                _ => {}
            }
        }
        Ok(worst)
    }

    fn judge_key<'a>(
        &self,
        calls: &'a [Call<'a>],
        initial: &'a Edn<'a>,
        stale: &mut usize,
    ) -> Result<Found, HistoryError> {
        let Options { linearizable, total_amount, allow_negative_balances, .. } = *self.options;
        let total = total_amount.map(i128::from);
        match self.model {
            Model::Mutex => Ok(mutex::check(calls)),
            Model::Counter => {
                let guarantee = match (linearizable, self.final_only) {
                    (true, _) => counter::Guarantee::Linearizable,
                    (false, true) => counter::Guarantee::Eventual,
                    (false, false) => counter::Guarantee::FreshReads,
                };
                counter::check(calls, initial.whole().unwrap_or(0), guarantee, self.budget)
            }
            Model::Set | Model::SetFull if linearizable => set::check(calls, set::Reads::Linearizable, stale),
            Model::Set => set::check(calls, set::Reads::Last, stale),
            Model::SetFull => set::check(calls, set::Reads::All, stale),
            Model::Bank => match bank::check(calls, total, allow_negative_balances)? {
                Found::Valid if linearizable => bank::check_linearizable(calls, allow_negative_balances, self.budget),
                found => Ok(found),
            },
            Model::UniqueIds => unique_ids::check(calls),
            Model::Queue if linearizable => queue::check_linearizable(calls, self.budget),
            Model::Queue => queue::check(calls),
            Model::MultiRegister => multi_register::check(calls, initial, self.budget),
            other => unreachable!("{other} has a checker of its own"),
        }
    }

    /// Counts the operations that did not fail but that the model ignores.
    fn left_out(&self) -> Vec<LeftOut> {
        let early = |calls: &Vec<Call>| {
            calls.iter().filter(|call| call.is_read() && call.is_done()).count() - set::final_reads(calls).len()
        };
        let unread = |calls: &Vec<Call>| {
            let last = calls.iter().filter(|call| call.is_read() && call.is_done()).map(Call::ended).max();
            calls.iter().filter(|call| !call.is_read() && !call.is_failed() && Some(call.began()) > last).count()
        };
        let mut left_out = Vec::new();
        if self.model == Model::Set && !self.options.linearizable {
            let words = ["read that is not final", "reads that are not final"];
            left_out.push((self.keys.values().map(early).sum(), "early-reads", words));
        }
        if matches!(self.model, Model::Set | Model::SetFull | Model::Counter) {
            let words = ["add that no read came after", "adds that no read came after"];
            left_out.push((self.keys.values().map(unread).sum(), "unread-adds", words));
        }
        let unanswered = |f: &str| {
            self.keys.values().flatten().filter(|call| call.f == f && call.outcome == Outcome::Unknown).count()
        };
        if self.model == Model::UniqueIds {
            left_out.push((unanswered("generate"), "unanswered-generates", ["without an answer"; 2]));
        }
        if self.model == Model::Queue {
            let words = ["dequeue or drain without an answer", "dequeues or drains without an answer"];
            left_out.push((unanswered("dequeue") + unanswered("drain"), "unanswered-dequeues", words));
        }
        left_out
    }

    /// Returns a note on what a pass covers, if the check is weaker than linearizability.
    fn scope(&self) -> Option<&'static str> {
        match self.model {
            _ if self.options.linearizable || self.final_only => None,
            Model::Counter => Some(
                "Each read was compared with the adds and with earlier reads; --linearizable checks their order too",
            ),
            Model::Set => Some("Lost and unexpected elements were looked for; --linearizable checks the order too"),
            Model::SetFull => {
                Some("Lost, unexpected and duplicate elements were looked for; --linearizable checks the order too")
            }
            Model::Bank => Some("The balances were not compared with the transfers; --linearizable does that"),
            Model::Queue => {
                Some("Lost and unexpected elements were looked for; --linearizable checks duplicates and the order too")
            }
            _ => None,
        }
    }

    fn notes(&self, worst: &Worst, survey: &Survey) -> Vec<String> {
        let may_lack_marks = survey.syntax == Syntax::Text && !self.options.linearizable;
        let mut notes = Vec::new();
        if worst.stale_reads > 0 {
            let (reads, verb) =
                (counted(worst.stale_reads, "read"), if worst.stale_reads == 1 { "was" } else { "were" });
            notes.push(format!("{reads} {verb} stale, which --linearizable makes a violation"));
        }
        if self.final_only {
            notes.push("The history marks final reads, so the others may be stale; --linearizable forbids that".into());
        }
        if matches!(worst.found, Found::Valid) {
            notes.extend(self.scope().map(String::from));
        }
        match &worst.found {
            Found::Valid if self.model == Model::Counter && survey.tally.reads_done == 0 => {
                notes.push("No read succeeded, so nothing shows the value of the counter".into());
            }
            Found::Valid if self.model == Model::Bank && self.options.total_amount.is_none() => {
                let totals: BTreeSet<i128> = self.keys.values().filter_map(|calls| bank::first_total(calls)).collect();
                let totals = excerpt(&Vec::from_iter(totals.iter().map(i128::to_string)).join(" or "));
                notes.push(format!("The total of {totals} was assumed from the reads; --total-amount sets it"));
            }
            Found::Violation(Violation { kind: bank::DIFFERENT, .. }) => {
                notes.push("Either read may be the wrong one; --total-amount gives the true total".into());
            }
            Found::Violation(Violation { kind: bank::NEGATIVE | bank::OVERDRAFT, .. }) => {
                notes.push("If the test lets accounts be overdrawn, add --allow-negative-balances".into());
            }
            Found::Violation(_) if self.model == Model::Counter && may_lack_marks => notes.push(
                "Every read was judged; if only final reads count, as in Maelstrom, check history.edn, which marks them".into(),
            ),
            _ => {}
        }
        if matches!(worst.found, Found::Violation(_)) && self.options.initial.is_none() {
            notes.extend(self.explaining(worst.key).map(|value| suggestion(&value.to_string())));
        }
        notes
    }

    /// Looks for an initial value that would make the history valid.
    fn explaining<'a>(&'a self, key: &Edn<'a>) -> Option<Edn<'a>> {
        let calls = self.keys.iter().find_map(|(other, calls)| (other == key).then_some(calls))?;
        let candidates = match self.model {
            Model::Counter => {
                Vec::from_iter(counter::first_value(calls).and_then(|it| it.try_into().ok()).map(Edn::Int))
            }
            Model::MultiRegister => multi_register::first_values(calls),
            _ => Vec::new(),
        };
        candidates.into_iter().find(|value| matches!(self.judge(value), Ok(Worst { found: Found::Valid, .. })))
    }
}

fn draft(worst: &Worst, model: Model, operations: usize, keys: usize) -> Draft {
    let word = if matches!(model, Model::Mutex | Model::MultiRegister) { "linearizable" } else { "valid" };
    let key = Some(worst.key).filter(|key| **key != Edn::Nil);
    let about = key.map_or(model.to_string(), |key| format!("{model} {}", key.excerpt()));
    let key = key.map(Edn::name);
    match &worst.found {
        Found::Valid => {
            let json = json!({ "verdict": word, "keys": keys, "operations": operations });
            let text = format!("{word}: {} on {}", counted(operations, "operation"), counted(keys, "key"));
            Draft::new(Status::Valid, text, json)
        }
        Found::Undecided(why) => {
            let json = json!({ "verdict": "undecided", "key": key, "why": why });
            Draft::new(Status::Undecided, format!("undecided: {about}: {why}"), json)
        }
        Found::Violation(Violation { kind, sentence, bars, wrong }) => {
            let piece: Vec<Json> = bars.iter().map(bar_json).collect();
            let json = json!({ "verdict": "violation", "key": key, "kind": kind, "why": sentence, "piece": piece });
            let (shown, line) = (bars.len(), bars[*wrong].0 + 1);
            let part =
                if shown < operations { format!("; {shown} of {operations} operations are shown") } else { "".into() };
            let note = format!("The marked operation begins on line {line}{part}");
            let bars: Vec<_> = bars.iter().map(|(_, bar)| bar.clone()).collect();
            let rows = timeline::rows(&bars, *wrong, kind);
            let text = format!("not {word}: {about}\n\n  {sentence}\n\n{rows}  {note}");
            let card = Some(card_of_bars(kind, &about, sentence, &bars, *wrong, vec![note + "."]));
            Draft { card, ..Draft::new(Status::Violation, text, json) }
        }
    }
}

fn bar_json((line, bar): &(usize, timeline::Bar)) -> Json {
    json!({
        "line": line + 1, "process": bar.process, "node": bar.node, "operation": bar.label,
        "invoke-time": bar.invoke_time, "return-time": bar.return_time,
    })
}
