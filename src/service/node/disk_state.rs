//! The state of a node's disk, as its repairs and scrubs report it.

use std::sync::{Mutex, MutexGuard, atomic::AtomicBool};

use tokio::sync::Notify;

use super::{
    aside_values::AsideValues,
    folder::{PROPHET_FILE, STORE_FILE},
};
use crate::{
    engine::{Engine, EngineError},
    wire::DiskReport,
};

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
    /// Set when the store has opened without a bad page to avoid.
    pub may_read_ahead: AtomicBool,
    pub aside_values: AsideValues,
    /// The searches in the file of values that is in use, beside a damaged page.
    pub own_values: AsideValues,
    /// Prophet's engine, if the folder has one.
    pub prophet: Option<Engine>,
}

impl DiskState {
    pub fn new(prophet: Option<Engine>) -> DiskState {
        DiskState { prophet, ..DiskState::default() }
    }

    pub fn report(&self) -> MutexGuard<'_, DiskReport> {
        self.report.lock().expect("no holder panics")
    }

    /// The engines of the folder, with the names of their files.
    pub fn engines<'a>(&'a self, store: &'a Engine) -> impl Iterator<Item = (&'static str, &'a Engine)> {
        std::iter::once((STORE_FILE, store)).chain(self.prophet.as_ref().map(|prophet| (PROPHET_FILE, prophet)))
    }

    /// The error that has ended the engine of the `store`, or that of Prophet.
    pub fn first_error(&self, store: &Engine) -> Option<EngineError> {
        self.engines(store).find_map(|(_, engine)| engine.check().err())
    }

    /// Names a wrong block that a scrub has found, and that stays for lack of space.
    pub fn wrong_block(&self, store: &Engine) -> Option<String> {
        let (name, bytes) = self.engines(store).find_map(|(name, engine)| Some((name, engine.space_for_rewrite()?)))?;
        Some(format!(
            "{name} has a wrong block, and its rewrite waits for {} MB of free space",
            bytes.div_ceil(1 << 20)
        ))
    }
}
