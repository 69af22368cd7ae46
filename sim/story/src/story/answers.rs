//! Turns the requests of a story into a history for the linearizability checker. It also checks the parts of the
//! responses that a history cannot express: versions, conditions, TTLs, and the responses to retries of a write.
//!
//! Each request counts as a separate client. A scan or an export reads each key in its range, and an export does so at
//! the time of its first page. A range deletion deletes each of its keys. A transaction replaces the values that it
//! found when it locked its keys, at some point between its first commit request and the first response that shows the
//! commit. An expiry is a removal that never gets a response, as in the simulator's `tools::client::ttl`.
//!
//! An export consults no primary lock, since it must work while other shards are lost. So it may show the old value of
//! a key that a committed transaction still locks. No other read may do that.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv::{
    types::Order,
    wire::{
        Change, DataReply, Edit, ExportedPage, FoundValue, Op, OpResult, RangeOp, RangeReply, ReadDetail, Step,
        StepResult, Ttl, TxnId, TxnOp, TxnReply, When, Write, WriteReplyDetail, WriteResult,
    },
};

use crate::history::{Event, EventType, Function, Value};

const NANOS_PER_MILLI: u64 = 1_000_000;

/// A request to a store.
pub(super) struct Request {
    pub store: u64,
    pub op: Op,
    /// The time at which it was sent.
    pub at: u64,
    /// The response and its time.
    pub answer: Option<(u64, DataReply)>,
    /// Whether the store still owes a response.
    pub is_open: bool,
    /// Whether this is a local read, which may be stale. Only the store's trace event for such a read is checked.
    pub is_local: bool,
}

/// The value of a key, or `None` if the key is missing.
type Content = Option<String>;

/// A request that was not refused, together with its retries.
struct Call<'a> {
    ticket: usize,
    request: &'a Request,
    /// The first response with a definite outcome, and its time.
    answer: Option<(u64, &'a OpResult)>,
}

