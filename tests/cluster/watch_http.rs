//! `/watch`, as a program without our client reads it.

use std::{
    assert_matches,
    io::{BufRead, BufReader, Read},
    net::{SocketAddr, TcpStream},
};

use matrixkv_client::api::watch::{Code, Event, EventWithResumeToken, Parser, Position, Token};
use rustix::net::{self, AddressFamily, SocketType};
use serde_json::json;

use crate::{
    disasters::{copy, restore, start_all},
    memory::{MB, peak},
    memory_cap::CAPPED,
    support::{Answer, Folder, Line, Node, Plan, asked, done, next_host, signal, single, within},
    users::add,
};

/// A watch that has begun.
pub struct Stream {
    line: BufReader<TcpStream>,
    parser: Parser,
    position: Position,
}

/// Sends a request whose `head` has whole lines.
pub fn send(node: &Node, route: &str, head: &str, body: &str) -> Line {
    let mut line = Line::open(&node.plan.address());
    line.send(format!("{route} HTTP/1.1\r\nhost: x\r\n{head}content-length: {}\r\n\r\n{body}", body.len()).as_bytes());
    line
}

pub fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}\r\n")
}

/// A cluster of one node that has the version for watches.
pub fn serving(folder: &Folder, before: &str) -> Node {
    let node = single(folder, before);
    within("it takes watches", || send(&node, "HEAD /watch", "", "").head().status == 200);
    node
}

pub fn metric(node: &Node, name: &str) -> u64 {
    let text = node.request("GET", "/metrics", b"").body;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap().parse().unwrap()
}

impl Stream {
    pub fn open(node: &Node, query: &str) -> Stream {
        Stream::of(send(node, &format!("GET /watch?{query}"), "", ""))
    }

    pub fn resume(node: &Node, token: &str) -> Stream {
        Stream::of(send(node, "POST /watch", "", &json!({ "token": token }).to_string()))
    }

    fn of(mut line: Line) -> Stream {
        let answer = line.answer();
        assert!(answer.status == 200 && answer.head.contains("content-type: text/event-stream"), "{answer:?}");
        let mut stream =
            Stream { line: BufReader::new(line.0), parser: Parser::default(), position: Position::default() };
        assert_eq!(stream.message().unwrap().event, Event::Position);
        stream
    }

    /// `None` after the last chunk.
    fn message(&mut self) -> Option<EventWithResumeToken> {
        loop {
            if let Some(message) = self.parser.next_message().unwrap() {
                self.position.apply(&message).unwrap();
                return Some(message);
            }
            let mut length = String::new();
            self.line.read_line(&mut length).unwrap();
            let mut chunk = vec![0; usize::from_str_radix(length.trim(), 16).unwrap() + 2];
            self.line.read_exact(&mut chunk).unwrap();
            self.parser.push(chunk.strip_suffix(b"\r\n").filter(|chunk| !chunk.is_empty())?);
        }
    }

    pub fn event(&mut self) -> Event {
        // Keep-alives would let a test wait for ever.
        let mut events = std::iter::from_fn(|| self.message()).take(15).map(|message| message.event);
        events.find(|event| *event != Event::Position).expect("an event comes")
    }

    /// The next events in a few words each.
    pub fn next<const COUNT: usize>(&mut self) -> [String; COUNT] {
        [(); COUNT].map(|()| match self.event() {
            Event::Put { key, value, listed, .. } => {
                format!("{}{}={}", if listed { "row " } else { "" }, key.escape_ascii(), value.escape_ascii())
            }
            ref event @ (Event::Delete { ref key } | Event::Expire { ref key }) => {
                format!("{} {}", event.name(), key.escape_ascii())
            }
            ref event @ (Event::DeleteRange { ref start, ref end } | Event::ReadAgain { ref start, ref end }) => {
                format!("{} {}..{}", event.name(), start.escape_ascii(), end.escape_ascii())
            }
            Event::Error { code, .. } => format!("{code:?}"),
            event => event.name().into(),
        })
    }

    pub fn token(&self) -> String {
        self.position.token().unwrap()
    }
}

fn refusal(node: &Node, route: &str, head: &str, body: &str) -> Answer {
    send(node, route, head, body).answer()
}

