//! C: what was deleted or replaced does not come back. Each value is written once. A write acts once, between its
//! question and its answer, and before the first read that shows it was over; a delete or another write that was asked
//! after that and acknowledged has taken the value away for good. So a read is wrong if it shows
//! - a value that was taken away before it began,
//! - nothing, though a write had acted before it began and no delete can have acted between that and the read's end,
//! - a value that no client had tried to write before it ended, or whose write was refused.
//!
//! An operation of unknown outcome may act at any later time, so an unknown delete explains every later nothing, and an
//! unknown write every later sight of its value until one was over. Linearizability (L) demands more; this needs no
//! search, and says in one sentence what came back.

use std::collections::BTreeMap;

use super::by_key::{Finding, Peaks, by_key, is_over_before, reads, text};
use crate::history::{Event, Function, HistoryError, Operation, Outcome};

/// The first thing that is wrong with each key that begins with `prefix`.
pub fn check(history: &[Event], prefix: &str) -> Result<Vec<Finding>, HistoryError> {
    let keys = by_key(history, prefix)?;
    let wrong = keys.values().filter_map(|operations| {
        let key_check = KeyCheck::new(operations);
        reads(operations).find_map(|read| match text(read) {
            Some(value) => key_check.came_back(read, value),
            None => key_check.lost(read),
        })
    });
    Ok(wrong.collect())
}

/// The operations of one key, named by their position.
struct KeyCheck<'a> {
    operations: &'a [Operation],
    /// The write of each value.
    writes: BTreeMap<&'a str, &'a Operation>,
    /// By when each value's write has acted: its answer, or the end of the first read that showed it.
    acted: BTreeMap<&'a str, usize>,
    /// Of the acknowledged writes and deletes, when they were answered: the last to be asked.
    takers: Peaks<(usize, usize)>,
    /// Of the writes that have acted, by when: the last to be asked.
    written: Peaks<(usize, usize)>,
    /// Of the deletes that may act, when they were asked: the last moment at which one may.
    deletes: Peaks<usize>,
}

impl<'a> KeyCheck<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let changes = || operations.iter().enumerate().filter(|(_, one)| one.f != Function::Get);
        let writes: BTreeMap<_, _> = changes().filter_map(|(_, write)| Some((text(write)?, write))).collect();
        let acted = acted(operations, &writes);
        let takers = changes().filter(|(_, one)| one.outcome == Outcome::Done);
        let takers = takers.filter_map(|(place, one)| Some((one.return_index?, (one.invoke_index, place))));
        let written = changes().filter_map(|(place, write)| {
            let by = acted.get(text(write)?)?;
            Some((*by, (write.invoke_index, place)))
        });
        let deletes = changes().filter(|(_, one)| one.f == Function::Delete && one.outcome != Outcome::Failed);
        let deletes = deletes.map(|(_, one)| (one.invoke_index, one.return_index.unwrap_or(usize::MAX)));
        let (takers, written, deletes) = (Peaks::new(takers), Peaks::new(written), Peaks::new(deletes));
        KeyCheck { operations, writes, acted, takers, written, deletes }
    }

    /// `read` shows `value`, and should not.
    fn came_back(&self, read: &Operation, value: &str) -> Option<Finding> {
        let Some(write) = self.writes.get(value) else {
            return Some(Finding::new("a value that no client wrote", [read]));
        };
        if write.outcome == Outcome::Failed {
            return Some(Finding::new("a refused write is visible", [write, read]));
        }
        if is_over_before(read, write) {
            return Some(Finding::new("a value is visible before it was written", [read, write]));
        }
        let (asked, place) = self.takers.before(read.invoke_index)?;
        // There is a moment by which it has acted: this read is over at the latest.
        if asked <= self.acted[value] {
            return None;
        }
        Some(Finding::new("a value came back", [write, &self.operations[place], read]))
    }

    /// `read` shows nothing, and should show something.
    fn lost(&self, read: &Operation) -> Option<Finding> {
        let (asked, place) = self.written.before(read.invoke_index)?;
        let is_explained = self.deletes.before(read.return_index?).is_some_and(|until| until > asked);
        (!is_explained).then(|| Finding::new("a value is gone without a delete", [&self.operations[place], read]))
    }
}

