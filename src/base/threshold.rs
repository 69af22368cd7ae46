//! Thresholds are sizes and counts at which the code takes a different path, such as the rows processed in one ready
//! cycle or the bytes in one page. A simulated cluster is far too small to reach the production values, so some seeds
//! override them with tiny ones.
//!
//! A production server always uses the default values. A limit that is visible to users must be a setting or a plain
//! constant, not a threshold.
//!
//! Overrides are thread-local, since the simulator runs each seed on its own thread. Add a row for each new threshold
//! to `sim/src/knobs/thresholds.rs`.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    marker::PhantomData,
};

/// Declares a threshold, with the name by which simulator plans override it:
/// `const PAGE_ROWS: Threshold<u32> = threshold!("page-rows", 1000);`.
#[macro_export]
macro_rules! declare_threshold {
    ($name:literal, $default:expr) => {{
        $crate::probe::submit!($crate::threshold::ThresholdDefinition { name: $name, default: $default as u64 });
        $crate::threshold::Threshold::new($crate::threshold::ThresholdDefinition {
            name: $name,
            default: $default as u64,
        })
    }};
}
pub use declare_threshold as threshold;

/// The name and the default value of a threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ThresholdDefinition {
    /// The name by which simulator plans override the threshold.
    pub name: &'static str,
    /// The default value, which a production server always uses.
    pub default: u64,
}

inventory::collect!(ThresholdDefinition);

/// A size or count of type `T` that is constant in production, but that the simulator can override.
pub struct Threshold<T>(ThresholdDefinition, PhantomData<T>);

thread_local! {
    static HAS_OVERRIDES: Cell<bool> = const { Cell::new(false) };
    static THRESHOLD_OVERRIDES: RefCell<BTreeMap<String, u64>> = const { RefCell::new(BTreeMap::new()) };
}

impl<T: TryFrom<u64>> Threshold<T> {
    #[doc(hidden)]
    pub const fn new(declared: ThresholdDefinition) -> Self {
        Threshold(declared, PhantomData)
    }

    /// Returns this thread's override of the threshold, or else its default value.
    #[inline]
    pub fn get(self) -> T {
        let value = if HAS_OVERRIDES.get() { override_or_default(self.0.name, self.0.default) } else { self.0.default };
        T::try_from(value).ok().expect("threshold value is out of range for its type")
    }
}

#[cold]
fn override_or_default(name: &str, default: u64) -> u64 {
    THRESHOLD_OVERRIDES.with_borrow(|values| values.get(name).copied()).unwrap_or(default)
}

/// Returns all thresholds in this build, sorted by name.
pub fn all_thresholds() -> Vec<ThresholdDefinition> {
    let mut all: Vec<_> = inventory::iter::<ThresholdDefinition>.into_iter().copied().collect();
    all.sort();
    all
}

/// Overrides thresholds on this thread, replacing all earlier overrides. Call it before a run starts, since all
/// replicas must apply their entries with the same values.
pub fn set_overrides(values: BTreeMap<String, u64>) {
    HAS_OVERRIDES.set(!values.is_empty());
    THRESHOLD_OVERRIDES.set(values);
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: Threshold<u32> = threshold!("rows-of-a-test", 1000);

    #[test]
    fn a_threshold_has_its_default_unless_overridden() {
        assert!(all_thresholds().contains(&ThresholdDefinition { name: "rows-of-a-test", default: 1000 }));
        set_overrides([("rows-of-a-test".into(), 2)].into());
        assert_eq!(ROWS.get(), 2);
        set_overrides([("another".into(), 2)].into());
        assert_eq!(ROWS.get(), 1000);
    }
}
