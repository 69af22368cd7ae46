//! Watches and cuts (consistent snapshots), over HTTP and with `ctl`. Their requests carry a token from an
//! earlier answer, which a transcript cannot express. This program uses no item of the crate.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    process::Command,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn main(address: &str, program: &str) {
    cuts(address);
    let token = watches(address);

    let ctl = |output: &str| {
        let arguments = ["ctl", "--node", address, "-o", output, "watch", "--resume", &token, "--count", "4"];
        let output = Command::new(program).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(ctl("text"), "delete\tw/1\nput\tw/2\tnew\nexpire\tw/2\ndelete-range\tw/\tw0\n");
    let lines: Vec<Value> = ctl("json").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines[0]["event"] == "position" && lines.iter().all(|line| line["token"].is_string()), "{lines:?}");
    assert!(lines.iter().any(|line| line["event"] == "put" && line["key"] == "w/2" && line["value"] == "new"));
}

fn cuts(address: &str) {
    ask(address, "PUT /kv/cut/1", "old");
    ask(address, "PUT /kv/cut/2", "old");
    let page = ask(address, "GET /scan?start=cut/&end=cut0&limit=1&consistent=true", "");
    assert_eq!(page["next"], "cut/2");
    ask(address, "PUT /kv/cut/2", "new");
    let page = ask(address, &format!("GET /scan?start=cut/2&end=cut0&cut={}", page["cut"].as_str().unwrap()), "");
    assert_eq!(page["rows"][0]["value"], "old");

    let begun = ask(address, "POST /cuts", "");
    let cut = begun["cut"].as_str().unwrap();
    ask(address, "DELETE /kv/cut/2", "");
    let page = ask(address, &format!("GET /export?from=cut/2&cut={cut}"), "");
    assert!(page["rows"].as_str().unwrap().starts_with("cut/2\tnew\n"), "{page}");
    let rows = ask(address, "POST /export/rows", &json!({ "cut": cut, "keys": ["cut/2"] }).to_string());
    assert_eq!(rows["rows"], "cut/2\tnew\n");
    let revisions = ask(address, "POST /export/revisions", &json!({ "cut": cut }).to_string());
    let last = revisions["shards"].as_array().unwrap().last().unwrap();
    let request = json!({ "cut": cut, "range": { "start": last["start"], "end": "" }, "after": last["revision"] });
    let changes = ask(address, "POST /export/changes", &request.to_string());
    assert!(changes["keys"] == json!([]) && changes["next"].is_null(), "{changes}");
    assert_eq!(ask(address, &format!("DELETE /cuts?cut={cut}"), "")["error"], "");
}

/// Makes four changes of the keys in `w/`, and returns a token from before them.
fn watches(address: &str) -> String {
    ask(address, "PUT /kv/w/1", "old");
    ask(address, "PUT /kv/w/%FF", "bytes");
    let mut stream = send(address, "GET /watch?prefix=w/&list=true", "", "");
    let (_, row) = expect(&mut stream, "put", &json!({ "key": "w/1", "value": "old", "listed": true }));
    assert!(row["version"].is_string(), "{row}");
    expect(&mut stream, "put", &json!({ "key-base64": "dy//" }));
    let (token, _) = expect(&mut stream, "listed", &json!({}));

    let mut others = vec![
        send(address, "GET /watch?key=w/1", "", ""),
        send(address, "POST /watch", "", r#"{"start":"w/","end":"w/2"}"#),
    ];
    ask(address, "DELETE /kv/w/1", "");
    others.push(send(address, &format!("GET /watch?token={token}"), "", ""));
    others.push(send(address, "GET /watch", &format!("last-event-id: {token}\r\n"), ""));
    for stream in others.iter_mut().chain([&mut stream]) {
        expect(stream, "delete", &json!({ "key": "w/1" }));
    }

    ask(address, "PUT /kv/w/2?ttl=20ms", "new");
    let (_, put) = expect(&mut stream, "put", &json!({ "key": "w/2", "value": "new" }));
    assert!(put["ttl-ms"].is_number(), "{put}");
    expect(&mut stream, "expire", &json!({ "key": "w/2" }));
    ask(address, "POST /delete-range", r#"{"prefix":"w/"}"#);
    expect(&mut stream, "delete-range", &json!({ "start": "w/", "end": "w0" }));
    token
}

/// The next event other than `position` must have this name and these fields. Returns its `id` and its data.
fn expect(stream: &mut impl BufRead, name: &str, fields: &Value) -> (String, Value) {
    let began = Instant::now();
    loop {
        let lines = paragraph(stream);
        assert!(!lines.is_empty() && began.elapsed() < TIMEOUT, "the event {name} does not come");
        let field = |prefix| lines.iter().find_map(|line| line.strip_prefix(prefix));
        if matches!(field("event: "), None | Some("position")) {
            continue;
        }
        assert_eq!(field("event: "), Some(name), "{lines:?}");
        let data: Value = serde_json::from_str(field("data: ").unwrap()).unwrap();
        assert!(fields.as_object().unwrap().iter().all(|(name, value)| data[name] == *value), "{data}");
        return (field("id: ").unwrap().into(), data);
    }
}

fn ask(address: &str, request: &str, body: &str) -> Value {
    serde_json::from_reader(send(address, request, "", body)).unwrap()
}

/// Returns the body of the answer, which HTTP/1.0 does not divide into chunks. Retries after 503.
fn send(address: &str, request: &str, headers: &str, body: &str) -> BufReader<TcpStream> {
    let message = format!("{request} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
    let began = Instant::now();
    loop {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.write_all(message.as_bytes()).unwrap();
        let mut stream = BufReader::new(socket);
        let head = paragraph(&mut stream);
        if head[0].contains(" 200 ") {
            return stream;
        }
        assert!(head[0].contains(" 503 ") && began.elapsed() < TIMEOUT, "{request}: {head:?}");
    }
}

/// The lines before the next empty one: the head of an answer, or an event.
fn paragraph(stream: &mut impl BufRead) -> Vec<String> {
    stream.lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect()
}
