//! Incoming raft snapshots. Chunks are written to a staging table ([`Table::Stage`]) under a staging id until the last
//! one arrives, and the replica is unchanged meanwhile. A replica without data has nothing to preserve, so its rows are
//! written directly in place, and only once. Those rows are invisible to reads until the installation, and become
//! garbage if the snapshot is aborted.
//!
//! Invariants:
//! - the keys of a snapshot are reserved from its first chunk on, so that no other replica takes them (asserted);
//! - a chunk is acknowledged once it is durable. Chunks are staged in order, and a limited number of out-of-order
//!   chunks are buffered (asserted, test `buffers_out_of_order_chunks_up_to_limit`);
//! - a restart discards a partial snapshot: its rows are deleted incrementally, and the sender starts over (story
//!   `a_receiver_that_restarts_begins_anew`).

use std::collections::{BTreeMap, BTreeSet};

use protobuf::Message as _;
use raft::eraftpb::Message;

use crate::{
    engine::{Batch, EngineError, ReadBlockingMode, Table, View, staged_row_key},
    invariant::invariant,
    log,
    probe::probe,
    shard::ShardStats,
    store::{
        Send, StoreConfig, StoreReady,
        budget::{CycleWorkBudget, delete_within_budget},
        context::Context,
        keyspace::{KeySpace, garbage::GarbageRanges},
        lifecycle::replica::Replicas,
        panic_guard::{ReplicaFault, catch_panic},
    },
    threshold::{Threshold, threshold},
    types::{Shard, ShardId, TraceEvent},
    wire::{RaftMessage, SnapshotAck, SnapshotChunk, SnapshotId, SnapshotState},
};

/// The maximum number of snapshots received concurrently. Further ones are rejected, and their senders retry later.
const INCOMING_SNAPSHOTS_MAX: Threshold<usize> = threshold!("snapshots-received", 64);
/// A snapshot chunk is buffered only if it is fewer than this many chunks ahead of the next expected one. Any other
/// chunk is dropped, and the sender resends it.
const BUFFERED_CHUNKS_MAX: Threshold<u32> = threshold!("chunks-ahead", 64);
/// An incoming snapshot is aborted after this many election timeouts without progress. The sender times out sooner.
const STALLED_SNAPSHOT_ELECTION_TIMEOUTS_MAX: u64 = 8;

/// The state of one incoming snapshot.
pub struct IncomingSnapshot {
    /// The raft snapshot message, which is passed to raft once all rows are in place.
    pub snapshot_message: RaftMessage,
    pub snapshot_id: SnapshotId,
    /// The raft term of the leader that sends the snapshot.
    term: u64,
    /// The id under which the snapshot's rows are stored in the staging table.
    pub staging_id: u64,
    /// Whether the rows are written directly to [`Table::Data`] instead of being staged. Decided at the first chunk.
    pub bypasses_staging: bool,
    next_chunk: u32,
    /// Received chunks that are not written yet, by chunk number, from `next_chunk` on.
    buffered_chunks: BTreeMap<u32, SnapshotChunk>,
    /// The stats of all rows staged so far, to be verified against the sender's.
    pub received_row_stats: ShardStats,
    idle_ticks: u64,
    /// The size in bytes of the largest snapshot chunk received so far. The timeout for the next chunk grows with this
    /// size, because a large chunk takes long to arrive over a slow link.
    largest_chunk_bytes: u64,
}

impl IncomingSnapshot {
    fn is_same_snapshot(&self, chunk: &SnapshotChunk) -> bool {
        self.snapshot_id == chunk.id && self.snapshot_message.from == chunk.raft_message.from
    }

    /// Returns whether this incoming raft snapshot is older than the one that `chunk` belongs to. The other one is
    /// newer if it is from a later term, or if the same leader started it later.
    fn is_older_than(&self, chunk: &SnapshotChunk) -> bool {
        (self.term, self.snapshot_id) < (raft_message_term(&chunk.raft_message), chunk.id)
    }

