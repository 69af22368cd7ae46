//! Jepsen's bank: clients move money between accounts, and each read of all balances must show the same total.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{Call, Found};
use crate::{
    edn::{Edn, excerpt},
    history::HistoryError,
};

/// Transfers that a violation shows, the last ones.
const TRANSFERS_SHOWN: usize = 5;

/// The kind of violation that `allows_negative` removes.
pub const NEGATIVE: &str = "negative balance";

/// Each account's name, and its balance unless that is `nil`.
type Balances = Vec<(String, Option<i128>)>;

/// Judges the reads of a bank. Without a `total`, it is the sum that most reads show.
pub fn check(calls: &[Call], total: Option<i128>, allows_negative: bool) -> Result<Found, HistoryError> {
    let reads = calls.iter().filter(|call| call.is_read() && call.is_done());
    let mut sums: BTreeMap<i128, (usize, Reverse<usize>)> = BTreeMap::new();
    let mut accounts: BTreeSet<String> = calls.iter().flat_map(parties).collect();
    for (place, read) in reads.clone().enumerate() {
        let balances = balances(read)?;
        sums.entry(sum(&balances)).or_insert((0, Reverse(place))).0 += 1;
        accounts.extend(balances.into_iter().filter(|_| place == 0).map(|(account, _)| account));
    }
    let Some((usual, (_, Reverse(example)))) = sums.into_iter().max_by_key(|(_, count)| *count) else {
        return Ok(Found::Undecided("no read of the balances succeeded".into()));
    };
    let example = reads.clone().nth(example).filter(|_| total.is_none());
    let total = total.unwrap_or(usual);
    // A negative balance may be allowed by the test, so any other violation comes first.
    let mut negative = None;
    for read in reads {
        let balances = balances(read)?;
        if let Some((kind, why)) = fault(&balances, &accounts, total) {
            return Ok(violation(kind, &why, read, example, calls));
        }
        let below = balances.into_iter().find_map(|(account, balance)| Some((account, balance.filter(|it| *it < 0)?)));
        negative = negative.or(below.filter(|_| !allows_negative).map(|below| (read, below)));
    }
    Ok(negative.map_or(Found::Valid, |(read, (account, balance))| {
        violation(NEGATIVE, &format!("a balance of {balance} in account {}", excerpt(&account)), read, None, calls)
    }))
}

fn fault(balances: &Balances, accounts: &BTreeSet<String>, total: i128) -> Option<(&'static str, String)> {
    if let Some((account, _)) = balances.iter().find(|(account, _)| !accounts.contains(account)) {
        let why = format!("account {}, which neither the first read nor a transfer has", excerpt(account));
        return Some(("unexpected account", why));
    }
    if let Some((account, _)) = balances.iter().find(|(_, balance)| balance.is_none()) {
        return Some(("missing balance", format!("no balance in account {}", excerpt(account))));
    }
    (sum(balances) != total).then(|| ("wrong total", format!("a total of {}, and not {total}", sum(balances))))
}

fn violation(kind: &'static str, why: &str, read: &Call, example: Option<&Call>, calls: &[Call]) -> Found {
    let transfers = calls.iter().rev().filter(|call| !call.is_read() && !call.is_failed());
    let transfers = transfers.filter(|transfer| transfer.began() < read.ended()).take(TRANSFERS_SHOWN);
    let bar = |transfer: &Call| match ["amount", "from", "to"].map(|field| transfer.asked.get(field).map(Edn::excerpt))
    {
        [Some(amount), Some(from), Some(to)] => transfer.labelled(format!("transfer {amount} from {from} to {to}")),
        _ => transfer.bar(),
    };
    let shown = transfers.map(bar).chain(example.map(Call::bar)).collect();
    Found::violation(kind, format!("{} read {why}", read.client()), read.bar(), shown)
}

/// The accounts of a transfer.
fn parties(call: &Call) -> Vec<String> {
    ["from", "to"].into_iter().filter_map(|field| call.asked.get(field)).map(Edn::name).collect()
}

fn sum(balances: &Balances) -> i128 {
    balances.iter().filter_map(|(_, balance)| *balance).sum()
}

/// The balances of a read: a map, or in older tests a list with the account as the place.
fn balances(read: &Call) -> Result<Balances, HistoryError> {
    let error = || read.bad_answer("the read of a bank returns a map from accounts to whole numbers");
    let entry = |account, balance: &Edn| match balance {
        Edn::Nil => Ok((account, None)),
        balance => Ok((account, Some(balance.whole().ok_or_else(error)?))),
    };
    match &read.answer {
        Edn::Map(all) => all.iter().map(|(account, balance)| entry(account.name(), balance)).collect(),
        Edn::Vector(all) => all.iter().enumerate().map(|(place, balance)| entry(place.to_string(), balance)).collect(),
        _ => Err(error()),
    }
}
