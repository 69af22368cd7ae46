//! The state of a node's disk, shared by the tasks that scrub and repair it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, atomic::AtomicBool},
};

use bytes::Bytes;
use matrixkv_base::wire::DiskReport;
use matrixkv_core::engine::{Engine, EngineError};
use tokio::sync::Notify;

use super::value_search::ValueLogSearcher;
use crate::data::data_dir::{PROPHET_FILE, STORE_FILE};

/// The outcome of asking all replicas for a copy of a corrupt value, when none of them had one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoIntactCopyReason {
    /// No replica has an intact copy of the corrupt value, and none can recreate it from the raft log.
    NoReplicaHasCopy,
    /// No replica has a copy of the value yet, but a lagging replica may still obtain one, by applying entries that are
    /// still in this node's raft log.
    AwaitsLaggingReplica,
}

/// The state that a node's tasks for scrubbing, repairing values and handling corrupt files share: the report on the
/// disk's health, and the signals with which they wake each other.
#[derive(Default)]
pub(crate) struct DiskState {
    /// The disk report, with the results of this node's scrubs and repairs. The store adds the state of its replicas
    /// when a report is requested.
    report: Mutex<DiskReport>,
    /// The outcome of the last search for each corrupt value, by key. A key is listed only if every replica has
    /// responded, and none with a copy.
    no_intact_copy_reasons: Mutex<BTreeMap<Bytes, NoIntactCopyReason>>,
    pub(super) wake_repair: Notify,
    /// Whether an administrator has asked to delete the keys whose values are corrupt on all replicas.
    pub(super) must_discard_unrepairable_values: AtomicBool,
    /// Notified once the store is running. The task that handles corrupt data files waits for this.
    pub(super) store_started: Notify,
    /// Wakes the scrub task to start a verification, which is a scrub at full speed.
    pub(super) wake_scrub: Notify,
    /// Whether a verification (a full-speed scrub for `ctl verify`) was requested and has not started yet.
    pub(super) is_verification_requested: AtomicBool,
    pub(super) quarantined_value_log_searcher: ValueLogSearcher,
    /// Searches the value log that is in use by scanning it. This finds values that cannot be looked up because the
    /// B-tree has a corrupt page.
    pub(super) active_value_log_searcher: ValueLogSearcher,
    /// Prophet's engine, if the data directory has one.
    pub(super) prophet_engine: Option<Engine>,
}

impl DiskState {
    pub fn new(prophet_engine: Option<Engine>) -> DiskState {
        DiskState { prophet_engine, ..DiskState::default() }
    }

    /// Wakes the repair task after a read has found a corrupt value, which the engine has added to its list.
    pub fn begin_repair(&self) {
        self.wake_repair.notify_one();
    }

    /// Signals that the node's store has started, so that it can now respond to queries about its replicas.
    pub fn on_store_started(&self) {
        self.store_started.notify_one();
    }

    pub fn has_corrupt_file(&self) -> bool {
        self.lock_report().corrupt_file.is_some()
    }

    pub(super) fn lock_report(&self) -> MutexGuard<'_, DiskReport> {
        self.report.lock().expect("lock poisoned")
    }

    pub(super) fn no_intact_copy_reasons(&self) -> MutexGuard<'_, BTreeMap<Bytes, NoIntactCopyReason>> {
        self.no_intact_copy_reasons.lock().expect("lock poisoned")
    }

    /// Returns the data directory's engines, each with the name of its data file.
    pub(super) fn engines_with_file_names<'a>(
        &'a self,
        store: &'a Engine,
    ) -> impl Iterator<Item = (&'static str, &'a Engine)> {
        std::iter::once((STORE_FILE, store)).chain(self.prophet_engine.as_ref().map(|prophet| (PROPHET_FILE, prophet)))
    }

    /// Returns the fatal error of the `store`'s engine or of Prophet's, if either has failed.
    pub(super) fn first_engine_error(&self, store: &Engine) -> Option<EngineError> {
        self.engines_with_file_names(store).find_map(|(_, engine)| engine.check_disk_health().err())
    }

    /// Describes a corrupt block that a scrub has found, and whose repair is waiting for disk space.
    pub(super) fn pending_block_repair_message(&self, store: &Engine) -> Option<String> {
        let (name, bytes) = self
            .engines_with_file_names(store)
            .find_map(|(name, engine)| Some((name, engine.space_needed_for_repair()?)))?;
        Some(format!(
            "{name} has a wrong block, and its rewrite waits for {} MB of free space",
            bytes.div_ceil(1 << 20)
        ))
    }
}
