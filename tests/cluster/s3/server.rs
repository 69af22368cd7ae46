//! A stand-in for S3 on the loopback, with one bucket in memory. It checks no signature; `tests/soak/s3.sh` has a real
//! server. Its listings have short pages, and a test can make any request fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpListener,
    process::Command,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, SystemTime},
};

use percent_encoding::percent_decode_str;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::Node;

/// The values of the variables, none of which may appear in any output.
pub const SETTINGS: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "the-access-key"),
    ("AWS_SECRET_ACCESS_KEY", "the-secret-key"),
    ("AWS_SESSION_TOKEN", "the-session-token"),
    ("AWS_REGION", "the-region"),
];
const NAMESPACE: &str = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;
const PAGE_NAMES: usize = 2;
const PART_BYTES_MIN: usize = 5 << 20;

pub struct Request {
    pub method: String,
    pub key: String,
    pub query: BTreeMap<String, String>,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

/// What a test lets happen to a request.
pub enum Fault {
    None,
    /// It has no effect, and gets this status and code.
    Refuse(u16, &'static str),
    /// The request has no effect, and succeeds with this body.
    Respond(String),
    /// It has its effect, and the connection is closed.
    LoseAnswer,
    Delay(Duration),
    /// A listing finds nothing.
    EmptyListing,
    /// Another client writes this object just before.
    Add((String, (Vec<u8>, SystemTime))),
}

type Faults = Box<dyn FnMut(&Request) -> Fault + Send>;

#[derive(Default)]
pub struct Bucket {
    /// Each with the time of its write.
    pub objects: BTreeMap<String, (Vec<u8>, SystemTime)>,
    /// The parts of each upload that is under way.
    pub uploads: BTreeMap<String, BTreeMap<usize, Vec<u8>>>,
    pub requests: usize,
    /// The attribute of its XML in place of Amazon's namespace.
    pub namespace: Option<&'static str>,
    faults: Option<Faults>,
}

struct Answer {
    status: u16,
    body: Vec<u8>,
}

fn answer(status: u16, body: impl Into<Vec<u8>>) -> Answer {
    Answer { status, body: body.into() }
}

/// As those of AWS, it repeats what the request has said about its credentials.
fn error(request: &Request, status: u16, code: &str) -> Answer {
    answer(status, format!("<Error><Code>{code}</Code><Message>{:?}</Message></Error>", request.query))
}

impl Bucket {
    fn list(&self, request: &Request) -> Answer {
        let prefix = &request.query["prefix"];
        let inside = self.objects.keys().filter_map(|key| key.strip_prefix(prefix));
        let names = BTreeSet::from_iter(inside.filter_map(|rest| rest.split_inclusive('/').next()));
        let after = request.query.get("continuation-token").map_or("", String::as_str);
        let rest = Vec::from_iter(names.into_iter().filter(|name| *name > after));
        let namespace = self.namespace.unwrap_or(NAMESPACE);
        let mut xml = format!("<ListBucketResult {namespace}><IsTruncated>{}</IsTruncated>", rest.len() > PAGE_NAMES);
        if rest.len() > PAGE_NAMES {
            xml += &format!("<NextContinuationToken>{}</NextContinuationToken>", rest[PAGE_NAMES - 1]);
        }
        for key in rest.iter().take(PAGE_NAMES).map(|name| format!("{prefix}{name}")) {
            xml += &match self.objects.get(&key) {
                Some((bytes, time)) => format!(
                    "<Contents><Key>{key}</Key><LastModified>{}</LastModified><Size>{}</Size></Contents>",
                    humantime::format_rfc3339_millis(*time),
                    bytes.len()
                ),
                None => format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"),
            };
        }
        answer(200, xml + "</ListBucketResult>")
    }

    fn get(&self, request: &Request) -> Answer {
        let Some((bytes, _)) = self.objects.get(&request.key) else { return error(request, 404, "NoSuchKey") };
        let range = request.headers["range"].strip_prefix("bytes=").unwrap().split('-');
        let [first, last] = Vec::from_iter(range.map(|number| number.parse::<usize>().unwrap()))[..] else { panic!() };
        if first >= bytes.len() {
            return error(request, 416, "InvalidRange");
        }
        answer(206, &bytes[first..bytes.len().min(last + 1)])
    }

