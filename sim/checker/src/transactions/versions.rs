//! Indexes the writes and reads of each key. The longest read of a list reveals the order of its appends.

use super::transaction::{History, Value, Workload};
use crate::hash::HashMap;
use crate::history::Outcome;

/// An append to a list or a write of a register.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    /// The index of the transaction.
    pub transaction: usize,
    /// The index of the operation within the transaction.
    pub operation: usize,
    /// The next operation of the transaction that writes this key. Other transactions may see only the last one.
    pub next: Option<usize>,
    /// Whether a read observed this write. For a list, only the longest read counts.
    pub is_read: bool,
}

/// A read in a successful transaction.
#[derive(Clone, Copy, Debug)]
pub struct Read<'h> {
    /// The index of the transaction.
    pub transaction: usize,
    /// The index of the operation within the transaction.
    pub operation: usize,
    /// The list that was read. For a register, this is its current value alone, or empty if it has its initial value.
    pub elements: &'h [Value],
    /// Whether this read is the transaction's first operation on the key.
    pub is_first: bool,
    /// Whether `is_first` holds and the transaction later wrote the key.
    pub is_update: bool,
}

/// The writes and reads of one key.
#[derive(Debug)]
pub struct Key<'h> {
    /// The key itself.
    pub name: &'h Value,
    /// Its writes, in the order of the history.
    pub writes: Vec<Write>,
    /// The index in `writes` of each written value.
    by_value: HashMap<&'h Value, usize>,
    /// The key's reads, in history order. For a list, only the longest read and its prefixes.
    pub reads: Vec<Read<'h>>,
    /// The reads of a list that are not a prefix of the longest read.
    pub contradictory: Vec<Read<'h>>,
    /// The longest read of a list. Ties go to the earliest.
    pub longest: Option<Read<'h>>,
    /// The append of each element of the longest read, or `None` for an element that no transaction appended.
    pub order: Vec<Option<Write>>,
}

/// All keys of a history.
#[derive(Debug)]
pub struct Versions<'h> {
    /// The history.
    pub history: &'h History,
    /// Lists or registers.
    pub workload: Workload,
    /// The value of a register before its first write.
    pub initial: Option<&'h Value>,
    /// The keys, ascending.
    pub keys: Vec<Key<'h>>,
    /// Whether each transaction took effect: it succeeded, or its outcome is unknown and a read observed one of its
    /// writes.
    pub happened: Vec<bool>,
}

impl<'h> Versions<'h> {
    /// Indexes the writes and reads of `history` by key.
    pub fn new(history: &'h History, initial: Option<&'h Value>) -> Self {
        let workload = history.workload();
        let initial = initial.filter(|_| workload == Workload::RwRegister);
        let mut keys = keys(history, initial);
        keys.iter_mut().for_each(|key| key.find_read_writes(workload));
        let mut happened: Vec<bool> = history.transactions.iter().map(|one| one.outcome == Outcome::Done).collect();
        for write in keys.iter().flat_map(|key| &key.writes).filter(|write| write.is_read) {
            happened[write.transaction] |= history.transactions[write.transaction].outcome == Outcome::Unknown;
        }
        Self { history, workload, initial, keys, happened }
    }

    /// Returns the write of `value` to the key `name`.
    pub fn write(&self, name: &Value, value: &Value) -> Option<Write> {
        self.keys[self.keys.binary_search_by_key(&name, |key| key.name).ok()?].write(value)
    }

    /// Returns all reads, except those that contradict the longest read of a list.
    pub fn reads(&self) -> impl Iterator<Item = (&Key<'h>, &Read<'h>)> {
        self.keys.iter().flat_map(|key| key.reads.iter().map(move |read| (key, read)))
    }

    /// Returns a subset of the reads that together contain every value that was read.
    pub fn telling_reads(&self) -> impl Iterator<Item = (&Key<'h>, &Read<'h>)> {
        self.keys.iter().flat_map(|key| key.telling_reads().map(move |read| (key, read)))
    }
}

