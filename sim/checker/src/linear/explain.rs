//! Explains in one sentence why a fragment of a history is not linearizable. The most common cause is a stale read.

use std::ptr;

use super::{
    observe::{Made, Text, grows, made, seen},
    text::{duration, short},
};
use crate::history::{Function, Operation, Outcome};

pub(super) const STALE_READ: &str = "stale read";
pub(super) const FROM_NOWHERE: &str = "value from nowhere";
pub(super) const REFUSED_WRITE: &str = "read of a refused write";
pub(super) const IMPOSSIBLE_READ: &str = "impossible read";
pub(super) const LOST_APPEND: &str = "lost append";
pub(super) const LOST_ADD: &str = "lost add";

const BEFORE_ANY_WRITE: &str = " before any write of it";

/// How many of a fragment's last reads are tried as the offending one. A fragment can have thousands of reads if the
/// budget ran out while minimising it.
const READS_TRIED: usize = 64;

/// A human-readable explanation of a violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// A short name such as `stale read`, based on the fragment alone.
    pub name: &'static str,
    /// The explanation in one sentence.
    pub sentence: String,
    /// The index in the fragment of the operation that returned an impossible result.
    pub wrong: usize,
}

/// Explains why `piece`, a fragment of one key's history, is not linearizable.
pub fn explain(piece: &[Operation]) -> Explanation {
    let readers = (0..piece.len()).rev().filter(|place| piece[*place].outcome == Outcome::Done);
    let mut done = readers.clone();
    let readers = readers.filter_map(|place| Some((place, seen(&piece[place])?)));
    if readers.clone().next().is_none() {
        let wrong = done.find(|place| piece[*place].f == Function::Add);
        let wrong = wrong.expect("without a read, only an add can lack an order");
        let sentence =
            format!("an add of client {} succeeded, but its sum cannot be an integer of 64 bits", piece[wrong].process);
        return Explanation { name: "impossible add", sentence, wrong };
    }
    let (wrong, found, (name, why)) = readers
        .clone()
        .take(READS_TRIED)
        .find_map(|(place, found)| Some((place, found, reason(piece, &piece[place], found)?)))
        .or_else(|| {
            let why = format!(", which no order of these {} operations allows", piece.len());
            let (place, found) = readers.max_by_key(|(place, _)| piece[*place].return_index)?;
            Some((place, found, (IMPOSSIBLE_READ, why)))
        })
        .expect("operations that find nothing have an order");
    Explanation { name, sentence: finding(&piece[wrong], found) + &why, wrong }
}

/// Like [`explain`], but refined by the `kind` derived from the whole history. The fragment alone cannot show a read of
/// a rejected write, because it contains no failed operations.
pub(crate) fn explain_as(kind: &str, piece: &[Operation]) -> Explanation {
    let mut why = explain(piece);
    if kind == REFUSED_WRITE
        && let Some(finding) = why.sentence.strip_suffix(BEFORE_ANY_WRITE)
    {
        why.sentence = format!("{finding}, but every write of it until then failed");
    }
    why
}

/// Returns the name and explanation of a simple reason why `reader` cannot have observed `found`, if there is one.
fn reason(piece: &[Operation], reader: &Operation, found: Text<'_>) -> Option<(&'static str, String)> {
    if grows(&piece.iter().collect::<Vec<_>>()) {
        return lost_append(piece, reader, found).or_else(|| lost_add(piece, reader, found));
    }
    if found.is_some() && sources(piece, reader, found).is_empty() {
        return Some((FROM_NOWHERE, BEFORE_ANY_WRITE.into()));
    }
    let newer = newer(piece, reader, found)?;
    Some((STALE_READ, format!(",{} after {}", gap(newer, reader), replacement(newer, found))))
}

/// Returns the writes that could have produced the value that `reader` `found`.
fn sources<'a>(piece: &'a [Operation], reader: &Operation, found: Text<'_>) -> Vec<&'a Operation> {
    let is_source = |one: &&Operation| made(one) == Some(Made::Value(found)) && !ptr::eq(*one, reader);
    piece.iter().filter(is_source).filter(|one| Some(one.invoke_index) < reader.return_index).collect()
}

