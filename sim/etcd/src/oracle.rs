//! The checker of the default keyspace. It follows all commits, and so knows the value of each key at each revision.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use matrixkv_etcd::{
    Message,
    proto::{Event, KeyValue, LockResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchResponse},
    rows::{self, Head, LogRow, encode_key_row_value},
};

use crate::{model, rows::Rows};

/// Tolerance for lease deadlines, because the layer measures time in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(crate) struct Oracle {
    /// The latest revision, or `None` before the first commit.
    revision: Option<i64>,
    mark: i64,
    /// The history of each key: the revisions that changed it, each with the new contents.
    keys: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    /// All events in the order of the log, without their previous values.
    events: Vec<Event>,
    /// For each lease, the latest deadline promised to its holder, and the time at which its row was deleted.
    promised: BTreeMap<i64, Duration>,
    ended: BTreeMap<i64, Duration>,
    /// Disables all checks. Set once a test has modified rows directly.
    pub is_disabled: bool,
    pub failures: Vec<String>,
}

impl Oracle {
    pub fn revision(&self) -> i64 {
        self.revision.unwrap_or(1)
    }

    pub fn fail(&mut self, why: String) {
        if !self.is_disabled {
            self.failures.push(why);
        }
    }

    fn key_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        self.keys.get(key)?.iter().rev().find(|(since, _)| *since <= revision)?.1.as_ref()
    }

    fn keys_at(&self, revision: i64) -> model::Keys {
        self.keys.keys().filter_map(|key| Some((key.clone(), self.key_at(key, revision)?.clone()))).collect()
    }

    /// Records and checks a transaction that `changed` these rows at `now`.
    pub fn see(&mut self, changed: &[Bytes], stored: &Rows, now: Duration) {
        let rows = rows::RowKeyBuilder::for_keyspace("");
        let mut suspects = Vec::new();
        for key in changed {
            let value = stored.get(key);
            if (rows.log_row_key(0)..rows.head_row_key()).contains(key) {
                value.into_iter().for_each(|row| self.append(LogRow::decode(row).expect("a row of the log"), stored));
            } else if *key == rows.head_row_key() {
                let mark = Head::decode_row(value.as_ref()).expect("a head").applied;
                let passed =
                    self.keys.iter().filter(|(_, changes)| changes.last().is_some_and(|last| last.0 > self.mark));
                suspects.extend(passed.map(|(key, _)| key.clone()));
                self.mark = mark;
            } else if rows.lease_key_range().contains(key) && value.is_none() {
                let id = i64::from_be_bytes(*key.last_chunk().expect("the key ends with the id"));
                self.ended.insert(id, now);
                self.check_lease(id);
            } else if let Some(key) = key.strip_prefix(&rows.current_value_key(&[])[..]) {
                suspects.push(Bytes::copy_from_slice(key));
            }
        }
        for key in suspects {
            let Some((revision, contents)) = self.keys.get(&key).and_then(|changes| changes.last()) else { continue };
            if *revision <= self.mark
                && stored.get(&rows.current_value_key(&key)) != contents.as_ref().map(encode_key_row_value)
            {
                self.fail(format!("the row of {key:?} lacks revision {revision}, and the mark is {}", self.mark));
            }
        }
    }

    fn append(&mut self, row: LogRow, stored: &Rows) {
        if row.after != self.revision() {
            self.fail(format!("a commit follows revision {}, and the last one is {}", row.after, self.revision()));
        }
        self.revision = Some(row.last);
        let part = |number| {
            stored.get(&rows::RowKeyBuilder::for_keyspace("").commit_part_row_key(row.after, row.commits, number))
        };
        let parts = (0..row.parts.len()).filter_map(part).map(|part| LogRow::decode(part).expect("a part"));
        for event in parts.flat_map(|part| part.events).chain(row.events.clone()) {
            self.events.push(Event { prev_kv: None, ..event.clone() });
            let kv = event.kv.expect("an event has a key");
            let before = self.key_at(&kv.key, i64::MAX);
            if before != event.prev_kv.as_ref() {
                self.fail(format!("revision {} rests on {:?}, and not on {before:?}", kv.mod_revision, event.prev_kv));
            }
            let after = (kv.version > 0).then(|| kv.clone());
            self.keys.entry(kv.key).or_default().push((kv.mod_revision, after));
        }
    }

    /// Checks the response to a range request that was sent at revision `sent_at`.
    pub fn check_range(&mut self, request: &RangeRequest, response: &RangeResponse, sent_at: i64) {
        let header = response.header.as_ref().map_or(0, |header| header.revision);
        let revision = if request.revision > 0 { request.revision } else { header };
        let expected =
            RangeResponse { header: response.header.clone(), ..model::range(&self.keys_at(revision), request) };
        if header < sent_at || *response != expected {
            self.fail(format!("{request:?} after revision {sent_at} gets {response:?}, and not {expected:?}"));
        }
    }

    /// Checks the response to a write that was sent at revision `sent_at`, and claims `changes` keys at `revision`.
    pub fn check_write(&mut self, op: RequestOp, sent_at: i64, changes: i64, revision: i64) {
        let request = TxnRequest { success: vec![op], ..TxnRequest::default() };
        // A deletion that finds no key creates no revision.
        let before = revision - i64::from(changes > 0);
        let mut keys = self.keys_at(before);
        let (_, events) = model::execute(&keys, &request, revision);
        events.iter().for_each(|event| model::apply(&mut keys, event));
        let is_committed = revision <= self.revision() && keys == self.keys_at(revision);
        if before < sent_at || events.len() as i64 != changes || !is_committed {
            self.fail(format!("{request:?} after revision {sent_at} wrongly claims {changes} keys at {revision}"));
        }
    }

    /// Returns how many revisions have put `value`.
    pub fn count_puts(&self, value: &str) -> usize {
        self.events.iter().flat_map(|event| &event.kv).filter(|kv| kv.value == value).count()
    }

    /// Checks that a watcher of `prefix` gets exactly the events from revision `next` up to the last one in `response`,
    /// or up to the revision of a progress notification. Returns the revision that the watcher needs next.
    pub fn check_watch(&mut self, prefix: &str, next: i64, response: &WatchResponse) -> i64 {
        let last = response.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        let last = last.or(response.header.as_ref().map(|header| header.revision)).unwrap_or_default();
        let is_due = |kv: &KeyValue| kv.key.starts_with(prefix.as_bytes()) && (next..=last).contains(&kv.mod_revision);
        let expected = Vec::from_iter(self.events.iter().filter(|event| event.kv.iter().any(is_due)).cloned());
        if response.events != expected {
            self.fail(format!("a watch of {prefix} from revision {next} gets {response:?}, and not {expected:?}"));
        }
        next.max(last + 1)
    }

    /// Checks that the lock `name` was granted to its oldest candidate.
    pub fn check_lock(&mut self, name: &str, LockResponse { header, key }: &LockResponse) {
        let keys = self.keys_at(header.as_ref().map_or(0, |header| header.revision));
        let candidates = keys.values().filter(|kv| kv.key.starts_with(name.as_bytes()));
        let oldest = candidates.min_by_key(|kv| kv.create_revision);
        if oldest.is_none_or(|kv| kv.key != key) {
            self.fail(format!("{key:?} gets the lock with {header:?}, and the oldest candidate is {oldest:?}"));
        }
    }

    /// Records that a client was told that a lease lasts at least `until`. Assumes that the client does not revoke it.
    pub fn promise(&mut self, id: i64, until: Duration) {
        let promised = self.promised.entry(id).or_default();
        *promised = until.max(*promised);
        self.check_lease(id);
    }

    fn check_lease(&mut self, id: i64) {
        if let Some((ended, promised)) = self.ended.get(&id).zip(self.promised.get(&id))
            && *ended + ROUNDING < *promised
        {
            self.fail(format!("lease {id} has ended at {ended:?}, and was promised until {promised:?}"));
        }
    }
}