/// Returns the version of the key that a response shows.
pub(super) fn version(answer: &OpResult) -> Option<u64> {
    match answer {
        OpResult::Found(Some(found), ReadDetail::Version | ReadDetail::VersionAndTtl) => Some(found.version),
        OpResult::Written(written) => written.condition_result.version,
        _ => None,
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Call<'_> {
    fn key(&self) -> &[u8] {
        self.request.op.key()
    }

    fn version(&self) -> Option<u64> {
        version(self.answer?.1)
    }

    fn write(&self) -> Option<&Write> {
        let Op::Write(write) = &self.request.op else { return None };
        Some(write)
    }

    fn written(&self) -> Option<&WriteResult> {
        let OpResult::Written(written) = self.answer?.1 else { return None };
        Some(written)
    }

    /// Returns the write, unless it is known not to have taken effect.
    fn change(&self) -> Option<&Write> {
        self.write().filter(|_| self.written().is_none_or(|written| written.condition_result.is_applied))
    }

    /// Returns the value that the call puts.
    fn put(&self) -> Option<&Bytes> {
        let Edit::Put(value) = &self.change()?.edit else { return None };
        Some(value)
    }

    /// Returns the value that belongs to [`Self::version`], if the call shows it.
    fn value(&self) -> Option<&Bytes> {
        match self.answer?.1 {
            OpResult::Found(found, _) => found.as_ref().map(|found| &found.value),
            _ => self.put(),
        }
    }

    /// Returns the keys and values that the call writes as a transaction, unless it is known not to have committed.
    fn committed(&self) -> Vec<(String, Content)> {
        let Some(op) = self.txn() else { return Vec::new() };
        let is_done =
            |answer: &OpResult| self.shows_commit() || matches!(answer, OpResult::Txn(TxnReply::ProgramEvaluated(_)));
        match op {
            _ if self.answer.is_some_and(|(_, answer)| !is_done(answer)) => Vec::new(),
            TxnOp::Run(program, _) | TxnOp::Commit(_, program, _) => {
                let written = |step: &Step| match step {
                    Step::Write(key, Edit::Put(value), _) => Some((text(key), Some(text(value)))),
                    Step::Write(key, ..) => Some((text(key), None)),
                    _ => None,
                };
                program.then.iter().filter_map(written).collect()
            }
            TxnOp::CommitPrimary(_, effects) => {
                let changes = effects.iter().filter_map(|(key, effect)| Some((key, effect.as_ref()?.change.as_ref()?)));
                let content =
                    |change: &Change| if let Change::Put(value, _) = change { Some(text(value)) } else { None };
                changes.map(|(key, change)| (text(key), content(change))).collect()
            }
            _ => Vec::new(),
        }
    }

    fn txn(&self) -> Option<&TxnOp> {
        let Op::Txn(op) = &self.request.op else { return None };
        Some(op)
    }

    /// Returns the value of `key`, if this call has locked it for the transaction of `decision`.
    fn locked_for(&self, decision: &Call, key: &str) -> Option<Content> {
        let (TxnOp::Lock(take), TxnOp::CommitPrimary(owner, _)) = (self.txn()?, decision.txn()?) else { return None };
        let OpResult::Txn(TxnReply::ObservedKeys(seen)) = self.answer.filter(|_| take.owner == *owner)?.1 else {
            return None;
        };
        let (_, seen) = take.keys.iter().zip(seen).find(|((locked, _), _)| locked == key)?;
        Some(seen.found_value.as_ref().map(|found| text(&found.value)))
    }

    /// Returns the time of the call's response, if that shows that transaction `id` has released `key`.
    fn released_at(&self, id: TxnId, key: &str) -> Option<u64> {
        let (at, OpResult::Txn(answer)) = self.answer? else { return None };
        let released = match (self.txn()?, answer) {
            (TxnOp::CommitPrimary(owner, keys), TxnReply::CommitDecided { settled, .. }) if owner.id == id => {
                keys.get(settled.clone())?
            }
            (TxnOp::ApplyAndUnlock(own, keys), TxnReply::KeysSettled(count)) if *own == id => keys.get(..*count)?,
            _ => return None,
        };
        released.iter().any(|(other, _)| other == key).then_some(at)
    }

    /// Returns whether the call's response shows that a transaction has committed.
    fn shows_commit(&self) -> bool {
        matches!(self.answer, Some((_, OpResult::Txn(TxnReply::CommitDecided { .. } | TxnReply::Committed(_)))))
    }

    /// Merges a retry into this commit request. A response that finds no primary lock does not prove an abort if
    /// another attempt has no response, because that attempt may have removed the lock.
    fn merge_decision(&mut self, copy: &Self) {
        if !self.shows_commit() && (copy.shows_commit() || copy.answer.is_none()) {
            self.answer = copy.answer;
        }
    }

    /// Returns the value before a write, if the response has it.
    fn old(&self) -> Option<Content> {
        self.write().filter(|write| write.reply_detail == WriteReplyDetail::OldValue)?;
        Some(self.written()?.old_value.as_deref().map(text))
    }
}

/// Returns whether a transaction that found `old` in `key` may have committed by the time `at`, and still lock the key.
fn may_be_locked(key: &str, old: &Content, at: u64, calls: &[Call]) -> bool {
    calls.iter().filter(|decision| decision.request.at <= at).any(|decision| {
        let Some(TxnOp::CommitPrimary(owner, _)) = decision.txn() else { return false };
        decision.committed().iter().any(|(written, _)| written == key)
            && calls.iter().any(|lock| lock.locked_for(decision, key).as_ref() == Some(old))
            && calls.iter().filter_map(|call| call.released_at(owner.id, key)).all(|released| released >= at)
    })
}

/// Returns the history of `requests`, and the first contradiction among their responses that the history cannot
/// express.
pub(super) fn history<'a>(requests: impl Iterator<Item = &'a Request>) -> (Vec<Event>, Option<String>) {
    let mut history = History::default();
    let calls = history.calls(requests);
    calls.iter().for_each(|call| history.learn(call));
    for call in &calls {
        match call.write() {
            Some(write) => history.write(call, write),
            None => history.read(call, &calls),
        }
        for (key, content) in call.committed() {
            let (f, argument) = match calls.iter().find_map(|lock| lock.locked_for(call, &key)) {
                Some(old) => (Function::Cas, Value::Pair([old, content])),
                None if content.is_some() => (Function::Set, Value::Text(content)),
                None => (Function::Delete, Value::Text(None)),
            };
            history.add(call, key, f, argument, None);
        }
        history.delete_range(call);
        history.check_version(call, &calls);
    }
    // Sort invocations first: a response in the same nanosecond as a request came in that request's turn, or later.
    history.events.sort_by_key(|event| (event.time, event.event_type != EventType::Invoke));
    (history.events, history.contradiction)
}

#[derive(Default)]
struct History {
    events: Vec<Event>,
    /// All keys that were written to.
    keys: BTreeSet<String>,
    /// Keys whose value may have a different TTL from the one that its put set.
    edited: BTreeSet<String>,
    /// The values by key and version.
    values: BTreeMap<(String, u64), String>,
    contradiction: Option<String>,
}

