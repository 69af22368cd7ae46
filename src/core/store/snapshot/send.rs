//! Outgoing raft snapshots. When a leader starts a snapshot, the store pins the view of that ready cycle, and reads the
//! rows from it chunk by chunk as the receiver acknowledges them.
//!
//! Invariants:
//! - all chunks of a snapshot come from one view, which matches the snapshot's index (story
//!   `what_is_written_during_a_snapshot_follows_it`);
//! - at most `max-concurrency-snap-chunks` chunks are in flight across all snapshots, and the bytes in flight to one
//!   store are roughly limited by its [window](SendWindows) (asserted);
//! - a resent chunk contains the same rows (asserted);
//! - a snapshot is aborted when its receiver makes no progress, or after a fixed time, because its view retains disk
//!   space. Raft then starts a new one (simulator check `Converged`).

use std::collections::BTreeMap;

use super::chunk::{Chunk, ChunkReadJob, ChunkReadResult};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    log,
    probe::probe,
    raft::{OutgoingRaftMessage, SEND_WINDOW_MIN, SendWindows},
    store::{
        Send, StoreConfig, StoreReady,
        context::Context,
        lifecycle::replica::Replicas,
        pinned_view::PinnedView,
        readers::{
            ReadJobScheduler,
            job::{ReadOutput, ReadQueueKind},
        },
    },
    types::{KeyRange, ReplicaId, ShardId, StoreId},
    wire::{RaftMessage, SnapshotAck, SnapshotChunk, SnapshotId, SnapshotState},
};

/// The delay, in ticks, before a chunk that hit a corrupt value is read again.
const CORRUPT_CHUNK_RETRY_TICKS: u64 = 3;

/// Chunks are sized so that this many fit into the flow control window of the receiving store.
const CHUNKS_PER_WINDOW: u64 = 4;
/// The bytes that even the slowest link is assumed to carry within one election timeout.
pub(super) const BYTES_PER_ELECTION_TIMEOUT_MIN: u64 = 128 << 10;

/// The state of one outgoing snapshot.
struct OutgoingSnapshot {
    snapshot_id: SnapshotId,
    snapshot_message: RaftMessage,
    /// The engine's read view from which the snapshot's rows are read. The view's idle timer restarts whenever the
    /// receiver makes progress or chunks are resent.
    view: PinnedView,
    end_key: Vec<u8>,
    /// The first key of each chunk by chunk number, from the first unacknowledged chunk to the next one to send.
    chunk_start_keys: BTreeMap<u32, Vec<u8>>,
    /// For each unacknowledged chunk, by chunk number: the byte limit with which its rows were read, and its actual
    /// size in bytes. A resent chunk is read with the same limit, so that it has the same rows.
    unacked_chunk_limits_and_sizes: BTreeMap<u32, (u64, u64)>,
    /// The flow control window of the receiving store in bytes, as of the last tick.
    send_window_bytes: u64,
    /// The number of chunks that the receiver has acknowledged.
    acked_chunks: u32,
    /// The number of the next chunk to send.
    next_chunk_number: u32,
    /// The total number of chunks, known once the last one has been read.
    chunk_count: Option<u32>,
    /// Whether the receiver has acknowledged nothing new since the last resend.
    is_stalled: bool,
    next_chunk_state: ChunkReadState,
}

/// The read-ahead state of a snapshot's next chunk. A reader thread reads that chunk while earlier ones are in flight.
enum ChunkReadState {
    Unread,
    Reading,
    /// The chunk has been read. It is discarded if a resend or an acknowledgement has changed the next chunk number
    /// since.
    Ready(Chunk),
    /// The read hit a corrupt value. Holds the ticks left to wait for a repair before retrying.
    AwaitingRepair(u64),
}

impl OutgoingSnapshot {
    fn chunks_in_flight(&self) -> u32 {
        self.next_chunk_number - self.acked_chunks
    }

    fn bytes_in_flight(&self) -> u64 {
        self.unacked_chunk_limits_and_sizes
            .range(self.acked_chunks..self.next_chunk_number)
            .map(|(_, (_, bytes))| bytes)
            .sum()
    }

    /// Returns the size limit for the next chunk, at most `bytes_max` bytes. A resent chunk reuses its original limit.
    fn chunk_bytes(&self, bytes_max: u64) -> u64 {
        self.unacked_chunk_limits_and_sizes
            .get(&self.next_chunk_number)
            .map_or(bytes_max.min(self.send_window_bytes.div_ceil(CHUNKS_PER_WINDOW)), |(limit, _)| *limit)
    }

    /// Returns whether this snapshot may send another chunk. Only one chunk may be in flight until the first is
    /// acknowledged, and while the receiver is unresponsive, because a receiver rejects a snapshot whose first chunk it
    /// lacks.
    fn may_send_chunk(&self, chunks_max: u32) -> bool {
        let window = if self.is_stalled || self.acked_chunks == 0 { 1 } else { chunks_max.div_ceil(2) };
        self.has_unsent_chunks() && self.chunks_in_flight() < window
    }

