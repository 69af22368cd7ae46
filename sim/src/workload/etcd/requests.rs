//! Clients that read, write and compact a few shared keys.

use std::time::Duration;

use bytes::Bytes;
use matrixkv::{
    etcd_layer::{
        Status,
        proto::{
            COMPARE_RESULTS, COMPARE_TARGETS, CompactionRequest, Compare, DeleteRangeRequest, HeaderResponse,
            PutRequest, RangeRequest, RequestOp, SORT_ORDERS, SORT_TARGETS, TxnRequest,
        },
    },
    types::Rng,
};

use super::{
    Etcd,
    caller::Caller,
    history::{is_unknown, revision_of},
};
use crate::{
    cluster::Cluster,
    knobs::{millis, pick},
    world::State,
};

/// The number of shared keys.
pub const KEYS: u64 = 8;

/// How far an old revision usually lies behind the newest one, at most.
pub const REVISIONS_BACK: u64 = 12;

/// A value of this size does not fit the key cache when `etcd-tail-bytes` is small, while ordinary values do.
const UNCACHED_VALUE_BYTES: usize = 600;

/// A value of this size is charged to its node's memory budget.
const LONG_VALUE_BYTES: usize = 5000;

/// The maximum nesting depth of transactions.
const DEPTH_MAX: usize = 2;

pub fn key(index: u64) -> Bytes {
    format!("k{index}").into()
}

/// Returns a request that reads all keys at the current revision.
pub fn all_keys() -> RangeRequest {
    RangeRequest { key: Bytes::from_static(&[0]), range_end: Bytes::from_static(&[0]), ..RangeRequest::default() }
}

/// Draws the start and end of a range: one key, some keys, or all keys from one on.
pub fn draw_range(rng: &mut Rng) -> (Bytes, Bytes) {
    let start = rng.below(KEYS);
    match rng.below(3) {
        0 => (key(start), Bytes::new()),
        1 => (key(start), key(rng.between(start + 1, KEYS))),
        _ => (key(start / 2), all_keys().range_end),
    }
}

const READS_AT_LAGGARD: usize = 40;

/// Sends random requests until `end_at`.
pub async fn send_until(mut caller: Caller, end_at: Duration) {
    // Slow down if a few log rows fill a shard, because one more shard costs more to simulate than many requests.
    let is_dense = caller.world.knobs().get::<Etcd>().is_dense;
    let think_max = if caller.world.knobs().splits() && !is_dense { millis(900) } else { millis(300) };
    let mut values = 0;
    while caller.world.now() < end_at {
        caller.think(think_max).await;
        match caller.rng.below(40) {
            0 => compact(&mut caller).await,
            1..8 => list(&mut caller).await,
            8..16 => read(&mut caller).await,
            _ => write(&mut caller, &mut values, is_dense).await,
        }
    }
}

/// Whenever a node is paused, sends it back-to-back serializable reads while it resumes and catches up.
pub async fn read_at_laggards(caller: Caller, end_at: Duration) {
    let mut caller = caller.with_long_timeout();
    let world = caller.world.clone();
    while world.now() < end_at {
        world.sleep(millis(100)).await;
        let Some(node) = (0..world.knobs().nodes).find(|node| world.state(*node) == State::Paused) else { continue };
        (caller.node, caller.is_pinned) = (node, true);
        for _ in 0..READS_AT_LAGGARD {
            let request = draw_read(&mut caller.rng, caller.history.lock().newest);
            if caller.range(RangeRequest { serializable: true, ..request }).await.is_err() || world.now() >= end_at {
                break;
            }
        }
    }
}

/// Draws a past revision. Some are so old that no node has that part of the log in memory.
fn draw_old_revision(caller: &mut Caller) -> i64 {
    let back = pick(&mut caller.rng, &[REVISIONS_BACK, REVISIONS_BACK, 10 * REVISIONS_BACK]);
    (caller.history.lock().newest - caller.rng.below(back) as i64).max(1)
}

fn draw_read(rng: &mut Rng, newest: i64) -> RangeRequest {
    let (key, range_end) = draw_range(rng);
    let sort_order = rng.below(SORT_ORDERS.len() as u64) as i32;
    // Without an order, etcd applies the limit before it sorts.
    let sort_target = if sort_order > 0 && rng.chance(0.4) { rng.below(SORT_TARGETS.len() as u64) as i32 } else { 0 };
    let mut filter = || if rng.chance(0.06) { (newest - rng.below(REVISIONS_BACK) as i64).max(0) } else { 0 };
    RangeRequest {
        min_mod_revision: filter(),
        max_mod_revision: filter(),
        min_create_revision: filter(),
        max_create_revision: filter(),
        key,
        range_end,
        limit: rng.below(4) as i64,
        sort_order,
        sort_target,
        keys_only: rng.chance(0.1),
        count_only: rng.chance(0.1),
        ..RangeRequest::default()
    }
}

async fn read(caller: &mut Caller) {
    let mut request = draw_read(&mut caller.rng, caller.history.lock().newest);
    match caller.rng.below(8) {
        0 => request.serializable = true,
        1..4 => request.revision = draw_old_revision(caller),
        _ => {}
    }
    let _ = caller.range(request).await;
}

/// Lists all keys in pages at a single revision, as Kubernetes does.
async fn list(caller: &mut Caller) {
    let mut request = RangeRequest { limit: caller.rng.between(2, 5) as i64, ..all_keys() };
    if caller.rng.chance(0.3) {
        request.revision = draw_old_revision(caller);
    }
    while let Ok(page) = caller.range(request.clone()).await {
        let Some(last) = page.kvs.last().filter(|last| page.more && last.key >= request.key) else { return };
        request.key = [&last.key[..], &[0]].concat().into();
        if request.revision == 0 {
            request.revision = revision_of(&page.header);
        }
        caller.think(millis(100)).await;
    }
}

