//! The commands by which clients of Redis Sentinel find their server. Any node takes any command, so each one names
//! itself while it can serve. A client that gets no answer, or no address, asks the next node of its list.

use bytes::Bytes;

use super::{parse::word_of, resp::Reply};
use crate::{env::Env, front::Front};

/// The name under which clients ask for the cluster.
const SERVICE: &str = "matrixkv";

/// The host and the port at which clients reach the Redis port of this node.
pub(super) struct Address {
    pub host: String,
    pub port: u16,
}

impl Address {
    /// Where the port is `bound` to all interfaces, the host is that of the address which other nodes use.
    pub fn new(bound: &str, for_nodes: &str) -> Address {
        let split = |address: &str| {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            (host.trim_matches(['[', ']']).to_owned(), port.parse().unwrap_or_default())
        };
        let (host, port) = split(bound);
        let is_any = host.is_empty() || host.parse::<std::net::IpAddr>().is_ok_and(|host| host.is_unspecified());
        Address { host: if is_any { split(for_nodes).0 } else { host }, port }
    }
}

/// `ROLE`.
pub(super) fn role() -> Reply {
    Reply::List(vec![Reply::text("master"), Reply::Number(0), Reply::List(Vec::new())])
}

/// `SENTINEL` with a subcommand.
pub(super) async fn sentinel<E: Env>(args: &[Bytes], address: &Address, front: &Front<E>) -> Reply {
    let is_known = args.get(1).is_none_or(|name| name == SERVICE);
    match &word_of(&args[0])[..] {
        "GET-MASTER-ADDR-BY-NAME" if is_known && serves(front).await => {
            Reply::List(vec![Reply::text(&*address.host), Reply::text(address.port.to_string())])
        }
        "GET-MASTER-ADDR-BY-NAME" => Reply::NilList,
        _ if !is_known => Reply::Error("ERR No such master with that name".into()),
        "MASTERS" => Reply::List(vec![master(address, serves(front).await)]),
        "MASTER" => master(address, serves(front).await),
        // A node does not know the Redis ports of the others.
        _ => Reply::List(Vec::new()),
    }
}

async fn serves<E: Env>(front: &Front<E>) -> bool {
    !front.stop.is_raised() && front.router.ready().is_ok() && front.router.check_service().await.trouble.is_none()
}

fn master(address: &Address, serves: bool) -> Reply {
    let fields = [
        ("name", SERVICE),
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
    fn a_port_on_all_interfaces_has_the_host_that_other_nodes_use() {
        for (bound, host) in [("0.0.0.0:7", "node1"), ("[::]:7", "node1"), ("[::1]:7", "::1"), ("web:7", "web")] {
            let address = Address::new(bound, "node1:20002");
            assert_eq!((&address.host[..], address.port), (host, 7));
        }
    }
}