    fn serve(&mut self, request: &Request) -> Answer {
        let upload = request.query.get("uploadId");
        if upload.is_some_and(|id| !self.uploads.contains_key(id)) {
            return error(request, 404, "NoSuchUpload");
        }
        if request.headers.contains_key("if-none-match") && self.objects.contains_key(&request.key) {
            return error(request, 412, "PreconditionFailed");
        }
        match (request.method.as_str(), upload) {
            ("PUT" | "POST", _) if !request.headers.contains_key("content-length") => {
                return error(request, 411, "MissingContentLength");
            }
            ("GET", _) if request.key.is_empty() => return self.list(request),
            ("GET", _) => return self.get(request),
            ("PUT", None) => _ = self.objects.insert(request.key.clone(), (request.body.clone(), SystemTime::now())),
            ("DELETE", None) => _ = self.objects.remove(&request.key),
            ("POST", None) => {
                let id = self.requests.to_string();
                self.uploads.insert(id.clone(), BTreeMap::new());
                let name = "InitiateMultipartUploadResult";
                let namespace = self.namespace.unwrap_or(NAMESPACE);
                return answer(200, format!("<{name} {namespace}><UploadId>{id}</UploadId></{name}>"));
            }
            ("PUT", Some(id)) => {
                let number = request.query["partNumber"].parse().unwrap();
                self.uploads.get_mut(id).unwrap().insert(number, request.body.clone());
            }
            ("POST", Some(id)) => {
                let parts = Vec::from_iter(self.uploads.remove(id).unwrap().into_values());
                if parts.iter().rev().skip(1).any(|part| part.len() < PART_BYTES_MIN) {
                    return error(request, 400, "EntityTooSmall");
                }
                self.objects.insert(request.key.clone(), (parts.concat(), SystemTime::now()));
            }
            ("DELETE", Some(id)) => _ = self.uploads.remove(id),
            _ => return error(request, 405, "MethodNotAllowed"),
        }
        answer(200, "")
    }
}

/// `None` if the connection has ended.
fn read_request(stream: &mut impl BufRead) -> Option<Request> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8().unwrap().into_owned();
    let head = Vec::from_iter(stream.lines().map_while(Result::ok).take_while(|line| !line.is_empty()));
    let [method, target, _] = Vec::from_iter(head.first()?.split(' '))[..] else { return None };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = query.split('&').filter_map(|pair| pair.split_once('='));
    let headers = head.iter().filter_map(|line| line.split_once(": "));
    let headers = BTreeMap::from_iter(headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())));
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).ok()?;
    Some(Request {
        method: method.into(),
        key: decode(path.strip_prefix("/bucket/").unwrap_or(path)),
        query: query.map(|(name, value)| (decode(name), decode(value))).collect(),
        headers,
        body,
    })
}

fn serve_connection(stream: impl Read + Write, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read_request(&mut stream) {
        // Before it sends a session token, `ctl` checks with this unsigned request that the port does not expect TLS.
        if request.key == "/" {
            stream.get_mut().write_all(b"HTTP/1.1 400 X\r\ncontent-length: 8\r\n\r\n<Error/>")?;
            continue;
        }
        let mut locked = bucket.lock().unwrap();
        locked.requests += 1;
        let fault = locked.faults.as_mut().map_or(Fault::None, |faults| faults(&request));
        if let Fault::Add((key, object)) = &fault {
            locked.objects.insert(key.clone(), object.clone());
        }
        let Answer { status, body } = match fault {
            Fault::Refuse(status, code) => error(&request, status, code),
            Fault::Respond(ref body) => answer(200, body.as_str()),
            Fault::EmptyListing => Bucket::default().list(&request),
            _ => locked.serve(&request),
        };
        drop(locked);
        match fault {
            Fault::LoseAnswer => break,
            Fault::Delay(time) => thread::sleep(time),
            _ => {}
        }
        let head = format!("HTTP/1.1 {status} X\r\netag: \"tag\"\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.get_mut().write_all(&[head.as_bytes(), &body].concat())?;
    }
    Ok(())
}

/// The server of `s3://bucket`.
pub struct Server {
    pub address: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl Server {
    pub fn start() -> Server {
        Server::with_tls(None)
    }

    pub fn with_tls(tls: Option<Arc<ServerConfig>>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Server { address: listener.local_addr().unwrap().to_string(), bucket: Arc::default() };
        let bucket = server.bucket.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let bucket = bucket.clone();
                let tls = tls.clone().map(|config| ServerConnection::new(config).unwrap());
                thread::spawn(move || {
                    stream.set_nodelay(true)?;
                    match tls {
                        Some(tls) => serve_connection(StreamOwned::new(tls, stream), &bucket),
                        None => serve_connection(stream, &bucket),
                    }
                });
            }
        });
        server
    }

    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    pub fn set_faults(&self, faults: impl FnMut(&Request) -> Fault + Send + 'static) {
        self.bucket().faults = Some(Box::new(faults));
    }

    /// `ctl` for `node`, with the variables for this server and no others.
    pub fn command(&self, node: &Node, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
        command.env_clear().envs(SETTINGS).env("AWS_ENDPOINT_URL", format!("http://{}", self.address));
        command.current_dir(&node.plan.folder).args(["ctl", "--node", &node.plan.address()]).args(arguments);
        command
    }

    /// All output of a `ctl` that must end with `code`.
    pub fn ctl(&self, node: &Node, arguments: &[&str], code: i32) -> String {
        output_of(&mut self.command(node, arguments), code)
    }
}

/// Both outputs of a command that must end with `code`.
pub fn output_of(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{:?}: {text}", command.get_args());
    text
}
