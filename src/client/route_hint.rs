//! The `Route-Hint` response header, from which a client learns which node leads a key.
//!
//! Hints identify nodes by opaque names, because a node's own address may not be the one that the client can reach.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use matrixkv_base::types::{ClusterId, KeyRange, StoreId};
use xxhash_rust::xxh3::xxh3_64;

/// The request header that asks for a route hint.
pub const WANT_ROUTE_HINT: &str = "want-route-hint";
/// The response header that carries a route hint.
pub const ROUTE_HINT: &str = "route-hint";

/// Maximum length of a range boundary in a hint, in bytes. nginx returns 502 if the response headers exceed 4 KB.
pub const BOUNDARY_KEY_BYTES_MAX: usize = 256;

/// The opaque name of a node in route hints: a hash of its cluster id and store id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdHash(u64);

impl NodeIdHash {
    /// Derives a node's name. The cluster id is included because a client's node list may contain nodes of two clusters
    /// that have the same store ids.
    pub fn new(cluster: ClusterId, store: StoreId) -> NodeIdHash {
        NodeIdHash(xxh3_64([cluster.0, store.0].map(u64::to_be_bytes).as_flattened()))
    }
}

/// The parsed value of a `Route-Hint` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteHint {
    /// The node that sent the response.
    pub node: NodeIdHash,
    /// A key range that contains the request's key, and the node that leads that range. `None` if the responding node
    /// is the leader itself, or knows no leader.
    pub remote_leader: Option<(KeyRange, NodeIdHash)>,
}

impl RouteHint {
    /// Parses the header's value, or returns `None` if it is malformed. Unknown fields are ignored, so that later
    /// releases can add some.
    pub fn parse(value: &str) -> Option<RouteHint> {
        let field = |name: &str| value.split(';').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
        let node = |name| Some(NodeIdHash(u64::from_str_radix(field(name)?, 16).ok()?));
        let key = |name| BASE64.decode(field(name)?).ok().filter(|key| key.len() <= BOUNDARY_KEY_BYTES_MAX);
        let remote_leader = match field("leader") {
            Some(_) => Some((KeyRange { start: key("start")?, end: key("end")? }, node("leader")?)),
            None => None,
        };
        Some(RouteHint { node: node("node")?, remote_leader })
    }
}

impl fmt::Display for RouteHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node={:x}", self.node.0)?;
        let Some((KeyRange { start, end }, leader)) = &self.remote_leader else { return Ok(()) };
        write!(f, "; leader={:x}; start={}; end={}", leader.0, BASE64.encode(start), BASE64.encode(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_round_trips_through_its_header_format() {
        let [node, leader] = [1, 2].map(|cluster| NodeIdHash::new(ClusterId(cluster), StoreId(7)));
        assert_ne!(node, leader);
        for remote_leader in
            [None, Some((KeyRange::all(), leader)), Some((KeyRange::of_prefix(b"a;\xff=\r\n"), leader))]
        {
            let hint = RouteHint { node, remote_leader };
            assert_eq!(RouteHint::parse(&format!("{hint}; later=1")), Some(hint));
        }
        for malformed in ["", "node=", "node=x", "node=1; leader=2", "node=1; leader=2; start=*; end="] {
            assert_eq!(RouteHint::parse(malformed), None, "{malformed}");
        }
    }
}
