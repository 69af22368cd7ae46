//! An administrator fills a prefix of the keyspace, backs it up, changes it by mistake, and restores it while a rival
//! writes there too. Watchers must see the restore as ordinary revisions, which the checker explains with a
//! [`PrefixRestore`].

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::future::join;
use matrixkv::{
    etcd_layer::proto::{
        DeleteRangeRequest, Event, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PUT, PutRequest, RangeRequest,
        RequestOp,
    },
    types::KeyRange,
};
use matrixkv_backup::{Consistency, Mode, Preview, Selection, back_up};
use serde_json::json;

use super::{
    caller::Caller,
    history::{is_unknown, revision_of},
    holder,
    tools::{PACE, RETRY, keyspace_title},
};
use crate::{
    client::BACK_OFF,
    cluster::{Cluster, call::Call},
    knobs::{millis, pick},
    plan::Plan,
    workload::backups::SimStorage,
};

const ROUNDS_MAX: usize = 3;
/// The keys of a prefix that have no lease.
const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];
const LEASED: &str = "leased";
/// The TTL of the lease in seconds. It outlasts most rounds.
const LEASE_TTL: i64 = 8;
const RIVAL_WRITES: usize = 4;
const READ_TRIES: usize = 10;

/// Values with their leases.
type Contents = BTreeMap<Bytes, (Bytes, i64)>;

/// One restore of a prefix.
pub struct PrefixRestore {
    prefix: String,
    mode: Mode,
    /// The prefix in the backup.
    saved: Contents,
    /// The prefix before the restore.
    before: Contents,
    /// Keys with a write whose outcome is unknown. Neither `saved` nor `before` is reliable for them.
    uncertain: BTreeSet<Bytes>,
    /// Keys that the rival may have written during the restore.
    raced: BTreeSet<Bytes>,
    preview: Option<Preview>,
    /// The highest revision that any client had seen when the restore began.
    began: i64,
    /// A read after the restore has succeeded.
    after: Option<Read>,
}

struct Read {
    revision: i64,
    contents: Contents,
    /// Whether the lease is known to have outlasted the read.
    has_lease: bool,
}

impl PrefixRestore {
    /// Returns whether this restore may have made `revision`. After its success it may make no more.
    pub fn explains(&self, revision: i64, events: &[Event]) -> bool {
        let is_during = self.began < revision && self.after.as_ref().is_none_or(|after| revision <= after.revision);
        is_during && events.iter().all(|event| self.may_cause(event))
    }

    fn may_cause(&self, event: &Event) -> bool {
        let Some(kv) = event.kv.as_ref().filter(|kv| kv.key.starts_with(self.prefix.as_bytes())) else { return false };
        let saved = self.saved.get(&kv.key);
        if self.uncertain.contains(&kv.key) {
            return true;
        }
        if event.kind != PUT {
            return self.mode == Mode::Rewind && saved.is_none_or(|(_, lease)| *lease != 0);
        }
        let may_replace =
            event.prev_kv.as_ref().is_none_or(|old| self.mode != Mode::AddMissing && old.value != kv.value);
        may_replace && saved == Some(&(kv.value.clone(), kv.lease))
    }

    /// Checks the counts of the dry run, and the contents after the restore.
    pub fn check(&self) -> Result<(), String> {
        let PrefixRestore { prefix, mode, saved, before, .. } = self;
        // A leased key that is still there may expire during the dry run.
        let is_certain = self.uncertain.is_empty() && before.values().all(|(_, lease)| *lease == 0);
        if let Some(preview) = self.preview.filter(|_| is_certain) {
            let absent = saved.keys().filter(|key| !before.contains_key(*key)).count() as u64;
            let equal = saved.iter().filter(|(key, contents)| before.get(*key) == Some(contents)).count() as u64;
            let extra = before.keys().filter(|key| *mode == Mode::Rewind && !saved.contains_key(*key)).count() as u64;
            let ended = preview.ended.min(saved.values().filter(|(_, lease)| *lease != 0).count() as u64);
            let different = saved.len() as u64 - absent - equal;
            let expected = Preview { missing: absent - ended, different, equal, ended, extra };
            if preview != expected {
                return Err(format!("a dry run of {mode:?} counts {preview:?} in {prefix}, not {expected:?}"));
            }
        }
        let Some(after) = &self.after else { return Ok(()) };
        for key in saved.keys().chain(before.keys()).chain(after.contents.keys()) {
            let expected = match mode {
                Mode::AddMissing => before.get(key).or(saved.get(key)),
                Mode::Overwrite => saved.get(key).or(before.get(key)),
                Mode::Rewind => saved.get(key),
            };
            let found = after.contents.get(key);
            let has_expired = found.is_none() && !after.has_lease && expected.is_some_and(|(_, lease)| *lease != 0);
            if found != expected && !has_expired && !self.uncertain.contains(key) && !self.raced.contains(key) {
                return Err(format!("after a restore with {mode:?}, {key:?} is {found:?}, and not {expected:?}"));
            }
        }
        Ok(())
    }
}

