//! S: what was added to the set is there. Each element is a key to which one value is written once, and no client takes
//! it away: so an acknowledged one is there through every node, a refused one through none, nothing is there that was
//! not tried, and what was seen once stays.
//!
//! One of unknown outcome is there or not. It may act at any later time, so two reads may differ on it; but not for
//! ever: what was asked [`SETTLED`] before the final reads has acted by then or never will, since all is healed long
//! before, and so it is the same through every node.

use std::time::Duration;

use super::by_key::{Finding, by_key, is_over_before, reads, text};
use crate::history::{Event, Function, HistoryError, Operation, Outcome};

/// After what time an add with an unknown outcome has acted or never will, in a cluster that was healed: longer than a
/// client waits for its answer, and some elections.
const SETTLED: Duration = Duration::from_secs(12);

/// The faults of each element whose key begins with `prefix`. The final reads began at `reads_from`, if they ended.
pub fn check(history: &[Event], prefix: &str, reads_from: Option<Duration>) -> Result<Vec<Finding>, HistoryError> {
    let keys = by_key(history, prefix)?;
    let wrong = keys.values().filter_map(|operations| {
        let add = operations.iter().find(|operation| operation.f == Function::Set);
        let wrong = reads(operations).find_map(|read| misread(add, read)).or_else(|| vanished(operations));
        wrong.or_else(|| differs(add?, operations, reads_from?))
    });
    Ok(wrong.collect())
}

/// A read that is impossible, whatever the other reads return.
fn misread(add: Option<&Operation>, read: &Operation) -> Option<Finding> {
    let Some(add) = add else {
        return text(read).map(|_| Finding::new("an element that no client added", [read]));
    };
    let why = match text(read) {
        None if add.outcome == Outcome::Done && is_over_before(add, read) => "an added element is missing",
        None => return None,
        Some(_) if add.outcome == Outcome::Failed => "a refused element is visible",
        Some(_) if is_over_before(read, add) => "an element is visible before it was added",
        found if found != text(add) => "an element has the wrong value",
        Some(_) => return None,
    };
    Some(Finding::new(why, [add, read]))
}

/// It was there, and is not any more.
fn vanished(operations: &[Operation]) -> Option<Finding> {
    let first = reads(operations).filter(|read| text(read).is_some()).min_by_key(|read| read.return_index)?;
    let gone = reads(operations).find(|read| text(read).is_none() && is_over_before(first, read))?;
    Some(Finding::new("an element was there and is gone", [first, gone]))
}

/// One node has it and another does not.
fn differs(add: &Operation, operations: &[Operation], reads_from: Duration) -> Option<Finding> {
    let reads_from = reads_from.as_nanos() as u64;
    if add.invoke_time + SETTLED.as_nanos() as u64 > reads_from {
        return None;
    }
    let finals = reads(operations).filter(|read| read.invoke_time >= reads_from);
    let (there, missing) =
        (finals.clone().find(|read| text(read).is_some())?, finals.clone().find(|read| text(read).is_none())?);
    Some(Finding::new("an element is visible through one node and not through another", [there, missing]))
}

#[cfg(test)]
mod tests {
    use super::{super::by_key::tests::history, *};

    fn judge(lines: &str, reads_from: u64) -> Vec<String> {
        let found = check(&history("set/0/007", lines), "set/", Some(Duration::from_secs(reads_from))).unwrap();
        found.into_iter().map(|finding| finding.message).collect()
    }

    /// The only complaint has these words.
    fn must_report(lines: &str, reads_from: u64, words: &[&str]) {
        let verdict = judge(lines, reads_from);
        assert_eq!(verdict.len(), 1, "{verdict:?}");
        assert!(words.iter().all(|word| verdict[0].contains(word)), "{verdict:?}");
    }

    #[test]
    fn an_added_element_is_there_and_an_unknown_one_may_be() {
        let good = [
            "1 set a\n1 ok\n2 get\n2 ok a\n3 get\n3 ok a",
            "1 set a\n2 get\n1 ok\n2 ok\n3 get\n3 ok a",
            "1 set a\n1 info\n2 get\n2 ok a\n3 get\n3 ok a",
            "1 set a\n1 info\n2 get\n2 ok\n3 get\n3 ok",
            "1 set a\n1 fail\n2 get\n2 ok",
            "1 get\n1 ok",
            "1 set a\n1 ok\n2 get\n2 fail",
        ];
        for lines in good {
            assert!(judge(lines, 20).is_empty(), "{lines}: {:?}", judge(lines, 20));
        }
    }

    #[test]
    fn an_acknowledged_element_that_one_node_lacks_is_reported() {
        let lines = "1 set a\n1 ok\n2 get\n2 ok a\n3 get\n3 ok";
        must_report(lines, 2, &["\"set/0/007\"", "added element is missing", "node1 from 0 s", "node3 from 4 s"]);
    }

    #[test]
    fn a_never_added_or_refused_element_is_reported() {
        must_report("1 get\n1 ok a", 0, &["\"set/0/007\"", "node1 from 0 s", "no client added"]);
        must_report("1 set a\n1 fail\n2 get\n2 ok a", 2, &["refused element is visible", "node2 from 2 s"]);
        must_report("2 get\n2 ok a\n1 set a\n1 ok", 0, &["before it was added"]);
        must_report("1 set a\n1 ok\n2 get\n2 ok b", 2, &["the wrong value", "a read of \"b\""]);
    }

    #[test]
    fn an_element_that_disappears_is_reported() {
        must_report("1 set a\n1 info\n2 get\n2 ok a\n3 get\n3 ok", 2, &["was there and is gone", "node3 from 4 s"]);
    }

    /// It turns up between two final reads: it may where it was asked just before, and not where that is long ago.
    #[test]
    fn a_settled_element_is_the_same_through_every_node() {
        let pause = "4 get\n4 fail\n".repeat(8);
        let lines = format!("1 set a\n1 info\n{pause}2 get\n2 ok\n3 get\n3 ok a");
        must_report(&lines, 18, &["through one node and not through another", "node3", "node2 from 18 s"]);
        assert!(judge("1 set a\n1 info\n2 get\n2 ok\n3 get\n3 ok a", 2).is_empty());
    }
}
