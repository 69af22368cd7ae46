//! Protects the HTTP ports from foreign web pages. Any page can make its visitor's browser send requests to addresses
//! that only the visitor can reach, and the browser attaches the visitor's certificate and token.
//!
//! | attack | defence |
//! |---|---|
//! | a form, `fetch` or `<script src>` of another site | `Sec-Fetch-Site`, and for writes `Origin` |
//! | `<script src>` over plain HTTP, where browsers send neither header | two response headers |
//! | DNS rebinding, which gives the node the page's own origin | `Host` must not be a name that an attacker can own |

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use axum_core::{body::Body, response::Response};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};
use matrixkv_base::config::Config;
use matrixkv_client::api::ErrorCode;
use matrixkv_env::Platform;

use super::port_type::PortType;
use crate::access::{AccessControl, Caller};

/// Header by which the web console marks its requests. A cross-origin page can add it only after a CORS preflight,
/// which no node grants. `X-Requested-With` would not work, since Android's WebView adds it to the requests of every
/// page.
const SAME_ORIGIN_HEADER: HeaderName = HeaderName::from_static("matrixkv-same-origin");
const FETCH_SITE_HEADER: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DESTINATION_HEADER: HeaderName = HeaderName::from_static("sec-fetch-dest");
const RESOURCE_POLICY_HEADER: HeaderName = HeaderName::from_static("cross-origin-resource-policy");

/// Domain suffixes that do not exist in public DNS, so an attacker cannot own such a name.
const PRIVATE_DOMAIN_SUFFIXES: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

/// Rejects HTTP requests that a foreign web page may have made a browser send.
#[derive(Clone)]
pub struct CrossSiteRequestGuard {
    own_hosts: Arc<BTreeSet<String>>,
    /// The node's users. `None` for a port that never requires a token.
    access: Option<Arc<AccessControl>>,
}

impl CrossSiteRequestGuard {
    pub fn new(config: &Config, access: Option<Arc<AccessControl>>) -> CrossSiteRequestGuard {
        CrossSiteRequestGuard { own_hosts: Arc::new(config.own_hosts()), access }
    }

    /// Returns a 403 response if a foreign web page may have sent `request`.
    pub(super) fn reject_if_cross_site(
        &self,
        env: &Platform,
        port_type: PortType,
        client_host: &str,
        request: &Parts,
    ) -> Option<Response> {
        if port_type == PortType::Monitor {
            return None;
        }
        // Skip the cross-site check on the etcd port. Its JSON gateway rejects all requests from web pages itself, in
        // etcd's error format.
        if port_type != PortType::Etcd && is_cross_site(request) {
            return Some(forbidden("a page of another site may neither read nor change anything here"));
        }
        let host = host_name(request.headers.get(header::HOST)?);
        // Skip the `Host` check where DNS rebinding cannot work. With TLS, a rebound name fails the handshake. If a
        // token is required, the web page has none. Clients in containers run no browser, and Docker gives them many
        // aliases for this node.
        if self.is_safe_host(&host)
            || env.network().has_tls()
            || self.requires_token()
            || env.network().is_neighbour_container(client_host)
        {
            return None;
        }
        // Exempt other nodes from the `Host` check on Prophet's client URL, since a joining node may reach it through
        // any DNS alias. Unlike a browser, a node sends no header but `Host`.
        let is_node = port_type == PortType::Tool && request.headers.len() == 1;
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
            || PRIVATE_DOMAIN_SUFFIXES.iter().any(|suffix| host.ends_with(suffix))
    }

    /// Returns whether clients need an access token. If so, the `Host` check is skipped: a foreign web page has no
    /// token, and the web console must get a 401 instead of a 403 in order to prompt for one.
    fn requires_token(&self) -> bool {
        self.access.as_ref().is_some_and(|access| matches!(access.caller(None), Caller::Unauthenticated(_)))
    }
}

/// Adds the headers that make a browser discard the response if a cross-origin page embeds it.
pub(super) fn forbid_embedding(response: &mut HeaderMap) {
    response.insert(header::X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
    response.insert(RESOURCE_POLICY_HEADER, const { HeaderValue::from_static("same-origin") });
}

/// Returns whether a browser sent the request on behalf of a cross-origin page, based on `Sec-Fetch-Site` and `Origin`.
/// Other clients send neither header.
fn is_cross_site(request: &Parts) -> bool {
    let text = |name: HeaderName| request.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    if let Some(site) = text(FETCH_SITE_HEADER) {
        let is_console = matches!(request.uri.path(), "/" | "/ui" | "/ui/");
        let follows_link =
            is_read && is_console && text(FETCH_DESTINATION_HEADER).is_none_or(|kind| kind == "document");
        return !matches!(site, "same-origin" | "none") && !follows_link;
    }
    // Over plain HTTP, the only sign of a cross-origin request is an `Origin` header that differs from `Host`. That
    // test can be wrong, because a proxy may rewrite `Host`, so apply it only to writes. Other requests do not need it:
    // the browser hides the response to a cross-origin read, and a preflight is rejected with 405 anyway.
    let may_write = !is_read && request.method != Method::OPTIONS;
    let is_other_host = |origin: &str| origin.split_once("://").map(|(_, host)| host) != text(header::HOST);
    may_write && text(header::ORIGIN).is_some_and(is_other_host) && !request.headers.contains_key(SAME_ORIGIN_HEADER)
}

/// Returns the name in a `Host` header in lower case, without the port and the trailing dot. For an IPv6 address such
/// as `[::1]`, the result is just `[`, which the host check accepts like any other name without dots.
fn host_name(header: &HeaderValue) -> String {
    let text = String::from_utf8_lossy(header.as_bytes());
    let host = text.split(':').next().unwrap_or_default();
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

fn forbidden(reason: &str) -> Response {
    let body = format!(
        r#"{{"key":"","error":{},"code":{}}}"#,
        serde_json::json!(reason),
        serde_json::json!(ErrorCode::Denied)
    );
    let response = Response::builder().status(StatusCode::FORBIDDEN).header(header::CONTENT_TYPE, "application/json");
    response.body(Body::from(body)).expect("the status and the header are valid")
}
