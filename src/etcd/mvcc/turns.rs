//! The turns of one keyspace at what its node shares among all. Its readers wait here, so a reader of another keyspace
//! never has a crowd before it.

use std::{sync::Arc, time::Duration};

use matrixkv_base::probe::probe;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::shared::{LOG_READERS, Shared};
use crate::{
    format::{Cause, Error},
    host::Queue,
};

pub(super) struct Turns {
    shared: Arc<Shared>,
    number: u64,
    /// One less than the node has.
    log_readers: Semaphore,
    /// Taken by the one list that waits in the node's queue for a page.
    next_list: Semaphore,
}

/// The memory for a page of a list, until it is dropped.
pub(super) struct PageTurn(OwnedSemaphorePermit);

impl Turns {
    pub fn new(shared: Arc<Shared>, number: u64) -> Turns {
        Turns { shared, number, log_readers: Semaphore::new(LOG_READERS - 1), next_list: Semaphore::new(1) }
    }

    /// The queue of its clients' scans at the stores.
    pub fn queue(&self) -> Queue {
        Queue::Clients(self.number)
    }

    /// Waits until a page of the log may be read from the cluster.
    pub async fn read_log(&self) -> [SemaphorePermit<'_>; 2] {
        let own = self.log_readers.acquire().await;
        [own, self.shared.log_readers().acquire().await].map(|permit| permit.expect("they are never closed"))
    }

    /// The turn for a page, if no list waits.
    pub fn try_page(&self) -> Option<PageTurn> {
        let _next = self.next_list.try_acquire().ok()?;
        self.shared.page_bytes().try_acquire_many_owned(self.shared.limits.part_bytes as u32).ok().map(PageTurn)
    }

    /// Waits up to `timeout` for that turn. The caller must have no other, or all lists could wait for each other.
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
    /// The page is read, and has only so many bytes.
    pub fn shrink(&mut self, bytes: usize) {
        drop(self.0.split(self.0.num_permits().saturating_sub(bytes)));
    }
}
