//! Outgoing snapshots. A leader announces one, and its rows are read from the view of that turn, chunk by chunk, as the
//! receiver acknowledges them.
//!
//! Invariants:
//! - all chunks of a snapshot come from one view, that of its index
//!   (story `what_is_written_during_a_snapshot_follows_it`);
//! - at most `max-concurrency-snap-chunks` chunks of all snapshots are on their way, and to one store about the bytes
//!   of its [window](Windows) (asserted);
//! - a chunk that is sent again has the same rows (asserted);
//! - a snapshot ends when its receiver makes no progress, or after a fixed time, since its view costs disk space. Then
//!   raft begins another one (check V).

use std::collections::BTreeMap;

use super::chunk::{Chunk, ChunkJob, ChunkRead};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    log,
    probe::probe,
    raft::{Outgoing, WINDOW_MIN, Windows},
    store::{
        Send, StoreConfig, StoreReady,
        feature::{Conditions, Context, Feature},
        lifecycle::replica::Replicas,
        pinned_view::PinnedView,
        readers::{
            Readers,
            job::{Done, Lane},
        },
    },
    types::{KeyRange, ReplicaId, ShardId, StoreId},
    wire::{RaftMessage, SnapshotAck, SnapshotChunk, SnapshotId, SnapshotState},
};

/// A chunk with a damaged value is read again after so many ticks.
const REPAIR_TICKS: u64 = 3;

/// A window holds so many chunks.
const CHUNKS_PER_WINDOW: u64 = 4;
/// Bytes that any link is taken to carry in an election time-out.
pub(super) const NARROWEST_WINDOW: u64 = 128 << 10;

/// An outgoing snapshot.
struct Job {
    id: SnapshotId,
    head: RaftMessage,
    /// It is idle since the receiver made progress, or since chunks were sent again.
    view: PinnedView,
    end: Vec<u8>,
    /// By number: the first key of each chunk, from the first unacknowledged one to the next.
    starts: BTreeMap<u32, Vec<u8>>,
    /// By number: the limit by which such a chunk was read, and its bytes.
    sizes: BTreeMap<u32, (u64, u64)>,
    /// The window of the receiver's store, as of the last tick.
    window: u64,
    acknowledged: u32,
    next: u32,
    /// The number of chunks, once the last one was read.
    total: Option<u32>,
    is_stalled: bool,
    ahead: Ahead,
}

/// The next chunk of a snapshot. A reader thread reads it while the earlier ones are on their way.
enum Ahead {
    Unread,
    Reading,
    /// It is of no use if the snapshot has gone back or ahead since.
    Read(Chunk),
    /// The ticks for which it waits for the repair of a value.
    Damaged(u64),
}

impl Job {
    fn under_way(&self) -> u32 {
        self.next - self.acknowledged
    }

    fn bytes_under_way(&self) -> u64 {
        self.sizes.range(self.acknowledged..self.next).map(|(_, (_, bytes))| bytes).sum()
    }

    /// The limit on the bytes of the next chunk.
    fn chunk_bytes(&self, most: u64) -> u64 {
        self.sizes.get(&self.next).map_or(most.min(self.window.div_ceil(CHUNKS_PER_WINDOW)), |(limit, _)| *limit)
    }

    /// Whether another chunk may be on its way. Until the first one is acknowledged, and while the receiver is silent,
    /// there is only one: a receiver refuses a snapshot whose first chunk it lacks.
    fn may_send(&self, most: u32) -> bool {
        let window = if self.is_stalled || self.acknowledged == 0 { 1 } else { most.div_ceil(2) };
        self.has_next() && self.under_way() < window
    }

    fn has_next(&self) -> bool {
        self.total.is_none_or(|total| self.next < total)
    }

    fn is_next_read(&self) -> bool {
        matches!(&self.ahead, Ahead::Read(chunk) if chunk.message.number == self.next)
    }

    /// Whether the next chunk has to be read, and can be.
    fn must_read(&self) -> bool {
        self.has_next() && !self.is_next_read() && matches!(self.ahead, Ahead::Unread | Ahead::Read(_))
    }

    /// Sends again from the first unacknowledged chunk on. If all were acknowledged, but not the end of the
    /// installation, the last chunk goes again.
    fn resend(&mut self) {
        self.is_stalled = true;
        self.view.mark_used();
        self.next = self.acknowledged;
        if Some(self.next) == self.total {
            probe!(Snapshots, "the last chunk of a snapshot is sent again");
            self.next -= 1;
            self.acknowledged -= 1;
        }
    }

    /// Whether all chunks before `number` were sent at some time.
    fn has_sent(&self, number: u32) -> bool {
        self.starts.contains_key(&number) || self.total == Some(number)
    }