/// Returns the last operation before `reader` that proves that the value `found` had already been replaced.
pub(super) fn newer<'a>(piece: &'a [Operation], reader: &Operation, found: Text<'_>) -> Option<&'a Operation> {
    let sources = sources(piece, reader, found);
    let last_end = sources.iter().map(|source| source.return_index.unwrap_or(usize::MAX)).max();
    // A cas that observed the same value must follow that value's only write, even if the two overlap.
    let came_after = |one: &Operation| match &sources[..] {
        [_] if found.is_some() && seen(one) == Some(found) => true,
        _ => last_end.is_none_or(|end| end < one.invoke_index),
    };
    let newer = piece.iter().filter(|one| one.return_index.is_some_and(|end| end < reader.invoke_index));
    let newer = newer.filter(|one| shown(one).is_some_and(|text| text != found) && came_after(one));
    newer.max_by_key(|one| one.return_index)
}

/// Detects a lost append. If only appends changed the key, a read must contain every append that completed before it.
fn lost_append(piece: &[Operation], reader: &Operation, found: Text<'_>) -> Option<(&'static str, String)> {
    if !piece.iter().all(|one| matches!(one.f, Function::Get | Function::Append)) {
        return None;
    }
    let is_over = |one: &&Operation| one.return_index.is_some_and(|end| end < reader.invoke_index);
    let is_lost = |tail: &str| !found.is_some_and(|found| found.contains(tail));
    piece.iter().rev().filter(is_over).find_map(|one| match made(one) {
        Some(Made::Tail(tail)) if is_lost(tail) => {
            let why = format!(" without {}, which had been appended{} before", short(Some(tail)), gap(one, reader));
            Some((LOST_APPEND, why))
        }
        _ => None,
    })
}

/// Detects a lost add. If only positive adds changed the key, no two adds return the same sum, and the value never
/// decreases.
fn lost_add(piece: &[Operation], reader: &Operation, found: Text<'_>) -> Option<(&'static str, String)> {
    let number = |text: Text<'_>| text.map_or(Some(0), |text| text.parse::<i64>().ok());
    let is_more = |(added, _): (&str, Option<&str>)| number(Some(added)) > Some(0);
    if !piece.iter().all(|one| one.f == Function::Get || one.addition().is_some_and(is_more)) {
        return None;
    }
    let found = number(found)?;
    let others = piece.iter().filter(|one| !ptr::eq(*one, reader));
    let others = others.filter_map(|one| Some((one, number(seen(one)?)?)));
    let is_twin = |(one, sum): &(&Operation, i64)| [one.f, reader.f] == [Function::Add; 2] && *sum == found;
    if let Some((twin, _)) = others.clone().find(is_twin) {
        return Some((LOST_ADD, format!(", as one of client {} did", twin.process)));
    }
    let is_over = |one: &Operation| one.return_index.is_some_and(|end| end < reader.invoke_index);
    let newer = others.filter(|(one, sum)| is_over(one) && *sum > found);
    let (newer, sum) = newer.max_by_key(|(_, sum)| *sum)?;
    Some((LOST_ADD, format!(",{} after client {} had found {sum}", gap(newer, reader), newer.process)))
}

/// Formats the time from the end of `before` to the start of `after`, as in ` 69.8 ms`. Returns an empty string if it
/// is zero, as in a history without timestamps.
fn gap(before: &Operation, after: &Operation) -> String {
    let gap = after.invoke_time - before.return_time.unwrap_or(after.invoke_time);
    if gap == 0 { String::new() } else { format!(" {}", duration(gap)) }
}

/// Returns the key's value immediately after `operation`, if it is known.
pub(super) fn shown(operation: &Operation) -> Option<Text<'_>> {
    match made(operation) {
        Some(Made::Value(text)) => Some(text),
        Some(Made::Tail(_) | Made::Sum) => None,
        None => seen(operation),
    }
}

/// Describes what `reader` observed, as in `client 110 read "5-235" on node2`.
fn finding(reader: &Operation, found: Text<'_>) -> String {
    let node = reader.node.map_or(String::new(), |node| format!(" on node{node}"));
    let client = reader.process;
    match (reader.f, found) {
        (Function::Cas, _) => format!("a cas of client {client} found {}{node}", short(found)),
        (Function::Add, _) => format!("an add of client {client} made {}{node}", short(found)),
        (_, Some(_)) => format!("client {client} read {}{node}", short(found)),
        (_, None) => format!("client {client} found no value{node}"),
    }
}

