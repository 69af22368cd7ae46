//! Generates histories of a correct store for each model, with timeouts, failures and a nemesis, and optionally with
//! one anomaly.

use std::collections::BTreeMap;

use fastrand::Rng;
use matrixkv_checker::judge::Model;

use crate::formats::{Event, V};

/// The money in a bank, all in its first account at the start.
const MONEY: i64 = 20;
const ACCOUNTS: i64 = 4;

/// The number of set reads in a history of any length. Each read returns all elements, so more reads would make the
/// file size quadratic.
const SET_READS: usize = 5;

/// Transactions after which the lists move on to new keys, as in Elle.
const APPENDS_PER_KEY: i64 = 16;

/// The shape of a history.
#[derive(Clone, Copy)]
pub struct Plan {
    pub model: Model,
    pub operations: usize,
    pub clients: usize,
    /// The percentage of operations that get no response. The same percentage fails.
    pub unknown_percent: u8,
    pub has_anomaly: bool,
}

/// An operation that a client waits for.
struct Pending {
    asked: Event,
    /// The response, once the operation has taken effect.
    answer: Option<(&'static str, V)>,
}

struct Store {
    plan: Plan,
    rng: Rng,
    events: Vec<Event>,
    registers: BTreeMap<i64, V>,
    /// The elements of the set or the queue, under key 0, or the lists.
    lists: BTreeMap<i64, Vec<V>>,
    /// The counter, or 1 while the lock is held.
    number: i64,
    balances: Vec<i64>,
    /// The most recently generated unique value.
    fresh: i64,
    unknown: i64,
}

/// Generates the history for `plan`.
pub fn history(plan: Plan, seed: u64) -> Vec<Event> {
    let balances = (0..ACCOUNTS).map(|account| if account == 0 { MONEY } else { 0 }).collect();
    let (rng, events, registers, lists) = (Rng::with_seed(seed), Vec::new(), BTreeMap::new(), BTreeMap::new());
    let mut store = Store { plan, rng, events, registers, lists, number: 0, balances, fresh: 100, unknown: 0 };
    let before = store.rng.usize(..=plan.operations);
    store.run(before);
    store.witness();
    if plan.has_anomaly {
        store.plant();
    }
    store.run(plan.operations - before);
    if matches!(plan.model, Model::Set | Model::SetFull | Model::Counter | Model::Bank) {
        store.alone("read", V::Nil);
    }
    if plan.model == Model::Queue {
        store.alone("drain", V::Nil);
    }
    store.events
}

fn operation(name: &'static str, key: i64, value: V) -> V {
    V::List(vec![V::Word(name), V::Int(key), value])
}

impl Store {
    /// Lets clients overlap until `count` operations have ended.
    fn run(&mut self, count: usize) {
        let mut pending: Vec<Option<Pending>> = (0..self.plan.clients).map(|_| None).collect();
        let mut left = count;
        while left > 0 || pending.iter().any(Option::is_some) {
            let client = self.rng.usize(..pending.len());
            pending[client] = match pending[client].take() {
                None if left == 0 => None,
                None => {
                    left -= 1;
                    let (f, value) = self.request();
                    let asked = Event { process: Some(client), kind: "invoke", f, value };
                    self.events.push(asked.clone());
                    Some(Pending { asked, answer: None })
                }
                Some(Pending { asked, answer: None }) => Some(Pending { answer: Some(self.serve(&asked)), asked }),
                Some(Pending { asked, answer: Some((kind, value)) }) => {
                    self.events.push(Event { kind, value, ..asked });
                    None
                }
            };
            if self.rng.u8(..100) == 0 {
                self.events.push(Event { process: None, kind: "info", f: "start", value: V::Text("cut \"é\"") });
            }
        }
    }

    /// Executes or rejects a request. An operation that gets no response may do either.
    fn serve(&mut self, asked: &Event) -> (&'static str, V) {
        let [is_unknown, is_refused] = [0, 1].map(|_| self.rng.u8(..100) < self.plan.unknown_percent);
        // The queue keeps an element whose consumer timed out, as a broker with acknowledgements does.
        let acts = if is_unknown { self.rng.bool() && asked.f != "dequeue" } else { !is_refused };
        self.unknown += i64::from(is_unknown);
        match acts.then(|| self.apply(asked.f, &asked.value)).flatten() {
            _ if is_unknown => ("info", asked.value.clone()),
            Some(value) => ("ok", value),
            None => ("fail", asked.value.clone()),
        }
    }

