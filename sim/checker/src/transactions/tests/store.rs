//! A toy multi-version store for each consistency model, with concurrent clients, aborts and timeouts.

use std::collections::HashMap;

use fastrand::Rng;

use crate::{
    history::EventType,
    transactions::{Action, Consistency, History, Level, Operation, Recorder, Value, Workload, consistency::Timing},
};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    pub workload: Workload,
    pub consistency: Consistency,
    pub transactions: usize,
    pub clients: usize,
    /// The keys that are in use at a time.
    pub keys: i64,
    /// The number of transactions after which the clients move on to new keys.
    pub keys_last: usize,
}

/// A transaction that has not committed or aborted yet.
struct Running {
    /// The transaction's client, or `None` once the client has given up.
    client: Option<usize>,
    operations: Vec<Operation>,
    done: usize,
    /// The number of commits visible to the transaction.
    snapshot: usize,
}

struct Store {
    run: Run,
    rng: Rng,
    /// The committed values of each key, each with the number of its commit.
    keys: HashMap<Value, Vec<(usize, Value)>>,
    commits: usize,
    /// The commits that each client has seen.
    sessions: Vec<usize>,
    running: Vec<Running>,
    recorder: Recorder,
    lines: usize,
    begun: usize,
}

impl Run {
    /// Runs the store with `seed`, and returns the history.
    pub fn history(self, seed: u64) -> History {
        let mut store = Store {
            run: self,
            rng: Rng::with_seed(seed),
            keys: HashMap::new(),
            commits: 0,
            sessions: vec![0; self.clients],
            running: Vec::new(),
            recorder: Recorder::of(self.workload),
            lines: 0,
            begun: 0,
        };
        while store.begun < self.transactions || !store.running.is_empty() {
            store.step();
        }
        store.recorder.finish().unwrap()
    }
}

impl Store {
    fn step(&mut self) {
        let client = self.rng.usize(..self.run.clients);
        let is_idle = self.running.iter().all(|one| one.client != Some(client));
        if is_idle && self.begun < self.run.transactions && self.rng.bool() {
            self.begin(client);
        } else if !self.running.is_empty() {
            let mut one = self.running.swap_remove(self.rng.usize(..self.running.len()));
            match self.rng.u8(..60) {
                0 => return self.answer(&mut one, EventType::Fail),
                1 | 2 => self.answer(&mut one, EventType::Info),
                _ if one.done == one.operations.len() => return self.commit(one),
                _ if self.is_locked(&one) => return self.answer(&mut one, EventType::Fail),
                _ => self.execute(&mut one),
            }
            self.running.push(one);
        }
    }

    fn begin(&mut self, client: usize) {
        let first_key = (self.begun / self.run.keys_last) as i64 * self.run.keys;
        let operations = (0..self.rng.usize(1..5)).map(|number| {
            let value = Value::Number((10 * self.begun + number) as i64);
            let action = match (self.rng.bool(), self.run.workload) {
                (true, Workload::ListAppend) => Action::Append(value),
                (true, Workload::RwRegister) => Action::Write(value),
                (false, _) => Action::Read(Vec::new()),
            };
            Operation { key: Value::Number(first_key + self.rng.i64(0..self.run.keys)), action }
        });
        let operations: Vec<Operation> = operations.collect();
        self.record(client, EventType::Invoke, &operations);
        let stale = self.commits.saturating_sub(self.rng.usize(..4));
        let snapshot = match self.run.consistency.parts().1 {
            Timing::Free => stale,
            Timing::Process => stale.max(self.sessions[client]),
            Timing::RealTime => self.commits,
        };
        self.running.push(Running { client: Some(client), operations, done: 0, snapshot });
        self.begun += 1;
    }

    /// Returns whether the next operation writes a key that another running transaction has written. Only the weak
    /// levels use locks.
    fn is_locked(&self, one: &Running) -> bool {
        let next = &one.operations[one.done];
        let mut others = self.running.iter().flat_map(|other| &other.operations[..other.done]);
        self.run.consistency.parts().0 <= Level::ReadCommitted
            && next.action.written().is_some()
            && others.any(|other| other.key == next.key && other.action.written().is_some())
    }

    fn execute(&mut self, one: &mut Running) {
        let (before, rest) = one.operations.split_at_mut(one.done);
        let Operation { key, action } = &mut rest[0];
        one.done += 1;
        if action.written().is_some() {
            return;
        }
        let level = self.run.consistency.parts().0;
        let seen = if level <= Level::ReadCommitted { self.commits } else { one.snapshot };
        let committed = self.keys.get(key).into_iter().flatten().filter(|(commit, _)| *commit <= seen);
        let dirty = self.running.iter().filter(|_| level == Level::ReadUncommitted);
        let pending = dirty.flat_map(|other| &other.operations[..other.done]).chain(&*before);
        let pending = pending.filter(|other| other.key == *key).filter_map(|other| other.action.written());
        let mut values = committed.map(|(_, value)| value).chain(pending);
        *action = match self.run.workload {
            Workload::ListAppend => Action::Read(values.cloned().collect()),
            Workload::RwRegister => Action::ReadRegister(values.next_back().cloned()),
        };
    }

    fn commit(&mut self, mut one: Running) {
        let is_write = |operation: &Operation| operation.action.written().is_some();
        let writes = one.operations.iter().any(is_write);
        let is_validated = |operation: &&Operation| match self.run.consistency.parts().0 {
            Level::Serializability => writes,
            Level::SnapshotIsolation => is_write(operation),
            Level::ReadCommitted | Level::ReadUncommitted => false,
        };
        let mut latest = one.operations.iter().filter(is_validated).filter_map(|one| self.keys.get(&one.key)?.last());
        if latest.any(|(commit, _)| *commit > one.snapshot) {
            return self.answer(&mut one, EventType::Fail);
        }
        self.commits += usize::from(writes);
        for Operation { key, action } in &one.operations {
            self.keys
                .entry(key.clone())
                .or_default()
                .extend(action.written().map(|value| (self.commits, value.clone())));
        }
        if let Some(client) = one.client {
            self.sessions[client] = if writes { self.commits } else { one.snapshot };
        }
        self.answer(&mut one, EventType::Ok);
    }

    fn answer(&mut self, one: &mut Running, event_type: EventType) {
        if let Some(client) = one.client.take() {
            self.record(client, event_type, &one.operations);
        }
    }

    fn record(&mut self, client: usize, event_type: EventType, operations: &[Operation]) {
        self.recorder.event(self.lines, client as u64, event_type, || Ok(operations.to_vec())).unwrap();
        self.lines += 1;
    }
}
