//! Leak detection for the simulator. A gauge is a count that must return to zero once all clients have disconnected,
//! such as reserved memory, permits and waiters.
//!
//! Gauges read counters that the server maintains anyway, so they add no overhead. A production server registers none.

use std::{cell::Cell, sync::Arc};

/// A named count of resources in use on one node, which must be zero when the node is idle.
pub struct Gauge {
    /// The name of the counted resource, in the plural.
    pub name: &'static str,
    /// Returns the current count, or zero once the gauge's owner has been dropped.
    pub current_count_fn: Box<dyn Fn() -> usize>,
}

thread_local! {
    static NEW_GAUGE_LISTENER: Cell<Option<fn(Gauge)>> = const { Cell::new(None) };
}

/// Sets the `listener` that receives all gauges that this thread subsequently declares.
pub fn set_listener(listener: fn(Gauge)) {
    NEW_GAUGE_LISTENER.set(Some(listener));
}

/// Declares a gauge whose value is `count(owner)`, and must be zero on an idle node. The gauge does not keep `owner`
/// alive.
pub fn gauge<T: 'static>(name: &'static str, owner: &Arc<T>, count: impl Fn(&T) -> usize + 'static) {
    if let Some(listener) = NEW_GAUGE_LISTENER.get() {
        let owner = Arc::downgrade(owner);
        listener(Gauge { name, current_count_fn: Box::new(move || owner.upgrade().map_or(0, |owner| count(&owner))) });
    }
}
