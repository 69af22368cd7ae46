//! The client for the etcd cluster from which `ctl etcd import` reads.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Result, bail};
use bytes::Bytes;
use clap::Args;
use matrixkv_base::text::expand_home;
use matrixkv_client::Failure;
use matrixkv_env::{
    Platform,
    real::{RealEnv, Tls, TlsFiles},
    within,
};
use matrixkv_etcd::{
    Code, Message, Spawner, Status,
    client::Connection,
    proto::{
        AuthenticateRequest, AuthenticateResponse, Empty, Event, LeaseLeasesResponse, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
    },
};

use crate::values;

/// etcd's default client port.
const DEFAULT_ETCD_PORT: u16 = 2379;
/// The timeout of one call to the source etcd cluster.
const SOURCE_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// etcd's marker for an unbounded range. As `key` it selects from the first key, and as `range_end` up to the last.
pub(super) const UNBOUNDED_RANGE_KEY: Bytes = Bytes::from_static(b"\0");

/// The options that specify the source etcd cluster and how to connect to it.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// The client URL of any member of the source etcd cluster
    #[arg(long, value_name = "URL")]
    from: String,
    /// CA certificate of the source etcd, in PEM, if --from is an https:// URL
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Certificate of this client, if the etcd wants one
    #[arg(long, value_name = "FILE", requires_all = ["from_ca", "from_key"])]
    from_cert: Option<PathBuf>,
    /// Private key of the certificate given with --from-cert
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// The user to log in to the source etcd as; it must be allowed to read all keys
    #[arg(long, value_name = "NAME", requires = "from_password")]
    from_user: Option<String>,
    /// The password of --from-user; file:PATH reads it from a file
    #[arg(long, value_name = "PASSWORD", requires = "from_user", allow_hyphen_values = true)]
    from_password: Option<String>,
}

/// The address and credentials of the source etcd.
pub(super) struct Endpoint {
    address: String,
    tls: Option<Tls>,
    login: Option<AuthenticateRequest>,
}

impl SourceArgs {
    /// Validates the options and loads the files that they specify. An error is a usage error.
    pub(super) fn into_endpoint(self) -> Result<Endpoint> {
        let (scheme, rest) = self.from.trim().split_once("://").unwrap_or(("", self.from.trim()));
        match (scheme.to_ascii_lowercase().as_str(), self.from_ca.is_some()) {
            ("", _) | ("http", false) | ("https", true) => {}
            ("http", true) => bail!("--from-ca needs https:// in --from"),
            ("https", false) => bail!("--from: https:// needs --from-ca, the certificate of its authority"),
            _ => bail!("--from: expected host:port, http://host:port or https://host:port"),
        }
        let host = rest.trim_end_matches('/');
        if host.is_empty() || host.contains(['/', '?', ' ', ',', '@']) {
            bail!("--from: expected the URL of one member, without a path or a user");
        }
        let address = if host.contains(':') && !host.ends_with(']') {
            host.into()
        } else {
            format!("{host}:{DEFAULT_ETCD_PORT}")
        };
        let [ca, cert, key] =
            [self.from_ca, self.from_cert, self.from_key].map(|path| path.as_deref().map(expand_home));
        let tls = ca.map(|ca| Tls::load(TlsFiles { ca, own: cert.zip(key) }, true)).transpose()?;
        let password = self.from_password.as_deref().map(values::parse_inline_or_file_token).transpose()?;
        let login = self.from_user.zip(password).map(|(name, password)| AuthenticateRequest { name, password });
        Ok(Endpoint { address, tls: tls.map(Tls::for_http2), login })
    }
}

/// A read-only connection to the source etcd.
pub(super) struct SourceEtcdCluster {
    /// A separate environment, because the source uses different TLS certificates than the target cluster.
    env: Platform,
    address: String,
    connection: Connection,
}

impl SourceEtcdCluster {
    pub async fn open(Endpoint { address, tls, login }: Endpoint) -> Result<SourceEtcdCluster, Failure> {
        let env = RealEnv::connected(None, tls).into_platform();
        let socket = env.connect(&address).await.map_err(|error| Failure::NotNow(error.to_string()))?;
        let task_env = env.clone();
        let spawner = Spawner(Arc::new(move |task| task_env.spawn("etcd client", task)));
        let connection = Connection::open(Box::new(socket), &address, spawner).await;
        let connection = connection.map_err(|status| Failure::NotNow(format!("{address}: {status}")))?;
        let mut source = SourceEtcdCluster { env, address, connection };
        if let Some(login) = login {
            if !source.env.network().has_tls() {
                source.require_plaintext_grpc().await?;
            }
            let AuthenticateResponse { token, .. } = source.call("Auth/Authenticate", &login).await?;
            let token =
                token.try_into().map_err(|_| Failure::NotNow("the source has sent a malformed token".into()))?;
            source.connection.token = Some(token);
        }
        Ok(source)
    }

