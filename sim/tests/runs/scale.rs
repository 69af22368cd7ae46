//! Checks that throughput grows with the number of nodes, under the simulator's cost model.

use matrixkv_sim::bench::scale::measure;

#[test]
#[ignore = "long: run by `.ci/run`"]
fn six_nodes_serve_more_than_three() {
    let [three, six] = [3, 6].map(|nodes| measure(nodes).unwrap());
    assert!(six.sets > 1.4 * three.sets && six.gets > 1.4 * three.gets, "{three:?}, {six:?}");
}
