//! `GET /timeline`: the recent events of all nodes.

use axum_core::response::Response;
use http::StatusCode;
use matrixkv_base::{types::Role, wire::EventKind};
use matrixkv_client::api::timeline::{Timeline, TimelineEvent};
use matrixkv_node::{gateway::ViewerGateway, metrics::telemetry::NodeEvent};

use super::responses::json;

/// Time window in which identical reports from different nodes are merged into one timeline event, in milliseconds.
/// When a node becomes unreachable, all its peers report it within this time.
const EVENT_MERGE_WINDOW_MS: u64 = 15_000;

pub(super) async fn get_timeline(gateway: ViewerGateway) -> Response {
    json(StatusCode::OK, &collect_timeline(&gateway).await)
}

/// Fetches the latest telemetry from all nodes, and returns its events as a timeline.
pub(super) async fn collect_timeline(gateway: &ViewerGateway) -> Timeline {
    let telemetry = &gateway.metrics.telemetry;
    let responses = gateway.health_checker().fetch_peer_telemetry(telemetry, usize::MAX).await;
    let missing_nodes =
        responses.into_iter().filter(|(_, has_responded)| !has_responded).map(|(info, _)| info.name).collect();
    let mut events = telemetry.events();
    // Show command events only to administrators, because they contain keys and user names.
    if gateway.reauthenticate().caller().require_role(Role::Admin).is_err() {
        events.retain(|event| event.kind != EventKind::AdminCommand);
    }
    Timeline { events: merge_duplicate_reports(events), missing_nodes, error: String::new() }
}

/// Merges the reports of several nodes about the same peer into one timeline event.
fn merge_duplicate_reports(events: Vec<NodeEvent>) -> Vec<TimelineEvent> {
    let mut merged: Vec<TimelineEvent> = Vec::new();
    for NodeEvent { unix_ms, kind, text, node } in events {
        let at_ms = u64::try_from(unix_ms).unwrap_or_default();
        let mut recent = merged.iter_mut().rev().take_while(|other| at_ms - other.at_ms <= EVENT_MERGE_WINDOW_MS);
        match recent.find(|other| other.what == text) {
            Some(other) if kind == EventKind::Node && !other.nodes.contains(&node) => other.nodes.push(node),
            _ => merged.push(TimelineEvent { at_ms, kind: kind.name().into(), what: text, nodes: vec![node] }),
        }
    }
    merged
}