impl History {
    fn contradict(&mut self, call: &Call, why: String) {
        self.contradiction.get_or_insert(format!("request {} for key {}: {why}", call.ticket, text(call.key())));
    }

    fn calls<'a>(&mut self, requests: impl Iterator<Item = &'a Request>) -> Vec<Call<'a>> {
        let mut calls: Vec<Call> = Vec::new();
        for (ticket, request) in (1..).zip(requests).filter(|(_, request)| !request.is_local) {
            let answer = match &request.answer {
                Some((_, DataReply::Refused(_))) => continue,
                Some((_, DataReply::OutcomeUnknown(_))) | None => None,
                Some((at, DataReply::Done(answer))) => Some((*at, answer)),
            };
            let call = Call { ticket, request, answer };
            let has_id = call.write().is_some_and(|write| write.id.is_some());
            let is_decision = matches!(call.txn(), Some(TxnOp::CommitPrimary(..)));
            match calls.iter_mut().find(|first| (has_id || is_decision) && first.request.op == request.op) {
                Some(first) if is_decision => first.merge_decision(&call),
                Some(first) => self.merge(first, &call),
                None => calls.push(call),
            }
        }
        calls
    }

    /// Merges a retry into `first`. A write with an id takes effect once, before the first response to any of its
    /// attempts, and all attempts must get the same response.
    fn merge<'a>(&mut self, first: &mut Call<'a>, copy: &Call<'a>) {
        if first.answer.zip(copy.answer).is_some_and(|((_, one), (_, other))| one != other) {
            self.contradict(copy, format!("it is a copy of request {}, and has another answer", first.ticket));
        }
        first.answer = first.answer.into_iter().chain(copy.answer).min_by_key(|(at, _)| *at);
    }

    fn learn(&mut self, call: &Call) {
        let key = text(call.key());
        for (key, _) in call.committed() {
            self.keys.insert(key.clone());
            self.edited.insert(key);
        }
        if let Some(Write { edit, ttl, .. }) = call.change() {
            self.keys.insert(key.clone());
            if *edit != Edit::Remove && (call.put().is_none() || *ttl == Ttl::Keep) {
                self.edited.insert(key.clone());
            }
        }
        let Some((version, value)) = call.version().zip(call.value().map(|value| text(value))) else { return };
        if let Some(other) = self.values.insert((key, version), value.clone()).filter(|other| *other != value) {
            self.contradict(call, format!("version {version} has the values {other} and {value}"));
        }
    }

    /// Returns the value of the call's key at this version, if any response shows it.
    fn content(&self, call: &Call, version: Option<u64>) -> Option<Content> {
        let Some(version) = version else { return Some(None) };
        self.values.get(&(text(call.key()), version)).cloned().map(Some)
    }

    /// Checks that versions never decrease, and that each write creates a new one.
    fn check_version(&mut self, call: &Call, calls: &[Call]) {
        let Some(own) = call.version() else { return };
        let is_before = |other: &&Call| other.answer.is_some_and(|(at, _)| at < call.request.at);
        let before = calls.iter().filter(is_before).filter(|other| other.key() == call.key());
        let Some((highest, ticket)) = before.filter_map(|other| Some((other.version()?, other.ticket))).max() else {
            return;
        };
        if own < highest || own == highest && call.change().is_some() {
            self.contradict(call, format!("it has version {own}, after request {ticket} had version {highest}"));
        }
    }

    /// Adds an operation with the times of `call`. `result` is the value in its response.
    fn add(&mut self, call: &Call, key: String, f: Function, argument: Value, result: Content) {
        let (process, node) = (self.events.len() as u64, Some(call.request.store));
        let event =
            Event { process, event_type: EventType::Invoke, f, key, value: argument, time: call.request.at, node };
        if let Some((time, _)) = call.answer {
            self.events.push(Event { event_type: EventType::Ok, value: Value::Text(result), time, ..event.clone() });
        }
        self.events.push(event);
    }

    fn add_read(&mut self, call: &Call, key: String, found: Content) {
        self.add(call, key, Function::Get, Value::Text(None), found);
    }

    fn read(&mut self, call: &Call, calls: &[Call]) {
        let Some((_, reply)) = call.answer else { return };
        let key = text(call.key());
        match (&call.request.op, reply) {
            (_, OpResult::Found(..)) => {
                self.add_read(call, key, call.value().map(|value| text(value)));
                self.check_ttl(call, calls);
            }
            (Op::Scan { range, order: Order::Descending, .. }, OpResult::Rows { rows, next }) => {
                let rows = Vec::from_iter(rows.iter().rev().cloned());
                let start = next.as_deref().unwrap_or(&range.start);
                self.read_rows(call, &rows, start.max(&range.start), &range.end);
            }
            (Op::Scan { range, .. }, OpResult::Rows { rows, next }) => {
                self.read_rows(call, rows, &range.start, next.as_deref().unwrap_or(&range.end));
            }
            (Op::Range(op), OpResult::Range(RangeReply::ListedRows { rows, next, .. })) => {
                let RangeOp::ListForWatch { range, rows_max: 1.., .. } = &**op else { return };
                let rows: Vec<_> = rows.iter().map(|(key, found)| (key.clone(), found.value.clone())).collect();
                self.read_rows(call, &rows, call.key(), next.as_deref().unwrap_or(&range.end));
            }
            (Op::Txn(op), OpResult::Txn(answer)) => self.read_in_transaction(call, op, answer),
            (
                Op::Export { view, .. },
                OpResult::Exported(ExportedPage { rows, shard_end_key: end, next_page_cursor: next, .. }),
            ) => {
                let holds_view = |other: &&Call| match other.answer {
                    Some((_, OpResult::Exported(ExportedPage { next_page_cursor: Some((_, held)), .. }))) => {
                        Some(*held) == *view
                    }
                    _ => false,
                };
                let first_page = calls.iter().find(holds_view).unwrap_or(call);
                for (key, found) in self.contents(call, rows, call.key(), next.as_ref().map_or(end, |(next, _)| next)) {
                    // Skip such a key: the history already has that value, as the read by the request that locked it.
                    if !may_be_locked(&key, &found, first_page.request.at, calls) {
                        self.add_read(first_page, key, found);
                    }
                }
            }
            _ => {}
        }
    }

    fn delete_range(&mut self, call: &Call) {
        let Op::Range(op) = &call.request.op else { return };
        let RangeOp::Delete(range) = &**op else { return };
        let is_deleted = |key: &&String| match call.answer {
            Some((_, OpResult::Range(RangeReply::ContinueAt(stop) | RangeReply::Locked(stop))))
                if key.as_bytes() >= stop =>
            {
                false
            }
            _ => range.contains(key.as_bytes()),
        };
        for key in self.keys.iter().filter(is_deleted).cloned().collect::<Vec<_>>() {
            self.add(call, key, Function::Delete, Value::Text(None), None);
        }
    }

    /// Adds the reads of a transaction's request, except for keys whose value may be stale. The programs in stories
    /// never read a key that they write.
    fn read_in_transaction(&mut self, call: &Call, op: &TxnOp, answer: &TxnReply) {
        let mut add = |key: &Bytes, found: &Option<FoundValue>| {
            self.add_read(call, text(key), found.as_ref().map(|found| text(&found.value)));
        };
        match (op, answer) {
            (TxnOp::Run(program, _) | TxnOp::Commit(_, program, _), TxnReply::ProgramEvaluated(ran)) => {
                for (step, result) in program.then.iter().zip(ran.results.iter().flatten()) {
                    if let (Step::Get(key), StepResult::Found(found)) = (step, result) {
                        add(key, found);
                    }
                }
            }
            (_, TxnReply::ObservedKeys(seen)) => {
                op.keys()
                    .zip(seen)
                    .filter(|(_, seen)| !seen.may_be_stale)
                    .for_each(|(key, seen)| add(key, &seen.found_value));
            }
            _ => {}
        }
    }

    /// Adds a read of each key from `start` up to `end`.
    fn read_rows(&mut self, page: &Call, rows: &[(Bytes, Bytes)], start: &[u8], end: &[u8]) {
        for (key, found) in self.contents(page, rows, start, end) {
            self.add_read(page, key, found);
        }
    }

    /// Returns the value that `page` shows for each key from `start` up to `end`.
    fn contents(
        &mut self,
        page: &Call,
        rows: &[(Bytes, Bytes)],
        start: &[u8],
        end: &[u8],
    ) -> BTreeMap<String, Content> {
        let is_inside = |key: &[u8]| start <= key && (end.is_empty() || key < end);
        if !rows.is_sorted_by(|a, b| a.0 < b.0) || !rows.iter().all(|(key, _)| is_inside(key)) {
            self.contradict(page, "its rows are out of order, or outside of its range".into());
        }
        let keys = self.keys.iter().filter(|key| is_inside(key.as_bytes()));
        let mut found: BTreeMap<_, _> = keys.map(|key| (key.clone(), None)).collect();
        found.extend(rows.iter().map(|(key, value)| (text(key), Some(text(value)))));
        found
    }

    /// Checks that the remaining TTL in a response is consistent with some write of that value.
    fn check_ttl(&mut self, call: &Call, calls: &[Call]) {
        let Some((
            at,
            OpResult::Found(
                Some(FoundValue { remaining_ttl_millis: millis_left, value, .. }),
                ReadDetail::VersionAndTtl,
            ),
        )) = call.answer
        else {
            return;
        };
        let fits = |write: &Call| match (write.change().map(|change| change.ttl), millis_left) {
            (Some(Ttl::Millis(millis)), Some(left)) => {
                let passed = at.saturating_sub(write.request.at).div_ceil(NANOS_PER_MILLI) + 1;
                (millis.saturating_sub(passed)..=millis).contains(left)
            }
            (ttl, left) => ttl == Some(Ttl::Forever) && left.is_none(),
        };
        let mut writes = calls.iter().filter(|write| write.key() == call.key() && write.put() == Some(value));
        if !self.edited.contains(&text(call.key())) && !writes.any(fits) {
            let left = millis_left.map_or("for ever".into(), |millis| format!("for {millis} ms"));
            self.contradict(call, format!("the value {} stays {left}, which fits no write of it", text(value)));
        }
    }

    fn write(&mut self, call: &Call, Write { precondition: when, edit, ttl, .. }: &Write) {
        let key = text(call.key());
        if call.change().is_none() {
            return self.void_write(call, *when);
        }
        let required = match when {
            When::Absent => Some(None),
            When::Version(version) => self.content(call, Some(*version)),
            When::Always | When::Present => None,
        };
        let is_unmet = |old: &Content| required.as_ref().map_or(*when != When::Always && old.is_none(), |it| it != old);
        if call.old().is_some_and(|old| is_unmet(&old)) {
            self.contradict(call, "it is done, although its condition did not hold".into());
        }
        let (f, argument) = match (edit, call.old().or(required)) {
            (Edit::Put(new), Some(old)) => (Function::Cas, Value::Pair([old, Some(text(new))])),
            (Edit::Put(new), None) => (Function::Set, Value::Text(Some(text(new)))),
            (Edit::Remove, Some(old)) => (Function::Cas, Value::Pair([old, None])),
            (Edit::Remove, None) => (Function::Delete, Value::Text(None)),
            (Edit::Append(tail), Some(old)) => {
                let new = old.clone().unwrap_or_default() + &text(tail);
                (Function::Cas, Value::Pair([old, Some(new)]))
            }
            (Edit::Append(tail), None) => (Function::Append, Value::Text(Some(text(tail)))),
            (Edit::Add(number), _) => (Function::Add, Value::Text(Some(number.to_string()))),
            (Edit::Keep, Some(old)) => (Function::Cas, Value::Pair([old.clone(), old])),
            (Edit::Keep, None) => return self.end_ttl(call, *ttl),
            #[allow(unreachable_patterns, reason = "a new edit needs a model only when stories send it")]
            _ => return self.contradict(call, format!("the history has no operation for {edit:?}")),
        };
        let sum = call.written().filter(|_| f == Function::Add).map(|written| written.numeric_result.to_string());
        self.add(call, key, f, argument, sum);
        self.end_ttl(call, *ttl);
    }

    /// Adds a write whose condition did not hold, which counts as a read of the key.
    fn void_write(&mut self, call: &Call, when: When) {
        if when.holds(call.version()) {
            self.contradict(call, "it is not done, although its condition held".into());
        }
        if let Some(found) = call.old().or_else(|| self.content(call, call.version())) {
            self.add_read(call, text(call.key()), found);
        }
    }

    fn end_ttl(&mut self, call: &Call, ttl: Ttl) {
        let Ttl::Millis(millis) = ttl else { return };
        let key = text(call.key());
        let (f, value) = match call.put().filter(|_| !self.edited.contains(&key)) {
            Some(value) => (Function::Cas, Value::Pair([Some(text(value)), None])),
            None => (Function::Delete, Value::Text(None)),
        };
        let (process, time) = (self.events.len() as u64, call.request.at + millis * NANOS_PER_MILLI);
        self.events.push(Event { process, event_type: EventType::Invoke, f, key, value, time, node: None });
    }
}
