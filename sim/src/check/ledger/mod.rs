//! Checks that client transactions are strictly serializable, and that rejected ones had no effect. The *ledger*
//! records every request on the keys of the `transactions` workload, including non-transactional requests and backups.
//!
//! One transaction may use all three kinds of keys. `lists` checks the append-only lists by searching for a serial
//! order. Unlike lists, accounts and twins can be deleted, so `bank` checks them separately.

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

/// The prefix of all ledger keys.
pub const PREFIX: &str = Clients::Transactions.prefix();

/// The maximum key length that the API accepts.
const KEY_BYTES_MAX: usize = 4096;

/// A ledger key and its position in the key space. Keys with the same position are adjacent, and shards are split
/// between positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A list of unique appended numbers, each followed by a comma.
    List(usize),
    /// A balance. A missing account counts as zero, and all balances add up to zero.
    Account(usize),
    /// One of two keys that are always written together, with the same number.
    Twin(usize),
}

/// The value of a key, or `None` if the key is missing.
pub type Content = Option<String>;

/// A step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A read of a key, with the value that it returned.
    Read(Key, Content),
    /// Appends a number to a list.
    Append(Key, u64),
    /// Adds to a balance.
    Add(Key, i64),
    /// Sets a twin, optionally with a TTL.
    Set(Key, u64, Option<Duration>),
    /// Removes a twin.
    Delete(Key),
}

/// A request that takes effect atomically.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The client that sent the request.
    pub client: usize,
    /// A description of the kind of request and the node that it was sent to.
    pub how: String,
    /// When the request was sent.
    pub asked: Duration,
    /// When the client learned the outcome, or `None` if it never did.
    pub answered: Option<Duration>,
    /// Whether the transaction committed, failed or has an unknown outcome.
    pub outcome: Outcome,
    /// The steps in order. Read results are meaningful only if the transaction committed.
    pub steps: Vec<Step>,
}

/// All transactions of a run. Clones are cheap and share the same state.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<Vec<Transaction>>>);

impl Key {
    /// All list keys.
    pub const LISTS: [Key; 4] = [Key::List(0), Key::List(1), Key::List(2), Key::List(3)];
    /// All account keys.
    pub const ACCOUNTS: [Key; 3] = [Key::Account(0), Key::Account(1), Key::Account(2)];
    /// The two twin keys.
    pub const TWINS: [Key; 2] = [Key::Twin(0), Key::Twin(3)];

    /// Returns all ledger keys.
    pub fn all() -> [Key; 9] {
        [&Key::LISTS[..], &Key::ACCOUNTS, &Key::TWINS].concat().try_into().expect("there are so many")
    }

    /// Returns the key's name in the cluster. In runs with maximum-length keys, one list gets such a name too, so that
    /// the key of a primary lock has to truncate it.
    pub fn name(self, knobs: &Knobs) -> String {
        match (self, knobs.key_shape) {
            (Key::List(1), KeyShape::Longest) => format!("{:.<KEY_BYTES_MAX$}", self.to_string()),
            _ => self.to_string(),
        }
    }
}

impl Step {
    /// Returns the key that this step accesses.
    pub fn key(&self) -> Key {
        let (Step::Read(key, _) | Step::Append(key, _) | Step::Add(key, _) | Step::Set(key, ..) | Step::Delete(key)) =
            self;
        *key
    }

    /// Returns whether this step is a read.
    pub fn is_read(&self) -> bool {
        matches!(self, Step::Read(..))
    }
}

impl Transaction {
    /// Returns whether this transaction was acknowledged as committed before `later` was sent.
    fn precedes(&self, later: &Transaction) -> bool {
        self.outcome == Outcome::Done && self.answered.is_some_and(|answered| answered < later.asked)
    }

    /// Returns whether this transaction may have taken effect before `other`.
    fn may_precede(&self, other: &Transaction) -> bool {
        self.outcome != Outcome::Failed && other.answered.is_none_or(|answered| self.asked <= answered)
    }
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, Vec<Transaction>> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Records that `client` sent a transaction at `asked`, and returns its number. The outcome stays unknown until
    /// `done` or `failed` is called.
    pub fn begin(&self, client: usize, how: String, asked: Duration, steps: Vec<Step>) -> usize {
        let mut all = self.lock();
        all.push(Transaction { client, how, asked, answered: None, outcome: Outcome::Unknown, steps });
        all.len() - 1
    }

    /// Records that the transaction committed. `found` holds the results of its reads in order; reads without a result
    /// are dropped.
    pub fn done(&self, number: usize, answered: Duration, found: Vec<Content>) {
        let (mut all, mut found) = (self.lock(), found.into_iter());
        (all[number].outcome, all[number].answered) = (Outcome::Done, Some(answered));
        all[number].steps.retain_mut(|step| match step {
            Step::Read(_, content) => found.next().map(|found| *content = found).is_some(),
            _ => true,
        });
    }

    /// Records that the transaction definitely had no effect.
    pub fn failed(&self, number: usize, answered: Duration) {
        let transaction = &mut self.lock()[number];
        (transaction.outcome, transaction.answered) = (Outcome::Failed, Some(answered));
    }

    /// Records that `client` read these keys atomically at some point within `during`.
    pub fn read(&self, client: usize, how: String, during: [Duration; 2], found: Vec<(Key, Content)>) {
        let steps = found.into_iter().map(|(key, content)| Step::Read(key, content)).collect();
        let (asked, answered) = (during[0], Some(during[1]));
        self.lock().push(Transaction { client, how, asked, answered, outcome: Outcome::Done, steps });
    }

    /// Returns the first violation and the time at which a client observed it. `clocks` bounds how early a twin's TTL
    /// may have expired.
    pub fn check(&self, clocks: &FastClocks) -> Option<(Duration, Finding)> {
        let mut all = self.lock().clone();
        all.sort_by_key(|transaction| transaction.asked);
        let (why, shown) = [lists::check(&all), bank::check(&all, clocks)]
            .into_iter()
            .flatten()
            .min_by_key(|(_, shown)| seen_at(shown))?;
        let lines = (1..).zip(&shown).map(|(number, transaction)| format!("\n  T{number}: {transaction}"));
        let message = why + &lines.collect::<String>();
        Some((seen_at(&shown), Finding { kind: None, message, operations: Vec::new() }))
    }
}

/// The description of a violation, and the transactions that it refers to as T1, T2 and so on.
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
        /// How many trailing bytes of a long value are shown.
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
