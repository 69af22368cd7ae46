//! Reads the fields that have the same meaning in every fault, by the names that they have in a plan file.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::target::Target;

/// The fields that name a node, or a list of nodes.
pub(crate) const NODE_FIELDS: [&str; 12] =
    ["node", "a", "b", "from", "to", "other", "victim", "side", "order", "back", "nodes", "also"];

/// The fields that give the duration of a fault.
const DURATION_FIELDS: [&str; 2] = ["lasts", "down"];

/// Returns the values of those fields in `names` that `fault` has. Lists are flattened.
fn values(fault: &impl Serialize, names: &[&str]) -> Vec<Value> {
    let fields = serde_json::to_value(fault).expect("a fault is a struct");
    let present = names.iter().filter_map(|name| fields.get(name));
    present.flat_map(|value| value.as_array().cloned().unwrap_or_else(|| vec![value.clone()])).collect()
}

/// Returns the nodes and leaders that `fault` names.
pub(super) fn targets(fault: &impl Serialize) -> Vec<Target> {
    let read = |value| Target::deserialize(value).expect("a field of NODE_FIELDS holds nodes");
    values(fault, &NODE_FIELDS).into_iter().map(read).collect()
}

/// Returns the longest time in the field `lasts` or `down`, or zero if `fault` has neither.
pub(super) fn duration(fault: &impl Serialize) -> Duration {
    let read = |value: Value| humantime::parse_duration(value.as_str()?).ok();
    let times = values(fault, &DURATION_FIELDS).into_iter().map(read);
    times.map(|time| time.expect("a field of DURATION_FIELDS holds times")).max().unwrap_or_default()
}
