//! A sequential model of etcd's keys. It shares only the message types with the product's etcd layer. Both this crate's
//! oracle and the workload that runs in whole clusters compare responses with it.

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;
use matrixkv_etcd::proto::{
    COMPARE_RESULTS, COMPARE_TARGETS, Compare, DELETE, DeleteRangeRequest, DeleteRangeResponse, Event, KeyValue, PUT,
    PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseOp, SORT_ORDERS, SORT_TARGETS, TxnRequest,
    TxnResponse,
};

/// The keys at one revision.
pub type Keys = BTreeMap<Bytes, KeyValue>;

/// Returns whether `key` is in a request's range. An empty `end` selects only `start`, and a single zero byte selects
/// all keys from `start` on.
pub fn is_within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => start <= key,
        _ => start <= key && key < end,
    }
}

fn select<'a>(keys: &'a Keys, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
    keys.values().filter(move |kv| is_within(&kv.key, start, end))
}

/// Applies one event to `keys`.
pub fn apply(keys: &mut Keys, event: &Event) {
    let kv = event.kv.clone().unwrap_or_default();
    if event.kind == PUT {
        keys.insert(kv.key.clone(), kv);
    } else {
        keys.remove(&kv.key);
    }
}

/// Returns the event for the deletion of `kv` at `revision`.
pub fn deletion(kv: &KeyValue, revision: i64) -> Event {
    let tombstone = KeyValue { key: kv.key.clone(), mod_revision: revision, ..KeyValue::default() };
    Event { kind: DELETE, kv: Some(tombstone), prev_kv: Some(kv.clone()) }
}

/// Executes `request` as `revision`. Returns its response, without headers, and its events.
pub fn execute(before: &Keys, request: &TxnRequest, revision: i64) -> (TxnResponse, Vec<Event>) {
    let mut execution = Execution { before, keys: before.clone(), revision, events: Vec::new(), has_failed: false };
    let response = execution.txn(request);
    if execution.has_failed { Default::default() } else { (response, execution.events) }
}

struct Execution<'a> {
    /// The keys before the transaction. All comparisons see these, even nested ones, while ranges see the preceding
    /// writes.
    before: &'a Keys,
    keys: Keys,
    revision: i64,
    events: Vec<Event>,
    /// Whether a put tried to keep the value or lease of a missing key.
    has_failed: bool,
}

impl Execution<'_> {
    fn txn(&mut self, request: &TxnRequest) -> TxnResponse {
        let succeeded = request.compare.iter().all(|compare| holds(self.before, compare));
        let mut responses = Vec::new();
        for op in if succeeded { &request.success } else { &request.failure } {
            responses.push(ResponseOp {
                response_range: op.request_range.as_ref().map(|request| range(&self.keys, request)),
                response_put: op.request_put.as_ref().map(|request| self.put(request)),
                response_delete_range: op.request_delete_range.as_ref().map(|request| self.delete(request)),
                response_txn: op.request_txn.as_ref().map(|request| self.txn(request)),
            });
        }
        TxnResponse { header: None, succeeded, responses }
    }

    fn put(&mut self, request: &PutRequest) -> PutResponse {
        let previous = self.keys.get(&request.key).cloned();
        let kept = previous.clone().unwrap_or_default();
        self.has_failed |= previous.is_none() && (request.ignore_value || request.ignore_lease);
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: previous.as_ref().map_or(self.revision, |kv| kv.create_revision),
            mod_revision: self.revision,
            version: previous.as_ref().map_or(1, |kv| kv.version + 1),
            value: if request.ignore_value { kept.value } else { request.value.clone() },
            lease: if request.ignore_lease { kept.lease } else { request.lease },
        };
        self.emit(Event { kind: PUT, kv: Some(kv), prev_kv: previous.clone() });
        PutResponse { header: None, prev_kv: previous.filter(|_| request.prev_kv) }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let found: Vec<_> = select(&self.keys, &request.key, &request.range_end).cloned().collect();
        for kv in &found {
            self.emit(deletion(kv, self.revision));
        }
        let deleted = found.len() as i64;
        DeleteRangeResponse { header: None, deleted, prev_kvs: if request.prev_kv { found } else { Vec::new() } }
    }

    fn emit(&mut self, event: Event) {
        apply(&mut self.keys, &event);
        self.events.push(event);
    }
}

/// Returns the response to `request`, without its header. `keys` must be those of the revision that it reads.
pub fn range(keys: &Keys, request: &RangeRequest) -> RangeResponse {
    let mut kvs: Vec<_> = select(keys, &request.key, &request.range_end).cloned().collect();
    let count = kvs.len() as i64;
    let is_between = |revision, min, max| revision >= min && (max == 0 || revision <= max);
    kvs.retain(|kv| {
        !request.count_only
            && is_between(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_between(kv.create_revision, request.min_create_revision, request.max_create_revision)
    });
    kvs.sort_by(|a, b| {
        let (a, b) = if SORT_ORDERS[request.sort_order as usize] == "DESCEND" { (b, a) } else { (a, b) };
        match SORT_TARGETS[request.sort_target as usize] {
            "KEY" => a.key.cmp(&b.key),
            "VERSION" => a.version.cmp(&b.version),
            "CREATE" => a.create_revision.cmp(&b.create_revision),
            "MOD" => a.mod_revision.cmp(&b.mod_revision),
            _ => a.value.cmp(&b.value),
        }
    });
    let more = request.limit > 0 && kvs.len() as i64 > request.limit;
    if more {
        kvs.truncate(request.limit as usize);
    }
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    RangeResponse { header: None, kvs, more, count }
}

/// Returns whether a comparison holds for all keys in its range. A missing key has zero in each number, and no value.
fn holds(keys: &Keys, compare: &Compare) -> bool {
    let target = COMPARE_TARGETS[compare.target as usize];
    let passes = |kv: &KeyValue| {
        let order = match target {
            "VERSION" => Some(kv.version).cmp(&compare.version),
            "CREATE" => Some(kv.create_revision).cmp(&compare.create_revision),
            "MOD" => Some(kv.mod_revision).cmp(&compare.mod_revision),
            "VALUE" => Some(&kv.value).cmp(&compare.value.as_ref()),
            _ => Some(kv.lease).cmp(&compare.lease),
        };
        match COMPARE_RESULTS[compare.result as usize] {
            "EQUAL" => order == Ordering::Equal,
            "GREATER" => order == Ordering::Greater,
            "LESS" => order == Ordering::Less,
            _ => order != Ordering::Equal,
        }
    };
    let mut found = select(keys, &compare.key, &compare.range_end).peekable();
    if found.peek().is_some() { found.all(passes) } else { target != "VALUE" && passes(&KeyValue::default()) }
}

/// Strips all headers from `response`, so that it can be compared with the result of [`execute`].
pub fn without_headers(mut response: TxnResponse) -> TxnResponse {
    response.header = None;
    for op in &mut response.responses {
        op.response_range.iter_mut().for_each(|range| range.header = None);
        op.response_put.iter_mut().for_each(|put| put.header = None);
        op.response_delete_range.iter_mut().for_each(|delete| delete.header = None);
        op.response_txn = op.response_txn.take().map(without_headers);
    }
    response
}

/// Returns whether `response` shows that a key changed.
pub fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|op| {
        op.response_put.is_some()
            || op.response_delete_range.as_ref().is_some_and(|delete| delete.deleted > 0)
            || op.response_txn.as_ref().is_some_and(has_written)
    })
}