    /// Buffers a chunk, which may arrive out of order. Drops it if it is already staged or too far ahead.
    fn buffer_chunk(&mut self, chunk: SnapshotChunk) {
        (self.idle_ticks, self.largest_chunk_bytes) = (0, self.largest_chunk_bytes.max(chunk.bytes()));
        if chunk.number.checked_sub(self.next_chunk).is_some_and(|ahead| ahead < BUFFERED_CHUNKS_MAX.get()) {
            probe!(Snapshots, chunk.number > self.next_chunk, "a chunk of a snapshot overtakes an earlier one");
            self.buffered_chunks.insert(chunk.number, chunk);
        }
    }

    fn is_next_chunk_buffered(&self) -> bool {
        self.buffered_chunks.contains_key(&self.next_chunk)
    }
}

fn raft_message_term(header: &RaftMessage) -> u64 {
    Message::parse_from_bytes(&header.message).map_or(0, |message| message.term)
}

pub fn build_snapshot_ack(header: &RaftMessage, id: SnapshotId, receiver_state: SnapshotState) -> Send {
    Send::SnapshotChunkAck {
        to: header.from.store,
        ack: SnapshotAck { shard: header.shard, replica: header.to, id, receiver_state },
    }
}

/// Acknowledges or rejects `chunk` with `state`, without waiting for the batch to commit.
pub fn respond(chunk: &SnapshotChunk, state: SnapshotState, out: &mut StoreReady) {
    out.send_before_commit.push(build_snapshot_ack(&chunk.raft_message, chunk.id, state));
}

/// The error for a rejected snapshot: its key range is not free on this store, for example because another shard's
/// replica still holds part of it, or too many snapshots are being received.
pub struct SnapshotRejected;

/// The incoming snapshots of a store, and the staged rows that still have to be deleted.
#[derive(Default)]
pub struct IncomingSnapshots {
    by_shard: BTreeMap<ShardId, IncomingSnapshot>,
    /// The incoming raft snapshots whose rows in the staging table are no longer needed, by staging id. Each has the
    /// key at which to resume deleting those rows.
    staging_cleanup_cursors: BTreeMap<u64, Vec<u8>>,
    last_staging_id: u64,
    /// The shard whose snapshot chunks were last written to the staging table. The next write continues with the
    /// following shard, round-robin, because a sender aborts a snapshot that makes no progress.
    last_staged_shard: ShardId,
}

impl IncomingSnapshots {
    /// Returns the number of incoming snapshots.
    pub fn len(&self) -> usize {
        self.by_shard.len()
    }

    /// Returns whether a snapshot of `shard` is being received.
    pub fn is_receiving(&self, shard: ShardId) -> bool {
        self.by_shard.contains_key(&shard)
    }

    /// Returns the shards whose incoming snapshot overlaps the key range of `right`, the right-hand shard of a merge,
    /// and has an epoch version no newer than that of `right`.
    pub fn older_overlapping_shards(&self, right: &Shard) -> Vec<ShardId> {
        let is_older = |header: &RaftMessage| {
            let is_within = header.range.as_ref().is_some_and(|range| range.overlaps(&right.range));
            is_within && header.epoch.version <= right.epoch.version
        };
        self.by_shard
            .iter()
            .filter(|(_, incoming)| is_older(&incoming.snapshot_message))
            .map(|(shard, _)| *shard)
            .collect()
    }

    /// Finds the staged rows on disk at startup, and schedules them for deletion unless their staging id is in
    /// `installing`.
    pub fn open(view: &View, installing: &BTreeSet<u64>) -> Result<IncomingSnapshots, EngineError> {
        let mut snapshots = IncomingSnapshots::default();
        while let Some(row) =
            view.scan_previews(Table::Stage, &staged_row_key(snapshots.last_staging_id + 1, &[]), &[])?.next()
        {
            let (key, _) = row?;
            let number = key.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
            snapshots.last_staging_id = number
                .ok_or_else(|| EngineError::CorruptRow(format!("invalid key {key:?} in the snapshot staging table")))?;
            if !installing.contains(&snapshots.last_staging_id) {
                probe!(Snapshots, "a start finds rows of a snapshot that was arriving");
                snapshots.discard_staged_rows(snapshots.last_staging_id);
            }
        }
        snapshots.last_staging_id = snapshots.last_staging_id.max(installing.last().copied().unwrap_or(0));
        Ok(snapshots)
    }

