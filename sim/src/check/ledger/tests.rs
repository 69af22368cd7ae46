//! Small hand-written ledgers, each with one anomaly.

use super::*;

const A: Key = Key::List(0);
const B: Key = Key::List(1);

/// Checks a ledger with one write, which runs from second 1 to 4, and one read at second `read_at`. Returns the
/// violation's message, if any.
fn check(write: &[Step], outcome: Outcome, read_at: u64, found: &[(Key, &str)]) -> Option<String> {
    let (ledger, secs) = (Ledger::default(), Duration::from_secs);
    let number = ledger.begin(0, "a write".into(), secs(1), write.to_vec());
    match outcome {
        Outcome::Done => ledger.done(number, secs(4), Vec::new()),
        Outcome::Failed => ledger.failed(number, secs(4)),
        Outcome::Unknown => {}
    }
    let found = found.iter().map(|(key, text)| (*key, (!text.is_empty()).then(|| text.to_string())));
    ledger.read(1, "a read".into(), [secs(read_at); 2], found.collect());
    ledger.check(&FastClocks::default()).map(|(_, finding)| finding.message)
}

/// Asserts that the checker accepts only all or none of `write`: all after it has committed, and none if it failed.
fn require_atomic(write: &[Step], before: &[(Key, &str)], torn: &[(Key, &str)], after: &[(Key, &str)]) {
    let passes = |outcome, read_at| [before, torn, after].map(|found| check(write, outcome, read_at, found).is_none());
    assert_eq!(passes(Outcome::Done, 0), [true, false, false]);
    assert_eq!(passes(Outcome::Done, 2), [true, false, true]);
    assert_eq!(passes(Outcome::Done, 5), [false, false, true]);
    assert_eq!(passes(Outcome::Unknown, 5), [true, false, true]);
    assert_eq!(passes(Outcome::Failed, 5), [true, false, false]);
}

#[test]
fn appends_are_atomic() {
    let write = [Step::Append(A, 7), Step::Append(B, 8)];
    require_atomic(&write, &[(A, ""), (B, "")], &[(A, "7,"), (B, "")], &[(A, "7,"), (B, "8,")]);
    assert!(check(&write, Outcome::Done, 5, &[(A, "7,7,")]).is_some());
    assert!(check(&write, Outcome::Done, 5, &[(A, "7,x,")]).is_some());
}

#[test]
fn transfers_are_atomic() {
    let [a, b, c] = Key::ACCOUNTS;
    let balances = |first, second| [(a, first), (b, second), (c, "0")];
    let write = [Step::Add(a, -5), Step::Add(b, 5)];
    require_atomic(&write, &balances("", ""), &balances("-5", ""), &balances("-5", "5"));
    assert!(check(&write, Outcome::Done, 5, &balances("-10", "10")).unwrap().contains("leave -5 to -5"));
}

#[test]
fn twins_are_equal_unless_a_ttl_ends() {
    let [a, b] = Key::TWINS;
    let write = |ttl| [Step::Set(a, 3, ttl), Step::Set(b, 3, ttl)];
    require_atomic(&write(None), &[(a, ""), (b, "")], &[(a, "3"), (b, "")], &[(a, "3"), (b, "3")]);
    assert_eq!(check(&write(Some(Duration::from_secs(1))), Outcome::Done, 5, &[(a, "3"), (b, "")]), None);
    assert!(check(&write(Some(Duration::from_secs(5))), Outcome::Done, 5, &[(a, "3"), (b, "")]).is_some());
}