/// Describes how `newer` superseded `found`, as in `"6-253" had replaced it`.
fn replacement(newer: &Operation, found: Text<'_>) -> String {
    let client = newer.process;
    match (newer.f, shown(newer).flatten()) {
        (Function::Get, Some(text)) => format!("client {client} had read {}", short(Some(text))),
        (Function::Get, None) => format!("client {client} had found no value"),
        (_, Some(text)) if found.is_none() => format!("{} had been written", short(Some(text))),
        (_, Some(text)) => format!("{} had replaced it", short(Some(text))),
        (_, None) => "it had been deleted".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linear::{Budget, History, Verdict, check_operations};

    /// Returns the name and explanation of the violation in a history. Each of `steps` is either a whole operation,
    /// which ends before the next begins, or a single event.
    fn why(steps: &[&str]) -> (&'static str, String) {
        let mut log = String::new();
        for step in steps {
            let whole = [step.replacen(' ', " :invoke ", 1), step.replacen(' ', " :ok ", 1)];
            let events =
                if step.contains(":ok") || step.contains(":invoke") { vec![step.to_string()] } else { whole.into() };
            events.iter().for_each(|event| log.push_str(&format!("{event}\n")));
        }
        let history = History::parse(&log).unwrap();
        let verdict = check_operations(&history.operations, Budget::default());
        let Verdict::Violation { shortest, .. } = verdict else { panic!("{verdict}") };
        let Explanation { name, sentence, .. } = explain(&shortest);
        (name, sentence)
    }

    #[test]
    fn each_kind_of_violation_has_its_words() {
        let cases: [(&[&str], &str, &str); 11] = [
            (
                &["0 :invoke :write 1", "1 :invoke :cas [1 2]", "0 :ok :write 1", "1 :ok :cas [1 2]", "2 :read 1"],
                "stale read",
                "client 2 read 1, after 2 had replaced it",
            ),
            (&["0 :write 1", "1 :write 2", "2 :read 1"], "stale read", "client 2 read 1, after 2 had replaced it"),
            (&["0 :write 1", "2 :read nil"], "stale read", "client 2 found no value, after 1 had been written"),
            (&["0 :write 1", "1 :write nil", "2 :read 1"], "stale read", "client 2 read 1, after it had been deleted"),
            (
                &["0 :write 1", "1 :cas [1 2]", "2 :cas [1 3]"],
                "stale read",
                "a cas of client 2 found 1, after 2 had replaced it",
            ),
            (
                &["0 :write 1", "1 :invoke :write 2", "2 :read 2", "3 :read 1"],
                "stale read",
                "client 3 read 1, after client 2 had read 2",
            ),
            (&["0 :write 1", "2 :read 7"], "value from nowhere", "client 2 read 7 before any write of it"),
            (
                &["0 :append \"a\"", "1 :append \"b\"", "2 :read \"a\""],
                "lost append",
                "client 2 read \"a\" without \"b\", which had been appended before",
            ),
            (
                &["0 :invoke :add 1", "0 :ok :add 1", "1 :invoke :add 2", "1 :ok :add 3", "2 :read 1"],
                "lost add",
                "client 2 read 1, after client 1 had found 3",
            ),
            (
                &[
                    "0 :invoke :add 2",
                    "1 :invoke :add 2",
                    "0 :ok :add 2",
                    "1 :ok :add 2",
                    "2 :invoke :add 1",
                    "2 :ok :add 3",
                ],
                "lost add",
                "an add of client 1 made 2, as one of client 0 did",
            ),
            (
                &[
                    "0 :write 1",
                    "1 :invoke :cas [1 2]",
                    "2 :invoke :cas [1 2]",
                    "3 :read 2",
                    "4 :write 1",
                    "5 :read 2",
                    "6 :write 1",
                    "7 :read 2",
                ],
                "impossible read",
                "client 7 read 2, which no order of these 8 operations allows",
            ),
        ];
        for (steps, name, sentence) in cases {
            assert_eq!(why(steps), (name, sentence.to_owned()), "{steps:?}");
        }
    }
}
