//! Builders of trace events, for the unit tests of the checks. The fields that a builder does not take have arbitrary
//! values.

use matrixkv::types::{
    Epoch, KeyRange, Peer, PeerRole, ReplicaId, RowChange, RowChangeCause, Shard, ShardId, StoreId, TraceEvent,
    TracedRowSummary,
};

/// The shard of the events whose builders take none.
pub const SHARD: ShardId = ShardId(1);
pub const WRITE: RowChangeCause = RowChangeCause::Write { id: None, is_done: true };
pub const NO_ROW: TracedRowSummary = TracedRowSummary { hash: 0, bytes: 0, version: None, expiry: None };

/// Returns a descriptor. The last digit of each of the `voters` is its store.
pub fn shard(id: u64, start: &str, end: &str, conf_ver: u64, version: u64, voters: &[u64]) -> Shard {
    let peer = |id: &u64| Peer { replica: ReplicaId(*id), store: StoreId(*id % 10), role: PeerRole::Voter };
    let range = KeyRange { start: start.into(), end: end.into() };
    Shard { id: ShardId(id), range, epoch: Epoch { conf_ver, version }, peers: voters.iter().map(peer).collect() }
}

/// The first voter of `shard` reports its descriptor.
pub fn described(shard: Shard) -> TraceEvent {
    let voters = Some(shard.peers.iter().map(|peer| peer.replica).collect());
    TraceEvent::DescriptorChanged { replica: shard.peers[0].replica, shard, voters }
}

pub fn opened(shard: ShardId, replica: u64, index: u64, rolling_hash: u64) -> TraceEvent {
    let replica = ReplicaId(replica);
    TraceEvent::ReplicaOpened { shard, replica, index, rolling_hash, term: 5, vote: ReplicaId::NONE }
}

pub fn won(shard: u64, replica: u64, term: u64) -> TraceEvent {
    TraceEvent::BecameLeader { shard: ShardId(shard), replica: ReplicaId(replica), term }
}

pub fn destroyed(shard: u64, replica: u64) -> TraceEvent {
    TraceEvent::ReplicaDestroyed { shard: ShardId(shard), replica: ReplicaId(replica) }
}

/// Returns a row that expires at 500 ms.
pub fn value(version: u64) -> TracedRowSummary {
    TracedRowSummary { hash: version, bytes: 1, version: Some(version), expiry: Some(500) }
}

/// Returns a change of the key `k`, in the first epoch.
pub fn change(cause: RowChangeCause, millis: u64, before: TracedRowSummary, after: TracedRowSummary) -> RowChange {
    let (key, epoch) = ("k".into(), Epoch::FIRST);
    RowChange { key, epoch, shard_time_millis: millis, cause, before, after, is_locked: false, value_hash: None }
}

pub fn changed(shard: ShardId, replica: u64, index: u64, change: RowChange) -> TraceEvent {
    TraceEvent::RowChanged { shard, replica: ReplicaId(replica), index, command: 0, step: 0, change }
}

pub fn all_deleted(index: u64) -> TraceEvent {
    let (epoch, range) = (Epoch::FIRST, KeyRange::all());
    TraceEvent::RangeDeleted { shard: SHARD, replica: ReplicaId(1), index, command: 0, epoch, range }
}
