//! The client for programs in Rust, when nodes are paused, refuse, or lose answers.

use std::{
    assert_matches,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use matrixkv::client::{Client, Failure, When};
use matrixkv_base::wire::StaleSequenceNumber;
use tokio::{runtime::Runtime, time::timeout};

use crate::support::{Folder, Line, PATIENCE, signal, single, within};

/// The refusal of a mock. Its number is far ahead of the clock.
const STALE: StaleSequenceNumber = StaleSequenceNumber { next: 1 << 52 };

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A server in the place of a node, with the requests that it got.
struct Mock {
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `status` gets the number and the text of each request but `/version`. Without a status the connection is closed.
    fn new(cluster_version: u16, mut status: impl FnMut(usize, &str) -> Option<u16> + Send + 'static) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Mock { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = mock.requests.clone();
        thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let request = read_request(&stream);
                if request.starts_with("GET /version") {
                    let body = format!(r#"{{"cluster-version":{cluster_version}}}"#);
                    let _ = write!(stream, "HTTP/1.1 200 -\r\nconnection: close\r\n\r\n{body}");
                    continue;
                }
                let number = requests.lock().unwrap().len();
                requests.lock().unwrap().push(request.clone());
                if let Some(status) = status(number, &request) {
                    let body = if status == 409 {
                        format!(r#"{{"error":"","next-number":{}}}"#, STALE.next)
                    } else {
                        String::new()
                    };
                    let head = format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}", body.len());
                    let _ = write!(stream, "{head}\r\n\r\n{body}");
                }
            }
        });
        mock
    }

    /// Answers with these statuses, and then with the last one for ever.
    fn answering(statuses: &[u16]) -> Mock {
        let statuses = statuses.to_vec();
        Mock::new(17, move |number, _| statuses.get(number).or(statuses.last()).copied())
    }

    /// The `Idempotency-Key` of each write.
    fn keys(&self) -> Vec<Option<String>> {
        self.headers("idempotency-key")
    }

    fn headers(&self, name: &str) -> Vec<Option<String>> {
        let requests = self.requests.lock().unwrap();
        let writes = requests.iter().filter(|request| !request.starts_with("GET"));
        writes.map(|request| header(request, name).map(String::from)).collect()
    }
}

fn read_request(stream: &TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && reader.read_line(&mut request).unwrap() > 0 {}
    let length = header(&request, "content-length").map_or(0, |length| length.parse().unwrap());
    reader.take(length).read_to_string(&mut request).unwrap();
    request
}

fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    request.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// The two nodes are two clusters, so that a value shows which of them was asked.
#[test]
fn the_client_leaves_a_paused_node_and_returns_to_it() {
    let folder = Folder::new();
    let nodes = [single(&folder, ""), single(&folder, "")];
    within("both nodes take writes", || nodes[0].writes("node", "first") && nodes[1].writes("node", "second"));
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = || Client::new(nodes.iter().map(|node| node.plan.address())).with_timeout(Duration::from_secs(2));
    let node_of = async |client: &Client| client.get("node").await.unwrap().unwrap().value;
    let [reader, writer, retrier] = [client(), client(), client().with_retries(PATIENCE)];
    let impatient = client().with_timeout(PATIENCE * 2);
    assert_eq!(runtime.block_on(node_of(&reader)), "first");

    signal("-STOP", nodes[0].pid());
    // The signal arrives some time after `kill` has ended.
    let is_silent = async || timeout(Duration::from_millis(200), client().get("node")).await.is_err();
    within("the node is paused", || runtime.block_on(is_silent()));
    runtime.block_on(async {
        let reads = async { assert_eq!(node_of(&reader).await, "second") };
        let writes = async {
            assert_matches!(writer.set("lost", "1").await, Err(Failure::Unknown(_)));
            assert_eq!(writer.set("next", "1").await, Ok(()));
        };
        let retries = async { assert_eq!(retrier.set("retried", "1").await, Ok(())) };
        // This client's own time-out never passes, since its caller gives up first.
        let gives_up = async {
            let answer = timeout(Duration::from_millis(1100), impatient.get("node")).await;
            assert!(answer.is_err(), "the read did not wait for the paused node: {answer:?}");
            assert_eq!(timeout(PATIENCE, node_of(&impatient)).await.unwrap(), "second");
        };
        tokio::join!(reads, writes, retries, gives_up);
    });
    assert!(nodes[1].has_nothing_at("lost"), "a write without a key goes to one node only");
    assert!(nodes[1].reads("next", "1") && nodes[1].reads("retried", "1"));

    signal("-CONT", nodes[0].pid());
    within("the client returns to its first node", || runtime.block_on(node_of(&reader)) == "first");
}

#[test]
fn a_retry_gets_the_lost_answer_and_changes_nothing() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("the node takes writes", || node.writes("other", "1"));
    let address = node.plan.address();
    // The write happens, another client replaces its value, and the answer is lost.
    let loses_answers = Mock::new(17, move |_, request| {
        if request.starts_with("GET /ready") {
            return Some(503);
        }
        for request in [request, "PUT /kv/owner HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nlater"] {
            let mut line = Line::open(&address);
            line.send(request.as_bytes());
            line.answer();
        }
        None
    });
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = || Client::new([loses_answers.address.clone(), node.plan.address()]).with_retries(PATIENCE);

    assert_eq!(runtime.block_on(client().set_if("owner", "me", When::Absent)), Ok(true));
    assert_eq!(loses_answers.keys().len(), 1);
    assert!(loses_answers.headers("client-session")[0].is_some());
    assert!(node.reads("owner", "later"));
    assert_eq!(runtime.block_on(client().set_if("owner", "me", When::Absent)), Ok(false), "this is another write");
}

