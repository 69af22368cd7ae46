//! Keeps web pages away from the ports that speak HTTP. Any page can make its visitor's browser send requests to
//! addresses that only the visitor can reach, and the browser adds the visitor's certificate and token.
//!
//! | attack | defence |
//! |---|---|
//! | a form, `fetch` or `<script src>` of another site | `Sec-Fetch-Site`, and for writes `Origin` |
//! | `<script src>` over plain HTTP, where browsers send neither header | two response headers |
//! | DNS rebinding, which gives the node the page's own origin | `Host` must be no name that a stranger can own |

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use axum::{body::Body, response::Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};

use super::protocol::Protocol;
use crate::{
    access::{Access, Caller},
    api::ErrorCode,
    config::Config,
    env::Env,
};

/// The console sends this header. A page of another origin can add it only after a CORS preflight, which no node
/// grants. `X-Requested-With` would not do, since Android's WebView adds that to the requests of every page.
const SAME_ORIGIN: HeaderName = HeaderName::from_static("matrixkv-same-origin");
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DESTINATION: HeaderName = HeaderName::from_static("sec-fetch-dest");
const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Public DNS has no names with these endings.
const PRIVATE_ENDINGS: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

/// Checks the requests of a node's ports.
#[derive(Clone)]
pub(crate) struct BrowserGuard {
    own_hosts: Arc<BTreeSet<String>>,
    /// `None` for a port that never asks for a token.
    access: Option<Arc<Access>>,
}

impl BrowserGuard {
    pub fn new(config: &Config, access: Option<Arc<Access>>) -> BrowserGuard {
        BrowserGuard { own_hosts: Arc::new(config.own_hosts()), access }
    }

    /// The refusal of a request from `caller`, if a foreign page may have sent it.
    pub(super) fn refusal<E: Env>(
        &self,
        env: &E,
        protocol: Protocol,
        caller: &str,
        request: &Parts,
    ) -> Option<Response> {
        if protocol == Protocol::Monitor {
            return None;
        }
        // etcd's gateway refuses every call from a page by itself, in its own format.
        if protocol != Protocol::Etcd && is_cross_site(request) {
            return Some(forbidden("a page of another site may neither read nor change anything here"));
        }
        let host = host_name(request.headers.get(header::HOST)?);
        // With TLS a rebound name fails the handshake. Containers run no browser, and Docker resolves many names for them.
        if self.is_safe_host(&host) || env.has_tls() || self.demands_token() || env.is_container(caller) {
            return None;
        }
        // A joining node may dial Prophet's URL by any alias. Unlike a browser, it sends no header but `Host`.
        let is_node = protocol == Protocol::Tool && request.headers.len() == 1;
        if is_node || matches!(request.uri.path(), "/health" | "/ready") {
            return None;
        }
        Some(forbidden(&format!(
            "the header Host has the name {host:?}, which this node does not know as its own. A web page could have sent \
             this request, so nothing was done. If the name is that of a proxy or an alias, add it to security.host-names"
        )))
    }

    fn is_safe_host(&self, host: &str) -> bool {
        !host.contains('.')
            || host.parse::<Ipv4Addr>().is_ok()
            || self.own_hosts.contains(host)
            || PRIVATE_ENDINGS.iter().any(|ending| host.ends_with(ending))
    }

    /// A page has no token. Its first request must get 401 then, or the console could not ask its user for one.
    fn demands_token(&self) -> bool {
        self.access.as_ref().is_some_and(|access| matches!(access.caller(None), Caller::Stranger(_)))
    }
}

/// Makes a browser drop a response that a page of another origin embeds.
pub(super) fn forbid_embedding(response: &mut HeaderMap) {
    response.insert(header::X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
    response.insert(RESOURCE_POLICY, const { HeaderValue::from_static("same-origin") });
}

/// Whether a browser sends the request for a page of another origin. Other programs send neither header.
fn is_cross_site(request: &Parts) -> bool {
    let text = |name: HeaderName| request.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    if let Some(site) = text(FETCH_SITE) {
        let is_console = matches!(request.uri.path(), "/" | "/ui" | "/ui/");
        let follows_link = is_read && is_console && text(FETCH_DESTINATION).is_none_or(|kind| kind == "document");
        return !matches!(site, "same-origin" | "none") && !follows_link;
    }
    // Over plain HTTP a browser sends only `Origin`, and a proxy may have replaced the `Host` to compare it with. A read
    // with that header needs no check, since the browser hides its response from the page, and a preflight gets 405.
    let may_write = !is_read && request.method != Method::OPTIONS;
    let is_other_host = |origin: &str| origin.split_once("://").map(|(_, host)| host) != text(header::HOST);
    may_write && text(header::ORIGIN).is_some_and(is_other_host) && !request.headers.contains_key(SAME_ORIGIN)
}

/// The host of the header in lower case, without its port and a final dot. Of an IPv6 address only the bracket
/// remains, which is a name without dots.
fn host_name(header: &HeaderValue) -> String {
    let text = String::from_utf8_lossy(header.as_bytes());
    let host = text.split(':').next().unwrap_or_default();
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

fn forbidden(why: &str) -> Response {
    let body =
        format!(r#"{{"key":"","error":{},"code":{}}}"#, serde_json::json!(why), serde_json::json!(ErrorCode::Denied));
    let response = Response::builder().status(StatusCode::FORBIDDEN).header(header::CONTENT_TYPE, "application/json");
    response.body(Body::from(body)).expect("the status and the header are valid")
}
