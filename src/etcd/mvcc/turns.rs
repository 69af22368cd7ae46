//! Gives each keyspace fair access to the read resources of its node. Readers first queue within their own keyspace, so
//! a busy keyspace cannot put a long queue in front of the readers of another.

use std::{sync::Arc, time::Duration};

use matrixkv_base::probe::probe;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::shared::{LOG_READERS, Shared};
use crate::{
    format::{Cause, Error},
    host::Queue,
};

/// The queues in which the readers of one keyspace wait for the node's shared resources.
pub(super) struct Turns {
    shared: Arc<Shared>,
    number: u64,
    /// Limits this keyspace's concurrent log reads to one less than the node's limit, which leaves room for other
    /// keyspaces.
    log_readers: Semaphore,
    /// A single permit, held by the one range read of this keyspace that may wait in the node's queue for page memory.
    next_list: Semaphore,
}

/// Holds the memory for one page of a range read until it is dropped.
pub(super) struct PageTurn(OwnedSemaphorePermit);

impl Turns {
    pub fn new(shared: Arc<Shared>, number: u64) -> Turns {
        Turns { shared, number, log_readers: Semaphore::new(LOG_READERS - 1), next_list: Semaphore::new(1) }
    }

    /// Returns the queue in which the scans of this keyspace's clients wait at the stores.
    pub fn queue(&self) -> Queue {
        Queue::Clients(self.number)
    }

    /// Waits for the permits to read one page of the log from the cluster.
    pub async fn read_log(&self) -> [SemaphorePermit<'_>; 2] {
        let own = self.log_readers.acquire().await;
        [own, self.shared.log_readers().acquire().await].map(|permit| permit.expect("they are never closed"))
    }

    /// Acquires the memory for one page without waiting. Returns `None` if there is none, or if another range read is
    /// already waiting.
    pub fn try_page(&self) -> Option<PageTurn> {
        let _next = self.next_list.try_acquire().ok()?;
        self.shared.page_bytes().try_acquire_many_owned(self.shared.limits.part_bytes as u32).ok().map(PageTurn)
    }

    /// Waits up to `timeout` for the memory for one page. The caller must not hold another page, or range reads could
    /// deadlock.
    pub async fn page(&self, timeout: Duration) -> Result<PageTurn, Error> {
        if let Some(turn) = self.try_page() {
            return Ok(turn);
        }
        probe!(Etcd, "an etcd list waits for the memory of a page");
        let wait = async {
            let _next = self.next_list.acquire().await;
            self.shared.page_bytes().acquire_many_owned(self.shared.limits.part_bytes as u32).await.ok()
        };
        Ok(PageTurn(self.shared.host.within(timeout, wait).await.flatten().ok_or(Cause::NoMemory)?))
    }
}

impl PageTurn {
    /// Releases all but `bytes` of the memory, once the page has been read and its size is known.
    pub fn shrink(&mut self, bytes: usize) {
        drop(self.0.split(self.0.num_permits().saturating_sub(bytes)));
    }
}