/// The commit has changed the key that the closure has read. Its copy must not take that for a conflict.
#[test]
fn a_closure_whose_commit_loses_its_answer_runs_once() {
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("other", ""));
    let address = node.plan.address();
    let loses_answers = Mock::new(17, move |_, request| {
        if request.starts_with("GET") {
            return Some(if request.starts_with("GET /ready") { 503 } else { 404 });
        }
        let mut line = Line::open(&address);
        line.send(request.as_bytes());
        assert_eq!(line.answer().status, 200);
        None
    });
    let runtime = runtime();
    let _inside = runtime.enter();
    let client = Client::new([loses_answers.address.clone(), node.plan.address()]).with_retries(PATIENCE);
    let committed = client.transact(|keys| async move {
        let old = keys.get("log").await?.unwrap_or_default();
        keys.set("log", [&old[..], b"x"].concat());
        Ok::<_, Failure>(())
    });
    assert_eq!(runtime.block_on(committed), Ok(()));
    assert_eq!(loses_answers.keys().len(), 1);
    assert!(node.reads("log", "x"));
}

#[test]
fn a_connection_that_its_answer_closes_is_not_used_again() {
    let runtime = runtime();
    let _inside = runtime.enter();
    let proxy = Mock::answering(&[200]);
    let client = Client::new([&proxy.address]);
    runtime.block_on(async {
        for _ in 0..500 {
            assert_eq!(client.set("key", "value").await, Ok(()));
        }
    });
}

#[test]
fn the_outcome_of_a_retried_write_covers_all_its_tries() {
    let runtime = runtime();
    let _inside = runtime.enter();
    let write = |statuses: &[u16], period: Duration| {
        let node = Mock::answering(statuses);
        let client = Client::new([&node.address]).with_retries(period);
        let result = runtime.block_on(client.set_if("key", "value", When::Absent));
        let keys = node.keys();
        assert!(keys.iter().all(|key| key.is_some() && *key == keys[0]), "{keys:?}");
        (result, keys.len())
    };
    assert_eq!(write(&[503, 504, 200], PATIENCE), (Ok(true), 3));
    assert_eq!(write(&[504, 412], PATIENCE), (Ok(false), 2));
    assert_matches!(write(&[503, 403], PATIENCE), (Err(Failure::Denied(_)), 2));
    assert_matches!(write(&[504, 503, 403], PATIENCE), (Err(Failure::Unknown(_)), 3));
    assert_matches!(write(&[404], PATIENCE), (Err(Failure::Invalid(_)), 1));
    let short = Duration::from_millis(150);
    assert_matches!(write(&[503], short).0, Err(Failure::NotNow(_)));
    assert_matches!(write(&[504, 503], short).0, Err(Failure::Unknown(_)));
}

#[test]
fn without_retries_a_write_is_sent_once_and_the_next_one_goes_elsewhere() {
    let runtime = runtime();
    let _inside = runtime.enter();
    let nodes = [Mock::answering(&[504, 503]), Mock::answering(&[200])];
    let client = Client::new(nodes.iter().map(|node| &node.address));
    assert_matches!(runtime.block_on(client.set("key", "1")), Err(Failure::Unknown(_)));
    assert_eq!(runtime.block_on(client.set("key", "2")), Ok(()));
    assert_eq!(nodes.map(|node| node.keys()), [[None], [None]]);
}

#[test]
fn a_write_gets_a_new_number_only_if_no_try_may_have_happened() {
    let runtime = runtime();
    let _inside = runtime.enter();
    let write = |statuses: &[u16]| {
        let node = Mock::answering(statuses);
        let result = runtime.block_on(Client::new([&node.address]).with_retries(PATIENCE).set("key", "value"));
        let number = |header: Option<String>| header.unwrap().split_once(' ').unwrap().1.parse().unwrap();
        (result, node.headers("client-session").into_iter().map(number).collect::<Vec<u64>>())
    };
    let (result, numbers) = write(&[503, 409, 200]);
    assert_eq!((result, &numbers[1..]), (Ok(()), &[numbers[0], STALE.next][..]));
    let (result, numbers) = write(&[504, 409, 200]);
    assert!(matches!(result, Err(Failure::Unknown(_))) && numbers == [numbers[0]; 2], "{result:?} {numbers:?}");
}

#[test]
fn a_cluster_of_an_older_release_gets_no_write_that_may_be_retried() {
    let runtime = runtime();
    let _inside = runtime.enter();
    let node = Mock::new(16, |_, _| Some(200));
    let result = runtime.block_on(Client::new([&node.address]).with_retries(PATIENCE).set("key", "value"));
    assert_matches!(result, Err(Failure::Invalid(why)) if why.contains("stop all nodes"));
    assert_eq!(node.keys(), []);
}
