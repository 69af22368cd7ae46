//! Checks that every key is both read and written in each period in which a plan requires progress despite faults.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Finding;
use crate::{
    history::{Event, Function, HistoryError, Operation, Outcome, operations},
    show, span,
};

/// The number of unsuccessful requests that a finding lists. The most recent ones are chosen.
const TRIES_MAX: usize = 3;

/// A period in which every key must be read and written, regardless of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Serving {
    /// Its start.
    #[serde(with = "span")]
    pub from: Duration,
    /// Its end.
    #[serde(with = "span")]
    pub until: Duration,
}

/// Returns a finding for each key that was not read, and each that was not written, within one of the `demands`.
pub fn check<'a>(
    history: &[Event],
    keys: impl Iterator<Item = String> + Clone,
    demands: impl IntoIterator<Item = &'a Serving>,
) -> Result<Vec<Finding>, HistoryError> {
    let operations = operations(history)?;
    let mut missing = Vec::new();
    for require in demands {
        let asked: Vec<_> = operations.iter().filter(|operation| is_asked_within(operation, require)).collect();
        for (key, reads) in keys.clone().flat_map(|key| [(key.clone(), true), (key, false)]) {
            let tries: Vec<_> =
                asked.iter().filter(|asked| asked.key == key && (asked.f == Function::Get) == reads).collect();
            if !tries.iter().any(|asked| is_done_within(asked, require)) {
                let last = tries.into_iter().rev().take(TRIES_MAX).rev();
                let operations = last.map(|asked| Operation::clone(asked)).collect();
                missing.push(Finding { kind: None, message: not_served(&key, reads, require), operations });
            }
        }
    }
    Ok(missing)
}

fn not_served(key: &str, reads: bool, require: &Serving) -> String {
    let (what, from, until) = (if reads { "read" } else { "written" }, require.from, require.until);
    format!("key {} was not {what} between {} and {}", show::text(key), show::time(from), show::time(until))
}

fn is_asked_within(operation: &Operation, require: &Serving) -> bool {
    (require.from..require.until).contains(&Duration::from_nanos(operation.invoke_time))
}

fn is_done_within(operation: &Operation, require: &Serving) -> bool {
    operation.outcome == Outcome::Done
        && operation.return_time.is_some_and(|at| Duration::from_nanos(at) <= require.until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{EventType, Value};

    #[test]
    fn a_key_that_is_only_read_is_reported() {
        let event = |event_type, time| Event {
            process: 1,
            event_type,
            f: Function::Get,
            key: "k".into(),
            value: Value::Text(None),
            time,
            node: None,
        };
        let history = [event(EventType::Invoke, 2_000_000_000), event(EventType::Ok, 3_000_000_000)];
        let described = |from, until| {
            let require = Serving { from: Duration::from_secs(from), until: Duration::from_secs(until) };
            check(&history, ["k".to_owned()].into_iter(), [&require]).unwrap().len()
        };
        assert_eq!(described(1, 4), 1, "it is not written");
        assert_eq!(described(1, 2), 2, "nor read, where the answer comes later");
    }
}
