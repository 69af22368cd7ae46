//! Sends signed requests to one bucket, and retries those that fail transiently.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::Response;
use matrixkv_backup::{ErrorKind, Result};
use matrixkv_env::Backoff;
use md5::{Digest as _, Md5};
use rusty_s3::{Bucket, Credentials, S3Action};

use super::{
    account::{Account, CredentialSource},
    endpoint::{Endpoint, HttpRequest},
    failure::{CONFLICT, Failure, Service},
};

/// How long a request is retried after its first failure. The time allows for a restart of the server.
const RETRY_TIME: Duration = Duration::from_secs(60);
/// The number of attempts while the endpoint has never responded, in which case its address is probably wrong.
const FIRST_CONTACT_ATTEMPTS: u32 = 3;
/// The delay between attempts doubles from the minimum up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// The timeout of a request is this fixed time, plus the time to transfer its bytes at the minimum rate.
const TIMEOUT_MIN: Duration = Duration::from_secs(15);
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
/// The validity of a signature. Each attempt is signed anew, and the margin covers a local clock that is behind.
const SIGNATURE_LASTS: Duration = Duration::from_secs(15 * 60);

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

    /// Returns a request for `bytes` bytes starting at `offset`. `bytes` must be at least 1.
    pub fn for_range(offset: u64, bytes: usize) -> Request {
        let range = format!("bytes={offset}-{}", offset + bytes as u64 - 1);
        Request { header: Some(("range", range)), timeout: timeout_for(bytes), ..Request::empty() }
    }
}

fn timeout_for(bytes: usize) -> Duration {
    TIMEOUT_MIN + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

/// The method and the signed target of a request.
pub(super) struct Signed {
    method: &'static str,
    target: String,
}

pub(super) fn sign<'a, A: S3Action<'a>>(action: A) -> Signed {
    let url = action.sign(SIGNATURE_LASTS);
    Signed { method: A::METHOD.to_str(), target: format!("{}?{}", url.path(), url.query().unwrap_or_default()) }
}

/// Builds and signs a request. The function is called for each attempt, since the credentials may have been renewed.
pub(super) type Action<'a> = &'a dyn Fn(&Bucket, Option<&Credentials>) -> Signed;

pub(super) struct Client {
    pub bucket: Bucket,
    credentials: CredentialSource,
    endpoint: Endpoint,
    has_responded: AtomicBool,
}

impl Client {
    pub fn new(account: Account, bucket: &str) -> Result<Client> {
        let bucket = account.bucket(bucket)?;
        let endpoint = Endpoint::new(bucket.base_url().as_str(), "AWS_ENDPOINT_URL")?;
        Ok(Client { bucket, credentials: account.credentials, endpoint, has_responded: false.into() })
    }

    /// Sends `action` with retries, and returns the successful response.
    pub fn call(&self, action: Action<'_>, request: &Request) -> Result<Response<Bytes>, Failure> {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut first_failure = None;
        let mut attempts = 0;
        loop {
            let failure = match self.authorize_and_send(action, request) {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            attempts += 1;
            let is_over = if self.has_responded.load(Ordering::Relaxed) {
                first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIME
            } else {
                attempts >= FIRST_CONTACT_ATTEMPTS
            };
            // A conflict aborts a multipart upload permanently, so a retry cannot succeed.
            let has_ended_upload = failure.has_code(CONFLICT) && action(&self.bucket, None).method == "POST";
            if is_over || has_ended_upload || !request.is_repeated || !failure.is_transient() {
                return Err(failure);
            }
            let delay = backoff.next_delay();
            thread::sleep(self.endpoint.env.rng().duration(delay / 2, delay));
        }
    }

    fn authorize_and_send(&self, action: Action<'_>, request: &Request) -> Result<Response<Bytes>, Failure> {
        let identity = match &self.credentials {
            CredentialSource::Fixed(credentials) => return self.send(action, credentials, request),
            CredentialSource::WebIdentity(identity) => identity,
        };
        let credentials = identity.credentials()?;
        match self.send(action, &credentials, request) {
            // The credentials were revoked, or have expired earlier than the local clock suggests.
            Err(failure) if failure.kind() == ErrorKind::CredentialsRefused => {
                identity.discard(&credentials);
                self.send(action, &identity.credentials()?, request)
            }
            outcome => outcome,
        }
    }

    fn send(
        &self,
        action: Action<'_>,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<Response<Bytes>, Failure> {
        let Signed { method, target } = action(&self.bucket, Some(credentials));
        let mut headers = Vec::from_iter(request.header.clone());
        // A bucket with Object Lock rejects a write without a checksum. All servers support MD5, unlike the newer
        // algorithms.
        if method == "PUT" {
            headers.push(("content-md5", BASE64_STANDARD.encode(Md5::digest(&request.body))));
        }
        let response = self.endpoint.send(HttpRequest {
            method,
            target,
            headers,
            body: request.body.clone(),
            timeout: request.timeout,
            has_token: credentials.token().is_some(),
        });
        self.has_responded.fetch_or(response.is_ok(), Ordering::Relaxed);
        let response = Failure::check(Service::S3, response)?;
        if method == "POST" && String::from_utf8_lossy(response.body()).contains("<Error") {
            return Err(Failure::refusal(Service::S3, &response));
        }
        Ok(response)
    }
}
