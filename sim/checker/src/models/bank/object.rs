//! The sequential model of a bank, for the linearizability search.
//!
//! A history does not record the opening balances. So balances are tracked relative to the opening ones until the first
//! read is placed, and that read determines the absolute values.

use std::collections::BTreeMap;

use crate::models::order::{Object, hash};

/// The nonzero balances, by account number.
pub type Money = BTreeMap<usize, i128>;

/// The effect of a call.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Read(Money),
    Transfer { from: usize, to: usize, amount: i128 },
}

#[derive(Default)]
pub struct Bank {
    steps: Vec<Step>,
    allows_negative: bool,
    balances: Money,
    /// The first read that is placed, and the relative balances that it replaced.
    anchor: Option<(usize, Money)>,
    /// The lowest relative balances reached so far, recorded after each transfer placed before the first read.
    lowest: Vec<Money>,
    /// The hash of the lowest or of the opening balances, after each placed call up to the first read.
    fingerprints: Vec<u64>,
}

impl Bank {
    pub fn new(steps: Vec<Step>, allows_negative: bool) -> Self {
        Self { steps, allows_negative, ..Self::default() }
    }

    /// Places `read` as the first read. Returns false if the transfers before it would then have overdrawn an account.
    fn anchor(&mut self, call: usize, read: Money) -> bool {
        let mut opening = read.clone();
        for (account, change) in &self.balances {
            add(&mut opening, *account, -change);
        }
        let mut lowest = opening.clone();
        for (account, change) in self.lowest.last().into_iter().flatten() {
            add(&mut lowest, *account, *change);
        }
        if !self.allows_negative && lowest.values().any(|balance| *balance < 0) {
            return false;
        }
        self.fingerprints.push(hash(&opening));
        self.anchor = Some((call, std::mem::replace(&mut self.balances, read)));
        true
    }

    fn transfer(&mut self, from: usize, to: usize, amount: i128) {
        add(&mut self.balances, from, -amount);
        add(&mut self.balances, to, amount);
    }
}

fn balance(money: &Money, account: usize) -> i128 {
    money.get(&account).copied().unwrap_or(0)
}

fn add(money: &mut Money, account: usize, amount: i128) {
    match balance(money, account) + amount {
        0 => money.remove(&account),
        sum => money.insert(account, sum),
    };
}

impl Object for Bank {
    fn apply(&mut self, call: usize) -> bool {
        match self.steps[call] {
            Step::Read(ref read) if self.anchor.is_some() => *read == self.balances,
            Step::Read(ref read) => self.anchor(call, read.clone()),
            Step::Transfer { from, to, amount } => {
                self.transfer(from, to, amount);
                if self.anchor.is_none() {
                    let mut lowest = self.lowest.last().cloned().unwrap_or_default();
                    for account in [from, to].into_iter().filter(|_| !self.allows_negative) {
                        let fall = (balance(&self.balances, account) - balance(&lowest, account)).min(0);
                        add(&mut lowest, account, fall);
                    }
                    self.fingerprints.push(hash(&lowest));
                    self.lowest.push(lowest);
                } else if !self.allows_negative && [from, to].iter().any(|one| balance(&self.balances, *one) < 0) {
                    self.transfer(to, from, amount);
                    return false;
                }
                true
            }
        }
    }

    fn undo(&mut self, call: usize) {
        if let Step::Transfer { from, to, amount } = self.steps[call] {
            self.transfer(to, from, amount);
            if self.anchor.is_none() {
                self.lowest.pop();
                self.fingerprints.pop();
            }
        } else if let Some((_, relative)) = self.anchor.take_if(|(first, _)| *first == call) {
            self.balances = relative;
            self.fingerprints.pop();
        }
    }

    fn fingerprint(&self) -> u64 {
        self.fingerprints.last().copied().unwrap_or(0)
    }

    fn is_observation(&self, call: usize) -> bool {
        self.anchor.is_some() && matches!(self.steps[call], Step::Read(_))
    }

    /// A transfer is useful if it leaves exactly the balances of a pending read.
    fn usefulness(&self, call: usize, pending: &[usize]) -> Option<u128> {
        let Step::Transfer { from, to, amount } = self.steps[call] else { return None };
        let is_explained = |other: &usize| {
            let Step::Read(read) = &self.steps[*other] else { return false };
            let change = |account: usize| balance(read, account) - balance(&self.balances, account);
            let mut accounts = read.keys().chain(self.balances.keys());
            [change(from), change(to)] == [-amount, amount]
                && accounts.all(|account| [from, to].contains(account) || change(*account) == 0)
        };
        (self.anchor.is_some() && pending.iter().any(is_explained)).then_some(0)
    }
}
