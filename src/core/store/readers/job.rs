//! A read that a node runs for its store, and its result.

use std::{fmt, time::Duration};

use crate::{
    engine::EngineError,
    store::{
        contained::contained,
        requests::pages::{CutPageRead, ExportPageRead},
        snapshot::chunk::ChunkRead,
    },
    types::ShardId,
};

/// The queue in which a job waits. The queues share the threads, but none waits for the backlog of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The reads of clients.
    Requests,
    /// The rows of committed entries.
    Entries,
    /// Work that reads many rows, and gives way to the other two.
    Bulk,
}

/// The kinds of background work that a turn does in slices. Each has one prefetch under way at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slice {
    Splits,
    Merges,
    /// A new leader's search for locks and TTLs.
    Walks,
    LastCopies,
    Garbage,
    /// The removal of the rows of snapshots that were given up.
    Stages,
    Installations,
}

/// What a job has read.
pub enum Done {
    /// The rows for the read with this token.
    Request(ShardId, u64),
    /// Nothing, since the sender of that read has given up.
    LateRequest(ShardId, u64),
    /// The rows for the next entries.
    Entries(ShardId),
    /// Old entries for a follower.
    Log(ShardId),
    Slice(Slice),
    CutPage(CutPageRead),
    ExportPage(ExportPageRead),
    Chunk(ChunkRead),
}

type Work = Box<dyn FnOnce() -> (Done, Result<(), EngineError>) + Send>;

/// A read that waits for the disk. The node must give its result to the store, as
/// [`Input::Read`](crate::store::Input::Read).
pub struct ReadJob {
    /// Its queue.
    pub lane: Lane,
    shard: Option<ShardId>,
    /// For a request: the time that its sender still waits, and the result after that time.
    pub(super) expiry: Option<(Duration, Done)>,
    work: Work,
}

/// The result of a [`ReadJob`].
pub struct ReadResult {
    pub(super) done: Done,
    pub(super) shard: Option<ShardId>,
    /// The error of a prefetch.
    pub(super) error: Option<EngineError>,
}

impl ReadJob {
    pub(super) fn new(lane: Lane, shard: Option<ShardId>, work: Work) -> ReadJob {
        ReadJob { lane, shard, expiry: None, work }
    }

    /// Reads the rows, unless the job has `waited` so long that nobody needs them. It blocks.
    pub fn run(self, waited: Duration) -> Box<ReadResult> {
        let (done, result) = match self.expiry {
            // Otherwise a disk that is overloaded would serve only requests that have timed out.
            Some((timeout, late)) if waited >= timeout => (late, Ok(())),
            _ => (self.work)(),
        };
        Box::new(ReadResult { done, shard: self.shard, error: result.err() })
    }
}

/// Runs a prefetch. The store meets a damaged row or a panic again by itself, and knows what to do about it.
pub(super) fn only_fatal(prefetch: impl FnOnce() -> Result<(), EngineError>) -> Result<(), EngineError> {
    match contained(prefetch) {
        Ok(Err(EngineError::Damaged(_) | EngineError::DamagedValue(_))) | Err(_) => Ok(()),
        Ok(result) => result,
    }
}

impl fmt::Debug for ReadJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadJob").field("lane", &self.lane).field("shard", &self.shard).finish()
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
