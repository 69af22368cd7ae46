//! `ctl timeline`: prints the cluster's recent events, one per line.

use std::time::{Duration, UNIX_EPOCH};

use matrixkv_base::text::printable;
use matrixkv_client::api::timeline::Timeline;

use super::show::{NodeNames, RenderedOutput};

/// The Unix time of the end of the year 9999. A later time cannot be formatted.
const UNIX_SECONDS_MAX: u64 = 253_402_300_799;

pub(super) fn render_timeline(Timeline { events, missing_nodes, .. }: Timeline, names: &NodeNames) -> RenderedOutput {
    let mut lines = Vec::new();
    for event in events {
        let time = UNIX_EPOCH + Duration::from_secs((event.at_ms / 1000).min(UNIX_SECONDS_MAX));
        let time = humantime::format_rfc3339_seconds(time);
        let kind = printable(&event.kind);
        let mut line = format!("{time}  {kind:<8}  {}", names.annotate_store_ids(&event.what));
        if !event.nodes.iter().any(|node| event.what.starts_with(&format!("{node} "))) {
            line += &format!(" [{}]", printable(&event.nodes.join(", ")));
        }
        lines.push(line);
    }
    if !missing_nodes.is_empty() {
        lines.push(format!("the latest events of {} may be missing", printable(&missing_nodes.join(", "))));
    }
    lines.into()
}
