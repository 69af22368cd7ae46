//! The phases at the start and the end of a node in which it serves, and is not ready: before its new cluster is
//! replicated it refuses writes, and after SIGTERM it waits for load balancers to notice.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use super::lock;
use crate::client::Failure;

/// The phase of a node.
#[derive(Default)]
pub(crate) struct Gate {
    /// Whether `why` has a reason. Each write looks at this, and takes no lock.
    is_closed: AtomicBool,
    why: Mutex<Option<String>>,
    is_shutting_down: AtomicBool,
}

impl Gate {
    /// Writes are refused, since the cluster lacks this.
    pub fn close(&self, lack: &str) {
        *lock(&self.why) = Some(format!("the cluster takes writes once it is replicated, and {lack}"));
        self.is_closed.store(true, Relaxed);
    }

    /// Writes pass from now on.
    pub fn open(&self) {
        *lock(&self.why) = None;
        self.is_closed.store(false, Relaxed);
    }

    /// The reason why writes are refused, if they are.
    #[inline]
    pub fn why_closed(&self) -> Option<String> {
        if self.is_closed.load(Relaxed) { lock(&self.why).clone() } else { None }
    }

    /// Refuses a write while the gate is closed.
    #[inline]
    pub fn pass_write(&self) -> Result<(), Failure> {
        self.why_closed().map_or(Ok(()), |why| Err(Failure::NotNow(why)))
    }

    pub fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Relaxed);
    }

    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Relaxed)
    }
}