async fn compact(caller: &mut Caller) {
    // Compact only revisions that a watcher has received, because others could not be checked.
    let logged = caller.history.lock().log.keys().next_back().copied();
    // Compact less often with many clients, or hardly any history would remain.
    let share = 4.0 / caller.world.knobs().etcd_clients as f64;
    let Some(logged) = logged.filter(|_| caller.rng.chance(share.min(1.0))) else { return };
    let (revision, sent) = (draw_old_revision(caller).min(logged), caller.world.now());
    let request = CompactionRequest { revision, physical: caller.rng.chance(0.2) };
    let outcome = caller.call::<HeaderResponse>("KV/Compact", &request).await;
    let mut history = caller.history.lock();
    match outcome {
        Ok(_) => {
            history.compacted = history.compacted.max(revision);
            history.compactions.push((revision, sent));
            caller.world.record().count("etcd compactions", 1);
        }
        Err(status) if is_unknown(&status) => history.compactions.push((revision, sent)),
        Err(status) if status == Status::COMPACTED => history.called_compacted.push((revision - 1, caller.world.now())),
        Err(_) => {}
    }
}

async fn write(caller: &mut Caller, values: &mut u64, has_long_values: bool) {
    let (newest, lease) = {
        let history = caller.history.lock();
        let recent = history.leases.keys().rev().nth(caller.rng.below(3) as usize);
        (history.newest, recent.copied().filter(|_| caller.rng.chance(0.3)).unwrap_or(0))
    };
    let unwritten = caller.rng.below(KEYS);
    let op =
        Draw { rng: &mut caller.rng, client: &caller.name, values, newest, lease, unwritten, has_long_values }.write(0);
    if caller.op(op).await == Err(Status::LEASE_NOT_FOUND) {
        if lease == 0 {
            return caller.note_invalid("a write without a lease misses its lease".into());
        }
        caller.history.lock().miss_lease(lease, caller.world.now());
    }
}

/// The state for drawing one request.
struct Draw<'a> {
    rng: &'a mut Rng,
    client: &'a str,
    /// The number of values that the client has drawn, which makes the value of each put unique.
    values: &'a mut u64,
    newest: i64,
    /// The lease of all puts in the request, or 0.
    lease: i64,
    /// The first key that no operation writes yet. etcd refuses a transaction that writes a key twice.
    unwritten: u64,
    has_long_values: bool,
}

impl Draw<'_> {
    fn write(&mut self, depth: usize) -> RequestOp {
        let (mut op, first, prev_kv) = (RequestOp::default(), self.unwritten, self.rng.chance(0.5));
        match self.rng.below(10) {
            _ if first == KEYS => op.request_range = Some(draw_read(self.rng, self.newest)),
            0..4 if depth < DEPTH_MAX => op.request_txn = Some(self.txn(depth + 1)),
            4 => {
                self.unwritten = self.rng.between(first + 1, KEYS);
                op.request_delete_range =
                    Some(DeleteRangeRequest { key: key(first), range_end: key(self.unwritten), prev_kv });
            }
            _ => {
                self.unwritten += 1;
                *self.values += 1;
                let (ignore_value, ignore_lease) = (self.rng.chance(0.04), self.rng.chance(0.04));
                let width = match self.has_long_values.then(|| self.rng.below(200)) {
                    Some(0) => LONG_VALUE_BYTES,
                    Some(1..20) => UNCACHED_VALUE_BYTES,
                    _ => 0,
                };
                let value = if ignore_value {
                    Bytes::new()
                } else {
                    format!("{}-{:.<width$}", self.values, self.client).into()
                };
                let lease = if ignore_lease { 0 } else { self.lease };
                op.request_put =
                    Some(PutRequest { key: key(first), value, lease, prev_kv, ignore_value, ignore_lease });
            }
        }
        op
    }

    fn txn(&mut self, depth: usize) -> TxnRequest {
        let compare = (0..self.rng.between(1, 2)).map(|_| self.compare()).collect();
        // Only one branch runs, so both may write the same keys.
        let first = self.unwritten;
        let success = self.branch(depth);
        let after_success = std::mem::replace(&mut self.unwritten, first);
        let failure = self.branch(depth);
        self.unwritten = self.unwritten.max(after_success);
        TxnRequest { compare, success, failure }
    }

    fn branch(&mut self, depth: usize) -> Vec<RequestOp> {
        let mut ops: Vec<_> = (0..self.rng.below(4)).map(|_| self.write(depth)).collect();
        if self.rng.chance(0.5) {
            ops.push(RequestOp { request_range: Some(draw_read(self.rng, self.newest)), ..RequestOp::default() });
        }
        if self.rng.chance(0.3) {
            ops.reverse();
        }
        ops
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = draw_range(self.rng);
        let (result, target) = (self.rng.below(COMPARE_RESULTS.len() as u64), self.rng.below(5) as usize);
        let mut compare =
            Compare { result: result as i32, target: target as i32, key, range_end, ..Compare::default() };
        let revision = Some((self.newest - self.rng.below(REVISIONS_BACK) as i64).max(0));
        match COMPARE_TARGETS[target] {
            "VERSION" => compare.version = Some(self.rng.below(4) as i64),
            "CREATE" => compare.create_revision = revision,
            "MOD" => compare.mod_revision = revision,
            "VALUE" => compare.value = Some(self.values.to_string().into()),
            _ => compare.lease = Some(self.lease),
        }
        compare
    }
}