    fn has_unsent_chunks(&self) -> bool {
        self.chunk_count.is_none_or(|total| self.next_chunk_number < total)
    }

    fn is_next_chunk_loaded(&self) -> bool {
        matches!(&self.next_chunk_state, ChunkReadState::Ready(chunk) if chunk.message.number == self.next_chunk_number)
    }

    /// Returns whether the next chunk still has to be read, and no read or repair is pending.
    fn must_read_next_chunk(&self) -> bool {
        self.has_unsent_chunks()
            && !self.is_next_chunk_loaded()
            && matches!(self.next_chunk_state, ChunkReadState::Unread | ChunkReadState::Ready(_))
    }

    /// Rewinds to the first unacknowledged chunk. If all chunks are acknowledged but the installation is not, resends
    /// the last chunk, which makes the receiver report its progress.
    fn resend(&mut self) {
        self.is_stalled = true;
        self.view.mark_used();
        self.next_chunk_number = self.acked_chunks;
        if Some(self.next_chunk_number) == self.chunk_count {
            probe!(Snapshots, "the last chunk of a snapshot is sent again");
            self.next_chunk_number -= 1;
            self.acked_chunks -= 1;
        }
    }

    /// Returns whether all chunks before `chunk_number` have been sent at least once.
    fn has_sent(&self, chunk_number: u32) -> bool {
        self.chunk_start_keys.contains_key(&chunk_number) || self.chunk_count == Some(chunk_number)
    }

    /// Records that the receiver has all chunks before `number`, and returns the newly acknowledged bytes. The start
    /// key of the snapshot's final chunk is kept even once it is acknowledged, since that chunk may have to be resent.
    fn acknowledge_chunks_before(&mut self, number: u32) -> u64 {
        assert!(number > self.acked_chunks, "acknowledged chunk number must increase");
        let last = self.chunk_count.map_or(number, |total| total - 1);
        let bytes =
            self.unacked_chunk_limits_and_sizes.range(self.acked_chunks..number).map(|(_, (_, bytes))| bytes).sum();
        self.chunk_start_keys.retain(|start, _| *start >= number.min(last));
        self.unacked_chunk_limits_and_sizes.retain(|start, _| *start >= number.min(last));
        (self.acked_chunks, self.is_stalled) = (number, false);
        self.view.mark_used();
        // After a lack of acknowledgements, the sender goes back and resends chunks. If this acknowledgement shows that
        // the original chunks have arrived after all, skip them.
        self.next_chunk_number = self.next_chunk_number.max(number);
        bytes
    }

    /// Marks the next chunk as being read, and returns the job that reads it.
    fn begin_read(&mut self, bytes_max: u64) -> ChunkReadJob {
        self.next_chunk_state = ChunkReadState::Reading;
        ChunkReadJob {
            snapshot_id: self.snapshot_id,
            chunk_number: self.next_chunk_number,
            snapshot_message: self.snapshot_message.clone(),
            range: KeyRange {
                start: self.chunk_start_keys[&self.next_chunk_number].clone(),
                end: self.end_key.clone(),
            },
            bytes_max: self.chunk_bytes(bytes_max),
            view: self.view.get().clone(),
        }
    }

    /// Returns the next chunk, which must already be read, and records it as in flight.
    fn take_next_chunk(&mut self) -> Box<SnapshotChunk> {
        let ChunkReadState::Ready(Chunk { message, bytes_max, next_key }) =
            std::mem::replace(&mut self.next_chunk_state, ChunkReadState::Unread)
        else {
            unreachable!("next chunk has not been read")
        };
        let before = self.unacked_chunk_limits_and_sizes.insert(self.next_chunk_number, (bytes_max, message.bytes()));
        invariant!(before.is_none_or(|(_, bytes)| bytes == message.bytes()), "resent chunk has different rows");
        self.next_chunk_number += 1;
        match next_key {
            Some(start) => drop(self.chunk_start_keys.insert(self.next_chunk_number, start)),
            None => self.chunk_count = Some(self.next_chunk_number),
        }
        message
    }
}

/// The progress of an outgoing raft snapshot after an acknowledgement from the receiver. The store passes it on to the
/// shard's raft group.
pub enum AckOutcome {
    /// The receiver has acknowledged more chunks.
    ChunksAcked,
    /// The transfer is finished: the receiver has the snapshot, or has rejected it.
    Finished { has_arrived: bool },
}

/// The outgoing raft snapshots of a store.
#[derive(Default)]
pub struct OutgoingSnapshots {
    jobs: BTreeMap<(ShardId, ReplicaId), OutgoingSnapshot>,
    last_snapshot_number: u64,
}

