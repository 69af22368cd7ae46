//! Sends signed requests to one bucket, and repeats those that may succeed later. Its calls block, as those of a disk
//! do.

use std::{
    sync::{
        LazyLock, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::Response;
use matrixkv_client::http::{Connection, RequestError};
use matrixkv_env::{Platform, real::RealEnv, within};
use md5::{Digest as _, Md5};
use rusty_s3::{Bucket, Credentials, S3Action};
use tokio::runtime::{Builder, Runtime};

use super::{
    account::Account,
    failure::{CONFLICT, Failure},
};

/// The time for which a request is repeated after its first failure. A server may restart within it.
const RETRY_TIME: Duration = Duration::from_secs(60);
/// Tries of a request while the endpoint has never answered, and so is probably wrong.
const FIRST_CONTACT_TRIES: u32 = 3;
/// The backoff doubles from the first to the second.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// The timeout of a request is a fixed time, and the time for its bytes at the slowest rate.
const TIMEOUT_MIN: Duration = Duration::from_secs(15);
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
/// Each try has a signature of its own. This time also covers a clock that is behind.
const SIGNATURE_LASTS: Duration = Duration::from_secs(15 * 60);

/// The caller blocks a thread of the command's runtime, which therefore cannot run the request.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("the system has threads")
});

/// The parts of a request that are not signed.
#[derive(Clone)]
pub(super) struct Request {
    pub header: Option<(&'static str, String)>,
    pub body: Bytes,
    pub timeout: Duration,
    pub is_repeated: bool,
}

impl Request {
    pub fn empty() -> Request {
        Request::with_body(Bytes::new())
    }

    pub fn with_body(body: Bytes) -> Request {
        Request { header: None, timeout: timeout_for(body.len()), body, is_repeated: true }
    }

    /// Asks for so many `bytes` from `offset` on, which are at least one.
    pub fn for_range(offset: u64, bytes: usize) -> Request {
        let range = format!("bytes={offset}-{}", offset + bytes as u64 - 1);
        Request { header: Some(("range", range)), timeout: timeout_for(bytes), ..Request::empty() }
    }
}

fn timeout_for(bytes: usize) -> Duration {
    TIMEOUT_MIN + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

pub(super) struct Client {
    pub bucket: Bucket,
    credentials: Credentials,
    env: Platform,
    /// As many as there have been requests at once.
    idle: Mutex<Vec<Connection>>,
    was_answered: AtomicBool,
}

impl Client {
    pub fn new(account: Account, bucket: &str) -> Result<Client, String> {
        let bucket = account.bucket(bucket)?;
        let _inside = RUNTIME.enter();
        let env = RealEnv::connected(None, account.tls).into_platform();
        Ok(Client { bucket, credentials: account.credentials, env, idle: Mutex::default(), was_answered: false.into() })
    }

    /// The credentials, as an action takes them.
    pub fn signer(&self) -> Option<&Credentials> {
        Some(&self.credentials)
    }

    /// The answer to `action`, if it has succeeded.
    pub fn call<'a, A: S3Action<'a>>(&self, action: &A, request: &Request) -> Result<Response<Bytes>, Failure> {
        let mut backoff = BACKOFF_MIN;
        let mut first_failure = None;
        let mut tries = 0;
        loop {
            let url = action.sign(SIGNATURE_LASTS);
            let target = format!("{}?{}", url.path(), url.query().unwrap_or_default());
            let failure = match self.try_once(A::METHOD.to_str(), target, request.clone()) {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            tries += 1;
            let is_over = if self.was_answered.load(Ordering::Relaxed) {
                first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIME
            } else {
                tries >= FIRST_CONTACT_TRIES
            };
            // A conflict ends a multipart upload for good.
            let has_ended_upload = A::METHOD.to_str() == "POST" && failure.has_code(CONFLICT);
            if is_over || has_ended_upload || !request.is_repeated || !failure.is_transient() {
                return Err(failure);
            }
            thread::sleep(self.env.rng().duration(backoff / 2, backoff));
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    fn try_once(&self, method: &'static str, target: String, request: Request) -> Result<Response<Bytes>, Failure> {
        let url = self.bucket.base_url();
        let host = url.host_str().expect("a bucket has a host");
        let address = format!("{host}:{}", url.port_or_known_default().expect("its scheme is HTTP or HTTPS"));
        // The signature covers this header, without a default port.
        let host_header = if url.port().is_some() { address.clone() } else { host.into() };
        let kept = self.idle.lock().expect("no holder panics").pop().filter(|connection| !connection.is_closed());
        let timeout = request.timeout;
        // A bucket with Object Lock refuses a write without a checksum. Unlike the newer kinds, all servers know this
        // one.
        let checksum = (method == "PUT").then(|| BASE64_STANDARD.encode(Md5::digest(&request.body)));
        let env = self.env.clone();
        let dialled = address.clone();
        let has_token = self.credentials.token().is_some();
        let (sender, receiver) = mpsc::channel();
        RUNTIME.spawn(async move {
            let asking = async {
                let mut connection = match kept {
                    Some(connection) => connection,
                    None if has_token => {
                        Connection::open_with_tls_probe(&env, &dialled, "/").await?.with_host(host_header)
                    }
                    None => Connection::open(&env, &dialled).await?.with_host(host_header),
                };
                // hyper leaves out a length of zero, and S3 refuses a write without a length.
                let length = request.body.len().to_string();
                let mut headers = Vec::from_iter(request.header.as_ref().map(|(name, value)| (*name, value.as_str())));
                if matches!(method, "PUT" | "POST") {
                    headers.push(("content-length", &length));
                }
                if let Some(checksum) = &checksum {
                    headers.push(("content-md5", checksum));
                }
                let answer = connection.exchange(method, &target, &headers, &request.body).await?;
                Ok::<_, RequestError>((connection, answer))
            };
            let _ = sender.send(within(&env, timeout, asking).await);
        });
        let (connection, answer) = match receiver.recv().expect("the task sends its outcome") {
            Some(Ok(answered)) => answered,
            Some(Err(RequestError::NotSent(why) | RequestError::Lost(why))) => {
                let why = why.replace(&format!("{address}: "), "").replace(&address, "the endpoint");
                let why = why.replace(host.trim_matches(['[', ']']), "the endpoint");
                // The advice of the TLS code is for connections to nodes.
                return Err(Failure::Unanswered(
                    why.replace("security.ca-path or --ca", "AWS_CA_BUNDLE or the system"),
                ));
            }
            None => return Err(Failure::Unanswered(format!("the timeout of {timeout:?} has passed"))),
        };
        self.idle.lock().expect("no holder panics").push(connection);
        self.was_answered.store(true, Ordering::Relaxed);
        let has_error = method == "POST" && String::from_utf8_lossy(answer.body()).contains("<Error");
        if answer.status().is_success() && !has_error {
            Ok(answer)
        } else {
            Err(Failure::of_answer(answer.status().as_u16(), answer.body()))
        }
    }
}
