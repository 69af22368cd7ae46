//! The Rust client finds the leader of a key by the hints in answers.

use matrixkv::client::Client;

use crate::{
    members::three,
    support::{Folder, Line, Node, within},
};

/// Whether the hint of this node names another one as the leader.
fn leads_elsewhere(node: &Node) -> bool {
    let mut line = Line::open(&node.plan.address());
    line.send(b"GET /kv/key HTTP/1.1\r\nhost: x\r\nwant-route-hint: 1\r\n\r\n");
    line.answer().head.contains("; leader=")
}

/// The requests that clients have sent to this node.
fn requests(node: &Node) -> u64 {
    let metrics = node.request("GET", "/metrics", b"").body;
    let counts = metrics.lines().filter(|line| line.starts_with("matrixkv_request_duration_seconds_count"));
    counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

fn leader(nodes: &[Node]) -> Option<usize> {
    let candidates: Vec<_> = (0..nodes.len()).filter(|place| !leads_elsewhere(&nodes[*place])).collect();
    (candidates.len() == 1).then(|| candidates[0])
}

#[test]
fn a_busy_client_asks_the_leader_and_follows_it_to_another_node() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    within("the shard has three voters", || crate::support::ctl(&nodes[0], &["settled", "--wait", "0"]).0 == 0);
    within("the leader is the last node", || leader(&nodes).map(|place| nodes.swap(place, 2)).is_some());
    assert!(!nodes[0].request("GET", "/kv/key", b"").head.contains("route-hint"), "no client has asked for it");
    let mut line = Line::open(&nodes[0].plan.address());
    line.send(b"GET /kv/key HTTP/1.1\r\nhost: x\r\nwant-route-hint: 0\r\n\r\n");
    assert!(!line.answer().head.contains("route-hint"), "the client has declined it");

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _inside = runtime.enter();
    let client = || Client::new(nodes.iter().map(|node| node.plan.address()));
    let (hinted, plain) = (client(), client().without_hints());
    // Reads are repeated after a change of the leader, so any error here is one that a hint has caused.
    let all_go_to = |client: &Client, node: &Node| {
        let before = requests(node);
        (0..20).for_each(|_| assert_eq!(runtime.block_on(client.get("key")), Ok(None)));
        requests(node) == before + 20
    };
    let all_go_to_leader = |nodes: &[Node]| leader(nodes).is_some_and(|place| all_go_to(&hinted, &nodes[place]));
    within("the client asks only the leader", || all_go_to_leader(&nodes));
    within("a client without hints asks its first node", || all_go_to(&plain, &nodes[0]));

    nodes.pop().unwrap().stop();
    within("the client asks only the new leader", || all_go_to_leader(&nodes));
}
