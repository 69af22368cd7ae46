//! Checks that connections and routes recover without intervention. Each name resolution or single-link fault is
//! repeated at the end of its run, where its recovery time is checked.

use crate::support::*;
use matrixkv_sim::{
    fault::{BadNames, CutLink, Fault, NamesDo},
    knobs::{Knobs, Links, Transport},
    plan::Plan,
    target::Target,
};

/// Three nodes, each with a replica of each shard, and few requests.
fn small(seed: u64, transport: Transport) -> Knobs {
    let knobs = Knobs { replicas: 3, zones: 0, shards: 3, ..on_nodes(3, everywhere(seed)) };
    Knobs { clients: 2, think_max: millis(500), tick: millis(100), heartbeat_ticks: 3, transport, ..knobs }
}

fn heals(knobs: Knobs, fault: impl Into<Fault>) {
    let report = must_hold(knobs, Plan::empty(secs(12)).with(secs(6), fault));
    at_least(&report, "faults of connections that healed in time", 1);
}

fn names(kind: NamesDo) -> BadNames {
    BadNames { kind, nodes: vec![0, 1, 2], lasts: secs(2) }
}

/// All nodes restart with each other's addresses, and DNS is updated two seconds later.
#[test]
fn names_lead_to_the_wrong_nodes() {
    heals(small(70, Transport::Streams), names(NamesDo::Swap));
    heals(small(71, Transport::Datagrams), names(NamesDo::Swap));
}

/// Each DNS lookup takes longer than the connect timeout.
#[test]
fn the_first_name_server_is_dead() {
    heals(small(72, Transport::Streams), names(NamesDo::Slow));
}

/// A node is cut off from Prophet's leader, and each envelope may arrive twice.
#[test]
fn one_link_is_cut() {
    let knobs = small(73, Transport::Datagrams);
    let knobs = Knobs { links: Links { duplicate: 0.3, ..knobs.links }, ..knobs };
    heals(knobs, CutLink { node: Target::ProphetLeader, other: 1, lasts: secs(3) });
}

/// A node that is cut off while names resolve slowly must list its shards in time. Only some seeds cut off a node that
/// has yet to notice that the members of Prophet are unreachable.
#[test]
#[ignore = "long: run by `just soak`"]
fn an_isolated_node_lists_shards_without_waiting_for_each_member() {
    let text = "heal-at = '3s'\nend-at = '5s'\nfault = [{ at = '2s', fault = 'names-slow' }]\n[knobs]\nnodes = 5\n\
        clients = 1\nshards = 2\ntick = '60ms'\npeer-down-time = '2s'\nlast-faults = ['isolate', 'kill']";
    for seed in 0..8 {
        text_must_hold(seed, text);
    }
}

/// Calls for a dead node reach another one, whose confirmation of a changed user must not count for it.
#[test]
fn no_node_confirms_a_change_of_users_for_another() {
    let text = "heal-at = '7s'\nend-at = '8s'\nfault = [\
        { at = '3s', fault = 'names-swap', nodes = [2, 3], lasts = '4s' },\
        { at = '3.1s', fault = 'kill', node = 'node3', down = '4s' }]\n\
        [knobs]\nnodes = 4\nclients = 1\nload-factor = 10\nhas-users = true\nchanges-users = true";
    for seed in 0..3 {
        at_least(&text_must_hold(seed, text), "users changed", 1);
    }
}
