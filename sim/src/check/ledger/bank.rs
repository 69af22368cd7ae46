//! Checks every transaction that read accounts or twins (two keys that are always written together).
//!
//! - All balances add up to zero.
//! - A balance includes every transfer that committed before the read, and none that failed or was sent after it.
//! - The twins are equal, unless the TTL of one may have expired.
//! - A twin holds the value of a write that had not been overwritten before the read began.

use std::{collections::BTreeMap, time::Duration};

use super::{Content, Key, Step, Transaction, Wrong};
use crate::{check::model::FastClocks, history::Outcome};

/// Tolerance for TTLs, because shards measure time in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// Returns the first transaction in `all` that read an impossible value.
pub(super) fn check<'a>(all: &'a [Transaction], clocks: &FastClocks) -> Option<Wrong<'a>> {
    let mut done = all.iter().filter(|transaction| transaction.outcome == Outcome::Done);
    done.find_map(|reader| {
        let others = || all.iter().filter(|other| !std::ptr::eq(*other, reader));
        let why = check_accounts(reader, others()).and_then(|()| check_twins(reader, others(), clocks)).err()?;
        Some((why, vec![reader]))
    })
}

/// Returns the total that `steps` add to `account`.
fn added(steps: &[Step], account: Key) -> i64 {
    let amount = |step: &Step| match step {
        Step::Add(key, amount) if *key == account => *amount,
        _ => 0,
    };
    steps.iter().map(amount).sum()
}

fn check_accounts<'a>(
    reader: &Transaction,
    others: impl Iterator<Item = &'a Transaction> + Clone,
) -> Result<(), String> {
    // The balances before the reader's own updates.
    let mut balances = BTreeMap::new();
    for (place, step) in reader.steps.iter().enumerate() {
        let Step::Read(key @ Key::Account(_), found) = step else { continue };
        let shown: i64 = found.as_deref().unwrap_or("0").parse().map_err(|_| format!("T1 finds no number in {key}"))?;
        let balance = shown - added(&reader.steps[..place], *key);
        if balances.insert(*key, balance).is_some_and(|earlier| earlier != balance) {
            return Err(format!("{key} changes within T1 by another amount than T1 adds"));
        }
    }
    let sum: i64 = balances.values().sum();
    if balances.len() == Key::ACCOUNTS.len() && sum != 0 {
        return Err(format!("the balances that T1 reads add up to {sum}, and every transfer keeps their sum at 0"));
    }
    for (key, balance) in balances {
        let (mut least, mut most) = (0, 0);
        for other in others.clone().filter(|other| other.may_precede(reader)) {
            let amount = added(&other.steps, key);
            let surely = if other.precedes(reader) { amount } else { 0 };
            (least, most) = (least + amount.min(surely), most + amount.max(surely));
        }
        if !(least..=most).contains(&balance) {
            return Err(format!("T1 finds {balance} in {key}, and the transfers so far leave {least} to {most}"));
        }
    }
    Ok(())
}

/// Returns the value of the transaction's last write to the twins, and whether its TTL may have expired by `until`.
fn twin_write(transaction: &Transaction, clocks: &FastClocks, until: Duration) -> Option<(Content, bool)> {
    let counted = until.saturating_sub(transaction.asked) + clocks.gain(transaction.asked, until) + ROUNDING;
    transaction.steps.iter().rev().find_map(|step| match step {
        Step::Set(_, number, ttl) => Some((Some(number.to_string()), ttl.is_some_and(|ttl| ttl <= counted))),
        Step::Delete(_) => Some((None, false)),
        _ => None,
    })
}

fn check_twins<'a>(
    reader: &Transaction,
    others: impl Iterator<Item = &'a Transaction>,
    clocks: &FastClocks,
) -> Result<(), String> {
    let before_own = reader.steps.iter().take_while(|step| !matches!(step, Step::Set(..) | Step::Delete(_)));
    let found: Vec<_> = before_own
        .filter_map(|step| if let Step::Read(Key::Twin(_), found) = step { Some(found) } else { None })
        .collect();
    if found.is_empty() {
        return Ok(());
    }
    let until = reader.answered.expect("it is done");
    let writes: Vec<_> = others.filter_map(|other| Some((other, twin_write(other, clocks, until)?))).collect();
    let last =
        writes.iter().map(|(writer, _)| *writer).filter(|writer| writer.precedes(reader)).max_by_key(|last| last.asked);
    let is_current =
        |writer: &Transaction| writer.may_precede(reader) && last.is_none_or(|last| !writer.precedes(last));
    let mut possible: Vec<_> =
        writes.iter().filter(|(writer, _)| is_current(writer)).map(|(_, write)| write.clone()).collect();
    possible.extend(last.is_none().then_some((None, false)));
    let explains =
        |(value, may_end): &(Content, bool)| found.iter().all(|found| *found == value || *may_end && found.is_none());
    match possible.iter().any(explains) {
        true => Ok(()),
        false => {
            let values: Vec<_> = possible.iter().map(|(value, _)| value.as_deref().unwrap_or("nothing")).collect();
            Err(format!("no single write explains the twins that T1 reads: the last wrote {}", values.join(" or ")))
        }
    }
}
