//! The phases at the start and the end of a node in which it serves, and is not ready: before its new cluster is
//! replicated it refuses writes, and after SIGTERM it waits for load balancers to notice.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use super::{Check, lock};
use crate::{client::Failure, health::JOIN_CLUSTERS};

/// The hosts among `peers` that belong to other clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OtherClusters {
    /// A sentence that names them.
    pub what: String,
    /// Whether they are most of the list. Then this node may be the stray one.
    pub are_most: bool,
}

/// The phase of a node.
#[derive(Default)]
pub(crate) struct Gate {
    /// Whether `why` has a reason. Each write looks at this, and takes no lock.
    is_closed: AtomicBool,
    why: Mutex<Option<String>>,
    is_shutting_down: AtomicBool,
    other_clusters: Mutex<Option<OtherClusters>>,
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

    pub fn set_other_clusters(&self, others: Option<OtherClusters>) {
        *lock(&self.other_clusters) = others;
    }

    pub fn other_clusters(&self) -> Option<OtherClusters> {
        lock(&self.other_clusters).clone()
    }

    /// The check of `/ready` that fails beside other clusters. Clients of one service would get different answers.
    pub fn check_peers(&self) -> Option<Check> {
        let OtherClusters { what, are_most } = self.other_clusters()?;
        Some(Check { name: "peers", is_needed: are_most, trouble: Some(format!("{what}; {JOIN_CLUSTERS}")) })
    }

    pub fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Relaxed);
    }

    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Relaxed)
    }
}