impl OutgoingSnapshots {
    /// Stores a chunk that has been read. If a row was corrupt, returns the shard to quarantine and the reason.
    pub fn on_chunk_read(&mut self, read: ChunkReadResult) -> Result<Option<(ShardId, String)>, EngineError> {
        let Some(job) = self.jobs.values_mut().find(|job| job.snapshot_id == read.snapshot_id) else { return Ok(None) };
        job.next_chunk_state = ChunkReadState::AwaitingRepair(CORRUPT_CHUNK_RETRY_TICKS);
        match read.chunk {
            Ok(Ok(chunk)) => job.next_chunk_state = ChunkReadState::Ready(chunk),
            Ok(Err(fault)) => return Ok(Some((job.snapshot_message.shard, fault.0))),
            Err(EngineError::CorruptValue(_)) => probe!(Snapshots, "a snapshot waits for the repair of a value"),
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Returns the number of outgoing snapshots.
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the replicas to which a snapshot is being sent.
    pub fn receivers(&self) -> Vec<(ShardId, ReplicaId)> {
        self.jobs.keys().copied().collect()
    }

    fn free_chunk_slots(&self, chunks_max: u32) -> u32 {
        chunks_max.saturating_sub(self.jobs.values().map(OutgoingSnapshot::chunks_in_flight).sum())
    }

    fn bytes_in_flight_to(&self, store: StoreId) -> u64 {
        self.jobs
            .values()
            .filter(|job| job.snapshot_message.to.store == store)
            .map(OutgoingSnapshot::bytes_in_flight)
            .sum()
    }

    fn may_send_chunk(&self, job: &OutgoingSnapshot, chunks_max: u32) -> bool {
        job.may_send_chunk(chunks_max) && self.bytes_in_flight_to(job.snapshot_message.to.store) < job.send_window_bytes
    }

    /// Starts sending the snapshot that a leader requested, as of `view`, replacing any earlier snapshot for the same
    /// replica. If too many snapshots are in progress, returns the receiver as the error.
    pub fn begin_sending(
        &mut self,
        placeholder: OutgoingRaftMessage,
        view: &View,
        cx: &mut Context,
    ) -> Result<(), (ShardId, ReplicaId)> {
        let header = placeholder.message;
        let to = (header.shard, header.to.replica);
        let Some(range) = header.range.clone() else { return Ok(()) };
        if self.jobs.len() >= cx.config.outgoing_snapshots_max && !self.jobs.contains_key(&to) {
            return Err(to);
        }
        self.last_snapshot_number += 1;
        let snapshot_id = SnapshotId { sender_incarnation: cx.incarnation, number: self.last_snapshot_number };
        log::info!(shard = %header.shard, to = %header.to.store, "a snapshot is sent");
        let job = OutgoingSnapshot {
            snapshot_id,
            snapshot_message: header,
            view: PinnedView::new(view),
            end_key: range.end,
            chunk_start_keys: BTreeMap::from([(0, range.start)]),
            unacked_chunk_limits_and_sizes: BTreeMap::new(),
            send_window_bytes: SEND_WINDOW_MIN.get(),
            acked_chunks: 0,
            next_chunk_number: 0,
            chunk_count: None,
            is_stalled: false,
            next_chunk_state: ChunkReadState::Unread,
        };
        self.jobs.insert(to, job);
        Ok(())
    }

    /// Reads and sends chunks, about one chunk's worth of bytes per ready cycle. Returns the shards that hit a corrupt
    /// row, with the reasons.
    pub fn read_and_send_chunks(
        &mut self,
        config: &StoreConfig,
        readers: &mut ReadJobScheduler,
        out: &mut StoreReady,
    ) -> Result<Vec<(ShardId, String)>, EngineError> {
        let maximum = config.snapshot_chunks_in_flight_max;
        let chunk_bytes = config.snapshot_chunk_bytes;
        let mut free_slots = self.free_chunk_slots(maximum);
        let mut bytes = 0;
        let mut failed = Vec::new();
        // Send the chunks of the oldest snapshots first. A snapshot that gets no share of the send window is eventually
        // aborted, and aborting the newest one wastes the least work.
        let mut oldest_first: Vec<_> = self.jobs.iter().map(|(to, job)| (job.snapshot_id, *to)).collect();
        oldest_first.sort_unstable();
        for (_, to) in oldest_first {
            if free_slots == 0 || bytes >= chunk_bytes {
                break;
            }
            if !self.may_send_chunk(&self.jobs[&to], maximum) {
                continue;
            }
            let job = self.jobs.get_mut(&to).expect("outgoing snapshot exists");
            if job.must_read_next_chunk() && !readers.uses_reader_threads() {
                let read = job.begin_read(chunk_bytes).read();
                failed.extend(self.on_chunk_read(read)?);
            }
            if let Some(job) = self.jobs.get_mut(&to).filter(|job| job.is_next_chunk_loaded()) {
                let chunk = job.take_next_chunk();
                bytes += chunk.bytes();
                free_slots -= 1;
                out.send_before_commit.push(Send::SnapshotChunk { to: job.snapshot_message.to.store, chunk });
            }
        }
        for job in self.jobs.values_mut().filter(|job| job.must_read_next_chunk()) {
            if readers.uses_reader_threads() {
                let chunk = job.begin_read(chunk_bytes);
                readers.submit(ReadQueueKind::Bulk, Some(job.snapshot_message.shard), || {
                    (ReadOutput::Chunk(chunk.read()), Ok(()))
                });
            }
        }
        invariant!(
            self.jobs.values().map(OutgoingSnapshot::chunks_in_flight).sum::<u32>() <= maximum,
            "more than {maximum} chunks are in flight"
        );
        Ok(failed)
    }

    /// Handles the receiver's acknowledgement of a chunk. Returns `None` if it is stale or a duplicate.
    pub fn acknowledge(&mut self, ack: &SnapshotAck, windows: &mut SendWindows) -> Option<AckOutcome> {
        let job = self.jobs.get_mut(&(ack.shard, ack.replica.replica)).filter(|job| job.snapshot_id == ack.id)?;
        match ack.receiver_state {
            SnapshotState::ChunksStaged(number) if number > job.acked_chunks && job.has_sent(number) => {
                windows.acknowledge(job.snapshot_message.to.store, job.acknowledge_chunks_before(number));
                Some(AckOutcome::ChunksAcked)
            }
            SnapshotState::ChunksStaged(_) => None,
            SnapshotState::Done => Some(AckOutcome::Finished { has_arrived: true }),
            SnapshotState::Refused => Some(AckOutcome::Finished { has_arrived: false }),
        }
    }

    pub fn stop_sending(&mut self, shard: ShardId, replica: ReplicaId) {
        self.jobs.remove(&(shard, replica));
    }

    /// Drops the snapshots that raft no longer waits for, and resends chunks whose acknowledgement is overdue. Returns
    /// the snapshots whose view has expired, which the caller must abort.
    pub fn tick(
        &mut self,
        replicas: &mut Replicas,
        config: &StoreConfig,
        windows: &SendWindows,
    ) -> Vec<(ShardId, ReplicaId)> {
        let timeout = config.group.election_ticks as u64;
        self.jobs.retain(|(shard, replica), _| {
            replicas.group(*shard).is_some_and(|group| group.is_sending_snapshot(*replica))
        });
        let mut expired = Vec::new();
        let queued: Vec<_> =
            self.jobs.values().map(|job| self.bytes_in_flight_to(job.snapshot_message.to.store)).collect();
        for ((to, job), queued) in self.jobs.iter_mut().zip(queued) {
            assert!(job.acked_chunks <= job.next_chunk_number, "a chunk is acknowledged before it is sent");
            if job.view.is_expired() {
                expired.push(*to);
            }
            job.view.tick();
            if let ChunkReadState::AwaitingRepair(ticks) = job.next_chunk_state {
                job.next_chunk_state =
                    if ticks > 1 { ChunkReadState::AwaitingRepair(ticks - 1) } else { ChunkReadState::Unread };
            }
            job.send_window_bytes = windows.window_bytes_for(job.snapshot_message.to.store);
            // Estimate how many ticks the queued snapshot bytes need to reach the receiver. Assume that the network
            // link carries one send window of bytes per election timeout. Double the result, because raft appends may
            // be queued on the same link.
            let transfer_ticks = 2 * timeout * queued / job.send_window_bytes.max(BYTES_PER_ELECTION_TIMEOUT_MIN);
            if job.view.idle_ticks() >= timeout + transfer_ticks {
                job.resend();
            } else if job.view.idle_ticks() < transfer_ticks && job.chunks_in_flight() > 0 && !job.is_stalled {
                replicas.group_mut(to.0).into_iter().for_each(|group| group.on_snapshot_progress(to.1));
            }
        }
        expired
    }

    /// Returns whether a chunk can be read or sent in the next ready cycle.
    #[inline]
    pub fn has_work(&self, config: &StoreConfig, readers: &ReadJobScheduler) -> bool {
        let chunks_max = config.snapshot_chunks_in_flight_max;
        let may_send = |job| self.may_send_chunk(job, chunks_max) && self.free_chunk_slots(chunks_max) > 0;
        self.jobs.values().any(|job| match job.must_read_next_chunk() {
            true => readers.uses_reader_threads() || may_send(job),
            false => job.is_next_chunk_loaded() && may_send(job),
        })
    }

    /// Drops all outgoing snapshots of `shard`, without reporting a result to raft.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.jobs.retain(|(other, _), _| *other != shard);
    }
}
