//! Memory for requests and answers. A request's body counts until it is in the log, an answer's until the client has
//! read it.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{client::Failure, config::Limits};

/// The part of `limits.memory-max` for bodies. One permit is one byte.
pub struct BodyMemory {
    requests: Arc<Semaphore>,
    /// For short requests, while long ones have taken all of `requests`.
    spare: Arc<Semaphore>,
    answers: Arc<Semaphore>,
    pipelines: Arc<Semaphore>,
    /// Bytes for requests, and as many for answers.
    share: usize,
    pipelines_share: usize,
}

/// A part of [`BodyMemory`]. None takes the memory of another.
#[derive(Clone, Copy)]
pub(crate) enum Pool {
    Requests,
    Answers,
    /// For requests that wait until their client has read earlier answers.
    Pipelines,
}

/// Bytes of one pool that grow and shrink with a buffer, until it is dropped.
#[derive(Default)]
pub(crate) struct Tally(Option<OwnedSemaphorePermit>);

impl Tally {
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }
}

/// Bytes. Shorter answers need not be counted: their connection needs more memory.
pub const COUNTED_BYTES_MIN: u64 = 4 << 10;

/// Short requests have this part of the bytes for requests in addition.
const SPARE_PART: usize = 16;

/// Bytes of memory, until it is dropped.
pub struct Share(OwnedSemaphorePermit);

/// There is no memory for a body now.
#[derive(Debug, thiserror::Error)]
#[error("the node has no memory for more requests now (limits.memory-max)")]
pub struct Full;

impl Full {
    /// The error behind `failure`, if it is this one. Programs match on all variants of [`Failure`], so that type
    /// cannot get one for it.
    pub(crate) fn behind(failure: &Failure) -> Option<Full> {
        matches!(failure, Failure::NotNow(why) if *why == Full.to_string()).then_some(Full)
    }
}

impl BodyMemory {
    pub(super) fn new(limits: &Limits) -> BodyMemory {
        let share = limits.bodies_bytes_max().min(u32::MAX as usize);
        let semaphore = || Arc::new(Semaphore::new(share));
        let pipelines_share = limits.pipelines_bytes_max().min(u32::MAX as usize);
        let pipelines = Arc::new(Semaphore::new(pipelines_share));
        let spare = Arc::new(Semaphore::new(share / SPARE_PART));
        BodyMemory { requests: semaphore(), spare, answers: semaphore(), pipelines, share, pipelines_share }
    }

    fn semaphore(&self, pool: Pool) -> &Arc<Semaphore> {
        match pool {
            Pool::Requests => &self.requests,
            Pool::Answers => &self.answers,
            Pool::Pipelines => &self.pipelines,
        }
    }

    /// All bytes of `pool`.
    pub(crate) fn capacity(&self, pool: Pool) -> usize {
        if matches!(pool, Pool::Pipelines) { self.pipelines_share } else { self.share }
    }

    /// Whether half of `pool` stays free without these bytes, so that they may be taken only to save time.
    pub(crate) fn can_spare(&self, pool: Pool, bytes: usize) -> bool {
        self.semaphore(pool).available_permits() >= bytes + self.capacity(pool) / 2
    }

    /// Lets `tally` count `bytes`, or the whole pool if that has fewer. After an error it counts as many as before.
    pub(crate) fn resize(&self, pool: Pool, tally: &mut Tally, bytes: usize) -> Result<(), Full> {
        let (before, after) = (tally.bytes(), bytes.min(self.capacity(pool)));
        if after > before {
            let Share(more) = take(self.semaphore(pool), (after - before) as u64)?;
            match &mut tally.0 {
                Some(permit) => permit.merge(more),
                None => tally.0 = Some(more),
            }
        } else if after < before {
            tally.0 = tally.0.take().and_then(|mut permit| permit.split(after));
        }
        Ok(())
    }

    /// Memory for a part of a request that has arrived.
    pub fn for_request(&self, bytes: usize) -> Result<Share, Full> {
        take(&self.requests, bytes as u64)
    }

    /// As [`Self::for_request`], for a part of a request with at most `total` bytes.
    pub(crate) fn for_part_of(&self, bytes: usize, total: usize) -> Result<Share, Full> {
        let is_short = total as u64 <= COUNTED_BYTES_MIN;
        self.for_request(bytes).or_else(|full| if is_short { take(&self.spare, bytes as u64) } else { Err(full) })
    }

    /// Memory for an answer. A value near the limit is longer than that as JSON, so it passes if nothing else is
    /// counted.
    pub fn for_answer(&self, bytes: u64) -> Result<Share, Full> {
        take(&self.answers, bytes.min(self.share as u64))
    }
}

fn take(from: &Arc<Semaphore>, bytes: u64) -> Result<Share, Full> {
    let bytes = u32::try_from(bytes).map_err(|_| Full)?;
    from.clone().try_acquire_many_owned(bytes).map(Share).map_err(|_| Full)
}
