//! Transactions in the form that the sweep uses: the cells that each one reads, and those that it writes.

use std::{collections::BTreeMap, fmt};

use crate::{edn::Edn, history::HistoryError, models::Call};

/// The number of a register.
pub type Register = usize;

/// An interned value of one register. No two registers share a cell, except [`UNSEEN`].
pub type Cell = usize;

/// Any value that no transaction will read.
pub const UNSEEN: Cell = 0;

/// A read or a write inside a transaction.
pub struct Operation<'c> {
    pub is_write: bool,
    pub key: &'c Edn<'c>,
    pub value: &'c Edn<'c>,
}

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.key.name(), self.value)
    }
}

/// Parses the reads and writes of a call. Reads are included only if the call succeeded.
pub fn operations<'c>(call: &'c Call<'c>) -> Result<Vec<Operation<'c>>, HistoryError> {
    const EXPECTED: &str = "a transaction is a list of [:read key value] and [:write key value]";
    let operation = |one: &'c Edn<'c>| {
        let [name, key, value] = one.list()? else { return None };
        let is_write = ["read", "r", "write", "w"].iter().position(|known| Some(*known) == name.word())? >= 2;
        Some(Operation { is_write, key, value })
    };
    let all = |value: &'c Edn<'c>| value.list()?.iter().map(operation).collect::<Option<Vec<_>>>();
    match all(&call.request) {
        None if !(call.is_read() && call.request == Edn::Nil) => Err(call.bad_request(EXPECTED)),
        asked if !call.is_done() => Ok(asked.into_iter().flatten().filter(|one| one.is_write).collect()),
        Some(asked) if call.response == Edn::Nil && asked.iter().all(|one| one.is_write) => Ok(asked),
        _ => all(&call.response).ok_or_else(|| call.bad_response(EXPECTED)),
    }
}

/// A transaction that did not fail.
#[derive(Clone)]
pub struct Transaction {
    /// The transaction's index among the calls.
    pub call: usize,
    pub began: usize,
    pub ended: Option<usize>,
    /// The values that the transaction read and wrote, each sorted by register.
    pub reads: Vec<(Register, Cell)>,
    pub writes: Vec<(Register, Cell)>,
}

/// All transactions of one key.
#[derive(Clone)]
pub struct Transactions<'c> {
    /// The transactions in invocation order.
    pub all: Vec<Transaction>,
    /// The initial value of each register.
    pub initial: Vec<Cell>,
    /// For each cell, the end of the last transaction that read it, or 0.
    pub last_read: Vec<usize>,
    /// The first call whose reads contradict its own operations.
    pub contradictory: Option<&'c Call<'c>>,
}

impl<'c> Transactions<'c> {
    pub fn new(calls: &'c [Call<'c>], initial: &'c Edn<'c>) -> Result<Self, HistoryError> {
        let mut registers: BTreeMap<&Edn, Register> = BTreeMap::new();
        let mut cells: BTreeMap<(Register, &Edn), Cell> = BTreeMap::new();
        let mut all = Vec::new();
        let mut contradictory = None;
        for (place, call) in calls.iter().enumerate().filter(|(_, call)| !call.is_failed()) {
            let (mut reads, mut writes) = (BTreeMap::new(), BTreeMap::new());
            for Operation { is_write, key, value } in operations(call)? {
                let next = registers.len();
                let register = *registers.entry(key).or_insert(next);
                let next = cells.len() + 1;
                let cell = *cells.entry((register, value)).or_insert(next);
                if is_write {
                    writes.insert(register, cell);
                } else if *writes.get(&register).unwrap_or_else(|| reads.entry(register).or_insert(cell)) != cell {
                    contradictory = contradictory.or(Some(call));
                }
            }
            let [reads, writes] = [reads, writes].map(Vec::from_iter);
            all.push(Transaction { call: place, began: call.began(), ended: call.span.return_index, reads, writes });
        }
        let mut last_read = vec![0; cells.len() + 1];
        for one in &all {
            one.reads.iter().for_each(|(_, cell)| last_read[*cell] = last_read[*cell].max(one.ended.unwrap_or(0)));
        }
        let named: BTreeMap<String, &Edn> = match initial {
            Edn::Map(all) => all.iter().map(|(key, value)| (key.name(), value)).collect(),
            _ => BTreeMap::new(),
        };
        let of_others = if matches!(initial, Edn::Map(_)) { &Edn::Nil } else { initial };
        let mut first = vec![UNSEEN; registers.len()];
        for (key, register) in registers {
            let value = named.get(&key.name()).copied().unwrap_or(of_others);
            first[register] = cells.get(&(register, value)).copied().unwrap_or(UNSEEN);
        }
        Ok(Self { all, initial: first, last_read, contradictory })
    }

    /// Returns a copy without the writes that have no response, and without the reads that may have observed them. If
    /// the copy is not linearizable, neither is the full history.
    pub fn certain_part(&self) -> Self {
        let mut written = vec![usize::MAX; self.last_read.len()];
        for one in self.all.iter().rev().filter(|one| one.ended.is_none()) {
            one.writes.iter().for_each(|(_, cell)| written[*cell] = one.began);
        }
        let mut part = self.clone();
        part.all.retain(|one| one.ended.is_some());
        for one in &mut part.all {
            one.reads.retain(|(_, cell)| Some(written[*cell]) > one.ended);
        }
        part
    }
}
