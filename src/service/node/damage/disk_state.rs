//! The state of a node's disk, as its repairs and scrubs report it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, atomic::AtomicBool},
};

use bytes::Bytes;
use tokio::sync::Notify;

use super::aside_values::AsideValues;
use crate::{
    engine::{Engine, EngineError},
    node::data::folder::{PROPHET_FILE, STORE_FILE},
    wire::DiskReport,
};

/// The result of a search for a copy of a damaged value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// No replica can come to have one.
    InVain,
    /// A replica that is behind may compute one from entries that this node's log still has.
    AwaitsReplica,
}

/// The state that these tasks share.
#[derive(Default)]
pub(in crate::node) struct DiskState {
    /// Without the store's part.
    report: Mutex<DiskReport>,
    /// The last search for each damaged value that every replica has answered, and none with a copy.
    searches: Mutex<BTreeMap<Bytes, Search>>,
    pub(super) wake_repair: Notify,
    /// Whether an administrator has given up the lost values.
    pub(super) must_discard: AtomicBool,
    pub(super) store_started: Notify,
    /// Begins a scrub at full speed.
    pub(super) wake_scrub: Notify,
    pub(super) must_verify: AtomicBool,
    pub(super) aside_values: AsideValues,
    /// The searches in the file of values that is in use, beside a damaged page.
    pub(super) own_values: AsideValues,
    /// Prophet's engine, if the folder has one.
    pub(super) prophet: Option<Engine>,
}

impl DiskState {
    pub fn new(prophet: Option<Engine>) -> DiskState {
        DiskState { prophet, ..DiskState::default() }
    }

    /// A read has met a damaged value, which the engine lists now.
    pub fn begin_repair(&self) {
        self.wake_repair.notify_one();
    }

    /// The store runs, and can answer for its replicas.
    pub fn note_start_of_store(&self) {
        self.store_started.notify_one();
    }

    pub fn has_damaged_file(&self) -> bool {
        self.report().damaged_file.is_some()
    }

    pub(super) fn report(&self) -> MutexGuard<'_, DiskReport> {
        self.report.lock().expect("no holder panics")
    }

    pub(super) fn searches(&self) -> MutexGuard<'_, BTreeMap<Bytes, Search>> {
        self.searches.lock().expect("no holder panics")
    }

    /// The engines of the folder, with the names of their files.
    pub(super) fn engines<'a>(&'a self, store: &'a Engine) -> impl Iterator<Item = (&'static str, &'a Engine)> {
        std::iter::once((STORE_FILE, store)).chain(self.prophet.as_ref().map(|prophet| (PROPHET_FILE, prophet)))
    }

    /// The error that has ended the engine of the `store`, or that of Prophet.
    pub(super) fn first_error(&self, store: &Engine) -> Option<EngineError> {
        self.engines(store).find_map(|(_, engine)| engine.check().err())
    }

    /// Names a wrong block that a scrub has found, and that stays for lack of space.
    pub(super) fn wrong_block(&self, store: &Engine) -> Option<String> {
        let (name, bytes) = self.engines(store).find_map(|(name, engine)| Some((name, engine.space_for_rewrite()?)))?;
        Some(format!(
            "{name} has a wrong block, and its rewrite waits for {} MB of free space",
            bytes.div_ceil(1 << 20)
        ))
    }
}
