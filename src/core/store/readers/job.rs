//! The disk reads that a node runs on reader threads for its store, and their results.

use std::{fmt, time::Duration};

use crate::{
    engine::EngineError,
    store::{
        panic_guard::catch_panic,
        requests::pages::{ExportPageResult, SnapshotPageResult},
        snapshot::chunk::ChunkReadResult,
    },
    types::ShardId,
};

/// The queue in which a read job waits. The queues share the reader threads, but a backlog in one does not block the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadQueueKind {
    /// Jobs that prefetch the rows needed to serve the read requests of clients.
    ClientReadPrefetches,
    /// Jobs that prefetch the rows needed to apply committed raft entries.
    CommittedEntries,
    /// Jobs that read many rows. They have a lower priority than prefetches for client reads and for committed raft
    /// entries.
    Bulk,
}

/// The kinds of background work that run incrementally, a limited amount per ready cycle. Each kind has at most one
/// prefetch in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackgroundWork {
    SplitScans,
    Merges,
    /// A new leader's scan for locks and TTLs.
    LockAndTtlScans,
    /// A leader's scan of its rows before it removes a voter that may hold the last intact copy of a value.
    VoterRemovalScans,
    GarbageDeletion,
    /// The deletion of the staged rows of aborted snapshots.
    AbortedSnapshotCleanup,
    SnapshotInstallations,
}

/// The output of a finished read job, which tells the store what work to resume.
pub enum ReadOutput {
    /// The rows for the client read with this token were prefetched.
    RequestPrefetched(ShardId, u64),
    /// The job to prefetch rows for a client read timed out in the queue, so nothing was read. The `u64` is the token
    /// that identifies the client read.
    ExpiredRequest(ShardId, u64),
    /// The rows for the shard's next committed entries were prefetched.
    EntryRowsPrefetched(ShardId),
    /// Old log entries for a lagging follower were prefetched.
    LogEntriesPrefetched(ShardId),
    BackgroundWork(BackgroundWork),
    ConsistentSnapshotPage(SnapshotPageResult),
    ExportPage(ExportPageResult),
    Chunk(ChunkReadResult),
}

type ReadJobFn = Box<dyn FnOnce() -> (ReadOutput, Result<(), EngineError>) + Send>;

/// A blocking disk read for a reader thread. The node must pass its result back to the store as
/// [`Input::ReadJobFinished`](crate::store::Input::ReadJobFinished).
pub struct ReadJob {
    /// The queue in which the job waits for a thread.
    pub queue: ReadQueueKind,
    shard: Option<ShardId>,
    /// For a job that serves a client request: the time left until the request times out, and the output to report
    /// instead of reading if the job waits in the queue for that long. `None` for other jobs.
    pub(super) timeout_and_fallback: Option<(Duration, ReadOutput)>,
    work: ReadJobFn,
}

/// The result of a [`ReadJob`].
pub struct ReadResult {
    pub(super) output: ReadOutput,
    pub(super) shard: Option<ShardId>,
    /// The fatal disk error that occurred while the job was prefetching rows into the cache, if any.
    pub(super) error: Option<EngineError>,
}

impl ReadJob {
    pub(super) fn new(queue: ReadQueueKind, shard: Option<ShardId>, work: ReadJobFn) -> ReadJob {
        ReadJob { queue, shard, timeout_and_fallback: None, work }
    }

    /// Runs the job, blocking on the disk. Skips the read if its request has timed out after `waited` in the queue.
    pub fn run(self, waited: Duration) -> Box<ReadResult> {
        let (output, result) = match self.timeout_and_fallback {
            // Skip expired requests. Otherwise an overloaded disk would serve only requests that have already timed
            // out.
            Some((timeout, expired_output)) if waited >= timeout => (expired_output, Ok(())),
            _ => (self.work)(),
        };
        Box::new(ReadResult { output, shard: self.shard, error: result.err() })
    }
}

/// Runs `prefetch`, ignoring corrupt rows and panics. The store hits those again when it retries the work, and handles
/// them there.
pub(super) fn ignore_non_fatal(prefetch: impl FnOnce() -> Result<(), EngineError>) -> Result<(), EngineError> {
    match catch_panic(prefetch) {
        Ok(Err(EngineError::CorruptRow(_) | EngineError::CorruptValue(_))) | Err(_) => Ok(()),
        Ok(result) => result,
    }
}

impl fmt::Debug for ReadJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadJob").field("queue", &self.queue).field("shard", &self.shard).finish()
    }
}

impl PartialEq for ReadJob {
    fn eq(&self, other: &ReadJob) -> bool {
        std::ptr::eq(self, other)
    }
}

impl fmt::Debug for ReadResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadResult").field("shard", &self.shard).field("error", &self.error).finish()
    }
}