    fn fresh(&mut self) -> V {
        self.fresh += 1;
        V::Int(self.fresh)
    }

    fn request(&mut self) -> (&'static str, V) {
        let is_read = self.rng.bool();
        let [a, b] = [0, 1].map(|_| self.rng.i64(..).rem_euclid(ACCOUNTS));
        match self.plan.model {
            Model::Mutex => (if is_read { "acquire" } else { "release" }, V::Nil),
            Model::UniqueIds => ("generate", V::Nil),
            Model::Queue if is_read => ("dequeue", V::Nil),
            Model::Queue => ("enqueue", self.fresh()),
            Model::SetFull if self.rng.usize(..self.plan.operations) < SET_READS => ("read", V::Nil),
            Model::Set | Model::SetFull => ("add", self.fresh()),
            Model::MultiRegister | Model::RwRegister | Model::ListAppend => {
                ("txn", V::List((0..self.rng.usize(1..=2)).map(|_| self.step()).collect()))
            }
            _ if is_read => ("read", V::Nil),
            Model::Counter => ("add", V::Int(a - 1)),
            Model::Bank => ("transfer", V::Map(vec![(V::Word("from"), a), (V::Word("to"), b), (V::Word("amount"), 3)])),
            Model::CasRegister if self.rng.bool() => ("cas", V::List(vec![V::Int(a), V::Int(b)])),
            _ => ("write", V::Int(a)),
        }
    }

    /// Generates a random operation for a transaction.
    fn step(&mut self) -> V {
        let [read, write] = self.names();
        let first = if self.plan.model == Model::MultiRegister { 0 } else { self.fresh / APPENDS_PER_KEY };
        let key = first + self.rng.i64(0..3);
        match self.plan.model {
            _ if self.rng.bool() => operation(read, key, V::Nil),
            Model::MultiRegister => operation(write, key, V::Int(self.rng.i64(0..3))),
            _ => operation(write, key, self.fresh()),
        }
    }

    fn names(&self) -> [&'static str; 2] {
        match self.plan.model {
            Model::MultiRegister => ["read", "write"],
            Model::RwRegister => ["r", "w"],
            _ => ["r", "append"],
        }
    }

    /// Applies an operation and returns the value of its response, or `None` if the operation fails.
    fn apply(&mut self, f: &str, value: &V) -> Option<V> {
        match (self.plan.model, f, value) {
            (Model::Counter, "read", _) => return Some(V::Int(self.number)),
            (Model::Bank, "read", _) => return Some(V::Map((0..).map(V::Int).zip(self.balances.clone()).collect())),
            (Model::Set | Model::SetFull, "read", _) => return Some(V::Set(self.lists.entry(0).or_default().clone())),
            (_, "read", _) => return Some(self.registers.get(&0).cloned().unwrap_or(V::Nil)),
            (_, "txn", V::List(steps)) => {
                return Some(V::List(steps.iter().map(|step| self.apply_step(step)).collect()));
            }
            (Model::Counter, "add", V::Int(amount)) => self.number += amount,
            (_, "generate", _) => return Some(self.fresh()),
            (_, "dequeue", _) => return self.lists.entry(0).or_default().pop(),
            (_, "drain", _) => return Some(V::List(self.lists.remove(&0).unwrap_or_default())),
            (_, "add" | "enqueue", _) => self.lists.entry(0).or_default().push(value.clone()),
            (_, "write", _) => _ = self.registers.insert(0, value.clone()),
            (_, "cas", V::List(pair)) if self.registers.get(&0) == Some(&pair[0]) => {
                self.registers.insert(0, pair[1].clone());
            }
            (_, "acquire", _) if self.number == 0 => self.number = 1,
            (_, "release", _) if self.number == 1 => self.number = 0,
            (_, "transfer", V::Map(fields)) if self.balances[fields[0].1 as usize] >= fields[2].1 => {
                self.balances[fields[0].1 as usize] -= fields[2].1;
                self.balances[fields[1].1 as usize] += fields[2].1;
            }
            _ => return None,
        }
        Some(value.clone())
    }

