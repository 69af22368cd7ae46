//! Detects the model of a history from its functions and the shapes of its values. A wrong guess could report a false
//! violation, so a history that fits two models, or none, is rejected.

use super::{model::Model, survey::Survey};
use crate::{edn::excerpt, source::Syntax};

/// The maximum number of functions that an error message lists.
const FUNCTIONS_SHOWN: usize = 8;

const UNCLEAR: &str = "the workload is unclear, so nothing was judged";

/// Returns the model of the history: the one that the user `named`, if it fits, or else the detected one.
pub fn model(survey: &Survey, named: Option<Model>) -> Result<Model, String> {
    let model = of_clients(survey, named)?;
    // A named process that invokes one of the workload's functions is an error only for these two models. In other
    // workloads, a process that drains or generates something may well be a nemesis.
    if matches!(model, Model::UniqueIds | Model::Queue)
        && let Some((line, error)) =
            survey.named_processes.iter().filter(|(f, _)| model.has(f)).map(|(_, first)| first).min()
    {
        return Err(format!("line {}: {error}", line + 1));
    }
    Ok(model)
}

fn of_clients(survey: &Survey, named: Option<Model>) -> Result<Model, String> {
    if let Some((with, without)) = survey.keys.mixed() {
        let (with, without) = (with + 1, without + 1);
        return Err(format!(
            "line {with} has the value of an independent key, [key value], and line {without} has not"
        ));
    }
    let Some(model) = named else {
        return recognise(survey).map_err(|why| format!("{UNCLEAR}: {why}"));
    };
    match survey.functions.iter().filter(|(f, _)| !model.has(f)).min_by_key(|(_, line)| **line) {
        Some((f, line)) => Err(format!(
            "line {}: the model {model} has no function `{}`; if that changes no value, remove its events",
            line + 1,
            excerpt(f)
        )),
        None => Ok(model),
    }
}

fn recognise(survey: &Survey) -> Result<Model, String> {
    let shapes = survey.shapes();
    let has = |f: &str| survey.functions.contains_key(f);
    let fits = |model: Model| survey.functions.keys().all(|f| model.has(f));
    let is_bank = has("transfer") || shapes.reads_map && survey.functions.len() == 1;
    match () {
        () if shapes.operations.contains("append") && survey.keys.are_independent() => {
            Err("these are lists under independent keys; check the transactions of each key in a file of their own"
                .into())
        }
        () if has("txn") || !shapes.operations.is_empty() => Ok(of_transactions(survey)),
        () if fits(Model::Mutex) => of_locks(survey),
        () if fits(Model::UniqueIds) => Ok(Model::UniqueIds),
        () if fits(Model::Queue) => Ok(Model::Queue),
        () if fits(Model::Bank) && is_bank => Ok(Model::Bank),
        () if fits(Model::SetFull) && has("broadcast") => Ok(Model::SetFull),
        () if fits(Model::Counter) && has("add") => of_adds(survey),
        () if fits(Model::Register) && shapes.reads_collection && !shapes.writes_collection => {
            Err("reads return collections that no client wrote; if these are registers, add --model register".into())
        }
        () if fits(Model::Register) => Ok(if has("cas") { Model::CasRegister } else { Model::Register }),
        () => Err(unknown(survey)),
    }
}

/// Returns a reason to suspect that a violation only comes from detecting the wrong `model`. Valid histories are not
/// questioned. `begins_at_zero` is true if an initial value of 0 would remove the violation.
pub fn doubt(survey: &Survey, model: Model, begins_at_zero: bool) -> Option<String> {
    let is_register = matches!(model, Model::Register | Model::CasRegister);
    let may_be_counter = survey.has_sums && survey.functions.keys().all(|f| Model::Counter.has(f));
    if is_register && may_be_counter && begins_at_zero {
        let ways = "add --initial 0 if this is a counter, or --model register if it had no value at first";
        return Some(format!("{UNCLEAR}: adds return their sums, and a read finds 0; {ways}"));
    }
    let other_keys = || match model {
        Model::UniqueIds | Model::Queue if !survey.keys.are_independent() => {
            let line = survey.read_with_argument? + 1;
            Some(format!("the operation that ends on line {line} has an argument, which may be a key"))
        }
        _ => sign_of_keys(survey).filter(|_| is_register),
    };
    let advice = |sign| {
        format!(
            "{UNCLEAR}: {sign}; write the values of several keys as [key value], or add --model {model} for one key"
        )
    };
    pairs_as_keys(survey, model).or_else(|| other_keys().map(advice))
}

