//! Ranks the requests of a user's program that may have caused its failure.
//!
//! The simulator does not know the program's invariant, so this is a heuristic. The suspects are writes whose outcome
//! the program may not have handled, and requests that the failure message mentions.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;

use crate::{
    history::Outcome,
    record::{Activity, Effect, Exchange, quoted, replace_quoted},
    run::Recorded,
};

/// How many of a machine's last writes are considered as possibly interrupted by its crash or pause.
const INTERRUPTED_MAX: usize = 8;
/// Minimum length of a value to search for in the failure message. A shorter one could match by chance.
const VALUE_BYTES_MIN: usize = 3;

/// A reason to doubt that the program has handled a write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Suspicion {
    Unknown,
    Interrupted,
    /// The outcome is unknown, and a later write of the same shape has succeeded on its key.
    Redone,
    /// The outcome was unknown until a retry with the same id succeeded.
    Retried,
}

/// How a text refers to a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// By a value, or by the number at the end of a key.
    Loosely,
    ByKey,
}

/// A request, and the evidence against it.
pub struct Suspect<'a> {
    /// The request's index in the program's exchanges.
    pub place: usize,
    /// The key that best identifies the request: preferably one in the failure message, then the least used.
    pub key: Option<&'a Vec<u8>>,
    doubt: Option<Suspicion>,
    naming: Option<Naming>,
    effect: Effect,
}

impl Suspect<'_> {
    pub fn is_doubtful(&self) -> bool {
        self.doubt.is_some()
    }

    pub fn is_named(&self) -> bool {
        self.naming.is_some()
    }

    fn weight(&self) -> usize {
        let doubt = self.doubt.map_or(0, |doubt| match doubt {
            Suspicion::Unknown | Suspicion::Interrupted => 3,
            Suspicion::Redone => 2,
            Suspicion::Retried => 1,
        });
        let naming = self.naming.map_or(0, |naming| if naming == Naming::ByKey { 4 } else { 2 });
        doubt + naming + self.effect as usize
    }

    /// Describes the evidence for the report.
    pub fn reason(&self) -> String {
        let doubt = self.doubt.map(|doubt| match doubt {
            Suspicion::Unknown | Suspicion::Redone => "the program has not learnt the outcome of this write",
            Suspicion::Interrupted => "its machine crashed or was paused after this write",
            Suspicion::Retried => "this write was sent again",
        });
        let naming = self.naming.map(|naming| match naming {
            Naming::ByKey => "the failure names its key",
            Naming::Loosely => "the failure names its value, or the number in its key",
        });
        doubt.into_iter().chain(naming).collect::<Vec<_>>().join(", and ")
    }
}

/// Returns the suspects of a run that failed with `message`, most likely first.
pub fn rank<'a>(recorded: &'a Recorded, message: &str) -> Vec<Suspect<'a>> {
    let exchanges = &recorded.program.exchanges;
    let mut keys = BTreeMap::<&Vec<u8>, (Option<Naming>, Reverse<usize>)>::new();
    for key in exchanges.iter().flat_map(|one| &one.keys) {
        keys.entry(key).or_insert_with(|| (naming_of_key(message, key), Reverse(0))).1.0 += 1;
    }
    let interrupted = interrupted(recorded);
    // The loop goes backwards, so these sets hold the successes after a request.
    let mut answered = BTreeSet::<&String>::new();
    let mut written = BTreeSet::<(Option<&Vec<u8>>, String)>::new();
    let mut suspects = Vec::new();
    for (place, one) in exchanges.iter().enumerate().rev() {
        // Prefer a rare key: a job's own key is more informative than a counter or lock that all jobs share.
        let key = one.keys.iter().max_by_key(|key| keys[key]);
        let is_unknown = one.effect != Effect::Nothing && one.outcome() == Outcome::Unknown;
        let is_retried = one.retry_id.as_ref().is_some_and(|id| answered.contains(id));
        let doubt = if is_unknown && !is_retried && !written.contains(&(key, shape(one))) {
            Some(Suspicion::Unknown)
        } else if interrupted.contains(&place) {
            Some(Suspicion::Interrupted)
        } else {
            is_unknown.then_some(if is_retried { Suspicion::Retried } else { Suspicion::Redone })
        };
        let is_named = |value: &Vec<u8>| value.len() >= VALUE_BYTES_MIN && has_bytes(message, value);
        let by_value = || one.values.iter().any(is_named).then_some(Naming::Loosely);
        let naming = key.and_then(|key| keys[key].0).or_else(by_value);
        if doubt.is_some() || naming.is_some() {
            suspects.push(Suspect { place, key, doubt, naming, effect: one.effect });
        }
        if one.outcome() == Outcome::Done {
            answered.extend(&one.retry_id);
            if one.effect != Effect::Nothing {
                written.insert((key, shape(one)));
            }
        }
    }
    // Break ties. Among unknown outcomes prefer the earliest, where the mistake first shows. Among other requests
    // prefer the latest, which is closest to the failure.
    suspects.sort_by_key(|suspect| {
        let is_unknown = suspect.doubt.is_some_and(|doubt| doubt != Suspicion::Interrupted);
        (Reverse(suspect.weight()), if is_unknown { suspect.place } else { usize::MAX })
    });
    suspects
}

