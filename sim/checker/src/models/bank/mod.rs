//! Jepsen's bank: clients move money between accounts, and each read of all balances must show the same total.

mod linearizable;
mod object;

use std::collections::BTreeSet;

pub use self::linearizable::check as check_linearizable;
use super::{Call, Found};
use crate::{
    edn::{Edn, excerpt},
    history::HistoryError,
    timeline::Bar,
};

/// How many of the most recent transfers a violation shows.
const TRANSFERS_SHOWN: usize = 5;

/// This kind of violation and the next are not reported if `allows_negative` is set.
pub const NEGATIVE: &str = "negative balance";
pub const OVERDRAFT: &str = "overdraft";

/// The kind of violation in which two reads disagree, and no total is given that shows which is wrong.
pub const DIFFERENT: &str = "different totals";

/// Each account's name, and its balance unless that is `nil`.
type Balances = Vec<(String, Option<i128>)>;

/// Checks the reads of a bank. Without a `total`, the reads must agree with each other.
pub fn check(calls: &[Call], total: Option<i128>, allows_negative: bool) -> Result<Found, HistoryError> {
    let reads = calls.iter().filter(|call| call.is_read() && call.is_done());
    let Some(first) = reads.clone().next() else {
        return Ok(Found::Undecided("no read of the balances succeeded".into()));
    };
    let at_first = balances(first)?;
    let expected = total.unwrap_or(sum(&at_first));
    let mut accounts: BTreeSet<String> = calls.iter().flat_map(parties).collect();
    accounts.extend(at_first.into_iter().map(|(account, _)| account));
    // The test may have meant to allow negative balances, so report one only if there is no other violation.
    let mut negative = None;
    let mut has_balances = false;
    for read in reads.clone() {
        let balances = balances(read)?;
        has_balances |= !balances.is_empty();
        if let Some((account, _)) = balances.iter().find(|(_, balance)| balance.is_none()) {
            let why = format!("no balance in account {}", excerpt(account));
            return Ok(violation("missing balance", &why, read, None, calls));
        }
        let found = sum(&balances);
        if found != expected && total.is_some() {
            return Ok(violation("wrong total", &format!("a total of {found}, and not {expected}"), read, None, calls));
        }
        if found != expected {
            let why = format!("a total of {found}, and {} one of {expected}, so two reads disagree", first.client());
            return Ok(violation(DIFFERENT, &why, read, Some(first), calls));
        }
        // Ignore empty accounts, which may have been opened after the first read. Only a transfer can put money into
        // one.
        let stranger = balances.iter().find(|(account, balance)| *balance != Some(0) && !accounts.contains(account));
        if let Some((account, _)) = stranger {
            let why = format!("money in account {}, which neither the first read nor a transfer has", excerpt(account));
            return Ok(violation("unexpected account", &why, read, Some(first), calls));
        }
        let below = balances.into_iter().find_map(|(account, balance)| Some((account, balance.filter(|it| *it < 0)?)));
        negative = negative.or(below.filter(|_| !allows_negative).map(|below| (read, below)));
    }
    if let Some((read, (account, balance))) = negative {
        let why = format!("a balance of {balance} in account {}", excerpt(&account));
        return Ok(violation(NEGATIVE, &why, read, None, calls));
    }
    let has_transfers = calls.iter().any(|call| !call.is_read() && !call.is_failed());
    Ok(match total {
        None if !has_balances => Found::Undecided("no read shows an account; add --total-amount".into()),
        None if has_transfers && reads.count() == 1 => {
            Found::Undecided("only one read succeeded, so its total is compared with none; add --total-amount".into())
        }
        _ => Found::Valid,
    })
}

/// Returns the total of the first read, which all other reads must match if no total is given.
pub fn first_total(calls: &[Call]) -> Option<i128> {
    Some(sum(&balances(calls.iter().find(|call| call.is_read() && call.is_done())?).ok()?))
}

fn violation(kind: &'static str, why: &str, read: &Call, example: Option<&Call>, calls: &[Call]) -> Found {
    Found::violation(kind, format!("{} read {why}", read.client()), read.bar(), shown(read, example, calls))
}

/// Returns the bars to show with a violation: the last transfers that began before `wrong` ended, and `read` if given.
fn shown(wrong: &Call, read: Option<&Call>, calls: &[Call]) -> Vec<(usize, Bar)> {
    let transfers = calls.iter().rev().filter(|call| !call.is_read() && !call.is_failed());
    let transfers = transfers.filter(|transfer| transfer.began() < wrong.ended()).take(TRANSFERS_SHOWN);
    transfers.map(transfer_bar).chain(read.map(Call::bar)).collect()
}

fn transfer_bar(transfer: &Call) -> (usize, Bar) {
    match ["amount", "from", "to"].map(|field| transfer.request.get(field).map(Edn::excerpt)) {
        [Some(amount), Some(from), Some(to)] => transfer.labelled(format!("transfer {amount} from {from} to {to}")),
        _ => transfer.bar(),
    }
}

/// Returns the accounts that a transfer names.
fn parties(call: &Call) -> Vec<String> {
    ["from", "to"].into_iter().filter_map(|field| call.request.get(field)).map(Edn::name).collect()
}

fn sum(balances: &Balances) -> i128 {
    balances.iter().filter_map(|(_, balance)| *balance).sum()
}

/// Parses the balances of a read. They are a map, or in older tests a list indexed by account.
fn balances(read: &Call) -> Result<Balances, HistoryError> {
    let error = || read.bad_response("the read of a bank returns a map from accounts to whole numbers");
    let entry = |account, balance: &Edn| match balance {
        Edn::Nil => Ok((account, None)),
        balance => Ok((account, Some(balance.whole().ok_or_else(error)?))),
    };
    match &read.response {
        Edn::Map(all) => all.iter().map(|(account, balance)| entry(account.name(), balance)).collect(),
        Edn::Vector(all) => all.iter().enumerate().map(|(place, balance)| entry(place.to_string(), balance)).collect(),
        Edn::Nil => Ok(Vec::new()),
        _ => Err(error()),
    }
}
