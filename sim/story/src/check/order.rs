//! O: numbers that ascend, for every reader. One client writes 1, 2, 3 and so on into a key, and leaves the key
//! after a write of unknown outcome; so whatever the key holds, it held all smaller numbers before, and a read is wrong
//! if it shows
//! - less than what was acknowledged before it began,
//! - less than another read showed that was over before it began,
//! - more than was tried before it ended, or what was refused.
//!
//! Each rule compares a read with the greatest number so far, so no order has to be searched for.

use std::collections::BTreeSet;

use super::by_key::{Finding, Peaks, by_key, reads, text};
use crate::history::{Event, Function, HistoryError, Operation, Outcome};

/// The first thing that is wrong with each key that begins with `prefix`.
pub fn check(history: &[Event], prefix: &str) -> Result<Vec<Finding>, HistoryError> {
    let keys = by_key(history, prefix)?;
    Ok(keys.values().filter_map(|operations| not_a_number(operations).or_else(|| misread(operations))).collect())
}

/// The number that was written or read; a missing key is 0.
fn number(operation: &Operation) -> Option<u64> {
    text(operation).map_or(Some(0), |text| text.parse().ok())
}

fn not_a_number(operations: &[Operation]) -> Option<Finding> {
    operations
        .iter()
        .find(|operation| number(operation).is_none())
        .map(|wrong| Finding::new("a value is not a number", [wrong]))
}

fn misread(operations: &[Operation]) -> Option<Finding> {
    let number = |operation: &Operation| number(operation).expect("all are numbers");
    let places = || operations.iter().enumerate();
    let writes = || places().filter(|(_, operation)| operation.f == Function::Set);
    // Each with the place of its operation, for the report.
    let answered =
        |(place, operation): (usize, &Operation)| Some((operation.return_index?, (number(operation), place)));
    let acknowledged = Peaks::new(writes().filter(|(_, write)| write.outcome == Outcome::Done).filter_map(answered));
    let is_read =
        |(_, operation): &(usize, &Operation)| operation.f == Function::Get && operation.outcome == Outcome::Done;
    let seen = Peaks::new(places().filter(is_read).filter_map(answered));
    let tried = Peaks::new(writes().map(|(place, write)| (write.invoke_index, (number(write), place))));
    let refused: BTreeSet<_> =
        writes().filter(|(_, write)| write.outcome == Outcome::Failed).map(|(_, write)| number(write)).collect();
    reads(operations).find_map(|read| {
        let found = number(read);
        let more_than = |peaks: &Peaks<(u64, usize)>| {
            let (greatest, place) = peaks.before(read.invoke_index)?;
            (greatest > found).then_some(&operations[place])
        };
        if let Some(written) = more_than(&acknowledged) {
            return Some(Finding::new("a read shows less than was acknowledged before", [written, read]));
        }
        if let Some(earlier) = more_than(&seen) {
            return Some(Finding::new("a read shows less than an earlier one", [earlier, read]));
        }
        if refused.contains(&found) {
            return Some(Finding::new("a refused write is visible", [read]));
        }
        let most = tried.before(read.return_index?).map_or(0, |(most, _)| most);
        (found > most).then(|| Finding::new(&format!("a read shows more than was written, which is {most}"), [read]))
    })
}

#[cfg(test)]
mod tests {
    use super::{super::by_key::tests::history, *};

    fn judge(lines: &str) -> Vec<String> {
        let found = check(&history("monotonic/00", lines), "monotonic/").unwrap();
        found.into_iter().map(|finding| finding.message).collect()
    }

    /// The only complaint has these words.
    fn must_report(lines: &str, words: &[&str]) {
        let verdict = judge(lines);
        assert_eq!(verdict.len(), 1, "{verdict:?}");
        assert!(words.iter().all(|word| verdict[0].contains(word)), "{verdict:?}");
    }

    #[test]
    fn monotonic_reads_pass() {
        let good = [
            "2 get\n2 ok\n1 set 1\n1 ok\n2 get\n2 ok 1",
            // Both are under way: either may be seen, in the order of the reads.
            "1 set 1\n1 ok\n2 get\n1 set 2\n2 ok 2\n3 get\n3 ok 2\n1 ok",
            "1 set 1\n1 ok\n1 set 2\n2 get\n3 get\n3 ok 2\n2 ok 1\n1 ok",
            // The last one, whose outcome is unknown, may act at any time.
            "1 set 1\n1 ok\n1 set 2\n1 info\n2 get\n2 ok 1\n3 get\n3 ok 2\n2 get\n2 ok 2",
            "1 set 1\n1 ok\n1 set 2\n1 fail\n2 get\n2 ok 1\n1 set 3\n1 ok\n2 get\n2 ok 3",
            "1 set 1\n1 ok\n2 get\n2 fail",
        ];
        for lines in good {
            assert!(judge(lines).is_empty(), "{lines}: {:?}", judge(lines));
        }
    }

    #[test]
    fn less_than_was_acknowledged_is_reported() {
        let lines = "1 set 1\n1 ok\n1 set 2\n1 ok\n2 get\n2 ok 1";
        must_report(
            lines,
            &["\"monotonic/00\"", "less than was acknowledged", "\"1\" through node2 from 4 s", "\"2\""],
        );
        must_report("1 set 1\n1 ok\n2 get\n2 ok", &["less than was acknowledged", "a read of nothing"]);
    }

    #[test]
    fn going_back_is_reported_also_across_readers() {
        let lines = "1 set 1\n1 ok\n1 set 2\n2 get\n2 ok 2\n3 get\n3 ok 1\n1 ok";
        must_report(lines, &["less than an earlier one", "\"1\" through node3 from 5 s", "\"2\" through node2"]);
        must_report("1 set 1\n1 info\n2 get\n2 ok 1\n2 get\n2 ok", &["less than an earlier one", "a read of nothing"]);
    }

    #[test]
    fn an_unwritten_or_refused_number_is_reported() {
        must_report(
            "1 set 1\n1 ok\n2 get\n2 ok 2\n1 set 2\n1 ok",
            &["more than was written, which is 1", "node2 from 2 s"],
        );
        must_report("1 set 1\n1 ok\n1 set 2\n1 fail\n2 get\n2 ok 2", &["a refused write is visible", "node2 from 4 s"]);
        must_report("1 set 1\n1 ok\n2 get\n2 ok one", &["\"one\"", "a value is not a number"]);
    }
}