    /// Fails unless the port speaks plaintext gRPC, so that a forgotten `--from-ca` does not send the password
    /// unencrypted. The probe calls an unknown method: any gRPC server rejects it with a status, whereas a broken
    /// connection yields the code `UNKNOWN`.
    async fn require_plaintext_grpc(&self) -> Result<(), Failure> {
        let probe = async {
            match self.connection.call::<Empty>("Auth/Probe", &Empty {}).await {
                Err(status) if status.code == Code::UNKNOWN => Err(status),
                _ => Ok(()),
            }
        };
        self.with_timeout("the first call, without TLS (see --from-ca),", probe).await
    }

    /// Returns the source's current revision.
    pub async fn revision(&self) -> Result<i64, Failure> {
        let request = RangeRequest { key: UNBOUNDED_RANGE_KEY, count_only: true, ..RangeRequest::default() };
        let RangeResponse { header, .. } = self.call("KV/Range", &request).await?;
        let revision = header.map(|header| header.revision).filter(|revision| *revision > 0);
        revision.ok_or_else(|| Failure::NotNow(format!("{} responded without a revision", self.address)))
    }

    /// Reads up to `limit` keys, starting at `key`, as of `revision`.
    pub async fn read_key_page(&self, key: Bytes, limit: i64, revision: i64) -> Result<RangeResponse, Failure> {
        self.call(
            "KV/Range",
            &RangeRequest { key, range_end: UNBOUNDED_RANGE_KEY, limit, revision, ..RangeRequest::default() },
        )
        .await
    }

    /// Returns whether all events in the revisions `(after, last]` satisfy `test`. Returns false if some were
    /// compacted.
    pub async fn all_events_match(
        &self,
        after: i64,
        last: i64,
        test: impl Fn(&Event) -> bool,
    ) -> Result<bool, Failure> {
        if last <= after {
            return Ok(last == after);
        }
        let watch = async {
            let key = UNBOUNDED_RANGE_KEY;
            let range_end = UNBOUNDED_RANGE_KEY;
            let start_revision = after + 1;
            let create = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
            let request = WatchRequest { create_request: Some(create), ..WatchRequest::default() };
            let (_requests, mut responses) = self.connection.stream("Watch/Watch", &request).await?;
            while let Some(WatchResponse { canceled: false, events, .. }) = responses.next().await? {
                let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                if !events.iter().filter(|event| revision(event) <= last).all(&test) {
                    break;
                }
                if events.iter().any(|event| revision(event) >= last) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        self.with_timeout("Watch/Watch", watch).await
    }

    /// Returns the IDs of all leases.
    pub async fn leases(&self) -> Result<BTreeSet<i64>, Failure> {
        let LeaseLeasesResponse { leases, .. } = self.call("Lease/LeaseLeases", &Empty {}).await?;
        Ok(leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns the TTL in seconds with which a lease was granted, or `None` if the lease no longer exists.
    pub async fn granted_ttl(&self, id: i64) -> Result<Option<i64>, Failure> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let LeaseTimeToLiveResponse { granted_ttl, .. } = self.call("Lease/LeaseTimeToLive", &request).await?;
        Ok((granted_ttl > 0).then_some(granted_ttl))
    }

    async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Failure> {
        self.with_timeout(method, self.connection.call(method, request)).await
    }

    /// Awaits `call` for up to [`SOURCE_CALL_TIMEOUT`], and adds the method and address to any error.
    async fn with_timeout<R>(&self, method: &str, call: impl Future<Output = Result<R, Status>>) -> Result<R, Failure> {
        let failed = |error: String| Failure::NotNow(format!("{method} at {}: {error}", self.address));
        let response = within(&self.env, SOURCE_CALL_TIMEOUT, call).await;
        response
            .ok_or_else(|| failed(format!("no answer within {SOURCE_CALL_TIMEOUT:?}")))?
            .map_err(|status| failed(status.to_string()))
    }
}