    fn apply_step(&mut self, step: &V) -> V {
        let V::List(parts) = step else { unreachable!() };
        let [V::Word(name), V::Int(key), value] = &parts[..] else { unreachable!() };
        match *name {
            "append" => self.lists.entry(*key).or_default().push(value.clone()),
            "w" | "write" => _ = self.registers.insert(*key, value.clone()),
            _ if self.plan.model == Model::ListAppend => {
                return operation(name, *key, self.lists.get(key).cloned().map_or(V::Nil, V::List));
            }
            _ => return operation(name, *key, self.registers.get(key).cloned().unwrap_or(V::Nil)),
        }
        step.clone()
    }

    /// Runs an operation that overlaps no other, and that always gets a response.
    fn alone(&mut self, f: &'static str, value: V) {
        let answer = self.apply(f, &value);
        self.record(f, value, answer);
    }

    fn record(&mut self, f: &'static str, value: V, answer: Option<V>) {
        let asked = Event { process: Some(0), kind: "invoke", f, value };
        let (kind, value) = answer.map_or(("fail", asked.value.clone()), |value| ("ok", value));
        self.events.extend([asked.clone(), Event { kind, value, ..asked }]);
    }

    /// Runs operations that succeed for every seed, so that the model can be detected.
    fn witness(&mut self) {
        let value = self.fresh();
        match self.plan.model {
            Model::Register => self.alone("write", value),
            Model::CasRegister => {
                self.alone("write", value.clone());
                self.alone("cas", V::List(vec![value, V::Int(0)]));
            }
            Model::Mutex => ["acquire", "release"].into_iter().for_each(|f| self.alone(f, V::Nil)),
            Model::Counter | Model::Set => self.alone("add", value),
            Model::SetFull => {
                [("add", value), ("read", V::Nil)].into_iter().for_each(|(f, value)| self.alone(f, value))
            }
            Model::Bank => self.alone("read", V::Nil),
            Model::UniqueIds => (0..2).for_each(|_| self.alone("generate", V::Nil)),
            Model::Queue => self.alone("enqueue", value),
            _ => self.alone("txn", V::List(vec![operation(self.names()[1], 0, value)])),
        }
    }

    /// Plants one anomaly that no operation without a response can explain.
    fn plant(&mut self) {
        let (old, new) = (self.fresh(), self.fresh());
        match self.plan.model {
            Model::Register | Model::CasRegister => {
                [old.clone(), new].into_iter().for_each(|value| self.alone("write", value));
                self.record("read", V::Nil, Some(old));
            }
            Model::Mutex => (0..self.unknown + 2).for_each(|_| self.record("acquire", V::Nil, Some(V::Nil))),
            Model::Counter => self.record("read", V::Nil, Some(V::Int(self.number - 2 * self.unknown - 1))),
            Model::Set | Model::SetFull => self.record("add", old.clone(), Some(old)),
            Model::Bank => {
                self.balances[1] += 1;
                self.alone("read", V::Nil);
                self.balances[1] -= 1;
            }
            Model::UniqueIds => (0..2).for_each(|_| self.record("generate", V::Nil, Some(old.clone()))),
            // More elements are lost than the history has dequeues.
            Model::Queue => {
                for _ in 0..=self.plan.operations {
                    let lost = self.fresh();
                    self.record("enqueue", lost.clone(), Some(lost));
                }
            }
            // A transaction sees one write of another, and misses the second.
            _ => {
                let [read, write] = self.names();
                self.alone("txn", V::List(vec![operation(write, -1, old.clone()), operation(write, -2, new)]));
                let seen = if self.plan.model == Model::ListAppend { V::List(vec![old]) } else { old };
                let reads = |first| V::List(vec![operation(read, -1, first), operation(read, -2, V::Nil)]);
                self.record("txn", reads(V::Nil), Some(reads(seen)));
            }
        }
    }
}
