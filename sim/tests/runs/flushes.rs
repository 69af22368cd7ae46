//! Named scenarios in which journals are small, so that most rows are flushed.

use matrixkv_sim::{knobs::Knobs, plan::Plan};

use crate::support::{at_least, must_hold, secs, splitting};

/// The sums of a shard follow from the heads of its rows, wherever their values are.
#[test]
pub fn shards_of_long_values_split() {
    let knobs = Knobs { journal_bytes_max: 8 << 10, ..splitting(61) };
    at_least(&must_hold(knobs, Plan::empty(secs(20))), "splits applied", 3);
}
