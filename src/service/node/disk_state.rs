//! The state of a node's disk, as its repairs and scrubs report it.

use std::sync::{Mutex, MutexGuard, atomic::AtomicBool};

use tokio::sync::Notify;

use super::aside_values::AsideValues;
use crate::wire::DiskReport;

/// The state that these tasks share.
#[derive(Default)]
pub(super) struct DiskState {
    /// Without the store's part.
    report: Mutex<DiskReport>,
    pub wake_repair: Notify,
    /// Whether an administrator has given up the lost values.
    pub must_discard: AtomicBool,
    /// Begins a scrub at full speed.
    pub wake_scrub: Notify,
    pub must_verify: AtomicBool,
    pub aside_values: AsideValues,
}

impl DiskState {
    pub fn report(&self) -> MutexGuard<'_, DiskReport> {
        self.report.lock().expect("no holder panics")
    }
}
