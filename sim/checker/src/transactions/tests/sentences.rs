//! Parses the explanation of a violation, and verifies each of its claims against the history.

use crate::{
    history::Outcome,
    transactions::{History, Transaction, Value, Violation},
};

/// Returns whether every claim in `violation` is true of `history`, whose keys and values must be numbers.
pub fn is_true(violation: &Violation, history: &History) -> bool {
    let claims = if violation.order.is_empty() { std::slice::from_ref(&violation.why) } else { &violation.order };
    claims.iter().all(|claim| is_true_claim(claim, &violation.transactions, history))
}

/// Returns `claim` with each number replaced by `#`, and the numbers.
fn pattern(claim: &str) -> (String, Vec<i64>) {
    let is_numeral = |letter: char| letter.is_ascii_digit() || letter == '-';
    let numbers = claim.split(|letter| !is_numeral(letter)).filter_map(|word| word.parse().ok()).collect();
    let mut letters: Vec<char> = claim.chars().map(|letter| if is_numeral(letter) { '#' } else { letter }).collect();
    letters.dedup_by(|next, kept| *next == '#' && *kept == '#');
    let text = String::from_iter(letters).replace("appended", "wrote").replace("written", "wrote");
    (text, numbers)
}

fn numbers(values: &[Value]) -> Vec<i64> {
    values.iter().map(|value| value.to_string().parse().unwrap()).collect()
}

fn is_true_claim(claim: &str, transactions: &[Transaction], history: &History) -> bool {
    let named = |name: i64| &transactions[name as usize - 1];
    let on = |name, key| named(name).operations.iter().filter(move |one| one.key == Value::Number(key));
    let reads = |name, key| Vec::from_iter(on(name, key).filter_map(|one| one.action.found()).map(numbers));
    let writes = |name, key| numbers(&Vec::from_iter(on(name, key).filter_map(|one| one.action.written()).cloned()));
    let has_read = |name, key, value| reads(name, key).iter().any(|read| read.contains(&value));
    let has_written = |name, key, value| writes(name, key).contains(&value);
    let is_written =
        |key, value| history.writes().any(|one| (one.0, one.1) == (&Value::Number(key), &Value::Number(value)));
    let in_order = |all: &[i64], first, second| all.iter().skip_while(|one| **one != first).any(|one| *one == second);
    let (text, found) = pattern(claim);
    match (&text[..], &found[..]) {
        ("T# had ended before T# began", &[a, b]) => named(a).ended.is_some_and(|end| end < named(b).began),
        ("the same client ran T# before T#", &[a, b]) => {
            named(a).process == named(b).process && named(a).began < named(b).began
        }
        ("T# wrote # to key # after T# had wrote #", &[b, new, key, a, old]) => {
            has_written(b, key, new) && has_written(a, key, old)
        }
        ("T# read # in key #, which T# had wrote", &[b, value, key, a]) => {
            has_read(b, key, value) && has_written(a, key, value)
        }
        ("T# wrote # to key # after T# had read it", &[b, value, key, a]) => {
            has_written(b, key, value) && reads(a, key).iter().any(|read| !read.contains(&value))
        }
        ("T# wrote # to key # after T# had read nil there", &[b, value, key, a]) => {
            has_written(b, key, value) && reads(a, key).contains(&vec![])
        }
        ("T# wrote # to key # after T# had read # there (wrote on line #)", &[b, new, key, a, old, _]) => {
            has_written(b, key, new) && has_read(a, key, old) && is_written(key, old)
        }
        ("T# read # twice in key #, and it was wrote once", &[a, value, key]) => {
            is_written(key, value)
                && reads(a, key).iter().any(|read| read.iter().filter(|one| **one == value).count() > 1)
        }
        ("T# read # in key #, which no transaction wrote", &[a, value, key]) => {
            has_read(a, key, value) && !is_written(key, value)
        }
        ("T# read # in key #, but T#, which had wrote it, failed", &[b, value, key, a]) => {
            has_read(b, key, value) && has_written(a, key, value) && named(a).outcome == Outcome::Failed
        }
        ("T# read # before # in key #, and T# had wrote # first", &[b, second, first, key, a, _]) => {
            reads(b, key).iter().any(|read| in_order(read, second, first)) && in_order(&writes(a, key), first, second)
        }
        ("T# read # without # in key #, and T# had wrote # first", &[b, second, first, key, a, _]) => {
            reads(b, key).iter().any(|read| read.contains(&second) && !read.contains(&first))
                && in_order(&writes(a, key), first, second)
        }
        ("T# read key # when T# had wrote # to it and not yet #", &[b, key, a, first, second]) => {
            reads(b, key).iter().any(|read| read.last() == Some(&first)) && in_order(&writes(a, key), first, second)
        }
        ("T# read # as element # of key #, and T# read # there", &[a, one, index, key, b, other]) => {
            let has = |name, value| reads(name, key).iter().any(|read| read.get(index as usize - 1) == Some(&value));
            has(a, one) && has(b, other) && one != other
        }
        ("T# read # in key # before it wrote it", &[a, value, key]) => {
            let mut before = on(a, key).take_while(|one| one.action.written() != Some(&Value::Number(value)));
            has_written(a, key, value) && before.any(|one| numbers(one.action.found().unwrap_or(&[])).contains(&value))
        }
        (_, &[a, key, ref own @ ..]) if text.ends_with("at the end, which it had wrote itself") => {
            let after = on(a, key).skip_while(|one| one.action.written() != Some(&Value::Number(own[own.len() - 1])));
            let next_read = after.filter_map(|one| one.action.found()).map(numbers).next();
            own.iter().all(|value| has_written(a, key, *value)) && next_read.is_some_and(|read| !read.ends_with(own))
        }
        ("T# read key # again and found other elements there", &[a, key]) => reads(a, key).len() > 1,
        (_, &[a, key, ref values @ ..]) if text.starts_with("T# read key # and found ") => {
            !reads(a, key).is_empty()
                && values.iter().all(|value| has_read(a, key, *value) || has_written(a, key, *value))
        }
        (_, &[a, b, ref rest @ ..]) if text.ends_with("and then both wrote to it") => {
            let (key, last) = match *rest {
                [key] => (key, None),
                [key, last] if text.contains("up to") => (key, Some(last)),
                [last, key] => (key, Some(last)),
                _ => return false,
            };
            let has_version = |name| reads(name, key).iter().any(|read| read.last().copied() == last);
            [a, b].into_iter().all(|name| has_version(name) && !writes(name, key).is_empty())
        }
        _ => false,
    }
}
