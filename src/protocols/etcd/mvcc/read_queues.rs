//! Gives each keyspace fair access to the read resources of its node. Readers first queue within their own keyspace, so
//! a busy keyspace cannot put a long queue in front of the readers of another.

use std::{sync::Arc, time::Duration};

use matrixkv_base::probe::probe;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::shared::{CONCURRENT_LOG_READS_MAX, ResourcesSharedByKeyspaces};
use crate::{
    format::{Error, ErrorCause},
    host::ScanQueueChoice,
};

/// The queues in which the readers of one keyspace wait for the node's shared resources.
pub(super) struct ReadQueues {
    shared: Arc<ResourcesSharedByKeyspaces>,
    keyspace_number: u64,
    /// Limits this keyspace's concurrent log reads to one less than the node's limit, which leaves room for other
    /// keyspaces.
    log_read_permits: Semaphore,
    /// Range reads reserve the memory for each page of results through a queue that all keyspaces of the node share.
    /// This semaphore lets only one read of this keyspace at a time wait in that queue, so that a busy keyspace cannot
    /// starve the others.
    turn_to_await_page_memory: Semaphore,
}

/// Holds the memory for one page of a range read until it is dropped.
pub(super) struct PageMemoryPermit(OwnedSemaphorePermit);

impl ReadQueues {
    pub fn new(shared: Arc<ResourcesSharedByKeyspaces>, keyspace_number: u64) -> ReadQueues {
        ReadQueues {
            shared,
            keyspace_number,
            log_read_permits: Semaphore::new(CONCURRENT_LOG_READS_MAX - 1),
            turn_to_await_page_memory: Semaphore::new(1),
        }
    }

    /// Returns the queue in which the scans of this keyspace's clients wait while a store is busy with other scans.
    pub fn client_scan_queue(&self) -> ScanQueueChoice {
        ScanQueueChoice::ClientScansOfKeyspace(self.keyspace_number)
    }

    /// Waits until one page of the keyspace's event log may be read from the cluster. Returns two permits: one from
    /// this keyspace's limit on concurrent log reads, and one from the limit that all keyspaces share.
    pub async fn acquire_log_read_permits(&self) -> [SemaphorePermit<'_>; 2] {
        let own = self.log_read_permits.acquire().await;
        [own, self.shared.log_read_permits().acquire().await]
            .map(|permit| permit.expect("the semaphores are never closed"))
    }

    /// Acquires the memory for one page without waiting. Returns `None` if there is none, or if another range read is
    /// already waiting.
    pub fn try_acquire_page_memory(&self) -> Option<PageMemoryPermit> {
        let _next = self.turn_to_await_page_memory.try_acquire().ok()?;
        self.shared
            .page_memory_permits()
            .try_acquire_many_owned(self.shared.limits.row_and_page_bytes_max as u32)
            .ok()
            .map(PageMemoryPermit)
    }

    /// Waits up to `timeout` for the memory for one page. The caller must not hold another page, or range reads could
    /// deadlock.
    pub async fn acquire_page_memory(&self, timeout: Duration) -> Result<PageMemoryPermit, Error> {
        if let Some(permit) = self.try_acquire_page_memory() {
            return Ok(permit);
        }
        probe!(Etcd, "an etcd list waits for the memory of a page");
        let wait = async {
            let _next = self.turn_to_await_page_memory.acquire().await;
            self.shared
                .page_memory_permits()
                .acquire_many_owned(self.shared.limits.row_and_page_bytes_max as u32)
                .await
                .ok()
        };
        Ok(PageMemoryPermit(self.shared.host.with_timeout(timeout, wait).await.flatten().ok_or(ErrorCause::NoMemory)?))
    }
}

impl PageMemoryPermit {
    /// Releases all but `bytes` of the memory, once the page has been read and its size is known.
    pub fn shrink(&mut self, bytes: usize) {
        drop(self.0.split(self.0.num_permits().saturating_sub(bytes)));
    }
}