fn acted<'a>(operations: &'a [Operation], writes: &BTreeMap<&'a str, &'a Operation>) -> BTreeMap<&'a str, usize> {
    let answered = writes.iter().filter(|(_, write)| write.outcome == Outcome::Done);
    let answered = answered.filter_map(|(value, write)| Some((*value, write.return_index?)));
    let seen = reads(operations).filter_map(|read| Some((text(read)?, read.return_index?)));
    let mut acted = BTreeMap::new();
    for (value, by) in answered.chain(seen) {
        acted.entry(value).and_modify(|first: &mut usize| *first = by.min(*first)).or_insert(by);
    }
    acted
}

#[cfg(test)]
mod tests {
    use super::{super::by_key::tests::history, *};

    fn judge(lines: &str) -> Vec<String> {
        check(&history("churn/0", lines), "churn/").unwrap().into_iter().map(|finding| finding.message).collect()
    }

    /// The only complaint has these words.
    fn must_report(lines: &str, words: &[&str]) {
        let verdict = judge(lines);
        assert_eq!(verdict.len(), 1, "{verdict:?}");
        assert!(words.iter().all(|word| verdict[0].contains(word)), "{verdict:?}");
    }

    #[test]
    fn deleted_values_that_stay_away_and_late_writes_pass() {
        let good = [
            "2 get\n2 ok\n1 set a\n1 ok\n2 get\n2 ok a\n1 delete\n1 ok\n2 get\n2 ok\n1 set b\n1 ok\n2 get\n2 ok b",
            // The delete and the write are under way at once.
            "1 set a\n2 delete\n2 ok\n1 ok\n3 get\n3 ok a",
            "1 set a\n2 delete\n2 ok\n1 ok\n3 get\n3 ok",
            // The read begins before the delete is acknowledged.
            "1 set a\n1 ok\n2 delete\n3 get\n2 ok\n3 ok a",
            // A write with an unknown outcome acts after the delete.
            "1 set a\n1 info\n2 delete\n2 ok\n3 get\n3 ok\n3 get\n3 ok a",
            // A delete with an unknown outcome acts late, after another write.
            "2 delete\n2 info\n1 set a\n1 ok\n3 get\n3 ok a\n3 get\n3 ok",
            "1 set a\n1 ok\n2 delete\n2 fail\n3 get\n3 ok a",
        ];
        for lines in good {
            assert!(judge(lines).is_empty(), "{lines}: {:?}", judge(lines));
        }
    }

    #[test]
    fn a_deleted_value_that_comes_back_is_reported() {
        let lines = "1 set a\n1 ok\n2 delete\n2 ok\n3 get\n3 ok\n4 get\n4 ok a";
        must_report(lines, &["\"churn/0\"", "a value came back", "node4 from 6 s", "a delete through node2 from 2 s"]);
    }

    /// It was seen, so it has acted, though its outcome is unknown.
    #[test]
    fn an_unknown_write_acts_once() {
        let lines = "1 set a\n1 info\n3 get\n3 ok a\n2 delete\n2 ok\n3 get\n3 ok a";
        must_report(lines, &["a value came back", "node3 from 6 s", "unknown"]);
        // It is still under way: its second coming is as wrong.
        let lines = "1 set a\n3 get\n3 ok a\n2 delete\n2 ok\n3 get\n3 ok a\n1 ok";
        must_report(lines, &["a value came back", "node3 from 5 s"]);
    }

    #[test]
    fn an_overwritten_value_that_comes_back_is_reported() {
        must_report("1 set a\n1 ok\n2 set b\n2 ok\n3 get\n3 ok a", &["a value came back", "a write of \"b\""]);
    }

    #[test]
    fn a_value_that_is_gone_without_a_delete_is_reported() {
        let lines = "2 delete\n2 ok\n1 set a\n1 ok\n3 get\n3 ok";
        must_report(lines, &["\"churn/0\"", "gone without a delete", "node3 from 4 s"]);
    }

    #[test]
    fn an_unwritten_or_refused_value_is_reported() {
        must_report("3 get\n3 ok a", &["no client wrote", "node3 from 0 s"]);
        must_report("1 set a\n1 fail\n3 get\n3 ok a", &["a refused write is visible", "node3"]);
        must_report("3 get\n3 ok a\n1 set a\n1 ok", &["before it was written"]);
    }
}
