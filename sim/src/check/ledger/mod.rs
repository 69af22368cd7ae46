//! The transactions of the clients are strictly serializable, and one that was refused has not happened. The
//! *ledger* has every request on the keys of the workload `transactions`, plain ones and backups included.
//!
//! One transaction may use all three kinds of keys. `lists` searches for a serial order. The two other kinds are
//! deleted too, which lists are not: `bank` judges them.

mod bank;
mod lists;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use super::{Finding, model::FastClocks};
use crate::{
    history::Outcome,
    knobs::{Clients, KeyShape, Knobs},
    show,
};

/// How the keys begin.
pub const PREFIX: &str = Clients::Transactions.prefix();

/// Bytes of the longest key that the API takes.
const KEY_BYTES_MAX: usize = 4096;

/// A key, with its place. Keys of one place are neighbours, and shards are split between the places.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// Numbers that were appended, each once and with a comma behind it.
    List(usize),
    /// A balance. A missing account has none, and all balances add up to zero.
    Account(usize),
    /// One of two keys that are always written together, with the same number.
    Twin(usize),
}

/// The value of a key; `None` where it is missing.
pub type Content = Option<String>;

/// A step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reads a key, and has found this.
    Read(Key, Content),
    /// Appends a number to a list.
    Append(Key, u64),
    /// Adds to a balance.
    Add(Key, i64),
    /// Writes a twin, which may get a TTL.
    Set(Key, u64, Option<Duration>),
    /// Removes a twin.
    Delete(Key),
}

/// A request that takes effect at one moment.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The client.
    pub client: usize,
    /// The kind of request and its node, in words.
    pub how: String,
    /// When it was sent.
    pub asked: Duration,
    /// When its outcome was known.
    pub answered: Option<Duration>,
    /// Its outcome.
    pub outcome: Outcome,
    /// Its steps. The reads count only if it is done.
    pub steps: Vec<Step>,
}

/// All transactions of a run. Cheap to clone; all clones are one.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<Vec<Transaction>>>);

impl Key {
    /// The lists.
    pub const LISTS: [Key; 4] = [Key::List(0), Key::List(1), Key::List(2), Key::List(3)];
    /// The accounts.
    pub const ACCOUNTS: [Key; 3] = [Key::Account(0), Key::Account(1), Key::Account(2)];
    /// The twins.
    pub const TWINS: [Key; 2] = [Key::Twin(0), Key::Twin(3)];

    /// All keys.
    pub fn all() -> [Key; 9] {
        [&Key::LISTS[..], &Key::ACCOUNTS, &Key::TWINS].concat().try_into().expect("there are so many")
    }

    /// The key's name in the cluster. In runs with keys of the maximum length, one list has such a name too, so that
    /// the key of a primary lock must truncate it.
    pub fn name(self, knobs: &Knobs) -> String {
        match (self, knobs.key_shape) {
            (Key::List(1), KeyShape::Longest) => format!("{:.<KEY_BYTES_MAX$}", self.to_string()),
            _ => self.to_string(),
        }
    }
}

impl Step {
    /// Its key.
    pub fn key(&self) -> Key {
        let (Step::Read(key, _) | Step::Append(key, _) | Step::Add(key, _) | Step::Set(key, ..) | Step::Delete(key)) =
            self;
        *key
    }

    /// Whether it is a read.
    pub fn is_read(&self) -> bool {
        matches!(self, Step::Read(..))
    }
}

impl Transaction {
    /// Whether it was done before `later` was sent.
    fn precedes(&self, later: &Transaction) -> bool {
        self.outcome == Outcome::Done && self.answered.is_some_and(|answered| answered < later.asked)
    }

    /// Whether it can have happened before `other`.
    fn may_precede(&self, other: &Transaction) -> bool {
        self.outcome != Outcome::Failed && other.answered.is_none_or(|answered| self.asked <= answered)
    }
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, Vec<Transaction>> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A client sends these steps now. Gives the number of the transaction, whose outcome is unknown until its end.
    pub fn begin(&self, client: usize, how: String, asked: Duration, steps: Vec<Step>) -> usize {
        let mut all = self.lock();
        all.push(Transaction { client, how, asked, answered: None, outcome: Outcome::Unknown, steps });
        all.len() - 1
    }

