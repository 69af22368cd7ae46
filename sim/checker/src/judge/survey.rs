//! The first pass over a history. It counts the operations, and collects the evidence used to detect the workload.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    joined::Joined,
    successes::{Successes, is_regular_failure},
};
use crate::{
    edn::Edn,
    history::{EventType, HistoryError},
    linear::SUM,
    source::{self, Events, Keys, Source, Syntax},
};

/// Counts of the operations and lines in a history.
#[derive(Default)]
pub struct Tally {
    pub operations: usize,
    pub done: usize,
    pub failed: usize,
    pub reads_done: usize,
    /// Reads with an unknown outcome.
    pub unanswered_reads: usize,
    pub nemesis_events: usize,
    pub other_lines: usize,
}

/// The kinds of values that a history has.
#[derive(Default)]
pub struct Shapes {
    /// The names of the operations inside transactions.
    pub operations: BTreeSet<String>,
    pub reads_register_in_transaction: bool,
    pub reads_scalar: bool,
    pub reads_collection: bool,
    pub reads_map: bool,
    pub writes_collection: bool,
    pub writes_scalar: bool,
    /// The key sets of the maps that clients write. At most two are kept.
    pub written_fields: BTreeSet<Vec<String>>,
    pub adds_no_integer: bool,
    /// The values passed to acquires and releases of a lock. At most two are kept.
    pub lock_values: BTreeSet<String>,
}

/// The counts and the workload evidence collected from a history.
#[derive(Default)]
pub struct Survey<'t> {
    pub syntax: Syntax,
    pub tally: Tally,
    pub successes: Successes,
    /// Whether each client's latest call reads, writes or both.
    accesses: BTreeMap<u64, Access>,
    pub unfinished_line: Option<usize>,
    pub joined: Joined,
    pub keys: Keys,
    /// The functions that clients invoke, each with the line of its first use.
    pub functions: BTreeMap<String, usize>,
    /// The functions invoked by named processes that may not be a nemesis, each with the line of its first use and the
    /// error to report.
    pub named_processes: BTreeMap<String, (usize, String)>,
    /// The shapes of the values under two interpretations: as whole values, and as the second half of `[key value]`.
    shapes: [Shapes; 2],
    /// The line of the first read that returned something other than `[key value]`.
    pub read_without_key: Option<usize>,
    /// The line of the first read whose result could be `[key value]`.
    pub read_with_key: Option<usize>,
    /// The line of the first read, dequeue, drain or generate whose argument differs from its result.
    pub read_with_argument: Option<usize>,
    pub has_key_field: bool,
    pub has_index_field: bool,
    pub has_final_reads: bool,
    /// Whether any add returned something other than its amount.
    pub has_sums: bool,
    /// Whether the same amount is added twice to one key.
    pub repeats_an_add: bool,
    added: BTreeSet<(Option<Edn<'t>>, Edn<'t>)>,
    /// The clients with a pending request, each with the request's value if it adds, reads or takes a value.
    open: BTreeMap<u64, Option<Edn<'t>>>,
}

#[derive(Clone, Copy)]
struct Access {
    reads: bool,
    writes: bool,
}

impl<'t> Survey<'t> {
    pub fn of(source: Source<'t>) -> Result<Self, HistoryError> {
        let mut events = Events::new(source);
        let mut survey = Self { syntax: events.syntax().unwrap_or_default(), ..Self::default() };
        for event in events.by_ref() {
            let (line, event) = event?;
            match source::client(&event) {
                Some(client) => survey.observe(client, line, &event),
                None => survey.observe_other(line, &event),
            }
        }
        survey.added.clear();
        survey.tally.other_lines = events.other_lines();
        survey.unfinished_line = events.unfinished_line();
        if survey.tally.operations == 0 { Err(HistoryError::Empty) } else { Ok(survey) }
    }

    /// Returns the shapes of the values, after removing independent keys if the history has them.
    pub fn shapes(&self) -> &Shapes {
        &self.shapes[usize::from(self.keys.are_independent())]
    }

    fn observe_other(&mut self, line: usize, event: &Edn) {
        self.tally.nemesis_events += 1;
        if let Some(error) = source::error_of_named_process(event) {
            self.named_processes.entry(source::function(event).into()).or_insert((line, error));
        }
    }

