//! Transactions and scripts while one of their shards does not answer.

use std::{
    net::TcpStream,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    thread,
};

use crate::{
    redis::{connect, text},
    stores::{HEARTBEATS, id, keep_replicas_in_place, leader, shard_at, shards, store_of, voters},
    support::{Folder, Node, Plan, ctl, done, next_host, signal, within},
};

const COUNT: &str = "EVAL \"return redis.call('INCR', KEYS[1])\" 1";

/// Nodes with Redis addresses. The first one is Prophet. An election takes a small part of the time for a command.
fn cluster(folder: &Folder, stores: usize, replicas: usize) -> Vec<Node> {
    let first = Plan::member(&folder.0, &next_host(), "", "");
    let others: Vec<_> = (1..stores).map(|_| Plan::store(&folder.0, &next_host(), &[&first.host])).collect();
    let start = |plan: Plan| {
        let Plan { config, host, .. } = &plan;
        let config = format!(
            "{HEARTBEATS}{config}\n[prophet.replication]\nmax-replicas = {replicas}\n\
             [raft]\ntick-interval = \"40ms\"\n[redis]\naddr = \"{host}:6379\"\n"
        );
        let mut node = Plan { config, ..plan }.start();
        node.wait_until_ready();
        node
    };
    let nodes: Vec<_> = std::iter::once(first).chain(others).map(start).collect();
    within("the shard is replicated", || {
        shards(&nodes[0]).first().is_some_and(|shard| voters(shard).len() == replicas && leader(shard).is_some())
    });
    keep_replicas_in_place(&nodes[0]);
    nodes
}

#[test]
fn scripts_count_once_while_their_leader_is_paused() {
    let folder = Folder::new();
    // One of the nodes that are asked has no replica, and must search for the next leader.
    let nodes = cluster(&folder, 4, 3);
    let leading = leader(&shards(&nodes[0])[0]);
    let (paused, asked): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| Some(store_of(node)) == leading);
    let (is_paused, calls) = (AtomicBool::new(false), AtomicU64::new(0));
    let count = |node: &Node, key: &str| {
        let (mut line, mut numbers) = (connect(node), Vec::new());
        within("a call is done after the pause", || {
            // Calls follow each other closely, so that the pause meets some at their commits.
            (0..1000).any(|_| {
                let is_last = is_paused.load(Relaxed);
                let reply = line.ask(&format!("{COUNT} {key}"));
                if reply.starts_with("-LOADING") {
                    return false;
                }
                numbers.push(reply[1..].trim_end().parse::<usize>().expect(&reply));
                calls.fetch_add(1, Relaxed);
                is_last
            })
        });
        numbers
    };
    // Scripts lock a key that several clients want, and no other.
    let mut clients: Vec<_> = (0..12).map(|number| (format!("own{number}"), &asked[number % 3..][..1])).collect();
    clients.extend((0..4).map(|number| (format!("hot{number}"), &asked[..])));
    thread::scope(|scope| {
        let threads: Vec<Vec<_>> = clients
            .iter()
            .map(|(key, nodes)| nodes.iter().map(|node| scope.spawn(move || count(node, key))).collect())
            .collect();
        within("the clients count", || calls.load(Relaxed) > 200);
        signal("-STOP", paused[0].pid());
        is_paused.store(true, Relaxed);
        for of_key in threads {
            let mut numbers: Vec<_> = of_key.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
            numbers.sort_unstable();
            assert_eq!(numbers, Vec::from_iter(1..=numbers.len()));
        }
    });
}

/// Two nodes. The second one has the only replica of the keys from `g` to `p`, and the first one all others.
fn divided(folder: &Folder) -> Vec<Node> {
    let nodes = cluster(folder, 2, 1);
    for key in ["g", "p"] {
        done(&nodes[0], &["split", key]);
    }
    within("Prophet knows the shards", || shards(&nodes[0]).len() == 3);
    let [from, to] = [0, 1].map(|node| store_of(&nodes[node]));
    let [shard, source, target] = [id(&shard_at(&nodes[0], "g")), from, to].map(|id| id.to_string());
    done(&nodes[0], &["config", "set", "replica-schedule-limit", "0"]);
    done(&nodes[0], &["add-replica", &shard, &target]);
    within("the middle shard has moved", || {
        ctl(&nodes[0], &["remove-replica", &shard, &source]);
        voters(&shard_at(&nodes[0], "g")) == [to].into()
    });
    nodes
}

