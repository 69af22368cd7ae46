//! The console at `/ui/`: a page that asks for nothing outside of its node. `/ui/events` sends it what has changed, as
//! server-sent events.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use axum::{
    Router as App,
    body::Body,
    http::{HeaderName, header},
    response::{IntoResponse, Redirect, Response},
};
use futures_util::{
    StreamExt,
    future::{OptionFuture, join, join5},
    stream,
};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{authorized::Authorized, event_source, operate, routing, samples::Samples, timeline, top};
use crate::{
    api::{
        cluster::{Shards, Stores},
        status::Status,
        timeline::TimelineEvent,
    },
    env::{Env, within},
    front::{Admin, Front, Viewer},
    types::{Role, ShardId, StoreId},
    wire::{TelemetryCursor, Traffic},
};

/// The time between two looks at the cluster.
const PERIOD: Duration = Duration::from_secs(1);
/// The page gets the latest events of each kind, and gets them again whenever there is a new one.
const EVENTS_OF_KIND_SENT: usize = 50;
/// The page runs its own script only, and talks to its own node only.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// Each part uses only those before it.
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

/// The paths of the console.
pub(super) fn routes<E: Env>() -> App<Front<E>> {
    routing::routes! {
        "HTTP serves", Front<E>,
        "/ui": GET async || Redirect::permanent("/ui/");
        "/ui/": GET page::<E>;
        "/ui/app.js": GET async || (headers("text/javascript; charset=utf-8"), SCRIPT);
        "/ui/style.css": GET async || (headers("text/css; charset=utf-8"), include_str!("ui/style.css"));
        "/ui/icon.svg": GET async || (headers("image/svg+xml"), include_str!("ui/icon.svg"));
        "/ui/events": GET events::<E>;
    }
}

/// A browser that needs a token asks for it here, and sends it with the other requests too.
async fn page<E: Env>(_: Authorized<E>) -> Response {
    (headers("text/html; charset=utf-8"), include_str!("ui/index.html")).into_response()
}

fn headers(kind: &'static str) -> [(HeaderName, &'static str); 2] {
    [(header::CONTENT_TYPE, kind), (header::CONTENT_SECURITY_POLICY, POLICY)]
}

/// Hashes of the last events, by their names.
type Sent = BTreeMap<&'static str, u64>;

/// The counts of requests and the telemetry have a stream of their own, since a look at a cluster in trouble takes
/// seconds. They come every second or two, so the page also knows by them that this node is not frozen.
async fn events<E: Env>(front: Viewer<E>) -> Response {
    let state = stream::unfold((front.clone(), Sent::new()), async |(front, mut sent)| {
        next_look(&front, sent.is_empty()).await?;
        Some((changes(&front, &mut sent).await, (front, sent)))
    });
    let traffic =
        stream::unfold((front, Sent::new(), TelemetryCursor::new()), async |(front, mut sent, mut cursor)| {
            next_look(&front, sent.is_empty()).await?;
            Some((load(&front, &mut sent, &mut cursor).await, (front, sent, cursor)))
        });
    (event_source::HEADERS, Body::from_stream(stream::select(state, traffic).map(Ok::<_, Infallible>))).into_response()
}

/// Waits until the next look is due. `None` if the user was removed, or if the node stops: it waits for no page.
async fn next_look<E: Env>(front: &Viewer<E>, is_first: bool) -> Option<()> {
    front.again().caller().demand(Role::Viewer).ok()?;
    (is_first || within(&front.env, PERIOD, front.stop.raised()).await.is_none()).then_some(())
}

/// An element of the event `traffic`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct NodeTraffic {
    store_id: u64,
    /// `null` if the node does not answer.
    counts: Option<Counts>,
}

/// A [`Traffic`], with times in milliseconds.
#[derive(Serialize)]
struct Counts {
    incarnation: u64,
    clock: f64,
    requests: u64,
    within: Vec<(f64, u64)>,
}

