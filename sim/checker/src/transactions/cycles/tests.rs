//! Tests the size of the dependency graph, which determines the time and memory that a check takes.

use super::{dependencies::dependencies, rule::Rule};
use crate::transactions::{Consistency, History, Workload, tests::store::Run, versions::Versions};

/// Returns the number of nodes plus edges in the largest graph that `consistency` needs.
fn size(history: &History, consistency: Consistency) -> usize {
    let graph = dependencies(&Versions::new(history, None), Rule::all(consistency).pop().unwrap()).graph;
    (0..graph.nodes()).map(|node| 1 + graph.leaving(node).len()).sum()
}

#[test]
fn ten_times_the_transactions_make_at_most_twelve_times_the_graph() {
    for workload in [Workload::ListAppend, Workload::RwRegister] {
        // Switch to a new hot list periodically, or the size of its reads alone would grow quadratically.
        let hot = if workload == Workload::ListAppend { 100 } else { usize::MAX };
        for consistency in [Consistency::StrictSerializable, Consistency::SnapshotIsolation] {
            for (keys, keys_last) in [(1, hot), (20, 200)] {
                let run = |transactions| Run { workload, consistency, transactions, clients: 8, keys, keys_last };
                let [small, large] = [1000, 10_000].map(|count| size(&run(count).history(1), consistency));
                assert!(large <= 12 * small, "{:?}: {small}, then {large}", run(1000));
            }
        }
    }
}

/// Every reader precedes every writer, and the writers are unordered.
#[test]
fn a_crowd_on_one_key_needs_no_edge_for_each_pair() {
    for write in ["append", "w"] {
        let pair =
            |number| format!("{{:type :ok, :value [[:r 0 nil]]}} {{:type :ok, :value [[:{write} 0 {number}]]}}\n");
        let [small, large] =
            [500, 5000].map(|count| History::parse(&(0..count).map(pair).collect::<String>()).unwrap());
        for &consistency in Consistency::VARIANTS {
            let (small, large) = (size(&small, consistency), size(&large, consistency));
            assert!(large <= 12 * small, "{write}, {consistency}: {small}, then {large}");
        }
    }
}
