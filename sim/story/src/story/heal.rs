//! The command `heal`: all faults end, and the stores must recover.

use std::collections::BTreeSet;

use bytes::Bytes;
use matrixkv::{
    store::Input,
    types::{NodeComponent, StoreId, TraceEvent},
    wire::{DataReply, FoundValue, Op, OpResult, Read, ReadDetail},
};

use super::{
    Cluster, Pace,
    requests::Router,
    turns::{DISK_BYTES, WAVES_MAX},
};
use crate::check::{Invariant, Observer, leftovers};

/// The number of ticks within which each recovery condition must be met. It must exceed the 100 ticks for which a store
/// holds the view of an abandoned export.
const TICKS_MAX: u64 = 400;

/// How long a key may outlive its TTL.
const GRACE_MILLIS: u64 = 5000;

/// The time after which a shard has forgotten the id of every write.
const FORGETTING_MILLIS: u64 = 11 * 60_000;

impl Cluster {
    /// Ends all faults, and checks that the cluster recovers. Every request must get a response, every replica must
    /// catch up without further requests, and no work may remain. Then every key is read, TTLs and write ids expire,
    /// every shard must accept a write, and no disk may have leftover rows.
    pub(super) fn heal(&mut self) {
        let observer = self.checks.as_ref().expect("`heal` needs `check`").observer.clone();
        self.end_faults();
        observer.request_leak_check(&self.stores().iter().map(|id| *id as usize).collect::<Vec<_>>());
        // The stores of a story make no RPCs, so report that none are pending.
        self.stores().iter().for_each(|id| {
            self.observe(*id, &TraceEvent::PendingWorkCounts { component: NodeComponent::Rpcs, counts: vec![] })
        });
        self.require(|cluster| cluster.unfinished(&observer));
        let written = self.requests.all.iter().filter(|request| !request.op.is_read());
        let keys: BTreeSet<_> = written.map(|request| Bytes::copy_from_slice(request.op.key())).collect();
        keys.iter().for_each(|key| self.read_everywhere(key));
        self.outlast_write_ids(&keys);
        for key in self.first_keys() {
            self.serve(&Op::set(key, "healed".into()));
        }
        self.require(|cluster| cluster.unfinished(&observer).or_else(|| cluster.leftovers()));
    }

    /// Lets all write ids expire, because a row is rewritten when it forgets them. That is safe, since no retry is in
    /// flight any more.
    fn outlast_write_ids(&mut self, keys: &BTreeSet<Bytes>) {
        if !self.requests.all.iter().any(|request| matches!(&request.op, Op::Write(write) if write.id.is_some())) {
            return;
        }
        self.now += FORGETTING_MILLIS * 1_000_000;
        self.run(1, &[]);
        for key in keys {
            self.serve(&Op::Read(Read { key: key.clone(), requested_fields: ReadDetail::Version }));
        }
    }

    fn leftovers(&self) -> Option<String> {
        self.nodes.iter().find_map(|(id, node)| Some(format!("store {id} {}", leftovers::find(&node.disk.view())?)))
    }

    fn end_faults(&mut self) {
        self.network.heal();
        self.requests.router = Router::SentRequest;
        self.lapse_pauses();
        for id in self.stores() {
            self.node(id).is_paused = false;
            self.set_pace(id, Pace::Quick);
            self.set_free_bytes(id, DISK_BYTES);
        }
        // A restart breaks the connections to a store, and the other stores eventually notice that.
        for restarted in self.stores().into_iter().filter(|id| self.nodes[id].incarnation > 1).collect::<Vec<_>>() {
            let others = self.stores().into_iter().filter(|id| *id != restarted);
            others.for_each(|id| self.input(id, Input::StoreUnreachable(StoreId(restarted))));
        }
        self.deliver(WAVES_MAX, &[]);
    }

    /// Runs ticks until `unmet` returns `None`. Reports a violation if that takes too long.
    fn require(&mut self, mut unmet: impl FnMut(&mut Cluster) -> Option<String>) {
        for tick in 0..=TICKS_MAX {
            let Some(why) = unmet(self).filter(|_| !self.is_violated()) else { return };
            if tick == TICKS_MAX {
                return self.violation(Invariant::Converged, format!("after {TICKS_MAX} ticks without a fault {why}"));
            }
            self.run(1, &[]);
        }
    }

    /// Continues the exports, transactions, merges and watches, and describes any work that is unfinished.
    fn unfinished(&mut self, observer: &Observer) -> Option<String> {
        self.exporters().into_iter().for_each(|id| self.request_next_page(id));
        let own = self.go_on_with_transactions().or(self.go_on_with_merges()).or(self.go_on_with_watches());
        let open = (1..).zip(&self.requests.all).find(|(_, request)| request.is_open);
        let open = open.map(|(ticket, request)| format!("store {} has not answered request {ticket}", request.store));
        open.or(own)
            .or_else(|| observer.leak())
            .or_else(|| observer.laggard())
            .or_else(|| observer.model().shards.lingering())
    }

    /// Reads `key` through each store. If it has a TTL, checks that it is gone soon after its expiry.
    fn read_everywhere(&mut self, key: &Bytes) {
        let read = |detail| Op::Read(Read { key: key.clone(), requested_fields: detail });
        let fetch = read(ReadDetail::VersionAndTtl);
        let found = self.serve(&fetch);
        self.stores().into_iter().for_each(|id| self.send_request(id, read(ReadDetail::Version)));
        self.deliver(WAVES_MAX, &[]);
        let Some(OpResult::Found(Some(FoundValue { remaining_ttl_millis: Some(millis), .. }), _)) = found else {
            return;
        };
        self.now += millis * 1_000_000;
        let end = self.now + GRACE_MILLIS * 1_000_000;
        while !self.is_violated() && self.serve(&fetch) != Some(OpResult::Found(None, ReadDetail::VersionAndTtl)) {
            if self.now > end {
                let why = format!("key {} is still there {GRACE_MILLIS} ms after its lifetime", key.escape_ascii());
                return self.violation(Invariant::Converged, why);
            }
            self.run(2, &[]);
        }
    }

    /// Returns one key of each shard.
    fn first_keys(&self) -> BTreeSet<Bytes> {
        let routes = self.nodes.values().flat_map(|node| node.store.status().routes);
        let starts = routes.map(|route| route.shard.range.start);
        starts.map(|start| if start.is_empty() { "0".into() } else { start.into() }).collect()
    }

    /// Sends `op` to the leader until it succeeds, and returns the result.
    fn serve(&mut self, op: &Op) -> Option<OpResult> {
        let mut done = None;
        self.require(|cluster| {
            // A merge that was still being prepared may freeze the shard now.
            cluster.go_on_with_merges();
            let key = op.key().escape_ascii();
            let Some(leader) = cluster.leaders(op.key()).pop() else {
                return Some(format!("the shard of key {key} has no leader"));
            };
            cluster.send_request(leader, op.clone());
            cluster.deliver(WAVES_MAX, &[]);
            match cluster.requests.all.last().and_then(|request| request.answer.clone()) {
                Some((_, DataReply::Refused(why))) => Some(format!("store {leader} refuses key {key}: {why}")),
                Some((_, DataReply::OutcomeUnknown(_))) | None => {
                    Some(format!("store {leader} does not serve key {key}"))
                }
                Some((_, DataReply::Done(answer))) => {
                    done = Some(answer);
                    None
                }
            }
        });
        done
    }
}