#[test]
fn without_a_majority_a_script_gets_an_error_and_no_fallback_counts_again() {
    let folder = Folder::new();
    let nodes = divided(&folder);
    let calls = AtomicU64::new(0);
    let is_unknown = |number| {
        let mut line = connect(&nodes[0]);
        let replies = (0..100_000).map(|_| line.ask(&format!("{COUNT} h{number}")));
        let error = replies.inspect(|_| _ = calls.fetch_add(1, Relaxed)).find(|reply| reply.starts_with('-'));
        let is_unknown = error.unwrap().starts_with("-UNKNOWN");
        assert_eq!(line.ask("EXISTS a").starts_with("-NOTDONE"), is_unknown);
        assert_eq!(line.ask("EXISTS a"), ":0\r\n");
        is_unknown
    };
    within("a pause meets a script at its commit", || {
        calls.store(0, Relaxed);
        let unknown = thread::scope(|scope| {
            let clients: Vec<_> = (0..16).map(|number| scope.spawn(move || is_unknown(number))).collect();
            within("the clients count", || calls.load(Relaxed) >= 16);
            signal("-STOP", nodes[1].pid());
            clients.into_iter().map(|client| client.join().unwrap()).filter(|is_unknown| *is_unknown).count()
        });
        signal("-CONT", nodes[1].pid());
        unknown > 0
    });
}

#[test]
fn a_dead_shard_blocks_no_key_of_a_healthy_one() {
    let folder = Folder::new();
    let mut nodes = divided(&folder);
    nodes.pop().unwrap().kill();
    let mut node = nodes.pop().unwrap();
    // The dead shard would have the commit record of the first transaction, and has a later key of the second.
    for (command, healthy) in [("MSET h 1 z 1", "z"), ("MSETNX a 1 h 1", "a")] {
        // The node forgets that the shard is down, and its connection to it.
        node = node.kill().start();
        within("it listens", || TcpStream::connect(node.plan.address_at(6379)).is_ok());
        within("it serves HTTP", || TcpStream::connect(node.plan.address()).is_ok());
        within("the healthy shard serves", || node.writes(healthy, "free"));
        let mut stalled = connect(&node);
        stalled.send(format!("{command}\r\n").as_bytes());
        for _ in 0..20 {
            assert!(node.writes(healthy, "free"), "{command}");
        }
        stalled.0.set_nonblocking(true).unwrap();
        assert!(stalled.0.peek(&mut [0]).is_err(), "{command} has kept its locks to its end");
    }
}

/// redis-py sends a pipeline again if no byte arrives within its timeout.
#[test]
fn a_slow_pipeline_gets_its_first_replies_before_its_last_command_runs() {
    // Each is short, so that a busy machine takes none beyond the time limit of a script.
    const SCRIPTS: usize = 250;
    let folder = Folder::new();
    let nodes = cluster(&folder, 1, 1);
    let (mut slow, mut other) = (connect(&nodes[0]), connect(&nodes[0]));
    let loaded = other.ask("SCRIPT LOAD \"for i = 1, 2000000 do end return redis.call('INCR', KEYS[1])\"");
    let call = format!("EVALSHA {} 1 n\r\n", loaded.lines().nth(1).expect(&loaded));
    // It is short enough to arrive in one piece.
    slow.send(call.repeat(SCRIPTS).as_bytes());
    assert_eq!(slow.reply(), ":1\r\n");
    let counted = other.ask("GET n");
    assert!(counted.starts_with('$') && counted != text(&SCRIPTS.to_string()), "{counted}");
}
