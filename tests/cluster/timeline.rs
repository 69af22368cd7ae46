//! The timeline and the samples of the console, on real processes and without a browser.

use std::{io::Read, time::Instant};

use serde_json::{Value, json};

use crate::{
    members::three,
    support::{Folder, Line, Node, asked, ctl, done, single, within},
};

/// The first event with this name that a console on this node gets.
fn console_event(node: &Node, name: &str) -> Value {
    let head = format!("event: {name}\ndata: ");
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
        if let Some((data, _)) = text.split_once(&head).and_then(|(_, rest)| rest.split_once('\n')) {
            return serde_json::from_str(data).unwrap();
        }
    }
}

/// The requests that the samples on `node` have for `store`.
fn sampled_requests(node: &Node, store: &Value) -> u64 {
    let list = |value: &Value| value.as_array().unwrap().clone();
    let runs = list(&console_event(node, "samples")["runs"]).into_iter().filter(|run| run["store-id"] == *store);
    let samples = runs.flat_map(|run| list(&run["samples"]));
    samples.flat_map(|sample| list(&sample["requests"])).map(|count| count.as_u64().unwrap()).sum()
}

#[test]
fn events_and_samples_outlast_the_leader_of_prophet() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let stores = asked(&nodes[0], "/stores");
    let is_at = |store: &Value, node: &Node| store["raft-address"] == node.plan.address_at(20001);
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

/// The events of one kind, in words.
fn events(node: &Node, kind: &str) -> Vec<String> {
    let all = asked(node, "/timeline");
    let of_kind = all["events"].as_array().unwrap().iter().filter(|event| event["kind"] == kind);
    of_kind.map(|event| event["what"].as_str().unwrap().to_owned()).collect()
}

fn shard_names(node: &Node) -> Vec<String> {
    let shards = asked(node, "/shards");
    shards["shards"].as_array().unwrap().iter().map(|shard| format!("shard-{}", shard["shard-id"])).collect()
}

#[test]
fn an_outage_is_named_with_its_shards_and_its_length() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let (survivor, began) = (nodes.remove(0), Instant::now());
    let others: Vec<_> = nodes.iter().map(|node| (node.plan.host.clone(), node.plan.address())).collect();
    within("the console can link to the others", || {
        let consoles = console_event(&survivor, "consoles");
        let links = consoles.as_array().unwrap();
        links.len() == 2 && others.iter().all(|other| links.contains(&json!(other)))
    });
    let (name, shard) = (&survivor.plan.host, shard_names(&survivor).concat());

    let dead: Vec<_> = nodes.into_iter().map(Node::kill).collect();
    let beginning = format!("{name} sees an outage: {shard} can be neither read nor written");
    within("the outage is an event while it lasts", || events(&survivor, "outage").contains(&beginning));
    let back = dead[0].start();
    let length = |event: &String| -> Option<u64> {
        let rest = event.strip_prefix(&format!("{name} sees the end of an outage of about "))?;
        rest.strip_suffix(&format!(" s, of {shard}"))?.parse().ok()
    };
    within("its end is an event", || events(&survivor, "outage").iter().any(|event| length(event).is_some()));
    let seconds = events(&survivor, "outage").iter().find_map(length).unwrap();
    assert!((2..=began.elapsed().as_secs() + 1).contains(&seconds), "{seconds} s");
    within("the other node has it too", || events(&back, "outage").contains(&beginning));
}

#[test]
fn a_split_and_a_merge_are_no_elections() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let name = &node.plan.host;
    assert!(node.writes("k", "v"));
    done(&node, &["split", "m"]);
    within("both shards are known", || shard_names(&node).len() == 2);
    let [left, right] = &shard_names(&node)[..] else { panic!("a shard has gone") };
    assert_eq!(events(&node, "split"), [format!("{name} has split {right} off {left}")]);
    // Elections become an event with the next sample.
    let samples = || console_event(&node, "samples")["runs"][0]["samples"].as_array().map_or(0, Vec::len);
    let before = samples();
    within("a sample is taken", || samples() > before);
    let mut elections = events(&node, "election");
    elections.retain(|event| event.contains("shard"));
    assert_eq!(elections, [format!("{name} has become the leader of 1 shard")]);

    done(&node, &["merge", "m"]);
    within("the merge is an event", || events(&node, "merge") == [format!("{name} has merged {right} into {left}")]);
}

#[test]
fn each_deletion_of_a_range_and_each_new_command_is_an_event() {
    let folder = Folder::new();
    let node = single(&folder, "");
    assert!(node.writes("jobs/1", "v"));
    for _ in 0..2 {
        done(&node, &["delete", "--prefix", "jobs/"]);
        done(&node, &["config", "set", "max-replicas", "1"]);
    }
    let commands = events(&node, "command");
    let words: Vec<_> = commands.iter().map(|event| event.split_once(" asks to ").unwrap().1).collect();
    assert_eq!(words, [r#"delete the keys with the prefix "jobs/""#, "set max-replicas to 1"].repeat(2));
}

#[test]
fn a_recovery_is_one_event_for_each_of_its_steps() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let survivor = nodes.remove(0);
    let lost: Vec<_> = nodes.into_iter().map(|node| node.kill().host).collect();
    done(&survivor, &["recover", &lost[0], &lost[1], "--yes"]);
    let mut commands = events(&survivor, "command");
    commands.retain(|event| event.contains("recover") || event.contains("give up") || event.contains("more command"));
    assert_eq!(commands.len(), 3, "{commands:#?}");
}

#[test]
fn the_console_gets_the_load_of_each_shard_from_all_nodes() {
    let folder = Folder::new();
    let nodes = three(&folder);
    done(&nodes[0], &["split", "m"]);
    within("both shards are known", || nodes.iter().all(|node| shard_names(node).len() == 2));
    assert!(nodes[1].writes("z", "v"));
    let shards = asked(&nodes[0], "/shards");
    let right = shards["shards"].as_array().unwrap().iter().find(|shard| shard["range"]["start"] == "m").unwrap();
    within("the shard of the key is the busiest", || {
        (0..50).for_each(|_| assert!(nodes[1].reads("z", "v")));
        let loads = console_event(&nodes[0], "loads");
        let rate = |(_, rate): &(&String, &Value)| rate.as_f64().unwrap();
        let busiest = loads.as_object().into_iter().flatten().max_by(|a, b| rate(a).total_cmp(&rate(b)));
        busiest.is_some_and(|(shard, _)| shard.parse().ok() == right["shard-id"].as_u64())
    });
}
