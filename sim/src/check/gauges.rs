//! Checks for resource leaks: once the clients have left, each [gauge](matrixkv::gauge) of each node must return to
//! zero. Reading a gauge sends no message and wakes no task, but waiting for zero may prolong a run.

use std::{cell::RefCell, collections::BTreeMap};

use madsim::{plugin, task::NodeId};
use matrixkv::gauge::{self, Gauge};

thread_local! {
    /// Maps each machine to its node and the gauges of that node's current incarnation.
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

/// Describes the gauges of `nodes` that no call to this function has yet seen at zero. The gauges need not all be zero
/// at once, because a node also does background work and serves its peers.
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
