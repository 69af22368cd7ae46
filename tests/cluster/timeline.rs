//! The timeline and the samples of the console, on real processes and without a browser.

use std::io::Read;

use serde_json::Value;

use crate::{
    members::three,
    support::{Folder, Line, Node, asked, ctl, done, within},
};

/// The first event `samples` of a console on this node.
fn samples(node: &Node) -> Value {
    let mut line = Line::open(&node.plan.address());
    // HTTP/1.0 has no chunks, whose lengths would stand within an event.
    line.send(b"GET /ui/events HTTP/1.0\r\nhost: x\r\n\r\n");
    let mut stream = Vec::new();
    loop {
        let mut bytes = [0; 1 << 16];
        let read = line.0.read(&mut bytes).unwrap();
        assert!(read > 0, "the events end: {}", String::from_utf8_lossy(&stream));
        stream.extend(&bytes[..read]);
        let text = String::from_utf8_lossy(&stream);
        if let Some((data, _)) = text.split_once("event: samples\ndata: ").and_then(|(_, rest)| rest.split_once('\n')) {
            return serde_json::from_str(data).unwrap();
        }
    }
}

/// The requests that the samples on `node` have for `store`.
fn sampled_requests(node: &Node, store: &Value) -> u64 {
    let list = |value: &Value| value.as_array().unwrap().clone();
    let runs = list(&samples(node)["runs"]).into_iter().filter(|run| run["store-id"] == *store);
    let samples = runs.flat_map(|run| list(&run["samples"]));
    samples.flat_map(|sample| list(&sample["requests"])).map(|count| count.as_u64().unwrap()).sum()
}

#[test]
fn events_and_samples_outlast_the_leader_of_prophet() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let stores = asked(&nodes[0], "/stores");
    let is_at = |store: &Value, node: &Node| {
        store["raft-address"].as_str().unwrap().starts_with(&format!("{}:", node.plan.host))
    };
    // The founder has led Prophet first, and has decided on the first replicas.
    let founder = nodes.remove(0);
    let store = stores["stores"].as_array().unwrap().iter().find(|store| is_at(store, &founder)).unwrap();
    let name = store["name"].as_str().unwrap();
    done(&founder, &["split", "a\u{1b}b"]);
    (0..50).for_each(|_| assert!(founder.reads("k", "v")));
    within("another node has the samples", || sampled_requests(&nodes[0], &store["store-id"]) >= 50);
    founder.kill();

    let silence = format!("{name} (store-{}) does not answer", store["store-id"]);
    let timeline = || ctl(&nodes[0], &["timeline"]).1;
    within("the silence is an event", || timeline().contains(&silence));
    within("the election is an event", || timeline().matches("leads Prophet").count() >= 2);
    let text = timeline();
    let events = [
        &format!("node      {name} has started"),
        &format!("election  {name} leads Prophet"),
        "repair    shard-",
        r#"asks to split at "a\u{1b}b""#,
        &format!("the latest events of {name} may be missing"),
    ];
    for event in events {
        assert!(text.contains(event), "{event} is not in:\n{text}");
    }
    assert!(sampled_requests(&nodes[0], &store["store-id"]) >= 50);
}