    fn observe(&mut self, client: u64, line: usize, event: &Edn<'t>) {
        let (f, event_type) = (source::function(event), source::event_type(event));
        let value = event.get("value").unwrap_or(&Edn::Nil);
        self.joined.observe(client, line, event);
        if !self.functions.contains_key(f) {
            self.functions.insert(f.into(), line);
        }
        if event_type == EventType::Ok
            && source::is_read(f)
            && *value != Edn::Nil
            && source::key_and_value(event).is_none()
        {
            self.read_without_key.get_or_insert(line);
        }
        if event_type == EventType::Ok
            && source::is_read(f)
            && source::key_and_value(event).is_some_and(|(key, _)| key.list().is_none())
        {
            self.read_with_key.get_or_insert(line);
        }
        self.has_key_field |= event.get("key").is_some();
        self.has_index_field |= event.get("index").is_some();
        self.has_final_reads |= event.get("final?") == Some(&Edn::Bool(true));
        self.shapes[0].observe(f, event_type, value);
        self.shapes[1].observe(f, event_type, source::key_and_value(event).map_or(value, |(_, value)| value));
        // The histories in Elle's documentation have only completions, so treat an unmatched one as its own invocation.
        if event_type == EventType::Invoke || !self.open.contains_key(&client) {
            self.invoke(client, line, event);
        }
        let Some(asked) = (event_type != EventType::Invoke).then(|| self.open.remove(&client)).flatten() else {
            return;
        };
        if event_type == EventType::Ok || event_type == EventType::Fail && is_regular_failure(f, event) {
            self.count(client, event, 0, 1);
        }
        self.tally.done += usize::from(event_type == EventType::Ok);
        self.tally.failed += usize::from(event_type == EventType::Fail);
        self.tally.reads_done += usize::from(event_type == EventType::Ok && source::is_read(f));
        if source::is_read(f) && event_type != EventType::Info {
            self.tally.unanswered_reads = self.tally.unanswered_reads.saturating_sub(1);
        }
        match asked.filter(|_| event_type == EventType::Ok) {
            Some(amount) if f == "add" => {
                self.has_sums |= event.get(SUM).is_some() || *value != Edn::Nil && *value != amount;
            }
            Some(asked) if asked != Edn::Nil && asked != *value => _ = self.read_with_argument.get_or_insert(line),
            _ => {}
        }
    }

    /// Counts an event under its function, and under the groups "reads" and "writes". A transaction may be in both.
    fn count(&mut self, client: u64, event: &Edn, calls: u64, worked: u64) {
        let f = source::function(event);
        let value = source::key_and_value(event).map(|(_, value)| value).or(event.get("value"));
        let steps = value.and_then(Edn::list).unwrap_or_default().iter().filter_map(source::operation_name);
        let mut reads = source::is_read(f);
        // A bank's `init` is not checked and an empty transaction does nothing, so neither counts as a write.
        let mut writes = !reads && !matches!(f, "init" | "txn" | "") && steps.clone().next().is_none();
        for step in steps {
            if matches!(step, "r" | "read") {
                reads = true;
            } else {
                writes = true;
            }
        }
        // A response may omit the steps of its transaction, so classify it by its invocation.
        let mut access = Access { reads, writes };
        if calls > 0 {
            self.accesses.insert(client, access);
        } else if let Some(invoked) = self.accesses.remove(&client) {
            access = invoked;
        }
        if access.reads {
            self.successes.add("reads", calls, worked);
        }
        if access.writes {
            self.successes.add("writes", calls, worked);
        }
        if !f.is_empty() {
            self.successes.add(&format!("calls of {f}"), calls, worked);
        }
    }

    fn invoke(&mut self, client: u64, line: usize, event: &Edn<'t>) {
        let f = source::function(event);
        self.tally.operations += 1;
        self.count(client, event, 1, 0);
        self.tally.unanswered_reads += usize::from(source::is_read(f));
        self.keys.observe(line, event);
        let asked = event.get("value").filter(|_| f == "add" || source::is_read(f) || source::takes_value(f)).cloned();
        if let Some(amount) = asked.as_ref().filter(|_| f == "add" && !self.repeats_an_add) {
            self.repeats_an_add = !self.added.insert((event.get("key").cloned(), amount.clone()));
        }
        self.open.insert(client, asked);
    }
}

impl Shapes {
    fn observe(&mut self, f: &str, event_type: EventType, value: &Edn) {
        let is_collection = |value: &Edn| matches!(value, Edn::Vector(_) | Edn::Set(_) | Edn::Map(_));
        let is_scalar = |value: &Edn| *value != Edn::Nil && !is_collection(value);
        let operations = value.list().filter(|all| all.iter().all(|one| source::operation_name(one).is_some()));
        for one in operations.unwrap_or_default() {
            let name = source::operation_name(one).unwrap_or_default();
            self.reads_register_in_transaction |=
                name == "r" && one.list().and_then(|all| all.get(2)).is_some_and(is_scalar);
            if !self.operations.contains(name) {
                self.operations.insert(name.into());
            }
        }
        match event_type {
            EventType::Ok if source::is_read(f) => {
                self.reads_scalar |= is_scalar(value);
                self.reads_collection |= is_collection(value);
                self.reads_map |= matches!(value, Edn::Map(_));
            }
            EventType::Invoke if f == "add" => self.adds_no_integer |= value.whole().is_none(),
            EventType::Invoke if matches!(f, "acquire" | "release") => {
                let is_wanted = *value != Edn::Nil && self.lock_values.len() < 2;
                self.lock_values.extend(is_wanted.then(|| value.excerpt()));
            }
            EventType::Invoke if f == "cas" => {
                self.writes_collection |= value.list().unwrap_or_default().iter().any(is_collection);
            }
            EventType::Invoke if !source::is_read(f) => {
                self.writes_collection |= is_collection(value);
                self.writes_scalar |= is_scalar(value);
                if let (Edn::Map(fields), 0 | 1) = (value, self.written_fields.len()) {
                    self.written_fields.insert(fields.keys().map(Edn::excerpt).collect());
                }
            }
            _ => {}
        }
    }
}
