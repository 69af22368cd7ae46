//! The Redis Sentinel commands with which clients discover their server. Every node accepts every command, so each node
//! reports itself as the master while it can serve. A client that gets no reply, or no address, tries the next node in
//! its list.

use std::net::IpAddr;

use bytes::Bytes;
use matrixkv_node::gateway::Gateway;

use super::{parse::to_keyword, resp::Reply};

/// The master name under which Sentinel clients look up the cluster.
const MASTER_NAME: &str = "matrixkv";

/// A host and a port at which clients reach the Redis port of this node.
pub(super) struct RedisAddress {
    pub host: String,
    pub port: u16,
}

impl RedisAddress {
    fn parse(address: &str) -> RedisAddress {
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        RedisAddress { host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().unwrap_or_default() }
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback())
    }
}

/// The addresses that this node may report to Sentinel clients.
pub(super) struct SentinelAddresses {
    /// The address on which the Redis port listens, with this node's host in place of a wildcard.
    pub listening: RedisAddress,
    /// The address configured as `redis.advertise-addr`, if any.
    advertised: Option<RedisAddress>,
}

impl SentinelAddresses {
    /// Determines the addresses to report to Sentinel clients. If the port is `bound` to all interfaces, the host is
    /// taken from `peer_address`, the address at which other nodes reach this one.
    pub fn new(bound: &str, peer_address: &str, advertised: Option<&str>) -> SentinelAddresses {
        let mut direct = RedisAddress::parse(bound);
        if direct.host.is_empty() || direct.host.parse::<IpAddr>().is_ok_and(|host| host.is_unspecified()) {
            direct.host = RedisAddress::parse(peer_address).host;
        }
        SentinelAddresses { listening: direct, advertised: advertised.map(RedisAddress::parse) }
    }

    /// Returns the address to report to this client. A client on the local subnet gets the direct address instead of an
    /// advertised loopback address, since other containers cannot reach a port that Docker publishes on the host's
    /// loopback interface.
    fn for_client(&self, gateway: &Gateway) -> &RedisAddress {
        match &self.advertised {
            Some(advertised)
                if advertised.is_loopback() && gateway.env.network().is_in_local_subnet(gateway.client_address()) =>
            {
                &self.listening
            }
            Some(advertised) => advertised,
            None => &self.listening,
        }
    }
}

/// Returns the reply to `ROLE`.
pub(super) fn role_reply() -> Reply {
    Reply::List(vec![Reply::text("master"), Reply::Number(0), Reply::List(Vec::new())])
}

/// Handles the subcommands of `SENTINEL`.
pub(super) async fn sentinel(args: &[Bytes], addresses: &SentinelAddresses, gateway: &Gateway) -> Reply {
    let address = addresses.for_client(gateway);
    let is_known = args.get(1).is_none_or(|name| name == MASTER_NAME);
    match &to_keyword(&args[0])[..] {
        "GET-MASTER-ADDR-BY-NAME" if is_known && can_serve(gateway).await => {
            Reply::List(vec![Reply::text(&*address.host), Reply::text(address.port.to_string())])
        }
        "GET-MASTER-ADDR-BY-NAME" => Reply::NilList,
        _ if !is_known => Reply::Error("ERR No such master with that name".into()),
        "MASTERS" => Reply::List(vec![master_info(address, can_serve(gateway).await)]),
        "MASTER" => master_info(address, can_serve(gateway).await),
        // List no replicas or sentinels, since a node does not know the Redis ports of other nodes.
        _ => Reply::List(Vec::new()),
    }
}

async fn can_serve(gateway: &Gateway) -> bool {
    !gateway.stop_signal.is_raised() && gateway.can_serve().await
}

fn master_info(address: &RedisAddress, serves: bool) -> Reply {
    let fields = [
        ("name", MASTER_NAME),
        ("ip", &address.host),
        ("port", &address.port.to_string()),
        ("flags", if serves { "master" } else { "master,s_down,o_down" }),
        ("role-reported", "master"),
        ("num-slaves", "0"),
        ("num-other-sentinels", "0"),
        ("quorum", "1"),
    ];
    Reply::Map(fields.map(|(name, value)| (Reply::text(name), Reply::text(value))).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_bind_reports_the_host_that_other_nodes_use() {
        for (bound, host) in [("0.0.0.0:7", "node1"), ("[::]:7", "node1"), ("[::1]:7", "::1"), ("web:7", "web")] {
            let address = SentinelAddresses::new(bound, "node1:20002", None).listening;
            assert_eq!((&address.host[..], address.port), (host, 7));
        }
    }
}
