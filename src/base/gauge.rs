//! Counts that must return to zero once the clients have left, such as granted memory, places and waiters.
//!
//! The simulator reads the product's own counters, so counting costs nothing extra. A server registers no gauge.

use std::{cell::Cell, sync::Arc};

/// A count of one node.
pub struct Gauge {
    /// The counted things, in the plural.
    pub name: &'static str,
    /// Reads the count. It is zero once its owner is dropped.
    pub read: Box<dyn Fn() -> usize>,
}

thread_local! {
    static LISTENER: Cell<Option<fn(Gauge)>> = const { Cell::new(None) };
}

/// Passes each gauge that this thread declares from now on to `listener`.
pub fn report_to(listener: fn(Gauge)) {
    LISTENER.set(Some(listener));
}

/// Declares a count of `owner` that is zero in an idle node. The gauge does not keep its owner alive.
pub fn gauge<T: 'static>(name: &'static str, owner: &Arc<T>, count: impl Fn(&T) -> usize + 'static) {
    if let Some(listener) = LISTENER.get() {
        let owner = Arc::downgrade(owner);
        listener(Gauge { name, read: Box::new(move || owner.upgrade().map_or(0, |owner| count(&owner))) });
    }
}
