//! Adds the output of `matrixkv ctl status` to the report of a run whose cluster did not recover.

use matrixkv::{api::status::Status, text::printable};

use super::{Cluster, probe};
use crate::show;

/// Records the cluster's status after the first failure to recover. In any other run it sends no request, so the trace
/// is unaffected.
pub async fn note_if_unrecovered(cluster: &impl Cluster) {
    #[cfg(feature = "tools")]
    if cluster.foreign().is_some() {
        return;
    }
    let observer = &cluster.record().observer;
    if observer.reporter().lacks_status() {
        let at = show::time(cluster.now());
        observer
            .reporter()
            .note_status(format!("what `ctl status` says at {at}:\n  {}", ask(cluster).await.join("\n  ")));
    }
}

/// Queries nodes until one responds. Returns the errors of those that failed, followed by the lines of the status.
async fn ask(cluster: &impl Cluster) -> Vec<String> {
    let mut nodes = cluster.nodes_up();
    if nodes.is_empty() {
        return vec!["no node is up".into()];
    }
    // Query nodes that lost their data directory last, because they may know nothing about the cluster.
    nodes.sort_by_key(|node| cluster.lost_its_data_dir(*node));
    let mut lines = Vec::new();
    for node in nodes {
        match probe::get_json(cluster, node, "/status").await {
            Ok(status) => return [lines, describe(node, status)].concat(),
            Err(why) => lines.push(why),
        }
    }
    lines
}

fn describe(node: usize, Status { healthy, stores, shards, problems, .. }: Status) -> Vec<String> {
    let state = if healthy { "healthy" } else { "NOT healthy" };
    let mut lines =
        vec![format!("The cluster is {state} (asked: node{node}, stores in use: {stores}, shards: {shards})")];
    for problem in problems {
        let severity = format!("{:?}", problem.severity).to_uppercase();
        lines.push(format!("{severity}: {}", printable(&problem.what)));
        for (label, part) in [("under way", problem.under_way), ("to do", problem.remedy)] {
            if !part.is_empty() {
                lines.push(format!("  {label}: {}", printable(&part)));
            }
        }
    }
    lines
}
