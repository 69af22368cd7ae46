//! A view that outlives its turn, for an outgoing snapshot, an export or a cut. It keeps the data file from reusing
//! pages, and flushed rows in memory, so its holder gives it up after a timeout.

use crate::engine::View;

/// Ticks for which a view may be pinned, half an hour by default.
const TICKS_MAX: u64 = 18_000;

/// A view with its age.
pub struct PinnedView {
    view: View,
    ticks: u64,
    idle_ticks: u64,
}

impl PinnedView {
    pub fn new(view: &View) -> PinnedView {
        PinnedView { view: view.clone(), ticks: 0, idle_ticks: 0 }
    }

    pub fn get(&self) -> &View {
        &self.view
    }

    pub fn tick(&mut self) {
        self.ticks += 1;
        self.idle_ticks += 1;
    }

    /// Resets the idle time, but not the age.
    pub fn mark_used(&mut self) {
        self.idle_ticks = 0;
    }

    /// Ticks since the view was pinned or marked as used.
    pub fn idle_ticks(&self) -> u64 {
        self.idle_ticks
    }

    /// Whether the view has reached its maximum age.
    pub fn is_expired(&self) -> bool {
        self.ticks >= TICKS_MAX
    }
}
