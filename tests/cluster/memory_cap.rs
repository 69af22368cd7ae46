//! A property: no sequence of requests within the limits takes a node past 1.5 times `limits.memory-max`.
//! Seeded clients send Redis commands and HTTP requests on a few keys, whose values have all lengths. Some clients read
//! no reply, and some stop in the middle of a request.

use std::{
    io::{self, Write as _},
    thread,
    time::Duration,
};

use matrixkv_base::types::Rng;

use crate::{
    memory::{MB, peak},
    redis::{connect, encoded, start_with},
    support::{Folder, Line, Node, within},
};

pub const CAPPED: &str = "capacity = \"20GB\"\n[limits]\nmemory-max = \"128MB\"\n";
pub const PEAK_MAX: usize = 192 * MB;

const CLIENTS: usize = 6;
const KEYS: u64 = 16;
const LENGTHS: [usize; 8] = [10, 5000, 100_000, 100_000, MB, 2 * MB, 5 * MB, 8 * MB];

/// In these `KEY` stands for a key, `KEYS` for many, `VALUE` for a value and `LENGTH` for the length of one.
const COMMANDS: [&str; 20] = [
    "SET KEY VALUE",
    "SET KEY VALUE NX GET",
    "MSET KEY VALUE KEY short",
    "GETSET KEY VALUE",
    "ECHO VALUE",
    "SETRANGE KEY LENGTH x",
    "APPEND KEY x",
    "EXPIRE KEY 1000",
    "GETEX KEY EX 1000",
    "PERSIST KEY",
    "INCR KEY",
    "GETDEL KEY",
    "GET KEY",
    "GETRANGE KEY 0 9",
    "STRLEN KEY",
    "MGET KEY KEY KEY",
    "MGET KEYS",
    "EXISTS KEYS",
    "KEYS k*",
    "SCAN 0 COUNT 1000",
];

/// Method and path, a header, and the body.
const REQUESTS: [(&str, &str, &str); 9] = [
    ("PUT /kv/KEY", "", "VALUE"),
    ("PUT /kv/KEY?ttl=1000s", "", "VALUE"),
    ("PUT /kv/KEY", "if-none-match: *\r\nidempotency-key: LENGTH\r\n", "short"),
    ("POST /set", "", r#"{"key":"KEY","value":"VALUE"}"#),
    ("GET /kv/KEY", "", ""),
    ("HEAD /kv/KEY", "", ""),
    ("GET /get?key=KEY", "", ""),
    ("GET /scan?start=KEY&limit=1000", "", ""),
    ("GET /export?from=KEY", "", ""),
];

struct Client(Rng);

impl Client {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len() as u64) as usize]
    }

    fn fill(&mut self, text: &str, key: u64) -> String {
        let length = self.pick(&LENGTHS);
        let text = text.replace("KEY", &format!("k{key}")).replace("LENGTH", &(length - 1).to_string());
        if text.contains("VALUE") { text.replace("VALUE", &"v".repeat(length)) } else { text }
    }

    /// A command on `key`, or else on any keys.
    fn command(&mut self, text: &str, key: Option<u64>) -> String {
        let (name, args) = text.split_once(' ').unwrap();
        let args = args.replace("KEYS", &["KEY"; 100].join(" "));
        let mut words = vec![name.to_owned()];
        for arg in args.split(' ') {
            let key = key.unwrap_or_else(|| self.0.below(KEYS));
            words.push(self.fill(arg, key));
        }
        encoded(&words.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// A pipeline or a transaction of two kinds of commands.
    fn redis(&mut self) -> String {
        let kinds = [self.pick(&COMMANDS), self.pick(&COMMANDS)];
        let key = self.0.chance(0.2).then(|| self.0.below(KEYS));
        let mut all = String::new();
        for _ in 0..self.pick(&[1, 4, 32]) {
            let kind = self.pick(&kinds);
            if all.len() < 10 * MB {
                all += &self.command(kind, key);
            }
        }
        if key.is_some() { format!("MULTI\r\n{all}EXEC\r\nQUIT\r\n") } else { all + "QUIT\r\n" }
    }

    fn http(&mut self) -> String {
        let ((line, header, body), key) = (self.pick(&REQUESTS), self.0.below(KEYS));
        let [line, header, body] = [line, header, body].map(|text| self.fill(text, key));
        let length = body.len();
        format!("{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{header}content-length: {length}\r\n\r\n{body}")
    }

    /// Gives the bytes of the replies that it has read.
    fn run(mut self, node: &Node, steps: usize) -> u64 {
        let (mut read, mut _abandoned) = (0, None);
        for _ in 0..steps {
            let (mut line, request) = match self.0.chance(0.4) {
                true => (Line::open(&node.plan.address()), self.http()),
                false => (connect(node), self.redis()),
            };
            let (is_cut, is_unread) = (self.0.chance(0.05), self.0.chance(0.15));
            // The node may refuse the rest of a request, or wait for memory that another client holds.
            line.0.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
            let is_sent = line.0.write_all(&request.as_bytes()[..request.len() - if is_cut { 9 } else { 0 }]).is_ok();
            _abandoned = None;
            if is_cut || is_unread || !is_sent {
                _abandoned = Some(line);
            } else {
                read += io::copy(&mut line.0, &mut io::sink()).unwrap_or(0);
            }
        }
        read
    }
}

fn stays_under_the_cap(seed: u64, steps: usize) {
    let folder = Folder::new();
    let node = start_with(&folder, CAPPED);
    let (mut rng, mut line) = (Rng::new(seed), connect(&node));
    for key in 0..KEYS {
        let command = format!("SETRANGE k{key} {} x", LENGTHS[key as usize % LENGTHS.len()] - 1);
        within("a value is written", || line.ask(&command).starts_with(':'));
    }
    let read: u64 = thread::scope(|scope| {
        let (node, clients) = (&node, [(); CLIENTS].map(|()| Client(rng.fork())));
        clients.map(|client| scope.spawn(move || client.run(node, steps))).map(|run| run.join().unwrap()).iter().sum()
    });
    let peak = peak(&node);
    println!("seed {seed}: {} MB of replies, and the node had up to {} MB", read as usize / MB, peak / MB);
    assert!(peak < PEAK_MAX, "seed {seed}: the node had up to {} MB", peak / MB);
    assert!(read as usize > 8 * MB, "seed {seed}: the node refused nearly all requests");
    within("all memory is free again", || node.set("last", &"v".repeat(7 * MB)).status == 200);
    within("all memory is free again", || line.ask("MGET last last").len() > 14 * MB);
    node.stop();
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn some_requests_stay_under_the_cap() {
    stays_under_the_cap(1, 8);
}

#[test]
#[ignore = "long: run by `just soak`"]
fn many_requests_stay_under_the_cap() {
    (2..6).for_each(|seed| stays_under_the_cap(seed, 100));
}