/// A client that tracks its writes to one prefix.
struct Writer {
    caller: Caller,
    prefix: String,
    contents: Contents,
    uncertain: BTreeSet<Bytes>,
    writes: usize,
}

impl Writer {
    fn new(caller: Caller, prefix: &str) -> Writer {
        let caller = caller.with_long_timeout();
        Writer { caller, prefix: prefix.into(), contents: Contents::new(), uncertain: BTreeSet::new(), writes: 0 }
    }

    fn key(&self, name: &str) -> Bytes {
        format!("{}{name}", self.prefix).into()
    }

    /// Puts a unique value.
    async fn put(&mut self, name: &str, lease: i64) {
        self.writes += 1;
        let key = self.key(name);
        let value = Bytes::from(format!("{}-{}", self.writes, self.caller.name));
        let put = PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() };
        if self.send(&key, RequestOp { request_put: Some(put), ..RequestOp::default() }).await {
            self.contents.insert(key, (value, lease));
        }
    }

    async fn delete(&mut self, name: &str) {
        let key = self.key(name);
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        if self.send(&key, RequestOp { request_delete_range: Some(delete), ..RequestOp::default() }).await {
            self.contents.remove(&key);
        }
    }

    /// Returns whether the write is acknowledged.
    async fn send(&mut self, key: &Bytes, op: RequestOp) -> bool {
        let outcome = self.caller.op(op).await;
        if outcome.as_ref().is_err_and(is_unknown) {
            self.uncertain.insert(key.clone());
        }
        outcome.is_ok()
    }

    /// Reads the prefix, and then looks up `lease`.
    async fn read(&mut self, lease: Option<i64>) -> Option<Read> {
        let KeyRange { start, end } = KeyRange::of_prefix(self.prefix.as_bytes());
        let request = RangeRequest { key: start.into(), range_end: end.into(), ..RangeRequest::default() };
        for _ in 0..READ_TRIES {
            let Ok(found) = self.caller.range(request.clone()).await else {
                self.caller.world.sleep(BACK_OFF.1).await;
                continue;
            };
            let mut has_lease = false;
            if let Some(id) = lease {
                let request = LeaseTimeToLiveRequest { id, keys: false };
                let response = self.caller.call::<LeaseTimeToLiveResponse>("Lease/LeaseTimeToLive", &request).await;
                has_lease = response.is_ok_and(|response| response.ttl > 0);
            }
            let contents = found.kvs.into_iter().map(|kv| (kv.key, (kv.value, kv.lease))).collect();
            return Some(Read { revision: revision_of(&found.header), contents, has_lease });
        }
        None
    }
}

/// Restores a few prefixes, one after the other.
pub async fn restore(mut caller: Caller, plan: &Plan) {
    let world = caller.world.clone();
    world.sleep_until(caller.rng.duration(plan.heal_at / 10, plan.heal_at / 2)).await;
    for round in 0..ROUNDS_MAX {
        if world.now() >= plan.end_at {
            return;
        }
        let writer = |role: &str, prefix: &str| {
            Writer::new(Caller::new(&world, &caller.history, format!("{role}{round}")), prefix)
        };
        let prefix = format!("ns{round}/");
        restore_one(writer("owner", &prefix), writer("rival", &prefix), plan).await;
        send_delayed_write(writer("undoer", &format!("delayed{round}/"))).await;
    }
}

