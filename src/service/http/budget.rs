//! Limits that belong to HTTP alone. They are apart from [`crate::front::BodyMemory`], so that clients which fill one
//! of them leave the others free.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::front::Full;

/// Bytes or places. Cheap to clone.
#[derive(Clone)]
pub(super) struct Budget {
    free: Arc<Semaphore>,
    size: u32,
}

/// A part of a budget, until it is dropped.
pub(super) type Taken = OwnedSemaphorePermit;

impl Budget {
    pub fn new(size: usize) -> Budget {
        let size = u32::try_from(size).unwrap_or(u32::MAX).max(1);
        Budget { free: Arc::new(Semaphore::new(size as usize)), size }
    }

    /// More than the whole budget passes if nothing else is taken.
    pub fn take(&self, count: usize) -> Result<Taken, Full> {
        let count = u32::try_from(count).unwrap_or(u32::MAX).min(self.size);
        self.free.clone().try_acquire_many_owned(count).map_err(|_| Full)
    }

    /// Waits for one place.
    pub async fn wait(&self) -> Taken {
        self.free.clone().acquire_owned().await.expect("the semaphore is never closed")
    }
}
