//! The header `Route-Hint`, from which a client learns which node leads a key.
//!
//! Nodes have opaque names in it. Their own addresses may not be those that the client can reach.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::{ClusterId, KeyRange, StoreId};

/// The header of a request that asks for a hint.
pub(crate) const WANT_ROUTE_HINT: &str = "want-route-hint";
/// The header of its answer.
pub(crate) const ROUTE_HINT: &str = "route-hint";

/// Bytes of a boundary in a hint. nginx answers 502 if the headers of an answer exceed 4 KB.
pub(crate) const BOUNDARY_BYTES_MAX: usize = 256;

/// A store of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeName(u64);

impl NodeName {
    /// Two clusters may have the same store ids, and a client's list may have nodes of both.
    #[cfg_attr(not(feature = "server"), allow(dead_code))]
    pub fn new(cluster: ClusterId, store: StoreId) -> NodeName {
        NodeName(xxh3_64([cluster.0, store.0].map(u64::to_be_bytes).as_flattened()))
    }
}

/// The value of the header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteHint {
    /// The node that has answered.
    pub node: NodeName,
    /// Keys around that of the request, if another node leads them.
    pub elsewhere: Option<(KeyRange, NodeName)>,
}

impl RouteHint {
    /// `None` if the value is malformed. Later releases may add fields.
    pub fn parse(value: &str) -> Option<RouteHint> {
        let field = |name: &str| value.split(';').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
        let node = |name| Some(NodeName(u64::from_str_radix(field(name)?, 16).ok()?));
        let key = |name| BASE64.decode(field(name)?).ok().filter(|key| key.len() <= BOUNDARY_BYTES_MAX);
        let elsewhere = match field("leader") {
            Some(_) => Some((KeyRange { start: key("start")?, end: key("end")? }, node("leader")?)),
            None => None,
        };
        Some(RouteHint { node: node("node")?, elsewhere })
    }
}

impl fmt::Display for RouteHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node={:x}", self.node.0)?;
        let Some((KeyRange { start, end }, leader)) = &self.elsewhere else { return Ok(()) };
        write!(f, "; leader={:x}; start={}; end={}", leader.0, BASE64.encode(start), BASE64.encode(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_is_read_as_it_was_written() {
        let [node, leader] = [1, 2].map(|cluster| NodeName::new(ClusterId(cluster), StoreId(7)));
        assert_ne!(node, leader);
        for elsewhere in [None, Some((KeyRange::all(), leader)), Some((KeyRange::of_prefix(b"a;\xff=\r\n"), leader))] {
            let hint = RouteHint { node, elsewhere };
            assert_eq!(RouteHint::parse(&format!("{hint}; later=1")), Some(hint));
        }
        for malformed in ["", "node=", "node=x", "node=1; leader=2", "node=1; leader=2; start=*; end="] {
            assert_eq!(RouteHint::parse(malformed), None, "{malformed}");
        }
    }
}
