//! The web console at `/ui/`. The page loads everything from the node that serves it, and receives updates as
//! server-sent events from `/ui/events`.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use axum_core::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures_util::{
    StreamExt,
    future::{OptionFuture, join, join5},
    stream,
};
use http::{StatusCode, header};
use matrixkv_base::{
    types::{Role, ShardId, StoreId},
    wire::{ClientRequestCounters, TelemetryCursor},
};
use matrixkv_client::api::timeline::TimelineEvent;
use matrixkv_env::within;
use matrixkv_node::gateway::{AdminGateway, ViewerGateway};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{authorized::AuthorizedGateway, event_source, operate, samples::SamplesEvent, timeline, top, views};

/// How often the cluster state is polled for each open console.
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many of the latest timeline events of each kind the page receives. They are all resent whenever there is a new
/// one.
const EVENTS_PER_KIND_MAX: usize = 50;
/// The `Content-Security-Policy` of the console: the page may run only its own script and contact only its own node.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// The console's JavaScript. The order matters: each file uses only the files before it.
const SCRIPT: &str = concat!(
    include_str!("ui/text.js"),
    include_str!("ui/links.js"),
    include_str!("ui/requests.js"),
    include_str!("ui/shards.js"),
    include_str!("ui/traffic.js"),
    include_str!("ui/charts.js"),
    include_str!("ui/kinds.js"),
    include_str!("ui/timeline.js"),
    include_str!("ui/nodes.js"),
    include_str!("ui/status.js"),
    include_str!("ui/operators.js"),
    include_str!("ui/watch.js"),
    include_str!("ui/browser.js"),
    include_str!("ui/edit.js"),
    include_str!("ui/top.js"),
    include_str!("ui/keyspaces.js"),
    include_str!("ui/views.js"),
    include_str!("ui/app.js")
);

/// Handles `GET /`. The redirect is temporary, so that browsers do not cache it.
pub(super) async fn redirect_from_root() -> Response {
    (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, "/ui/")]).into_response()
}

/// Handles `GET /ui`.
pub(super) async fn redirect_to_trailing_slash() -> Response {
    (StatusCode::PERMANENT_REDIRECT, [(header::LOCATION, "/ui/")]).into_response()
}

/// Serves the console's HTML. The page requires authorization so that the browser prompts for a token here, and then
/// sends it with the page's other requests.
pub(super) async fn serve_console_html(_: AuthorizedGateway) -> Response {
    static_file("text/html; charset=utf-8", include_str!("ui/index.html"))
}

pub(super) async fn serve_console_script() -> Response {
    static_file("text/javascript; charset=utf-8", SCRIPT)
}

pub(super) async fn serve_console_stylesheet() -> Response {
    static_file("text/css; charset=utf-8", include_str!("ui/style.css"))
}

pub(super) async fn serve_console_icon() -> Response {
    static_file("image/svg+xml", include_str!("ui/icon.svg"))
}

fn static_file(media_type: &'static str, content: &'static str) -> Response {
    let headers = [(header::CONTENT_TYPE, media_type), (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)];
    (headers, content).into_response()
}

/// The hash of the last server-sent event of each name, used to skip events that have not changed.
type SentEventHashes = BTreeMap<&'static str, u64>;

/// Handles `GET /ui/events` by merging two streams: cluster state, and request counts with telemetry.
///
/// The streams are separate because polling an unhealthy cluster takes seconds. The counts arrive every second or two
/// regardless, which also shows the page that this node has not hung.
pub(super) async fn events(gateway: ViewerGateway) -> Response {
    let state = stream::unfold((gateway.clone(), SentEventHashes::new()), async |(gateway, mut sent)| {
        wait_for_next_poll(&gateway, sent.is_empty()).await?;
        Some((cluster_state_events(&gateway, &mut sent).await, (gateway, sent)))
    });
    let traffic = stream::unfold(
        (gateway, SentEventHashes::new(), TelemetryCursor::new()),
        async |(gateway, mut sent, mut cursor)| {
            wait_for_next_poll(&gateway, sent.is_empty()).await?;
            Some((traffic_events(&gateway, &mut sent, &mut cursor).await, (gateway, sent, cursor)))
        },
    );
    (event_source::EVENT_STREAM_HEADERS, Body::from_stream(stream::select(state, traffic).map(Ok::<_, Infallible>)))
        .into_response()
}

/// Waits until it is time to poll the cluster again for a web console. Returns `None` if the user has lost access or
/// the node is shutting down, so that an open console never delays a shutdown.
async fn wait_for_next_poll(gateway: &ViewerGateway, is_first: bool) -> Option<()> {
    gateway.reauthenticate().caller().require_role(Role::Viewer).ok()?;
    (is_first || within(&gateway.env, STATUS_POLL_INTERVAL, gateway.stop_signal.raised()).await.is_none()).then_some(())
}

/// One node's entry in the console's `traffic` event.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct NodeTraffic {
    store_id: u64,
    /// The node's request counters, or `null` if the node did not respond.
    counts: Option<RequestCountsJson>,
}

/// The JSON form of a node's request counters ([`ClientRequestCounters`]), with times in milliseconds.
#[derive(Serialize)]
struct RequestCountsJson {
    incarnation: u64,
    clock: f64,
    requests: u64,
    /// A cumulative latency histogram: each upper bound with the number of requests that took at most that long.
    within: Vec<(f64, u64)>,
}

