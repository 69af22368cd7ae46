//! Draws the steps of transactions, independently of the protocol that carries them.

use std::{collections::BTreeMap, time::Duration};

use super::{Transactions, worker::Worker};
use crate::{
    check::ledger::{Content, Key, Step},
    cluster::Cluster,
    knobs::pick,
};

/// The maximum amount of a transfer.
const AMOUNT_MAX: u64 = 1000;

/// A read-modify-write. The client has computed the writes from what it read, so they must take effect only if those
/// values are unchanged.
pub(super) struct Replacement {
    /// The steps for the ledger: the reads, and then the writes.
    pub steps: Vec<Step>,
    /// The new contents.
    pub writes: BTreeMap<Key, Content>,
    /// The source and the target, if an account's whole balance moves to an account that does not exist.
    pub renames: Option<(Key, Key)>,
}

pub(super) fn reads(keys: &[Key]) -> Vec<Step> {
    keys.iter().map(|key| Step::Read(*key, None)).collect()
}

/// Returns the text that represents `number` as a list element.
pub(super) fn element(number: u64) -> String {
    format!("{number},")
}

impl<G: Cluster> Worker<G> {
    /// Draws a list, preferring the first ones so that they are contended.
    fn draw_list(&mut self) -> Key {
        let mut place = || self.rng.below(Key::LISTS.len() as u64) as usize;
        Key::LISTS[place().min(place())]
    }

    fn draw_append(&mut self) -> Step {
        Step::Append(self.draw_list(), self.new_number())
    }

    fn draw_two_accounts(&mut self) -> [Key; 2] {
        let count = Key::ACCOUNTS.len() as u64;
        let from = self.rng.below(count);
        [from, (from + self.rng.between(1, count - 1)) % count].map(|place| Key::ACCOUNTS[place as usize])
    }

    /// Draws a step that is sent as a plain request, outside a transaction.
    pub fn draw_plain(&mut self) -> Step {
        match self.rng.below(4) {
            0 => self.draw_append(),
            1 => Step::Read(pick(&mut self.rng, &Key::all()), None),
            _ => Step::Read(self.draw_list(), None),
        }
    }

    pub fn draw_reads(&mut self) -> Vec<Step> {
        match self.rng.below(6) {
            0 => reads(&Key::all()),
            1 | 2 => reads(&Key::ACCOUNTS),
            3 => reads(&Key::TWINS),
            _ => (0..self.rng.between(2, 4)).map(|_| Step::Read(self.draw_list(), None)).collect(),
        }
    }

    /// Draws a write of both twins. Some TTLs expire while the next transaction has the twins locked.
    pub fn draw_twin_write(&mut self) -> Vec<Step> {
        let (number, knobs) = (self.new_number(), self.client.cluster.knobs());
        let soon = (knobs.latency_max() + knobs.disk_latency.1).as_millis() as u64 * 10 + 2;
        let millis = pick(&mut self.rng, &[soon, 2 * knobs.get::<Transactions>().transaction_round.as_millis() as u64]);
        let ttl = Duration::from_millis(self.rng.between(1, millis));
        match self.rng.below(5) {
            0 => Key::TWINS.map(Step::Delete).into(),
            1 | 2 => Key::TWINS.map(|key| Step::Set(key, number, None)).into(),
            _ => Key::TWINS.map(|key| Step::Set(key, number, Some(ttl))).into(),
        }
    }

    /// Draws appends, a transfer or both, with reads in between.
    pub fn draw_update(&mut self) -> Vec<Step> {
        let has_transfer = self.rng.chance(0.4);
        let appends = if has_transfer { self.rng.between(0, 1) } else { self.rng.between(1, 3) };
        let mut steps: Vec<_> = (0..appends).map(|_| self.draw_append()).collect();
        if has_transfer {
            let ([from, to], amount) = (self.draw_two_accounts(), self.rng.between(1, AMOUNT_MAX) as i64);
            steps.extend([Step::Add(from, -amount), Step::Add(to, amount)]);
        }
        let more = if self.rng.chance(0.4) { self.draw_reads() } else { vec![Step::Read(self.draw_list(), None)] };
        for read in more {
            steps.insert(self.rng.between(0, steps.len() as u64) as usize, read);
        }
        steps
    }

    /// Draws the keys that a client reads before it replaces some of them.
    pub fn draw_compared(&mut self) -> Vec<Key> {
        let mut keys = if self.rng.chance(0.6) { self.draw_two_accounts().into() } else { vec![self.draw_list()] };
        let list = self.draw_list();
        keys.extend((!keys.contains(&list) && self.rng.chance(0.7)).then_some(list));
        keys
    }

    /// Draws a transfer between the accounts in `seen`, and appends to some of its lists. An emptied account is
    /// deleted.
    pub fn draw_replacement(&mut self, seen: &[(Key, Content)]) -> Replacement {
        let mut steps: Vec<_> = seen.iter().map(|(key, content)| Step::Read(*key, content.clone())).collect();
        let (mut writes, mut renames) = (BTreeMap::new(), None);
        if let [(from @ Key::Account(_), old), (to, other), ..] = seen {
            // Default to zero: the ledger already reports a balance that is not a number.
            let balance = |content: &Content| content.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0_i64);
            let is_all = old.is_some() && self.rng.chance(0.7);
            let amount = if is_all { balance(old) } else { self.rng.between(1, AMOUNT_MAX) as i64 };
            for (key, content, amount) in [(from, old, -amount), (to, other, amount)] {
                steps.push(Step::Add(*key, amount));
                writes.insert(*key, Some(balance(content) + amount).filter(|new| *new != 0).map(|new| new.to_string()));
            }
            renames = (is_all && other.is_none()).then_some((*from, *to));
        }
        for (key, content) in seen.iter().filter(|(key, _)| matches!(key, Key::List(_))) {
            if writes.is_empty() || self.rng.chance(0.5) {
                let number = self.new_number();
                steps.push(Step::Append(*key, number));
                writes.insert(*key, Some(content.clone().unwrap_or_default() + &element(number)));
            }
        }
        Replacement { steps, writes, renames }
    }
}

impl Replacement {
    /// Returns the values that the replacement's reads found.
    pub fn found(&self) -> Vec<Content> {
        let found = |step: &Step| if let Step::Read(_, content) = step { Some(content.clone()) } else { None };
        self.steps.iter().filter_map(found).collect()
    }

    /// Returns the writes other than those of [`Self::renames`].
    pub fn other_writes(&self) -> impl Iterator<Item = (Key, &Content)> {
        let is_renamed = |key: Key| self.renames.is_some_and(|(from, to)| key == from || key == to);
        self.writes.iter().map(|(key, content)| (*key, content)).filter(move |(key, _)| !is_renamed(*key))
    }
}
