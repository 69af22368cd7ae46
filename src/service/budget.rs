//! The memory and the places that the clients of a node share. Each pool has a limit of its own, so that clients which
//! fill one leave the others free.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    config::Limits,
    error::{Cause, Error},
    gauge::gauge,
    invariant::invariant,
};

/// Bytes. Shorter answers need not be counted: their connection needs more memory.
pub const COUNTED_BYTES_MIN: u64 = 4 << 10;
/// Bytes of the longest page of a scan or an export.
pub(crate) const PAGE_BYTES_MAX: u32 = 1 << 20;
/// Short requests have this part of the bytes for requests in addition.
const SPARE_PART: usize = 16;
/// Consoles that are open at once. Each looks at the whole cluster every second.
const CONSOLES_MAX: usize = 64;
/// The pools of a node. Watches have their own.
pub(crate) struct Budget {
    /// Bytes of requests, until they are in the log.
    pub requests: Pool,
    /// Bytes of short requests, while long ones have taken all of `requests`.
    pub short_requests: Pool,
    /// Bytes of answers, until their clients have read them.
    pub answers: Pool,
    /// Bytes that wait until their client has read earlier answers: Redis pipelines, and the events of etcd's watches.
    pub pipelines: Pool,
    /// Bytes of views, such as `/status`. Slow readers of values cannot take them from the monitoring.
    pub views: Pool,
    /// One place for each page of a scan or an export whose rows are being read.
    pub pages: Pool,
    pub consoles: Pool,
}

impl Budget {
    pub fn new(limits: &Limits) -> Budget {
        let bodies = limits.bodies_bytes_max();
        Budget {
            requests: Pool::new("bytes of requests", bodies),
            short_requests: Pool::new("bytes of short requests", bodies / SPARE_PART),
            answers: Pool::new("bytes of answers", bodies),
            pipelines: Pool::new("bytes of pipelines", limits.pipelines_bytes_max()),
            views: Pool::new("bytes of views", bodies / 2),
            pages: Pool::new("pages of scans", (bodies / PAGE_BYTES_MAX as usize).max(1)),
            consoles: Pool::new("consoles", CONSOLES_MAX),
        }
    }
}

/// Bytes or places. Its clones share them.
#[derive(Clone)]
pub(crate) struct Pool {
    free: Arc<Semaphore>,
    size: usize,
}

/// A part of one pool, until it is dropped.
#[derive(Default)]
pub(crate) struct Share(Option<OwnedSemaphorePermit>);

/// A pool has no room now.
#[derive(Debug, thiserror::Error)]
#[error("the node has no memory for more requests now (limits.memory-max)")]
pub struct Full;

impl From<Full> for Error {
    fn from(full: Full) -> Error {
        Error::new(Cause::NoMemory, full.to_string())
    }
}

/// A semaphore whose permits are all free in an idle node.
pub(crate) fn semaphore(name: &'static str, permits: usize) -> Arc<Semaphore> {
    let semaphore = Arc::new(Semaphore::new(permits));
    gauge(name, &semaphore, move |semaphore| semaphore.available_permits().abs_diff(permits));
    semaphore
}

impl Pool {
    /// `name` says what is taken from it, for the report of a leak.
    pub fn new(name: &'static str, size: usize) -> Pool {
        // A permit of tokio counts in 32 bits.
        let size = size.min(u32::MAX as usize);
        Pool { free: semaphore(name, size), size }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    pub fn is_used_up(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Whether half of the pool stays free without `count`, so that it may be taken only to save time.
    pub fn can_spare(&self, count: usize) -> bool {
        self.free.available_permits() >= count + self.size / 2
    }

    /// Whether a quarter of the pool stays free without `count`, or nothing is taken.
    pub fn leaves_a_quarter(&self, count: usize) -> bool {
        self.free.available_permits() >= self.size.min(count + self.size / 4)
    }

    pub fn take(&self, count: usize) -> Result<Share, Full> {
        let count = u32::try_from(count).map_err(|_| Full)?;
        self.free.clone().try_acquire_many_owned(count).map(|permit| Share(Some(permit))).map_err(|_| Full)
    }

    /// As [`Self::take`], but more than the whole pool passes if nothing else is taken.
    pub fn take_or_all(&self, count: usize) -> Result<Share, Full> {
        self.take(count.min(self.size))
    }

    /// Waits for `count`, or for the whole pool if that has less.
    pub async fn wait_for(&self, count: usize) -> Share {
        let permit = self.free.clone().acquire_many_owned(count.min(self.size) as u32);
        Share(Some(permit.await.expect("the semaphore is never closed")))
    }

    /// Lets `share` have `count`, or the whole pool if that has less. After an error it has as much as before.
    pub fn resize(&self, share: &mut Share, count: usize) -> Result<(), Full> {
        let (before, after) = (share.size(), count.min(self.size));
        if after > before {
            match (&mut share.0, self.take(after - before)?.0) {
                (Some(permit), Some(more)) => permit.merge(more),
                (permit, more) => *permit = more,
            }
        } else if after < before {
            share.0 = share.0.take().and_then(|mut permit| permit.split(after));
        }
        invariant!(share.size() == after, "a share of {before} is resized to {}, and not to {after}", share.size());
        Ok(())
    }
}

impl Share {
    pub fn size(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }
}
