//! The versions of each key: the order of its appends, as the longest read shows it.

use std::collections::BTreeMap;

use super::transaction::{Action, History, Value};
use crate::history::Outcome;

/// An append, by the places of its transaction and operation.
#[derive(Clone, Copy, Debug)]
pub struct Append {
    /// The transaction.
    pub transaction: usize,
    /// The operation in it.
    pub operation: usize,
    /// Whether it is in the longest read of its key.
    pub is_read: bool,
}

/// A read of a transaction that was done.
#[derive(Clone, Copy, Debug)]
pub struct Read<'h> {
    /// The transaction.
    pub transaction: usize,
    /// The operation in it.
    pub operation: usize,
    /// The list that it found.
    pub elements: &'h [Value],
}

/// A key.
#[derive(Debug, Default)]
pub struct Key<'h> {
    /// The longest read, of several the first.
    pub longest: Option<Read<'h>>,
    /// The append of each of its elements, `None` where no transaction has one.
    pub order: Vec<Option<Append>>,
    /// Reads of which the longest is a continuation, itself included.
    pub reads: Vec<Read<'h>>,
    /// All other reads: they contradict the longest.
    pub contradictory: Vec<Read<'h>>,
    /// Appends that happened and are not in the longest read. So they came after all that are.
    pub unread: Vec<Append>,
}

/// All keys.
#[derive(Debug)]
pub struct Versions<'h> {
    /// The append of each element, by key and element.
    pub appends: BTreeMap<[&'h Value; 2], Append>,
    /// The keys.
    pub keys: BTreeMap<&'h Value, Key<'h>>,
    /// Whether each transaction happened: it was done, or a read shows one of its elements.
    pub happened: Vec<bool>,
}

impl<'h> Versions<'h> {
    /// Finds them.
    pub fn new(history: &'h History) -> Self {
        let append = |[transaction, operation]: [usize; 2]| Append { transaction, operation, is_read: false };
        let mut appends: BTreeMap<_, _> =
            history.appends().map(|(key, element, place)| ([key, element], append(place))).collect();
        let mut keys = reads(history);
        for (key, of_key) in &mut keys {
            of_key.find_order(key, &mut appends);
        }
        let mut happened: Vec<bool> = history.transactions.iter().map(|one| one.outcome == Outcome::Done).collect();
        for append in keys.values().flat_map(|key| key.order.iter().flatten()) {
            happened[append.transaction] |= history.transactions[append.transaction].outcome == Outcome::Unknown;
        }
        for ([key, _], append) in &appends {
            if happened[append.transaction] && !append.is_read {
                keys.entry(key).or_default().unread.push(*append);
            }
        }
        Self { appends, keys, happened }
    }

    /// The reads that show all that any read shows: of each key the longest, and those that contradict it.
    pub fn telling_reads(&self) -> impl Iterator<Item = (&'h Value, Read<'h>)> {
        self.keys
            .iter()
            .flat_map(|(key, of_key)| of_key.longest.iter().chain(&of_key.contradictory).map(move |read| (*key, *read)))
    }
}

/// The reads of each key.
fn reads(history: &History) -> BTreeMap<&Value, Key<'_>> {
    let mut keys: BTreeMap<&Value, Key<'_>> = BTreeMap::new();
    for ([transaction, operation], one) in history.operations() {
        let of_key = keys.entry(&one.key).or_default();
        if let (Action::Read(elements), Outcome::Done) = (&one.action, history.transactions[transaction].outcome) {
            of_key.reads.push(Read { transaction, operation, elements });
        }
    }
    keys
}

impl<'h> Key<'h> {
    fn find_order(&mut self, key: &'h Value, appends: &mut BTreeMap<[&'h Value; 2], Append>) {
        // The last of several maxima is returned, and reversed that is the first.
        self.longest = self.reads.iter().rev().max_by_key(|read| read.elements.len()).copied();
        let Some(longest) = self.longest else { return };
        (self.reads, self.contradictory) =
            self.reads.iter().partition(|read| longest.elements.starts_with(read.elements));
        self.order =
            longest.elements.iter().map(|element| appends.get_mut(&[key, element]).map(Append::read)).collect();
    }
}

impl Append {
    /// Notes that the longest read has it.
    fn read(&mut self) -> Self {
        self.is_read = true;
        *self
    }
}