/// Groups the reads and writes by key, and returns the keys in ascending order.
fn keys<'h>(history: &'h History, initial: Option<&Value>) -> Vec<Key<'h>> {
    let mut keys: Vec<Key<'h>> = Vec::new();
    let mut places = HashMap::default();
    for (place, operation) in history.operations() {
        let key = *places.entry(&operation.key).or_insert_with(|| {
            keys.push(Key::new(&operation.key));
            keys.len() - 1
        });
        if let Some(value) = operation.action.written() {
            keys[key].add_write(place, value);
        }
        if let Some(found) =
            operation.action.found().filter(|_| history.transactions[place[0]].outcome == Outcome::Done)
        {
            keys[key].add_read(place, if found.first() == initial { &[] } else { found });
        }
    }
    keys.sort_unstable_by_key(|key| key.name);
    keys
}

impl<'h> Key<'h> {
    fn new(name: &'h Value) -> Self {
        Self {
            name,
            writes: Vec::new(),
            by_value: HashMap::default(),
            reads: Vec::new(),
            contradictory: Vec::new(),
            longest: None,
            order: Vec::new(),
        }
    }

    /// Returns the write of `value`.
    pub fn write(&self, value: &Value) -> Option<Write> {
        self.by_value.get(value).map(|place| self.writes[*place])
    }

    /// Returns the write that created the version that `read` observed.
    pub fn source(&self, read: &Read<'_>) -> Option<Write> {
        self.write(read.elements.last()?)
    }

    /// Returns, for a list, the longest read and the reads that contradict it. For a register, returns all reads.
    pub fn telling_reads(&self) -> impl Iterator<Item = &Read<'h>> {
        self.longest.iter().chain(if self.longest.is_some() { &self.contradictory } else { &self.reads })
    }

    fn add_write(&mut self, [transaction, operation]: [usize; 2], value: &'h Value) {
        match self.writes.last_mut().filter(|write| write.transaction == transaction) {
            Some(earlier) => earlier.next = Some(operation),
            None => {
                let own_reads = self.reads.iter_mut().rev().take_while(|read| read.transaction == transaction);
                own_reads.for_each(|read| read.is_update = read.is_first);
            }
        }
        self.by_value.insert(value, self.writes.len());
        self.writes.push(Write { transaction, operation, next: None, is_read: false });
    }

    fn add_read(&mut self, [transaction, operation]: [usize; 2], elements: &'h [Value]) {
        let is_first = self.reads.last().is_none_or(|read| read.transaction != transaction)
            && self.writes.last().is_none_or(|write| write.transaction != transaction);
        self.reads.push(Read { transaction, operation, elements, is_first, is_update: false });
    }

    fn find_read_writes(&mut self, workload: Workload) {
        if workload == Workload::ListAppend {
            // `max_by_key` returns the last of several maxima, so iterate in reverse to get the first.
            self.longest = self.reads.iter().rev().max_by_key(|read| read.elements.len()).copied();
        }
        let telling = if self.longest.is_some() { self.longest.as_slice() } else { &self.reads };
        for place in telling.iter().flat_map(|read| read.elements).filter_map(|value| self.by_value.get(value)) {
            self.writes[*place].is_read = true;
        }
        let Some(longest) = self.longest else { return };
        (self.reads, self.contradictory) =
            self.reads.iter().partition(|read| longest.elements.starts_with(read.elements));
        self.order = longest.elements.iter().map(|element| self.write(element)).collect();
    }
}

impl Write {
    /// Returns the `[transaction, operation]` indexes of this write.
    pub fn place(&self) -> [usize; 2] {
        [self.transaction, self.operation]
    }
}

impl Read<'_> {
    /// Returns the `[transaction, operation]` indexes of this read.
    pub fn place(&self) -> [usize; 2] {
        [self.transaction, self.operation]
    }
}