    /// The receiver has all chunks before `number`. The last one stays, since it may have to be sent again. Gives
    /// the bytes that are new.
    fn acknowledge(&mut self, number: u32) -> u64 {
        assert!(number > self.acknowledged, "the acknowledged chunks of a snapshot only grow");
        let last = self.total.map_or(number, |total| total - 1);
        let bytes = self.sizes.range(self.acknowledged..number).map(|(_, (_, bytes))| bytes).sum();
        self.starts.retain(|start, _| *start >= number.min(last));
        self.sizes.retain(|start, _| *start >= number.min(last));
        (self.acknowledged, self.is_stalled) = (number, false);
        self.view.mark_used();
        // Chunks that were sent before a repetition may have arrived after all.
        self.next = self.next.max(number);
        bytes
    }

    /// The read of the next chunk.
    fn begin_read(&mut self, bytes_max: u64) -> ChunkJob {
        self.ahead = Ahead::Reading;
        ChunkJob {
            id: self.id,
            number: self.next,
            head: self.head.clone(),
            range: KeyRange { start: self.starts[&self.next].clone(), end: self.end.clone() },
            bytes_max: self.chunk_bytes(bytes_max),
            view: self.view.get().clone(),
        }
    }

    /// Takes the next chunk, which was read, and counts it as sent.
    fn take_next(&mut self) -> Box<SnapshotChunk> {
        let Ahead::Read(Chunk { message, bytes_max, rest }) = std::mem::replace(&mut self.ahead, Ahead::Unread) else {
            unreachable!("the caller has looked")
        };
        let before = self.sizes.insert(self.next, (bytes_max, message.bytes()));
        invariant!(before.is_none_or(|(_, bytes)| bytes == message.bytes()), "a chunk is sent again with other rows");
        self.next += 1;
        match rest {
            Some(start) => drop(self.starts.insert(self.next, start)),
            None => self.total = Some(self.next),
        }
        message
    }
}

/// The news in an acknowledgement, which raft has to hear.
pub enum Progress {
    /// The receiver has more chunks.
    Moved,
    /// The receiver has the snapshot, or refuses it.
    Ended { has_arrived: bool },
}

/// The outgoing snapshots.
#[derive(Default)]
pub struct Sending {
    jobs: BTreeMap<(ShardId, ReplicaId), Job>,
    begun: u64,
}

