//! `/metrics`, as Prometheus reads it.

use std::{assert_matches, collections::BTreeSet};

use crate::support::{Folder, Node, single, within};

fn metrics(node: &Node) -> String {
    let answer = node.request("GET", "/metrics", b"");
    assert!(answer.status == 200 && answer.head.contains("openmetrics-text"), "{answer:?}");
    answer.body
}

/// The value of a metric with its labels.
fn value(node: &Node, name: &str) -> Option<f64> {
    let text = metrics(node);
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.map(|value| value.parse().unwrap())
}

/// The parser of `promtool check metrics` knows only the text format 0.0.4, and drops the page for any other type.
#[test]
fn each_metric_has_a_type_of_the_older_text_format() {
    let folder = Folder::new();
    let text = metrics(&single(&folder, ""));
    for line in text.lines().filter(|line| line.starts_with("# TYPE ")) {
        assert_matches!(line.rsplit(' ').next(), Some("counter" | "gauge" | "histogram" | "summary"), "{line}");
    }
    assert!(text.lines().any(|line| line.starts_with("matrixkv_build_info{version=") && line.ends_with("} 1")));
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn metrics_show_what_a_node_does() {
    let folder = Folder::new();
    let node = single(&folder, "replication.store-heartbeat-duration = \"200ms\"\n");
    within("it serves", || node.writes("k", "v"));
    assert!(node.reads("k", "v"));
    for (name, least) in [
        ("matrixkv_request_duration_seconds_count{kind=\"set\",outcome=\"done\"}", 1.0),
        ("matrixkv_request_duration_seconds_count{kind=\"get\",outcome=\"done\"}", 1.0),
        ("matrixkv_commit_duration_seconds_count", 1.0),
        ("matrixkv_committed_bytes_total", 2.0),
        ("matrixkv_entries_applied_total", 1.0),
        ("matrixkv_driver_busy_seconds_total", 1e-5),
        ("matrixkv_driver_cpu_seconds_total", 1e-5),
        ("matrixkv_elections_won_total", 1.0),
        ("matrixkv_replicas{state=\"leader\"}", 1.0),
        ("matrixkv_disk_capacity_bytes", 1e9),
        ("matrixkv_cluster_shards{state=\"all\"}", 1.0),
        ("process_resident_memory_bytes", 1e6),
    ] {
        within(name, || value(&node, name).is_some_and(|value| value >= least));
    }
    // More keys and shards make no more lines.
    let names =
        |text: String| text.lines().filter_map(|line| line.rsplit_once(' ')).map(|(name, _)| name.to_owned()).collect();
    let before: BTreeSet<String> = names(metrics(&node));
    (0..50).for_each(|key| assert!(node.writes(&format!("key{key}"), "v")));
    assert_eq!(names(metrics(&node)), before);
    node.stop();
}