impl NodeTraffic {
    fn new((store, traffic): (StoreId, Option<Traffic>)) -> NodeTraffic {
        let millis = |time: Duration| time.as_micros() as f64 / 1000.0;
        let counts = traffic.map(|Traffic { incarnation, clock, requests, within, .. }| Counts {
            incarnation: incarnation.0,
            clock: millis(clock),
            requests,
            within: within.into_iter().map(|(limit, count)| (millis(limit), count)).collect(),
        });
        NodeTraffic { store_id: store.0, counts }
    }
}

/// Events for the requests of this moment, for the samples behind `cursor`, and for the timeline if it has changed.
async fn load<E: Env>(front: &Viewer<E>, sent: &mut Sent, cursor: &mut TelemetryCursor) -> String {
    let (nodes, mut timeline) = join(front.checker().traffic(), timeline::collect(front)).await;
    let mut text = event("traffic", &nodes.into_iter().map(NodeTraffic::new).collect::<Vec<_>>());
    // Collecting the timeline has copied the latest samples too.
    text += &event("samples", &Samples::take(&front.metrics.telemetry, front.env.now(), cursor));
    keep_latest_of_each_kind(&mut timeline.events);
    add(&mut text, sent, "timeline", &timeline);
    text
}

/// With one limit for all kinds, the repairs and elections after a node's death would displace that death.
fn keep_latest_of_each_kind(events: &mut Vec<TimelineEvent>) {
    let mut later: BTreeMap<String, usize> = BTreeMap::new();
    for event in events.iter() {
        *later.entry(event.kind.clone()).or_default() += 1;
    }
    events.retain(|event| {
        let later = later.get_mut(&event.kind).expect("each kind is counted");
        *later -= 1;
        *later < EVENTS_OF_KIND_SENT
    });
}

/// Events for all that has changed. Begins with a comment, so that the text is never empty.
async fn changes<E: Env>(front: &Viewer<E>, sent: &mut Sent) -> String {
    let mut text = ":\n\n".to_owned();
    // It has keys, which a viewer may not read.
    let admin = Admin::new(front.again()).ok();
    let top = OptionFuture::from(admin.as_ref().map(top::collect));
    let (cluster, diagnosis, operators, top, loads) = join5(
        front.cluster_status(),
        front.checker().diagnose(),
        operate::known_operators(front),
        top,
        front.checker().shard_loads(),
    )
    .await;
    add(&mut text, sent, "stores", &Stores::new(&cluster));
    add(&mut text, sent, "consoles", &diagnosis.other_consoles(cluster.store));
    add(&mut text, sent, "shards", &Shards::of_cluster(cluster, &diagnosis));
    let sizes: BTreeMap<_, _> = diagnosis.sizes().map(|(shard, size)| (shard.0, size)).collect();
    add(&mut text, sent, "sizes", &sizes);
    let rounded = |(shard, rate): (ShardId, f64)| (shard.0, (rate * 10.0).round() / 10.0);
    add(&mut text, sent, "loads", &loads.into_iter().map(rounded).collect::<BTreeMap<_, _>>());
    add(&mut text, sent, "status", &Status::new(&diagnosis, None).expect("no node is named"));
    if let Ok(operators) = operators {
        add(&mut text, sent, "operators", &operators);
    }
    add(&mut text, sent, "top", &top);
    text
}

fn add(text: &mut String, sent: &mut Sent, name: &'static str, content: &impl Serialize) {
    let event = event(name, content);
    let hash = xxh3_64(event.as_bytes());
    if sent.insert(name, hash) != Some(hash) {
        text.push_str(&event);
    }
}

fn event(name: &str, content: &impl Serialize) -> String {
    let content = serde_json::to_string(content).expect("our answers are JSON");
    format!("event: {name}\ndata: {content}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_moves_displaces_only_older_moves() {
        let event = |at_ms, kind: &str| TimelineEvent { at_ms, kind: kind.into(), what: String::new(), nodes: vec![] };
        let mut events = vec![event(0, "node")];
        events.extend((1..=1000).map(|at_ms| event(at_ms, "move")));
        keep_latest_of_each_kind(&mut events);
        let mut kept = vec![0];
        kept.extend(1001 - EVENTS_OF_KIND_SENT as u64..=1000);
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.at_ms)), kept);
    }
}