impl Sending {
    /// A chunk was read. Gives its shard and the reason if a row is damaged.
    pub fn take_chunk(&mut self, read: ChunkRead) -> Result<Option<(ShardId, String)>, EngineError> {
        let Some(job) = self.jobs.values_mut().find(|job| job.id == read.id) else { return Ok(None) };
        job.ahead = Ahead::Damaged(REPAIR_TICKS);
        match read.chunk {
            Ok(Ok(chunk)) => job.ahead = Ahead::Read(chunk),
            Ok(Err(why)) => return Ok(Some((job.head.shard, why))),
            Err(EngineError::DamagedValue(_)) => probe!(Snapshots, "a snapshot waits for the repair of a value"),
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// The number of outgoing snapshots.
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    /// The replicas that get one.
    pub fn receivers(&self) -> Vec<(ShardId, ReplicaId)> {
        self.jobs.keys().copied().collect()
    }

    fn window_left(&self, most: u32) -> u32 {
        most.saturating_sub(self.jobs.values().map(Job::under_way).sum())
    }

    fn bytes_to(&self, store: StoreId) -> u64 {
        self.jobs.values().filter(|job| job.head.to.store == store).map(Job::bytes_under_way).sum()
    }

    fn may_send(&self, job: &Job, most: u32) -> bool {
        job.may_send(most) && self.bytes_to(job.head.to.store) < job.window
    }

    /// A leader announced a snapshot as of `view`. It replaces an earlier one to the same replica.
    /// Gives the receiver as an error if too many snapshots are under way.
    pub fn begin(&mut self, placeholder: Outgoing, view: &View, cx: &mut Context) -> Result<(), (ShardId, ReplicaId)> {
        let head = placeholder.message;
        let to = (head.shard, head.to.replica);
        let Some(range) = head.range.clone() else { return Ok(()) };
        if self.jobs.len() >= cx.config.snapshots_max && !self.jobs.contains_key(&to) {
            return Err(to);
        }
        self.begun += 1;
        let id = SnapshotId { incarnation: cx.incarnation, number: self.begun };
        log::info!(shard = %head.shard, to = %head.to.store, "a snapshot is sent");
        let job = Job {
            id,
            head,
            view: PinnedView::new(view),
            end: range.end,
            starts: BTreeMap::from([(0, range.start)]),
            sizes: BTreeMap::new(),
            window: WINDOW_MIN.get(),
            acknowledged: 0,
            next: 0,
            total: None,
            is_stalled: false,
            ahead: Ahead::Unread,
        };
        self.jobs.insert(to, job);
        Ok(())
    }

    /// Reads and sends chunks: about the bytes of one in a turn. Gives the shards with a damaged row.
    pub fn work(
        &mut self,
        config: &StoreConfig,
        readers: &mut Readers,
        out: &mut StoreReady,
    ) -> Result<Vec<(ShardId, String)>, EngineError> {
        let (most, chunk_bytes) = (config.snapshot_chunks_max, config.snapshot_chunk_bytes);
        let mut left = self.window_left(most);
        let (mut bytes, mut broken) = (0, Vec::new());
        // A snapshot without a place in the window is given up, and the youngest loses least by that.
        let mut oldest_first: Vec<_> = self.jobs.iter().map(|(to, job)| (job.id, *to)).collect();
        oldest_first.sort_unstable();
        for (_, to) in oldest_first {
            if left == 0 || bytes >= chunk_bytes {
                break;
            }
            if !self.may_send(&self.jobs[&to], most) {
                continue;
            }
            let job = self.jobs.get_mut(&to).expect("listed just now");
            if job.must_read() && !readers.is_enabled() {
                let read = job.begin_read(chunk_bytes).read();
                broken.extend(self.take_chunk(read)?);
            }
            if let Some(job) = self.jobs.get_mut(&to).filter(|job| job.is_next_read()) {
                let chunk = job.take_next();
                bytes += chunk.bytes();
                left -= 1;
                out.send_before_commit.push(Send::Chunk { to: job.head.to.store, chunk });
            }
        }
        for job in self.jobs.values_mut().filter(|job| job.must_read()) {
            if readers.is_enabled() {
                let chunk = job.begin_read(chunk_bytes);
                readers.submit(Lane::Bulk, Some(job.head.shard), || (Done::Chunk(chunk.read()), Ok(())));
            }
        }
        invariant!(self.jobs.values().map(Job::under_way).sum::<u32>() <= most, "over {most} chunks are on their way");
        Ok(broken)
    }

    /// The receiver answered a chunk. `None` for an answer that is stale or repeated.
    pub fn acknowledge(&mut self, ack: &SnapshotAck, windows: &mut Windows) -> Option<Progress> {
        let job = self.jobs.get_mut(&(ack.shard, ack.replica.replica)).filter(|job| job.id == ack.id)?;
        match ack.state {
            SnapshotState::Has(number) if number > job.acknowledged && job.has_sent(number) => {
                windows.acknowledge(job.head.to.store, job.acknowledge(number));
                Some(Progress::Moved)
            }
            SnapshotState::Has(_) => None,
            SnapshotState::Done => Some(Progress::Ended { has_arrived: true }),
            SnapshotState::Refused => Some(Progress::Ended { has_arrived: false }),
        }
    }

    pub fn end(&mut self, shard: ShardId, replica: ReplicaId) {
        self.jobs.remove(&(shard, replica));
    }

    /// Ends snapshots that raft does not wait for any more, and sends chunks again whose acknowledgement is overdue.
    /// Gives the snapshots whose view has expired.
    pub fn tick(
        &mut self,
        replicas: &mut Replicas,
        config: &StoreConfig,
        windows: &Windows,
    ) -> Vec<(ShardId, ReplicaId)> {
        let time_out = config.group.election_ticks as u64;
        self.jobs.retain(|(shard, replica), _| {
            replicas.group(*shard).is_some_and(|group| group.is_sending_snapshot(*replica))
        });
        let mut late = Vec::new();
        let queued: Vec<_> = self.jobs.values().map(|job| self.bytes_to(job.head.to.store)).collect();
        for ((to, job), queued) in self.jobs.iter_mut().zip(queued) {
            assert!(job.acknowledged <= job.next, "a chunk is acknowledged before it is sent");
            if job.view.is_expired() {
                late.push(*to);
            }
            job.view.tick();
            if let Ahead::Damaged(ticks) = job.ahead {
                job.ahead = if ticks > 1 { Ahead::Damaged(ticks - 1) } else { Ahead::Unread };
            }
            job.window = windows.of(job.head.to.store);
            // A link carries its window in a time-out, and appends may wait in it as well.
            let travels = 2 * time_out * queued / job.window.max(NARROWEST_WINDOW);
            if job.view.idle_ticks() >= time_out + travels {
                job.resend();
            } else if job.view.idle_ticks() < travels && job.under_way() > 0 && !job.is_stalled {
                replicas.group_mut(to.0).into_iter().for_each(|group| group.snapshot_moves(to.1));
            }
        }
        late
    }
}

impl Feature for Sending {
    #[inline]
    fn has_work(&self, when: &Conditions) -> bool {
        let chunks_max = when.config.snapshot_chunks_max;
        let may_send = |job| self.may_send(job, chunks_max) && self.window_left(chunks_max) > 0;
        self.jobs.values().any(|job| match job.must_read() {
            true => when.readers.is_enabled() || may_send(job),
            false => job.is_next_read() && may_send(job),
        })
    }

    fn replica_gone(&mut self, shard: ShardId, _: &mut Context) {
        self.jobs.retain(|(other, _), _| *other != shard);
    }
}
