//! Sends single HTTP requests to a service of AWS, or to a stand-in for it. The calls block, as those of a disk do.

use std::{
    path::{Path, PathBuf},
    sync::{LazyLock, Mutex, mpsc},
    time::Duration,
};

use bytes::Bytes;
use http::{Response, Uri};
use matrixkv_backup::Result;
use matrixkv_base::mutex::lock;
use matrixkv_client::http::{Connection, RequestError};
use matrixkv_env::{
    Platform,
    real::{RealEnv, Tls, TlsFiles},
    within,
};
use tokio::runtime::{Builder, Runtime};

use super::variables::{invalid_setting, variable};

/// Where Debian and Alpine, Red Hat, SUSE and macOS keep the certificates of their authorities.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The caller blocks a thread of the command's runtime, which therefore cannot run the request.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("the system has threads")
});

pub(super) struct HttpRequest {
    pub method: &'static str,
    pub target: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
    pub timeout: Duration,
    /// Whether the request has a token, which must not be sent in clear text to a port that expects TLS.
    pub has_token: bool,
}

pub(super) struct Endpoint {
    pub env: Platform,
    /// The path of the URL.
    pub path: String,
    host: String,
    address: String,
    /// A signature covers this header, without a default port.
    host_header: String,
    /// As many connections as there have been requests at once.
    idle: Mutex<Vec<Connection>>,
}

/// Returns the file with the certificates of the trusted authorities.
fn authorities() -> Result<PathBuf> {
    let named = variable(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).map(PathBuf::from);
    let of_system = || SYSTEM_AUTHORITIES.into_iter().map(Path::new).find(|path| path.exists()).map(PathBuf::from);
    named.or_else(of_system).ok_or_else(|| {
        invalid_setting(
            "this system has no certificates of authorities; install ca-certificates, or name a file in AWS_CA_BUNDLE",
        )
    })
}

impl Endpoint {
    /// Creates an endpoint for `url`. An error names `setting`, the variable that the URL comes from.
    pub fn new(url: &str, setting: &str) -> Result<Endpoint> {
        let invalid = || invalid_setting(format_args!("{setting} must be a URL that begins with https:// or http://"));
        let url: Uri = url.parse().map_err(|_| invalid())?;
        let host = url.host().ok_or_else(invalid)?;
        let (tls, default_port) = match url.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let tls = Tls::read(TlsFiles { ca: authorities()?, own: None }, true).map_err(invalid_setting)?;
                (Some(tls.accepting_self_signed()), 443)
            }
            _ => return Err(invalid()),
        };
        let address = format!("{host}:{}", url.port_u16().unwrap_or(default_port));
        let _inside = RUNTIME.enter();
        Ok(Endpoint {
            env: RealEnv::connected(None, tls).into_platform(),
            path: url.path().into(),
            host: host.trim_matches(['[', ']']).into(),
            host_header: if url.port().is_some() { address.clone() } else { host.into() },
            address,
            idle: Mutex::default(),
        })
    }

    /// Sends `request` once. An error says why no response came, without naming the endpoint.
    pub fn send(&self, request: HttpRequest) -> Result<Response<Bytes>, RequestError> {
        let kept = lock(&self.idle).pop().filter(|connection| !connection.is_closed());
        let timeout = request.timeout;
        let env = self.env.clone();
        let address = self.address.clone();
        let host_header = self.host_header.clone();
        let (sender, receiver) = mpsc::channel();
        RUNTIME.spawn(async move {
            let exchange = async {
                let mut connection = match kept {
                    Some(connection) => connection,
                    None if request.has_token => {
                        Connection::open_with_tls_probe(&env, &address, "/").await?.with_host(host_header)
                    }
                    None => Connection::open(&env, &address).await?.with_host(host_header),
                };
                // hyper leaves out a length of zero, and S3 refuses a write without a length.
                let length = request.body.len().to_string();
                let mut headers = Vec::from_iter(request.headers.iter().map(|(name, value)| (*name, value.as_str())));
                if matches!(request.method, "PUT" | "POST") {
                    headers.push(("content-length", &length));
                }
                let response = connection.exchange(request.method, &request.target, &headers, &request.body).await?;
                Ok::<_, RequestError>((connection, response))
            };
            let _ = sender.send(within(&env, timeout, exchange).await);
        });
        match receiver.recv().expect("the task sends its outcome") {
            Some(Ok((connection, response))) => {
                lock(&self.idle).push(connection);
                Ok(response)
            }
            Some(Err(RequestError::NotSent(reason))) => Err(RequestError::NotSent(self.anonymize(&reason))),
            Some(Err(RequestError::Lost(reason))) => Err(RequestError::Lost(self.anonymize(&reason))),
            None => Err(RequestError::Lost(format!("the timeout of {timeout:?} has passed"))),
        }
    }

    fn anonymize(&self, reason: &str) -> String {
        reason
            .replace(&format!("{}: ", self.address), "")
            .replace(&self.address, "the endpoint")
            .replace(&self.host, "the endpoint")
            // The advice of the TLS code is for connections to nodes.
            .replace("security.ca-path or --ca", "AWS_CA_BUNDLE or the system")
    }
}
