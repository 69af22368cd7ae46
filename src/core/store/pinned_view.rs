//! An engine view that is held across ready cycles, for an outgoing raft snapshot, an export or a consistent snapshot.
//! A pinned view stops the data file from reusing pages and keeps flushed rows in memory, so its holder releases it
//! after a timeout.

use crate::engine::View;

/// The maximum age of a pinned view in ticks. This is half an hour with the default tick length.
const VIEW_AGE_TICKS_MAX: u64 = 18_000;

/// An engine view that is held across ready cycles, with its age and idle time in ticks.
pub struct PinnedView {
    view: View,
    age_ticks: u64,
    idle_ticks: u64,
}

impl PinnedView {
    pub fn new(view: &View) -> PinnedView {
        PinnedView { view: view.clone(), age_ticks: 0, idle_ticks: 0 }
    }

    pub fn get(&self) -> &View {
        &self.view
    }

    pub fn tick(&mut self) {
        self.age_ticks += 1;
        self.idle_ticks += 1;
    }

    /// Resets the view's idle time, but not its age.
    pub fn mark_used(&mut self) {
        self.idle_ticks = 0;
    }

    /// Returns the ticks since the view was pinned or last marked as used.
    pub fn idle_ticks(&self) -> u64 {
        self.idle_ticks
    }

    /// Returns whether the view has reached its maximum age, and should be released.
    pub fn is_expired(&self) -> bool {
        self.age_ticks >= VIEW_AGE_TICKS_MAX
    }
}