async fn restore_one(mut owner: Writer, mut rival: Writer, plan: &Plan) {
    let world = &owner.caller.world.clone();
    let env = &owner.caller.env.clone();
    let history = owner.caller.history.clone();
    let nodes = Vec::from_iter((0..world.knobs().nodes).map(|node| world.client_address(node)));
    let lease = holder::grant(&mut owner.caller, LEASE_TTL).await.map(|(id, _)| id);
    if let Some(lease) = lease {
        owner.put(LEASED, lease).await;
    }
    for name in &NAMES[..6] {
        owner.put(name, 0).await;
    }
    // The backup often has these last writes only in the log, and older contents in the rows of their keys.
    owner.put("a", 0).await;
    owner.delete("f").await;
    let saved = owner.contents.clone();
    let context = SimStorage::default().context(env, &nodes);
    let backup = loop {
        let dir = format!("/prefix-{}", world.now().as_millis());
        if let Ok(backup) = back_up(&context, Path::new(&dir), None, PACE, Consistency::Snapshot).await {
            break backup;
        }
        if world.now() >= plan.end_at {
            return;
        }
        world.sleep(BACK_OFF.1).await;
    };
    // The backup lacks a key whose lease ended before it.
    if !owner.read(lease).await.is_some_and(|read| read.has_lease) && lease.is_some() {
        owner.uncertain.insert(owner.key(LEASED));
    }

    for name in ["a", "b", LEASED] {
        owner.delete(name).await;
    }
    for name in ["c", "f", "g"] {
        owner.put(name, 0).await;
    }
    if let Some(lease) = lease.filter(|_| owner.caller.rng.chance(0.5)) {
        holder::revoke(&mut owner.caller, lease).await;
    }

    let mode = pick(&mut owner.caller.rng, &[Mode::AddMissing, Mode::Overwrite, Mode::Rewind]);
    let selection = Selection::prefix(owner.prefix.as_bytes());
    let Ok(keyspace) = backup.keyspace(keyspace_title(world)) else { return };
    let preview = keyspace.preview(env, &nodes, &selection, mode, RETRY).await.ok();
    let began = history.lock().newest;
    let race = async {
        let mut raced = BTreeSet::new();
        for _ in 0..rival.caller.rng.below(RIVAL_WRITES as u64 + 1) {
            rival.caller.think(millis(20)).await;
            let name = pick(&mut rival.caller.rng, &NAMES);
            raced.insert(rival.key(name));
            if rival.caller.rng.chance(0.7) { rival.put(name, 0).await } else { rival.delete(name).await }
        }
        raced
    };
    let (restored, raced) = join(keyspace.restore(env, &nodes, &selection, mode, RETRY, |_| {}), race).await;
    let mut after = None;
    if restored.is_ok() {
        world.record().count("etcd prefixes restored", 1);
        after = owner.read(lease).await;
    }
    let Writer { prefix, contents: before, uncertain, .. } = owner;
    let restore = PrefixRestore { prefix, mode, saved, before, uncertain, raced, preview, began, after };
    history.lock().prefix_restores.push(restore);
}

/// Sends a restore's put of a missing key only after a client has created and deleted that key, as a paused node
/// would. The history records no call for it, so the checker reports a revision that it makes.
async fn send_delayed_write(mut client: Writer) {
    let world = &client.caller.world.clone();
    let keyspace = keyspace_title(world);
    let key = BASE64_STANDARD.encode(client.key("a"));
    let read = json!({ "keyspace": keyspace, "start": key, "end": "", "leases": [] });
    let page = Call::post("/keyspaces/read", read).to_any(world, client.caller.rng.nonzero_id()).await;
    client.put("a", 0).await;
    if page.status() != Some(200) || client.contents.is_empty() {
        return;
    }
    client.delete("a").await;
    let page = page.json();
    let changes = json!([{ "key": key, "value": BASE64_STANDARD.encode("delayed"), "lease": 0 }]);
    let write = json!({ "keyspace": keyspace, "generation": page["generation"], "revision": page["revision"], "changes": changes });
    if Call::post("/keyspaces/write", write).to_any(world, client.caller.rng.nonzero_id()).await.status() == Some(200) {
        world.record().count("delayed writes of etcd restores", 1);
    }
}
