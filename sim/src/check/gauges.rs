//! No leak: once the clients have left, each [gauge](matrixkv::gauge) of each node returns to zero. Reading a gauge
//! sends no message and wakes no task, but the wait for zero may prolong a run.

use std::{cell::RefCell, collections::BTreeMap};

use madsim::{plugin, task::NodeId};
use matrixkv::gauge::{self, Gauge};

thread_local! {
    /// By machine: its node, and the gauges of that node's present incarnation.
    static DECLARED: RefCell<BTreeMap<NodeId, (usize, Vec<Gauge>)>> = const { RefCell::new(BTreeMap::new()) };
}

/// Collects the gauges of an incarnation of `node` that starts on the calling machine.
pub fn collect(node: usize) {
    DECLARED.with_borrow_mut(|declared| declared.insert(plugin::node(), (node, Vec::new())));
    gauge::set_listener(|gauge| {
        DECLARED.with_borrow_mut(|declared| {
            if let Some((_, gauges)) = declared.get_mut(&plugin::node()) {
                gauges.push(gauge);
            }
        });
    });
}

/// Describes the gauges of `nodes` that no call has found at zero. They need not be zero at the same moment, since a
/// node also works for itself and for its peers.
pub fn leak(nodes: &[usize]) -> Option<String> {
    let mut leaks = Vec::new();
    DECLARED.with_borrow_mut(|declared| {
        for (node, gauges) in declared.values_mut().filter(|(node, _)| nodes.contains(node)) {
            gauges.retain(|gauge| (gauge.current_count_fn)() > 0);
            let counts: Vec<_> =
                gauges.iter().map(|gauge| format!("{}: {}", gauge.name, (gauge.current_count_fn)())).collect();
            if !counts.is_empty() {
                leaks.push(format!("node{node} still has {}", counts.join(", ")));
            }
        }
    });
    (!leaks.is_empty()).then(|| leaks.join("; "))
}
