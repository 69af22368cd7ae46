//! Route hints, which tell a client which node leads the shard of a key.
//!
//! Invariant: a hint shows a user no shard boundary outside the prefixes that it may read
//! (test `a_user_sees_no_boundary_outside_its_prefixes`).

use matrixkv_base::types::{
    KeyRange,
    reserved::{RESERVED_RANGE_START, is_reserved_key},
};
use matrixkv_client::route_hint::{BOUNDARY_KEY_BYTES_MAX, NodeIdHash, RouteHint};

use super::Gateway;
use crate::access::Caller;

impl Gateway {
    /// Builds the route hint for a response, including the leader of `key` if a key is given and another node leads it.
    /// Returns `None` before this node has a store.
    pub fn route_hint(&self, key: Option<&[u8]>) -> Option<RouteHint> {
        let cluster = self.router.cluster_id();
        let store = self.router.own_store_id();
        if store.is_none() {
            return None;
        }
        let remote_leader = key.and_then(|key| {
            let (range, leader) = self.router.remote_leader(key)?;
            Some((range_visible_to_caller(&self.caller, range, key)?, NodeIdHash::new(cluster, leader)))
        });
        Some(RouteHint { node: NodeIdHash::new(cluster, store), remote_leader })
    }
}

/// Returns the part of a shard's `range` around `key` that a route hint may reveal to `caller`.
fn range_visible_to_caller(caller: &Caller, range: KeyRange, key: &[u8]) -> Option<KeyRange> {
    let mut part = caller.readable_ranges(range).ok()?.into_iter().find(|part| part.contains(key))?;
    // If the shard's end key lies in the etcd layer's reserved range, cut it down to the reserved prefix. The rest
    // would reveal the name of an etcd key.
    if is_reserved_key(&part.end) {
        part.end.truncate(RESERVED_RANGE_START.len());
    }
    if is_reserved_key(&part.start) {
        return None;
    }
    // Limit the length of the boundaries. With a truncated start key, the hint may cover a few keys of the preceding
    // shard, whose requests then cost an extra hop.
    part.start.truncate(BOUNDARY_KEY_BYTES_MAX);
    part.end.truncate(BOUNDARY_KEY_BYTES_MAX);
    part.contains(key).then_some(part)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use matrixkv_base::types::{Grant, Role, User};

    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn a_user_sees_no_boundary_outside_its_prefixes() {
        let grants = ["b/", "d/"].map(|prefix| Grant { prefix: prefix.into(), may_write: true }).into();
        let user = Caller::User(Arc::new(User::new("a".into(), [0; 32], Role::Client, grants)));
        assert_eq!(range_visible_to_caller(&user, range("a/secret", "e/secret"), b"d/1"), Some(range("d/", "d0")));
        assert_eq!(range_visible_to_caller(&user, range("b/5", "c/secret"), b"b/7"), Some(range("b/5", "b0")));
        assert_eq!(range_visible_to_caller(&user, range("a/secret", "e/secret"), b"c/1"), None);
        assert_eq!(range_visible_to_caller(&Caller::Unauthenticated("no token"), KeyRange::all(), b"b/1"), None);
    }

    #[test]
    fn a_long_boundary_is_truncated_unless_that_excludes_the_key() {
        let long = "m".repeat(1000);
        let short = &long[..BOUNDARY_KEY_BYTES_MAX];
        assert_eq!(range_visible_to_caller(&Caller::Anonymous, range("a", &long), b"b"), Some(range("a", short)));
        assert_eq!(range_visible_to_caller(&Caller::Anonymous, range("a", &long), &long.as_bytes()[..999]), None);
    }
}