/// Looks for evidence that a register's values encode keys in some custom format.
fn sign_of_keys(survey: &Survey) -> Option<String> {
    let shapes = survey.shapes();
    match survey.read_with_argument {
        _ if survey.keys.are_independent() => None,
        Some(line) => Some(format!("the read that ends on line {} has an argument, which may be a key", line + 1)),
        None if shapes.writes_collection && !shapes.writes_scalar && shapes.reads_scalar => {
            Some("clients write collections and read single values".into())
        }
        None if shapes.written_fields.len() > 1 => Some("clients write maps with different keys".into()),
        None => None,
    }
}

/// Returns a warning if pairs were treated as plain values but may really be `[key value]`.
fn pairs_as_keys(survey: &Survey, model: Model) -> Option<String> {
    let keys_min = match model {
        Model::Set | Model::SetFull => 1,
        // With a single key, both interpretations give the same verdict.
        Model::Register | Model::CasRegister => 2,
        _ => return None,
    };
    let line = survey.read_with_key.filter(|_| survey.keys.only_in_writes() >= keys_min)? + 1;
    Some(format!(
        "{UNCLEAR}: the writes and the read on line {line} look like [key value], but reads are invoked without a key; \
         invoke them with [key nil], or add --model {model} if the pairs are plain values"
    ))
}

fn of_locks(survey: &Survey) -> Result<Model, String> {
    match Vec::from_iter(&survey.shapes().lock_values)[..] {
        [one, other] => Err(format!(
            "{one} and {other} may name two locks; write such values as [name nil], or add --model mutex if there is \
             one lock"
        )),
        _ => Ok(Model::Mutex),
    }
}

fn of_transactions(survey: &Survey) -> Model {
    let shapes = survey.shapes();
    let has = |name: &str| shapes.operations.contains(name);
    match () {
        () if has("append") => Model::ListAppend,
        () if has("read") || has("write") || survey.keys.are_independent() => Model::MultiRegister,
        () if has("w") || shapes.reads_register_in_transaction => Model::RwRegister,
        () => Model::ListAppend,
    }
}

/// Detects the model of a history of adds and reads: a counter, a set, or our own register, whose add returns the sum.
fn of_adds(survey: &Survey) -> Result<Model, String> {
    let shapes = survey.shapes();
    let has = |f: &str| survey.functions.contains_key(f);
    let may_be_ours = survey.syntax == Syntax::JsonLines && !has("read");
    let is_ours = survey.syntax.is_json() && has("get") || may_be_ours && survey.has_key_field;
    let unclear = |why: &str, [one, other]: [Model; 2]| Err(format!("{why}; add --model {one} or --model {other}"));
    match (shapes.reads_scalar, shapes.reads_collection) {
        (true, true) => unclear("reads return both collections and single values", [Model::Counter, Model::SetFull]),
        (false, true) if survey.tally.reads_done > 1 => Ok(Model::SetFull),
        (false, true) => Ok(Model::Set),
        _ if is_ours || survey.has_sums => Ok(Model::Register),
        (true, false) if shapes.adds_no_integer => Ok(Model::Register),
        (true, false) => Ok(Model::Counter),
        _ if may_be_ours && survey.tally.done <= 1 => Ok(Model::Register),
        _ if may_be_ours && !survey.has_index_field => {
            unclear("the answer to an add may be its amount or the sum", [Model::Counter, Model::Register])
        }
        _ if survey.repeats_an_add && !shapes.adds_no_integer => Ok(Model::Counter),
        _ => unclear("clients add, and no read shows to what", [Model::Counter, Model::Set]),
    }
}

fn unknown(survey: &Survey) -> String {
    let mut functions: Vec<_> = survey.functions.iter().collect();
    functions.sort_by_key(|(_, line)| **line);
    let named =
        functions.iter().take(FUNCTIONS_SHOWN).map(|(f, line)| format!("`{}` (line {})", excerpt(f), *line + 1));
    let models = Model::names().join(", ");
    format!("no model has all of the functions {}; the models are {models}", named.collect::<Vec<_>>().join(", "))
}
