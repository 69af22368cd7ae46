//! The console at `/ui/`: a page that asks for nothing outside of its node. `/ui/events` sends it what has changed, as
//! server-sent events.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use axum::{
    Router as App,
    body::Body,
    http::{HeaderName, header},
    response::{IntoResponse, Redirect, Response},
};
use futures_util::{future::join3, stream};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{authorized::Authorized, operate, routing};
use crate::{
    api::{
        cluster::{Shards, Stores},
        status::Status,
    },
    env::{Env, within},
    front::Front,
    types::Role,
};

/// The time between two looks at the cluster.
const PERIOD: Duration = Duration::from_secs(1);
/// The page runs its own script only, and talks to its own node only.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The paths of the console.
pub(super) fn routes<E: Env>() -> App<Front<E>> {
    routing::routes! {
        "HTTP serves", Front<E>,
        "/ui": GET async || Redirect::permanent("/ui/");
        "/ui/": GET page::<E>;
        "/ui/app.js": GET async || (headers("text/javascript; charset=utf-8"), include_str!("ui/app.js"));
        "/ui/style.css": GET async || (headers("text/css; charset=utf-8"), include_str!("ui/style.css"));
        "/ui/icon.svg": GET async || (headers("image/svg+xml"), include_str!("ui/icon.svg"));
        "/ui/events": GET events::<E>;
    }
}

/// A browser that needs a token asks for it here, and sends it with the other requests too.
async fn page<E: Env>(_: Authorized<E>) -> Response {
    (headers("text/html; charset=utf-8"), include_str!("ui/index.html")).into_response()
}

fn headers(kind: &'static str) -> [(HeaderName, &'static str); 3] {
    [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ]
}

/// Hashes of the last events, by their names.
type Sent = BTreeMap<&'static str, u64>;

async fn events<E: Env>(Authorized(front): Authorized<E>) -> Response {
    let events = stream::unfold(Sent::new(), move |mut sent| {
        let front = front.clone();
        async move {
            front.again().caller.demand(Role::Viewer).ok()?;
            // A node that stops waits for no page.
            if !sent.is_empty() && within(&front.env, PERIOD, front.stop.raised()).await.is_some() {
                return None;
            }
            let text = changes(&front, &mut sent).await;
            Some((Ok::<_, Infallible>(text), sent))
        }
    });
    let headers = [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-store")];
    (headers, Body::from_stream(events)).into_response()
}

/// Events for all that has changed. Begins with a comment, so that a page that is gone is noticed.
async fn changes<E: Env>(front: &Front<E>, sent: &mut Sent) -> String {
    let mut text = ":\n\n".to_owned();
    let (cluster, diagnosis, operators) =
        join3(front.router.status(), front.router.diagnose(), operate::known_operators(front)).await;
    add(&mut text, sent, "stores", &Stores::new(&cluster));
    add(&mut text, sent, "shards", &Shards::new(cluster.store, cluster.routes, &cluster.quarantined));
    add(&mut text, sent, "status", &Status::new(&diagnosis, None).expect("no node is named"));
    if let Ok(operators) = operators {
        add(&mut text, sent, "operators", &operators);
    }
    text
}

fn add(text: &mut String, sent: &mut Sent, name: &'static str, content: &impl Serialize) {
    let content = serde_json::to_string(content).expect("our answers are JSON");
    let hash = xxh3_64(content.as_bytes());
    if sent.insert(name, hash) != Some(hash) {
        text.push_str(&format!("event: {name}\ndata: {content}\n\n"));
    }
}
