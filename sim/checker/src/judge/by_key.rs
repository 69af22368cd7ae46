//! The verdict on a history of mutexes, counters, sets, banks or multi-registers. Each key is judged by itself.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::{
    model::Model,
    options::{Options, suggestion},
    report::{Draft, LeftOut, Status},
    survey::Survey,
};
use crate::{
    card::card_of_bars,
    edn::Edn,
    history::HistoryError,
    linear::Budget,
    models::{Call, Found, Violation, bank, calls_by_key, counter, multi_register, mutex, set},
    source::Syntax,
    timeline,
};

/// The calls of a history, and the settings with which they are judged.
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

pub fn check(name: &str, text: &str, survey: &Survey, model: Model, options: &Options) -> Result<Draft, HistoryError> {
    // The elements of a set may be pairs, so a read without a key shows that the adds have none either.
    let is_set = matches!(model, Model::Set | Model::SetFull);
    let without_key = survey.read_without_key.filter(|_| is_set && survey.keys.are_independent());
    let keys = calls_by_key(text, survey.keys.are_independent() && without_key.is_none())?;
    let final_only = model == Model::Counter && survey.has_final_reads && !options.linearizable;
    let case = Case { keys: &keys, model, options, budget: options.budget(), final_only };
    let initial = options.initial().unwrap_or(Edn::Nil);
    let worst = case.judge(&initial)?;
    let mut draft = draft(&worst, model, survey.tally.operations, keys.len());
    draft.json["file"] = name.into();
    draft.json["format"] = survey.syntax.to_string().into();
    draft.left_out = case.left_out();
    draft.notes = case.notes(&worst, survey);
    draft.notes.extend(without_key.map(|line| {
        format!("The read on line {} returned no [key set], so each pair that was added counts as an element", line + 1)
    }));
    Ok(draft)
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
        match self.model {
            Model::Mutex => Ok(mutex::check(calls)),
            Model::Counter => counter::check(calls, initial.whole().unwrap_or(0), self.final_only),
            Model::Set => set::check(calls, set::Reads::Last, stale),
            Model::SetFull if linearizable => set::check(calls, set::Reads::AllFresh, stale),
            Model::SetFull => set::check(calls, set::Reads::All, stale),
            Model::Bank => bank::check(calls, total_amount.map(i128::from), allow_negative_balances),
            Model::MultiRegister => multi_register::check(calls, initial, self.budget),
            other => unreachable!("{other} has a checker of its own"),
        }
    }

    /// The reads that were done, and that the model does not look at.
    fn left_out(&self) -> Option<LeftOut> {
        let early = |calls: &Vec<Call>| {
            let reads = calls.iter().filter(|call| call.is_read() && call.is_done());
            if self.final_only { reads.filter(|read| !read.is_final).count() } else { reads.skip(1).count() }
        };
        let has_final = self.final_only || self.model == Model::Set;
        has_final.then(|| (self.keys.values().map(early).sum(), "early-reads", "reads that are not final"))
    }

    fn notes(&self, worst: &Worst, survey: &Survey) -> Vec<String> {
        let mut notes = Vec::new();
        if worst.stale_reads > 0 {
            let count = worst.stale_reads;
            notes.push(format!("{count} reads were stale, which --linearizable makes a violation"));
        }
        if self.final_only {
            notes.push("The history marks final reads, so the others may be stale; --linearizable judges all".into());
        }
        match &worst.found {
            Found::Valid if self.model == Model::Counter && survey.tally.reads_done == 0 => {
                notes.push("No read succeeded, so nothing shows the value of the counter".into());
            }
            Found::Violation(Violation { kind: bank::NEGATIVE, .. }) => {
                notes.push("If the test lets accounts be overdrawn, add --allow-negative-balances".into());
            }
            Found::Violation(_) if self.model == Model::Counter && survey.syntax == Syntax::Text => notes.push(
                "Every read was judged; if only final reads count, as in Maelstrom, check history.edn, which marks them".into(),
            ),
            _ => {}
        }
        if matches!(worst.found, Found::Violation(_)) && self.options.initial.is_none() {
            notes.extend(self.explaining(worst.key).map(|value| suggestion(&value.to_string())));
        }
        notes
    }

    /// A first value with which the history is valid.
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
            Draft::new(Status::Valid, format!("{word}: {operations} operations on {keys} keys"), json)
        }
        Found::Undecided(why) => {
            let json = json!({ "verdict": "undecided", "key": key, "why": why });
            Draft::new(Status::Undecided, format!("undecided: {about}: {why}"), json)
        }
        Found::Violation(Violation { kind, sentence, bars, wrong }) => {
            let piece: Vec<Json> = bars.iter().map(bar_json).collect();
            let json = json!({ "verdict": "violation", "key": key, "kind": kind, "why": sentence, "piece": piece });
            let note = format!("The marked operation begins on line {}", bars[*wrong].0 + 1);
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