#[test]
fn a_watch_has_each_kind_of_change_and_resumes_behind_any_event() {
    let folder = Folder::new();
    let node = serving(&folder, "");
    assert!(node.writes("a/1", "old") && node.writes("a/2", "old") && node.writes("b", "old"));
    let mut listing = Stream::open(&node, "prefix=a/&list=true");
    let mut one = Stream::open(&node, "key=a/2");
    let mut tokens = vec![listing.token()];
    assert_eq!(listing.next(), ["row a/1=old"]);
    let mut rest = Stream::resume(&node, &listing.token());
    assert_eq!(rest.next(), ["row a/2=old", "listed"]);
    assert_eq!(listing.next(), ["row a/2=old", "listed"]);
    tokens[0] = listing.token();

    let both = br#"{"then":[{"op":"set","key":"a/2","value":"x"},{"op":"delete","key":"a/1"}]}"#;
    assert_eq!(node.request("POST", "/txn", both).status, 200);
    assert!(node.writes("b", "new"));
    assert_eq!(node.request("PUT", "/kv/a/%FF?ttl=50ms", b"\xfe\n").status, 200);
    within("it expires", || send(&node, "HEAD /kv/a/%FF", "", "").head().status == 404);
    assert_eq!(node.request("POST", "/delete-range", br#"{"start":"a/2","end-base64":""}"#).status, 200);
    assert!(node.writes("a/2", "last"));
    let all = ["delete a/1", "a/2=x", r"a/\xff=\xfe\n", r"expire a/\xff", "delete-range a/2..a0", "a/2=last"];
    for event in all {
        assert_eq!(listing.next(), [event]);
        tokens.push(listing.token());
    }
    assert_eq!(one.next(), ["a/2=x", r"delete-range a/2..a/2\x00", "a/2=last"]);
    for (place, token) in tokens.iter().enumerate().take(all.len()) {
        let header = format!("last-event-id: {token}\r\n");
        let mut browser = Stream::of(send(&node, "GET /watch?prefix=a/&list=true", &header, ""));
        all[place..].iter().for_each(|event| assert_eq!(browser.next(), [*event]));
    }

    node.ask_to_stop();
    assert_eq!(listing.next(), ["Stopping"]);
    assert_eq!(listing.message(), None);
}

#[test]
fn a_watch_over_many_shards_goes_through_splits_and_merges() {
    let folder = Folder::new();
    let node = serving(&folder, "");
    let mut stream = Stream::open(&node, "");
    let keys: Vec<_> = (10..30).map(|number| format!("k{number}")).collect();
    let boundary = |route, key: &str| {
        within(route, || node.request("POST", route, json!({ "key": key }).to_string().as_bytes()).status == 200);
    };
    // From the right, so that each shard stays at a revision of its own.
    for key in keys.iter().rev() {
        assert!(node.writes(key, "1"));
        boundary("/split", key);
        assert_eq!(stream.next(), [format!("{key}=1")]);
    }
    let mut late = Stream::open(&node, "prefix=k");
    let long = late.token();
    assert!(!Token::decode(&long).unwrap().fits_in_event_id());
    assert!(node.writes("k15", "2") && node.writes("k15", "3"));
    assert_eq!(late.next(), ["k15=2"]);
    assert_eq!(Stream::resume(&node, &late.token()).next(), ["k15=3"]);
    assert_eq!(stream.next(), ["k15=2", "k15=3"]);
    for key in &keys {
        boundary("/merge", key);
        assert!(node.writes(key, "4"));
        assert_eq!(stream.next(), [format!("{key}=4")]);
    }
    within("a keep-alive shows that the spans have met", || stream.message().is_some() && stream.token().len() < 64);
}

#[test]
fn a_token_outlives_restarts_but_not_a_restore_from_earlier_copies() {
    let folder = Folder::new();
    let hosts = [(); 3].map(|()| next_host());
    let join = |place| if place == 0 { String::new() } else { format!("http://{}:2380", hosts[0]) };
    // With one replica, no start waits for an election of the shard.
    let one_replica = "[prophet.replication]\nmax-replicas = 1\n";
    let plans = [0, 1, 2].map(|place| Plan::member(&folder.0, &hosts[place], &join(place), one_replica));
    let start = || {
        let nodes = start_all(&plans);
        within("they take watches", || nodes.iter().all(|node| send(node, "HEAD /watch", "", "").head().status == 200));
        nodes
    };
    let listed_token = |node: &Node| {
        let mut stream = Stream::open(node, "list=true");
        while stream.event() != Event::Listed {}
        stream.token()
    };
    let early = listed_token(&start()[1]);
    plans.iter().for_each(|plan| copy(&plan.data(), &plan.data().with_extension("copy")));

    let nodes = start();
    assert!(nodes[0].writes("lost", "1"));
    let late = listed_token(&nodes[1]);
    drop(nodes);
    plans.iter().for_each(|plan| restore(plan, &plan.data().with_extension("copy")));

    let nodes = start();
    assert!(nodes[0].writes("a", "1") && nodes[0].writes("b", "1"));
    let cluster = asked(&nodes[0], "/prophet")["cluster-id"].as_u64().unwrap();
    let released = Token { cluster, ..Token::decode(&early).unwrap() }.encode();
    for node in &nodes {
        // A node that cannot ask the issuer's store yet answers `read-again` to any token, which would prove nothing.
        within("the node finds the issuer", || {
            let events = Stream::resume(node, &early).next();
            assert!(events == ["a=1", "b=1"] || events[0] == "read-again ..", "{events:?}");
            events == ["a=1", "b=1"]
        });
        let mut stream = Stream::resume(node, &late);
        let mut left_at_once = Stream::resume(node, &stream.token());
        for stream in [&mut stream, &mut left_at_once] {
            assert_eq!(stream.next(), ["read-again ..", "row a=1", "row b=1", "listed"]);
        }
        for token in [&early, &released] {
            assert_eq!(Stream::resume(node, token).next(), ["a=1", "b=1"]);
        }
    }
}

#[test]
fn the_id_of_a_watch_over_many_shards_passes_a_proxy() {
    let folder = Folder::new();
    let keys: Vec<_> = (10..40).map(|number| number.to_string().repeat(150)).collect();
    let node = serving(&folder, &format!("[prophet.replication]\ninitial-split-keys = {keys:?}\n"));
    // Neighbours with the same revision would be one span.
    keys.iter().step_by(2).for_each(|key| assert!(node.writes(key, "1")));
    let first_id = |route, body| {
        let mut lines = BufReader::new(send(&node, route, "", body).0).lines().take(30);
        lines.find_map(|line| line.unwrap().strip_prefix("id: ").map(str::to_owned)).unwrap()
    };
    let (id, whole) = (first_id("GET /watch", ""), first_id("POST /watch", "{}"));
    assert!(id.len() <= 7 << 10 && whole.len() > 8 << 10, "{} and {}", id.len(), whole.len());
    assert_eq!(Stream::open(&node, "").token(), whole);
    assert!(node.writes(&keys[7], "2"));
    let by_header = Stream::of(send(&node, "GET /watch", &format!("last-event-id: {id}\r\n"), ""));
    for mut stream in [by_header, Stream::open(&node, &format!("token={id}")), Stream::resume(&node, &id)] {
        assert_eq!(stream.token(), whole);
        assert_eq!(stream.next(), [format!("{}=2", keys[7])]);
    }
}

#[test]
fn watchers_that_list_a_long_value_share_its_memory() {
    needs_linux!();
    let folder = Folder::new();
    let node = serving(&folder, CAPPED);
    // JSON has six bytes for each of these.
    assert_eq!(node.request("PUT", "/kv/long", &vec![0; 2 * MB]).status, 200);
    let before = peak(&node);
    let _unread = [(); 8].map(|()| Stream::open(&node, "list=true"));
    within("each has its row", || metric(&node, "matrixkv_watch_events_total") == 8);
    assert!(peak(&node) < before + 64 * MB, "{} MB more", (peak(&node) - before) / MB);
}

#[test]
fn a_wrong_watch_gets_a_clear_error() {
    let folder = Folder::new();
    let node = serving(&folder, "limits.watchers-max = 3\nlimits.connections-max = 2\nlimits.key-bytes-max = 8\n");
    let first = Stream::open(&node, "prefix=a");
    let token = first.token();
    let foreign = Token { cluster: 7, ..Token::decode(&token).unwrap() }.encode();
    let altered = format!("{}{}{}", &token[..5], if &token[5..6] == "A" { "B" } else { "A" }, &token[6..]);
    for (query, part) in [
        (format!("token={}", &token[..token.len() - 1]), "cut off or altered"),
        (format!("token={altered}"), "cut off or altered"),
        (format!("token={foreign}"), "belongs to cluster 7"),
        (format!("token={token}&prefix=b"), "other keys"),
        (format!("token={token}&list=true"), "list=false"),
        ("token=".into(), "cut off"),
        ("key=".into(), "1 to 8"),
        ("prefix=123456789".into(), "the maximum is 8"),
        ("key=a&prefix=a".into(), "exclude each other"),
        ("start=b&end=a".into(), "after start"),
        ("key=a&key-base64=Yg==".into(), "different keys"),
        ("key-base64=!".into(), "key-base64"),
        ("list=yes".into(), "true or false"),
        ("prefx=a".into(), "unknown parameter"),
    ] {
        let answer = node.request("GET", &format!("/watch?{query}"), b"");
        assert!(answer.status == 400 && answer.body.contains(part), "{query}: {answer:?}");
    }
    for (body, part) in
        [("[]", "JSON object"), (r#"{"prefx":"a"}"#, "unknown field"), (r#"{"key":"a","key":"b"}"#, "duplicate")]
    {
        let answer = node.request("POST", "/watch", body.as_bytes());
        assert!(answer.status == 400 && answer.body.contains(part), "{body}: {answer:?}");
    }

    let mut others = [Stream::open(&node, "key=k"), Stream::open(&node, "key=k")];
    let answer = node.request("GET", "/watch", b"");
    assert!(answer.status == 503 && answer.body.contains("limits.watchers-max"), "{answer:?}");
    assert!(node.writes("k", "v"), "watchers take no connections");
    others.iter_mut().for_each(|stream| assert_eq!(stream.next(), ["k=v"]));
    drop((first, others));
    within("their places are free", || metric(&node, "matrixkv_watchers") == 0);
    assert_eq!(metric(&node, "matrixkv_watch_events_total"), 2);
}

#[test]
fn one_address_cannot_take_the_places_of_all_watchers() {
    needs_linux!();
    let folder = Folder::new();
    let node = serving(&folder, "limits.connections-per-client-max = 3\n");
    let _streams = [(); 3].map(|()| Stream::open(&node, ""));
    let answer = node.request("GET", "/watch", b"");
    assert!(answer.status == 503 && answer.body.contains("limits.connections-per-client-max"), "{answer:?}");
    let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    net::bind(&socket, &format!("{}:0", next_host()).parse::<SocketAddr>().unwrap()).unwrap();
    net::connect(&socket, &node.plan.address().parse::<SocketAddr>().unwrap()).unwrap();
    let mut other = Line(socket.into());
    other.send(b"GET /watch HTTP/1.1\r\nhost: x\r\n\r\n");
    assert_eq!(other.head().status, 200);
}

#[test]
fn a_watcher_is_told_to_read_again_where_history_is_gone() {
    let folder = Folder::new();
    let node = serving(&folder, "limits.watch-history-bytes = \"16KB\"\n");
    let mut listing = Stream::open(&node, "prefix=k&list=true");
    assert_eq!(listing.next(), ["listed"]);
    let tokens = [listing.token(), Stream::open(&node, "prefix=k").token()];
    assert!(node.writes("k1", "missed"));
    (0..32).for_each(|_| assert!(node.writes("other", &"v".repeat(1024))));
    assert_eq!(listing.next(), ["k1=missed"], "the changes of other keys do not harm a watch that is open");
    let mut ahead = Token::decode(&tokens[1]).unwrap();
    ahead.delivered_revisions_by_range.set(b"k", b"l", Some(1 << 60));
    let mut plain = [Stream::resume(&node, &ahead.encode()), Stream::resume(&node, &tokens[1])];
    let mut late = Stream::resume(&node, &tokens[0]);
    assert_eq!(late.next(), ["read-again k..l", "row k1=missed", "listed"]);
    plain.iter_mut().for_each(|stream| assert_eq!(stream.next(), ["read-again k..l"]));
    assert!(node.writes("k2", "new"));
    plain.iter_mut().chain([&mut listing, &mut late]).for_each(|stream| assert_eq!(stream.next(), ["k2=new"]));
    assert_eq!(metric(&node, "matrixkv_watch_read_agains_total"), 3);
}

#[test]
fn a_slow_watcher_is_cut_off_with_a_token_and_slows_no_other() {
    const WRITES: usize = 56;
    let folder = Folder::new();
    let node = serving(&folder, "limits.memory-max = \"1GB\"\nlimits.watch-history-bytes = \"16MB\"\n");
    let [mut slow, mut fast] = [(); 2].map(|()| Stream::open(&node, ""));
    let key_of = |event| if let Event::Put { key, .. } = event { Ok(key) } else { Err(event) };
    for number in 0..WRITES {
        assert_eq!(node.request("PUT", &format!("/kv/{number}"), &vec![b'v'; 256 << 10]).status, 200);
        assert_eq!(key_of(fast.event()).unwrap(), number.to_string());
    }
    let mut cut_offs = 0;
    for number in 0..WRITES {
        let key = key_of(slow.event()).unwrap_or_else(|event| {
            assert_matches!(event, Event::Error { code: Code::Slow, .. });
            cut_offs += 1;
            slow = Stream::resume(&node, &slow.token());
            key_of(slow.event()).unwrap()
        });
        assert_eq!(key, number.to_string());
    }
    assert_eq!((cut_offs, metric(&node, "matrixkv_watches_ended_total{code=\"slow\"}")), (1, 1));
}

#[test]
fn a_user_watches_its_prefixes_for_as_long_as_it_has_them() {
    let folder = Folder::new();
    let node = serving(&folder, "");
    let root = add(None, &node, &["root", "--role", "admin"]);
    let alice = bearer(&add(Some(&root), &node, &["alice", "--read", "a/", "--read", "c/"]));
    let put = |key: &str| assert_eq!(send(&node, &format!("PUT /kv/{key}"), &bearer(&root), "v").answer().status, 200);
    ["a/1", "b/1", "c/1"].into_iter().for_each(put);
    let of_root = Stream::of(send(&node, "GET /watch", &bearer(&root), "")).token();
    assert_eq!(refusal(&node, "GET /watch", "", "").status, 401);
    assert_eq!(refusal(&node, "GET /watch?prefix=b/", &alice, "").status, 403);
    assert_eq!(refusal(&node, &format!("GET /watch?token={of_root}"), &alice, "").status, 403);

    let mut stream = Stream::of(send(&node, "GET /watch?list=true", &alice, ""));
    assert_eq!(stream.next(), ["row a/1=v", "row c/1=v", "listed"]);
    ["b/2", "c/2"].into_iter().for_each(put);
    assert_eq!(stream.next(), ["c/2=v"]);
    assert_eq!(
        send(&node, "POST /delete-range", &bearer(&root), r#"{"start":"b","end-base64":""}"#).answer().status,
        200
    );
    assert_eq!(stream.next(), ["delete-range c/..c0"]);
    let bob = bearer(&add(Some(&root), &node, &["bob", "--read", "a/", "--read", "b/", "--read", "c/"]));
    let mut wider = Stream::of(send(&node, &format!("GET /watch?token={}", stream.token()), &bob, ""));
    assert_eq!(wider.next(), ["read-again b/..b0", "listed"]);
    done(&node, &["--token", &root, "user", "remove", "alice"]);
    within("the node has heard of it", || refusal(&node, "GET /get?key=a/1", &alice, "").status == 401);
    put("a/2");
    assert_eq!(stream.next(), ["Forbidden"]);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn a_watch_outlives_a_silent_leader_and_ends_on_a_node_that_is_alone() {
    let folder = Folder::new();
    let hosts = [(); 3].map(|()| next_host());
    let join = |place| if place == 0 { String::new() } else { format!("http://{}:2380", hosts[0]) };
    let mut nodes: Vec<_> =
        (0..3).map(|place| Plan::member(&folder.0, &hosts[place], &join(place), "").start()).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    done(&nodes[0], &["settled"]);
    let leads = |node: &Node| {
        let shards = asked(node, "/shards?local=true");
        let replicas = shards["shards"][0]["replicas"].as_array().unwrap();
        replicas.iter().any(|replica| replica["store-id"] == shards["store-id"] && replica["role"] == "leader")
    };
    nodes.sort_by_key(leads);
    let mut stream = Stream::open(&nodes[0], "");
    assert!(nodes[1].writes("k", "1"));
    assert_eq!(stream.next(), ["k=1"]);
    signal("-STOP", nodes[2].pid());
    within("another one leads", || nodes[1].get("k").status == 200);
    assert!(nodes[1].writes("k", "2"));
    assert_eq!(stream.next(), ["k=2"]);
    signal("-STOP", nodes[1].pid());
    assert_eq!(stream.next(), ["Unavailable"]);
}