/// Returns the indexes of the writes that a crash or pause may have interrupted: the last write of each shape that the
/// machine sent before the fault, unless it had since overwritten all of that write's keys.
fn interrupted(recorded: &Recorded) -> BTreeSet<usize> {
    let Activity { machines, exchanges, .. } = &recorded.program;
    let mut places = BTreeSet::new();
    for (span, text) in &recorded.faults {
        let Some(("crash-machine" | "pause-machine", rest)) = text.split_once(": ") else { continue };
        let name = rest.rsplit_once(" (for ").map_or(rest, |(name, _)| name);
        let before = exchanges[..exchanges.partition_point(|one| one.began <= span.start)].iter().enumerate().rev();
        let writes = before.filter(|(_, one)| machines[one.machine] == name && one.effect != Effect::Nothing);
        let (mut shapes, mut keys) = (BTreeSet::new(), BTreeSet::<&Vec<u8>>::new());
        for (place, one) in writes.take(INTERRUPTED_MAX) {
            let is_last = one.keys.iter().any(|key| !keys.contains(key));
            keys.extend(&one.keys);
            if shapes.insert(shape(one)) && is_last {
                places.insert(place);
            }
        }
    }
    places
}

/// Returns a request's text without keys, values, numbers and retry id, so that similar requests compare equal.
pub fn shape(exchange: &Exchange) -> String {
    let request = exchange.request.strip_suffix(exchange.retry_id.as_deref().unwrap_or_default());
    replace_quoted(request.unwrap_or_default(), |_| String::new()).replace(|letter: char| letter.is_ascii_digit(), "")
}

/// Returns how `text` refers to `key`, if it does.
pub fn naming_of_key(text: &str, key: &[u8]) -> Option<Naming> {
    if has_bytes(text, key) {
        return Some(Naming::ByKey);
    }
    // Ignore the operands that `assert_eq!` prints. They are usually counts, not parts of keys.
    let mut lines = text.lines().filter(|line| !line.starts_with("  left: ") && !line.starts_with(" right: "));
    let number = number_of(key)?.to_string();
    lines.any(|line| has_word(line, &number)).then_some(Naming::Loosely)
}

/// Returns the number at the end of a key, encoded as decimal digits or as big-endian bytes.
fn number_of(key: &[u8]) -> Option<u64> {
    match str::from_utf8(key).ok().filter(|text| !text.contains(char::is_control)) {
        Some(text) => text.rsplit(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok(),
        None => key.last_chunk().map(|last| u32::from_be_bytes(*last).into()),
    }
}

/// Returns whether `text` contains `bytes` in one of the forms in which Rust prints them.
fn has_bytes(text: &str, bytes: &[u8]) -> bool {
    if bytes.is_empty() || bytes.len() > text.len() {
        return false;
    }
    let lossy = String::from_utf8_lossy(bytes);
    let in_quotes = [quoted(bytes), format!("{lossy:?}"), format!("{:?}", Bytes::copy_from_slice(bytes)).split_off(1)];
    let plain = [lossy.to_string(), bytes.escape_ascii().to_string(), format!("{bytes:?}")];
    in_quotes.iter().any(|form| has_word(text, &form[1..form.len() - 1]))
        || plain.iter().any(|form| has_word(text, form))
}

/// Returns whether `text` contains `word`, other than as part of a longer word or key.
fn has_word(text: &str, word: &str) -> bool {
    let is_inside = |letter: char| letter.is_alphanumeric() || letter == '/';
    let mut found = text.match_indices(word);
    found.any(|(at, _)| !text[..at].ends_with(is_inside) && !text[at + word.len()..].starts_with(is_inside))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_message_names_a_key_in_any_usual_form() {
        let key = b"jobs/\0\0\x01\xff";
        let forms = [format!("{key:?}"), format!("{:?}", Bytes::from_static(key)), key.escape_ascii().to_string()];
        assert!(forms.iter().all(|form| naming_of_key(&format!("{form} is lost"), key) == Some(Naming::ByKey)));
        assert!(naming_of_key("job 511 is lost", key) == Some(Naming::Loosely));
        assert!(naming_of_key("job 7 is lost", b"jobs/007") == Some(Naming::Loosely));
        assert!(naming_of_key("jobs/17 is lost", b"jobs/1").is_none());
        assert!(naming_of_key("a job is lost\n  left: 7\n right: 8", b"jobs/7").is_none());
    }

    /// Returns the ranked indexes of the suspects among one machine's `requests`, with `fault` following the last one.
    fn ranked(requests: &[(&str, &str, u16)], fault: &str) -> Vec<usize> {
        let exchange = |(method, key, status): &(&str, &str, u16)| Exchange {
            request: format!("{method} {key:?}"),
            keys: vec![key.as_bytes().to_vec()],
            effect: if *method == "DELETE" { Effect::Delete } else { Effect::Write },
            status: Some(*status),
            ..Exchange::default()
        };
        let exchanges = requests.iter().map(exchange).collect();
        let program = Activity { machines: vec!["a".into()], exchanges, ..Activity::default() };
        let faults = vec![(Duration::ZERO..Duration::ZERO, fault.to_owned())];
        rank(&Recorded { program, faults, ..Recorded::default() }, "").iter().map(|suspect| suspect.place).collect()
    }

    #[test]
    fn a_job_that_was_taken_later_is_less_suspect_than_one_that_was_not() {
        let requests = [("DELETE", "j1", 504), ("DELETE", "j2", 504), ("DELETE", "j1", 200), ("DELETE", "j3", 504)];
        assert_eq!(ranked(&requests, "cut-all: all"), [1, 3, 0]);
    }

    #[test]
    fn a_pause_interrupts_only_the_last_write_of_a_key() {
        let requests = [("PUT", "lock", 200), ("DELETE", "lock", 200), ("PUT", "lock", 200)];
        assert_eq!(ranked(&requests, "pause-machine: a (for 5 s)"), [2]);
        assert!(ranked(&requests, "pause-machine: b (for 5 s)").is_empty());
    }
}
