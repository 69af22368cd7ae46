//! Compares the balances of a bank with its transfers, which Jepsen's checker does not do.

use std::collections::BTreeMap;

use super::{
    balances,
    object::{Bank, Money, Step},
    transfer_bar, violation,
};
use crate::{
    edn::{Edn, excerpt},
    history::HistoryError,
    linear::Budget,
    models::{
        Call, Found,
        order::{Order, classes, number, search},
        sums::{Jump, Valued},
    },
};

/// Searches for a linearization of all calls that explains every read. The reads must already have passed the model's
/// other checks.
pub fn check(calls: &[Call], allows_negative: bool, budget: Budget) -> Result<Found, HistoryError> {
    let mut accounts = BTreeMap::new();
    let (mut judged, mut steps) = (Vec::new(), Vec::new());
    // For each account, the transfers that change it and the reads that show it.
    let mut of_account: BTreeMap<String, (Vec<Valued>, Vec<Valued>)> = BTreeMap::new();
    let opening = opening(calls);
    for call in calls {
        if call.is_read() && call.is_done() || opening == Some(call.began()) {
            let mut money = Money::new();
            for (name, balance) in balances(call)? {
                let balance = balance.unwrap_or(0);
                if call.is_read() {
                    of_account.entry(name.clone()).or_default().1.push((call, balance));
                }
                if balance != 0 {
                    money.insert(number(&mut accounts, name), balance);
                }
            }
            steps.push(Step::Read(money));
        } else if call.f == "transfer" && !call.is_failed() {
            let Some(([from, to], amount)) = transfer(&call.response).or_else(|| transfer(&call.request)) else {
                let line = call.lines[0] + 1;
                return Ok(Found::Undecided(format!("the transfer on line {line} has no :from, :to and :amount")));
            };
            if from != to {
                of_account.entry(from.clone()).or_default().0.push((call, -amount));
                of_account.entry(to.clone()).or_default().0.push((call, amount));
            }
            let [from, to] = [from, to].map(|name| number(&mut accounts, name));
            steps.push(Step::Transfer { from, to, amount });
        } else {
            continue;
        }
        judged.push(call);
    }
    let jumps = of_account.iter().filter_map(|(name, (transfers, reads))| Some((name, Jump::find(transfers, reads)?)));
    if let Some((account, jump)) = jumps.min_by_key(|(_, jump)| jump.later.0.began()) {
        let kind = if jump.is_too_low() { "balance too low" } else { "balance too high" };
        let why = format!("{} in account {}, but {}", jump.later.1, excerpt(account), jump.why("transfers"));
        return Ok(violation(kind, &why, jump.later.0, Some(jump.earlier.0), calls));
    }
    let wrong = match search(&judged, &classes(&steps), &mut Bank::new(steps, allows_negative), budget) {
        Order::Found => return Ok(Found::Valid),
        Order::Spent(spent) => return Ok(Found::Undecided(format!("the search for an order ran out of {spent}"))),
        Order::Impossible(wrong) => judged[wrong],
    };
    let earlier = judged.iter().rev().copied().find(|call| call.is_read() && call.ended() < wrong.ended());
    if wrong.is_read() {
        let why = "balances that no order of the operations until then allows";
        return Ok(violation("impossible read", why, wrong, earlier, calls));
    }
    let sentence =
        format!("a transfer of {} succeeded, but every order until then overdraws an account", wrong.client());
    Ok(Found::violation(super::OVERDRAFT, sentence, transfer_bar(wrong), super::shown(wrong, earlier, calls)))
}

/// Returns the invocation index of an `init` that sets the opening balances. To qualify, it must be the only `init`,
/// end before all other calls begin, and name the same accounts as the first read. The search treats it as a read of
/// those balances.
fn opening(calls: &[Call]) -> Option<usize> {
    let [init, rest @ ..] = calls else { return None };
    let is_alone = rest.iter().all(|call| call.f != "init" && init.ended() < call.began());
    let read = rest.iter().find(|call| call.is_read() && call.is_done())?;
    let [opened, shown] = [balances(init).ok()?, balances(read).ok()?];
    let has_accounts = opened.iter().map(|(name, _)| name).eq(shown.iter().map(|(name, _)| name));
    let has_money = opened.iter().all(|(_, balance)| *balance >= Some(0));
    (init.f == "init" && is_alone && has_accounts && has_money).then_some(init.began())
}

/// Parses the two accounts and the amount of a transfer.
fn transfer(value: &Edn) -> Option<([String; 2], i128)> {
    Some(([value.get("from")?.name(), value.get("to")?.name()], value.get("amount")?.whole()?))
}
