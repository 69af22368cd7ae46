//! Clients of Redis that change their node, or must be made to.

use std::{io::Read, net::TcpStream};

use crate::{
    redis::{connect, encoded},
    stores::{leader, shards, store_of},
    support::{Folder, Node, Plan, next_host, signal, within},
};

fn plan(folder: &Folder, join: &str) -> Plan {
    let host = next_host();
    let keys = format!(
        "replication.store-heartbeat-duration = \"200ms\"\nraft.tick-interval = \"60ms\"\nredis.addr = \"{host}:6379\""
    );
    Plan::member(&folder.0, &host, join, &keys)
}

/// Three nodes with one shard, whose leader comes last.
fn three(folder: &Folder) -> Vec<Node> {
    let first = plan(folder, "").start();
    let join = format!("http://{}:2380", first.plan.host);
    let mut nodes = vec![first, plan(folder, &join).start(), plan(folder, &join).start()];
    nodes.iter_mut().for_each(Node::wait_until_ready);
    within("each node has a voter", || {
        let replicas = shards(&nodes[0])[0]["replicas"].as_array().cloned().unwrap_or_default();
        replicas.iter().filter(|replica| replica["learner"] == false).count() == 3
    });
    let store = leader(&shards(&nodes[0])[0]);
    nodes.sort_by_cached_key(|node| Some(store_of(node)) == store);
    nodes
}

/// Continues a scan at `node`, and demands that its next key is `key`. Gives the new cursor.
fn scan(node: &Node, cursor: &str, key: &str) -> String {
    let reply = connect(node).ask(&format!("SCAN {cursor} COUNT 1"));
    assert!(reply.ends_with(&encoded(&[key])), "{reply}");
    reply.lines().nth(2).unwrap().to_owned()
}

#[test]
fn a_scan_and_a_connection_outlast_an_election_but_a_node_without_a_majority_closes_its_port() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let mut line = connect(&nodes[0]);
    within("the keys are written", || line.ask("MSET a 1 b 1 c 1 d 1") == "+OK\r\n");
    let cursor = nodes.iter().zip(["a", "b", "c"]).fold("0".to_owned(), |cursor, (node, key)| scan(node, &cursor, key));

    nodes.pop().unwrap().kill();
    within("the same connection is served", || line.ask("SET a 2") == "+OK\r\n");
    // The cursor's key is lost with the node that issued it.
    scan(&nodes[1], &scan(&nodes[0], &cursor, "a"), "b");

    let mut idle = connect(&nodes[0]);
    signal("-STOP", nodes[1].pid());
    // The next command is always under way, as with a client that shares one connection.
    let mut unknown = 0;
    line.send(b"INCR n\r\n");
    within("the busy connection ends", || {
        line.send(b"INCR n\r\n");
        if matches!(line.0.peek(&mut [0]), Ok(0)) {
            return true;
        }
        unknown += usize::from(!line.reply().contains("did not happen"));
        false
    });
    assert!(idle.is_closed());
    assert!(TcpStream::connect(nodes[0].plan.address_at(6379)).is_err());

    signal("-CONT", nodes[1].pid());
    nodes[0].wait_until_ready();
    let (mut line, mut count) = (connect(&nodes[0]), String::new());
    within("the node serves again", || {
        count = line.ask("INCRBY n 0");
        count.starts_with(':')
    });
    assert!(count[1..].trim().parse::<usize>().unwrap() <= unknown, "a command without a reply has happened");
}

#[test]
fn no_command_runs_after_a_multi_that_came_too_early() {
    let folder = Folder::new();
    let node = plan(&folder, &format!("http://{}:2380", next_host())).start();
    within("the port is open", || TcpStream::connect(node.plan.address_at(6379)).is_ok());
    let (mut line, mut replies) = (connect(&node), String::new());
    line.send(b"MULTI\r\nSET a 1\r\nEXEC\r\n");
    line.0.read_to_string(&mut replies).unwrap();
    assert!(replies.starts_with("-NOTDONE") && replies.lines().count() == 1, "{replies}");
}