impl NodeTraffic {
    fn new((store, traffic): (StoreId, Option<ClientRequestCounters>)) -> NodeTraffic {
        let millis = |time: Duration| time.as_micros() as f64 / 1000.0;
        let counts = traffic.map(
            |ClientRequestCounters { incarnation, monotonic_time: clock, requests, latency_buckets, .. }| {
                RequestCountsJson {
                    incarnation: incarnation.0,
                    clock: millis(clock),
                    requests,
                    within: latency_buckets.into_iter().map(|(limit, count)| (millis(limit), count)).collect(),
                }
            },
        );
        NodeTraffic { store_id: store.0, counts }
    }
}

/// Returns server-sent events for the web console: the current request counts, the load samples after `cursor`, and the
/// event timeline if it has changed.
async fn traffic_events(gateway: &ViewerGateway, sent: &mut SentEventHashes, cursor: &mut TelemetryCursor) -> String {
    let (nodes, mut timeline) =
        join(gateway.health_checker().request_counts_by_store(), timeline::collect_timeline(gateway)).await;
    let mut text = format_sse_event("traffic", &nodes.into_iter().map(NodeTraffic::new).collect::<Vec<_>>());
    // `collect_timeline` above also copied the other nodes' latest load samples into this node's telemetry, so this
    // event covers them too.
    text += &format_sse_event(
        "samples",
        &SamplesEvent::collect_after(&gateway.metrics.telemetry, gateway.env.now(), cursor),
    );
    keep_latest_of_each_kind(&mut timeline.events);
    append_event_if_changed(&mut text, sent, "timeline", &timeline);
    text
}

/// Keeps only the latest timeline events of each kind. With a single limit for all kinds, the repairs and elections
/// that follow a node failure would push out the failure itself.
fn keep_latest_of_each_kind(events: &mut Vec<TimelineEvent>) {
    let mut remaining: BTreeMap<String, usize> = BTreeMap::new();
    for event in events.iter() {
        *remaining.entry(event.kind.clone()).or_default() += 1;
    }
    events.retain(|event| {
        let remaining = remaining.get_mut(&event.kind).expect("every event kind was counted above");
        *remaining -= 1;
        *remaining < EVENTS_PER_KIND_MAX
    });
}

/// Returns server-sent events for each part of the cluster state that has changed. The text starts with an SSE comment,
/// so that it is never empty.
async fn cluster_state_events(gateway: &ViewerGateway, sent: &mut SentEventHashes) -> String {
    let mut text = ":\n\n".to_owned();
    // Only administrators get the `top` report (the busiest users and keys), because it contains keys that a viewer may
    // not read.
    let admin = AdminGateway::new(gateway.reauthenticate()).ok();
    let top = OptionFuture::from(admin.as_ref().map(top::collect_usage_report));
    let (cluster, diagnosis, operators, top, loads) = join5(
        gateway.cluster_status(),
        gateway.health_checker().diagnose(),
        operate::fetch_operators(gateway),
        top,
        gateway.health_checker().shard_loads(),
    )
    .await;
    append_event_if_changed(&mut text, sent, "stores", &views::stores_json(&cluster));
    append_event_if_changed(&mut text, sent, "consoles", &diagnosis.other_console_addresses(cluster.local_store));
    append_event_if_changed(&mut text, sent, "shards", &views::cluster_shards_json(cluster, &diagnosis));
    let sizes: BTreeMap<_, _> = diagnosis.shard_sizes().map(|(shard, size)| (shard.0, size)).collect();
    append_event_if_changed(&mut text, sent, "sizes", &sizes);
    let rounded = |(shard, rate): (ShardId, f64)| (shard.0, (rate * 10.0).round() / 10.0);
    append_event_if_changed(&mut text, sent, "loads", &loads.into_iter().map(rounded).collect::<BTreeMap<_, _>>());
    append_event_if_changed(
        &mut text,
        sent,
        "status",
        &views::status_json(&diagnosis, None).expect("status cannot fail without a can-stop node"),
    );
    if let Ok(operators) = operators {
        append_event_if_changed(&mut text, sent, "operators", &operators);
    }
    append_event_if_changed(&mut text, sent, "top", &top);
    text
}

/// Appends a server-sent event to `text`, unless it equals the last one sent under `name`.
fn append_event_if_changed(
    text: &mut String,
    sent: &mut SentEventHashes,
    name: &'static str,
    content: &impl Serialize,
) {
    let event = format_sse_event(name, content);
    let hash = xxh3_64(event.as_bytes());
    if sent.insert(name, hash) != Some(hash) {
        text.push_str(&event);
    }
}

fn format_sse_event(name: &str, content: &impl Serialize) -> String {
    let content = serde_json::to_string(content).expect("responses serialize to JSON");
    format!("event: {name}\ndata: {content}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_timeline_events_of_one_kind_do_not_evict_other_kinds() {
        let event = |at_ms, kind: &str| TimelineEvent { at_ms, kind: kind.into(), what: String::new(), nodes: vec![] };
        let mut events = vec![event(0, "node")];
        events.extend((1..=1000).map(|at_ms| event(at_ms, "move")));
        keep_latest_of_each_kind(&mut events);
        let mut kept = vec![0];
        kept.extend(1001 - EVENTS_PER_KIND_MAX as u64..=1000);
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.at_ms)), kept);
    }
}