    /// Returns whether any snapshot has its next chunk ready to be staged.
    pub fn has_rows_to_copy(&self) -> bool {
        self.by_shard.values().any(IncomingSnapshot::is_next_chunk_buffered)
    }

    /// Returns whether [`Self::delete_stale_staged_rows`] has rows to delete.
    pub fn has_staged_rows_to_delete(&self) -> bool {
        !self.staging_cleanup_cursors.is_empty()
    }

    /// Schedules the deletion of the rows that an incoming raft snapshot has written to the staging table under
    /// `staging_id`.
    pub fn discard_staged_rows(&mut self, staging_id: u64) {
        self.staging_cleanup_cursors.insert(staging_id, staged_row_key(staging_id, &[]));
    }

    /// Accepts a chunk of a snapshot that its replica needs. The first chunk of a newer snapshot replaces the one in
    /// progress.
    pub fn accept_chunk(
        &mut self,
        chunk: SnapshotChunk,
        key_space: &mut KeySpace,
        out: &mut StoreReady,
    ) -> Result<(), SnapshotRejected> {
        match self.by_shard.get_mut(&chunk.raft_message.shard) {
            Some(current) if current.is_same_snapshot(&chunk) => {
                if chunk.number < current.next_chunk {
                    probe!(Snapshots, "a chunk of a snapshot arrives again");
                    out.send_before_commit.push(build_snapshot_ack(
                        &current.snapshot_message,
                        current.snapshot_id,
                        SnapshotState::ChunksStaged(current.next_chunk),
                    ));
                }
                current.buffer_chunk(chunk);
            }
            Some(current) if !current.is_older_than(&chunk) => {}
            _ if chunk.number == 0 => return self.begin_receiving(chunk, key_space, out),
            _ => respond(&chunk, SnapshotState::Refused, out),
        }
        Ok(())
    }

    fn begin_receiving(
        &mut self,
        chunk: SnapshotChunk,
        key_space: &mut KeySpace,
        out: &mut StoreReady,
    ) -> Result<(), SnapshotRejected> {
        probe!(
            Snapshots,
            self.is_receiving(chunk.raft_message.shard),
            "a later snapshot replaces one that is arriving"
        );
        let shard = chunk.raft_message.shard;
        self.abort(shard, key_space);
        let Some(range) = chunk.raft_message.range.clone() else { return Ok(()) };
        if !key_space.is_range_free(shard, &range) || self.by_shard.len() >= INCOMING_SNAPSHOTS_MAX.get() {
            probe!(Snapshots, "a snapshot is refused since another replica still has its keys");
            respond(&chunk, SnapshotState::Refused, out);
            return Err(SnapshotRejected);
        }
        key_space.reserve(shard, range);
        self.last_staging_id += 1;
        let incoming = IncomingSnapshot {
            snapshot_message: chunk.raft_message.clone(),
            snapshot_id: chunk.id,
            term: raft_message_term(&chunk.raft_message),
            staging_id: self.last_staging_id,
            bypasses_staging: false,
            next_chunk: 0,
            buffered_chunks: BTreeMap::from([(0, chunk)]),
            received_row_stats: ShardStats::default(),
            idle_ticks: 0,
            largest_chunk_bytes: 0,
        };
        assert!(
            !self.staging_cleanup_cursors.contains_key(&incoming.staging_id),
            "{shard}: new staging id is scheduled for deletion"
        );
        self.by_shard.insert(shard, incoming);
        Ok(())
    }

    /// Aborts the incoming snapshot of `shard`, if there is one.
    pub fn abort(&mut self, shard: ShardId, key_space: &mut KeySpace) {
        if let Some(incoming) = self.by_shard.remove(&shard) {
            self.clean_up_aborted(&incoming, key_space);
        }
    }

