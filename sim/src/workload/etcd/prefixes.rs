//! An administrator fills a prefix of the keyspace, backs it up, changes it by mistake, and restores it while a rival
//! writes there too. Watchers must see the restore as ordinary revisions, which the checker explains with a
//! [`PrefixRestore`].

use std::{collections::BTreeSet, path::Path};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::future::join;
use matrixkv::{
    etcd_layer::proto::{
        DeleteRangeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest, RequestOp,
    },
    types::KeyRange,
};
use matrixkv_backup::{Consistency, Mode, Selection, back_up};
use serde_json::json;

use super::{
    caller::Caller,
    history::{is_unknown, revision_of},
    holder,
    prefix_restore::{Contents, PrefixRestore, Read},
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