    /// The transaction is done. Its reads have `found` this, in their order; those beyond have no answer.
    pub fn done(&self, number: usize, answered: Duration, found: Vec<Content>) {
        let (mut all, mut found) = (self.lock(), found.into_iter());
        (all[number].outcome, all[number].answered) = (Outcome::Done, Some(answered));
        all[number].steps.retain_mut(|step| match step {
            Step::Read(_, content) => found.next().map(|found| *content = found).is_some(),
            _ => true,
        });
    }

    /// The transaction did not happen.
    pub fn failed(&self, number: usize, answered: Duration) {
        let transaction = &mut self.lock()[number];
        (transaction.outcome, transaction.answered) = (Outcome::Failed, Some(answered));
    }

    /// A client has read these keys at one moment between two times.
    pub fn read(&self, client: usize, how: String, during: [Duration; 2], found: Vec<(Key, Content)>) {
        let steps = found.into_iter().map(|(key, content)| Step::Read(key, content)).collect();
        let (asked, answered) = (during[0], Some(during[1]));
        self.lock().push(Transaction { client, how, asked, answered, outcome: Outcome::Done, steps });
    }

    /// The first violation, and when a client has seen it. `excuses` counts the reads in which a twin may have expired.
    pub fn judge(&self, clocks: &FastClocks) -> Option<(Duration, Finding)> {
        let mut all = self.lock().clone();
        all.sort_by_key(|transaction| transaction.asked);
        let (why, shown) = [lists::judge(&all), bank::judge(&all, clocks)]
            .into_iter()
            .flatten()
            .min_by_key(|(_, shown)| seen_at(shown))?;
        let lines = (1..).zip(&shown).map(|(number, transaction)| format!("\n  T{number}: {transaction}"));
        let message = why + &lines.collect::<String>();
        Some((seen_at(&shown), Finding { kind: None, message, operations: Vec::new() }))
    }
}

/// A violation in words, and the transactions that these call T1, T2 and so on.
type Wrong<'a> = (String, Vec<&'a Transaction>);

fn seen_at(shown: &[&Transaction]) -> Duration {
    shown.iter().map(|transaction| transaction.answered.unwrap_or(transaction.asked)).max().unwrap_or_default()
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Key::List(place) => write!(f, "{PREFIX}{place}/list"),
            Key::Account(place) => write!(f, "{PREFIX}{place}/account"),
            Key::Twin(place) => write!(f, "{PREFIX}{place}/twin"),
        }
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Bytes at the end of a value that are shown.
        const TAIL: usize = 24;
        let until = self.answered.map_or("on".into(), |answered| format!("to {}", show::time(answered)));
        write!(
            f,
            "client {}, {} from {} {until}, {}:",
            self.client,
            self.how,
            show::time(self.asked),
            self.outcome.name()
        )?;
        self.steps.iter().try_for_each(|step| match step {
            Step::Read(key, _) if self.outcome != Outcome::Done => write!(f, " read {key};"),
            Step::Read(key, None) => write!(f, " {key} is missing;"),
            Step::Read(key, Some(text)) if text.len() > TAIL => {
                write!(f, " {key} ends with {};", show::bytes(&text.as_bytes()[text.len() - TAIL..]))
            }
            Step::Read(key, Some(text)) => write!(f, " {key} is {};", show::text(text)),
            Step::Append(key, element) => write!(f, " append {element} to {key};"),
            Step::Add(key, amount) => write!(f, " add {amount} to {key};"),
            Step::Set(key, number, None) => write!(f, " set {key} to {number};"),
            Step::Set(key, number, Some(ttl)) => {
                write!(f, " set {key} to {number} for {};", show::time(*ttl))
            }
            Step::Delete(key) => write!(f, " delete {key};"),
        })
    }
}