    /// Releases the key range that an aborted raft snapshot had reserved on this store, and schedules the rows that it
    /// has written for deletion. The snapshot must already be removed from `by_shard`.
    pub fn clean_up_aborted(&mut self, incoming: &IncomingSnapshot, key_space: &mut KeySpace) {
        let shard = incoming.snapshot_message.shard;
        match incoming.snapshot_message.range.clone().filter(|_| incoming.bypasses_staging) {
            Some(range) => {
                probe!(Snapshots, "a snapshot is given up after it has written rows in place");
                key_space.garbage.add_aborted_snapshot(shard, range);
            }
            None => self.discard_staged_rows(incoming.staging_id),
        }
        key_space.release_reserved_range(shard);
    }

    /// Aborts the snapshots for which no chunk has arrived for too long.
    pub fn tick(&mut self, config: &StoreConfig, key_space: &mut KeySpace) {
        let timeout = STALLED_SNAPSHOT_ELECTION_TIMEOUTS_MAX * config.group.election_ticks as u64;
        let mut silent = Vec::new();
        for (shard, incoming) in &mut self.by_shard {
            incoming.idle_ticks += 1;
            let transfer_ticks = config.group.election_ticks as u64
                * (incoming.largest_chunk_bytes / super::send::BYTES_PER_ELECTION_TIMEOUT_MIN);
            if incoming.idle_ticks > timeout + transfer_ticks {
                silent.push(*shard);
            }
        }
        silent.into_iter().for_each(|shard| self.abort(shard, key_space));
    }

    /// Returns the shards whose next chunk has arrived, in round-robin order.
    pub fn shards_with_ready_chunks(&self) -> Vec<ShardId> {
        let have_chunks = self.by_shard.iter().filter(|(_, incoming)| incoming.is_next_chunk_buffered());
        let mut shards: Vec<_> = have_chunks.map(|(shard, _)| *shard).collect();
        shards.sort_by_key(|shard| *shard <= self.last_staged_shard);
        shards
    }

    /// Writes the buffered chunks of the incoming raft snapshot of `shard` to `batch`, as far as `budget` allows.
    /// Returns the snapshot once all its chunks are written. On an error, the caller must quarantine the replica.
    pub fn stage_chunks(
        &mut self,
        shard: ShardId,
        batch: &mut Batch,
        budget: &mut CycleWorkBudget,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Result<Option<IncomingSnapshot>, ReplicaFault> {
        while !budget.is_exhausted() {
            self.last_staged_shard = shard;
            let incoming = self.by_shard.get_mut(&shard).expect("incoming snapshot exists");
            let Some(chunk) = incoming.buffered_chunks.remove(&incoming.next_chunk) else { break };
            invariant!(
                chunk.number == incoming.next_chunk && incoming.is_same_snapshot(&chunk),
                "{shard}: staged a chunk out of order or from another snapshot"
            );
            invariant!(
                cx.key_space.shards_with_snapshot_reservations().any(|own| own == shard),
                "{shard}: rows are staged for keys that are not reserved"
            );
            let has_data = replicas.descriptor(shard).is_some();
            if let Err(error) = catch_panic(|| write_chunk_rows(incoming, &chunk, has_data, batch, budget))? {
                log::warn!(%shard, %error, "aborted an incoming snapshot");
                self.abort(shard, &mut cx.key_space);
                cx.pending_output.send_after_commit.push(build_snapshot_ack(
                    &chunk.raft_message,
                    chunk.id,
                    SnapshotState::Refused,
                ));
                break;
            }
            cx.pending_output.trace_events.push(TraceEvent::ChunkStaged {
                shard,
                replica: chunk.raft_message.to.replica,
                chunk: chunk.number,
            });
            cx.pending_output.send_after_commit.push(build_snapshot_ack(
                &chunk.raft_message,
                chunk.id,
                SnapshotState::ChunksStaged(chunk.number + 1),
            ));
            if chunk.is_last {
                return Ok(self.by_shard.remove(&shard));
            }
        }
        Ok(None)
    }

    /// Deletes the staged rows of aborted snapshots, as many as `budget` allows.
    pub fn delete_stale_staged_rows(
        &mut self,
        batch: &mut Batch,
        budget: &mut CycleWorkBudget,
    ) -> Result<(), EngineError> {
        while let Some(mut stage) = self.staging_cleanup_cursors.first_entry().filter(|_| !budget.is_exhausted()) {
            match delete_within_budget(Table::Stage, stage.get(), &staged_row_key(stage.key() + 1, &[]), batch, budget)?
            {
                Some(next) => drop(stage.insert(next)),
                None => drop(stage.remove()),
            }
        }
        Ok(())
    }
}

fn write_chunk_rows(
    incoming: &mut IncomingSnapshot,
    chunk: &SnapshotChunk,
    has_data: bool,
    batch: &mut Batch,
    budget: &mut CycleWorkBudget,
) -> Result<(), EngineError> {
    let shard = incoming.snapshot_message.shard;
    let range = incoming.snapshot_message.range.as_ref().expect("snapshot header has a range");
    // Write the snapshot's rows directly to the data table, without staging them, only if that table has no rows in the
    // range. Existing rows may be kept for a grace period or belong to a quarantined replica, and must stay until the
    // snapshot is installed. The check costs one lookup per snapshot.
    let is_empty =
        || Ok::<_, EngineError>(batch.scan_previews(Table::Data, &range.start, &range.end)?.next().is_none());
    if chunk.number == 0 && !has_data && ReadBlockingMode::Blocking.run_in_this_mode(is_empty)? {
        incoming.bypasses_staging = true;
        GarbageRanges::mark_snapshot_unfinished(shard, range, batch);
    }
    assert!(!incoming.bypasses_staging || !has_data, "{shard}: a snapshot writes over the rows of a replica");
    for (key, value) in chunk.rows()? {
        incoming.received_row_stats = incoming.received_row_stats.plus(ShardStats::from_row(&key, &value));
        budget.charge_row(key.len() + value.len());
        if !incoming.bypasses_staging {
            batch.put(Table::Stage, staged_row_key(incoming.staging_id, &key), value);
        } else if range.contains(&key) {
            batch.put(Table::Data, key, value);
        } else {
            return Err(EngineError::CorruptRow(format!("{shard}: snapshot contains a key outside its range")));
        }
    }
    incoming.next_chunk = chunk.number + 1;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Incarnation, Peer, PeerRole, ReplicaId, StoreId};

    const ID: SnapshotId = SnapshotId { sender_incarnation: Incarnation(1), number: 1 };

    fn header() -> RaftMessage {
        let peer = |replica| Peer { replica: ReplicaId(replica), store: StoreId(replica), role: PeerRole::Voter };
        let shard = ShardId(7);
        let epoch = Epoch::NONE;
        RaftMessage {
            shard,
            from: peer(1),
            to: peer(2),
            epoch,
            range: None,
            quiesce_index: None,
            message: Default::default(),
        }
    }

    #[test]
    fn buffers_out_of_order_chunks_up_to_limit() {
        let buffered_chunks = BTreeMap::new();
        let received_row_stats = ShardStats::default();
        let mut incoming = IncomingSnapshot {
            snapshot_message: header(),
            snapshot_id: ID,
            term: 5,
            staging_id: 1,
            bypasses_staging: false,
            next_chunk: 10,
            buffered_chunks,
            received_row_stats,
            idle_ticks: 3,
            largest_chunk_bytes: 0,
        };
        for number in (11..4 * BUFFERED_CHUNKS_MAX.get()).rev().chain(0..10) {
            incoming.buffer_chunk(SnapshotChunk::new(ID, number, false, header(), &[]));
        }
        assert!(incoming.buffered_chunks.keys().copied().eq(11..10 + BUFFERED_CHUNKS_MAX.get()));
        assert!(!incoming.is_next_chunk_buffered() && incoming.idle_ticks == 0);
        incoming.buffer_chunk(SnapshotChunk::new(ID, 10, false, header(), &[]));
        assert!(
            incoming.is_next_chunk_buffered() && incoming.buffered_chunks.len() == BUFFERED_CHUNKS_MAX.get() as usize
        );
    }
}
