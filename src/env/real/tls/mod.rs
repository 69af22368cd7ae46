//! TLS for all connections of a process. Both sides present a certificate signed by the same CA.
//!
//! A node's certificate is valid for both server and client authentication, a client's only for the latter. The peer
//! ports accept only certificates that are valid for server authentication, so a client cannot impersonate a node.
//!
//! A process either reads its certificate from files, or issues it in memory from the cluster secret. It reloads when a
//! file changes, and renews an issued certificate daily. Open connections keep their original certificates. Session
//! resumption is disabled: a resumed session presents no certificate, so it would admit one that has since expired.

pub(super) mod cause;
mod chain;
pub(super) mod optional;
mod pem_file;
mod self_signed;
pub(super) mod subject;

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, RwLock},
    time::{Duration, SystemTime},
};

use matrixkv_base::log;
use rustls::{
    ClientConfig, Error, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
    server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::net::TcpStream;
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector, TlsStream};

pub use self::{
    chain::{CertificateAuthorities, is_valid_for_host},
    pem_file::read_pem,
};
use self::{
    optional::OptionalCertVerifier,
    pem_file::{file_error, private_key, read_certificates},
    self_signed::SelfSignedVerifier,
};

/// How often the certificate files are checked for changes.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A certificate that this process issued from the cluster secret is renewed once the wall clock differs by this much
/// from the time of issue, in either direction.
const CERTIFICATE_RENEWAL_INTERVAL: Duration = Duration::from_hours(24);

/// A certificate, private key or cluster secret cannot be read, or is not valid. The message is for administrators.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl TlsError {
    /// Creates an error that displays `message`.
    pub fn new(message: impl fmt::Display) -> TlsError {
        TlsError(message.to_string())
    }
}

/// The paths of the PEM files that configure TLS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The CA certificate file. It may contain several certificates during a CA rotation.
    pub ca: PathBuf,
    /// The certificate chain file and the private key file of this process. Optional for a client.
    pub own: Option<(PathBuf, PathBuf)>,
}

/// Issues the certificate of a process from the cluster's secret.
pub trait IssueCertificate: fmt::Debug + Send + Sync {
    /// Issues a new certificate and private key, signed with the CA key that the file `secret` currently contains.
    fn issue(&self, secret: &Path) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), TlsError>;
}

/// The source of a process's certificates.
#[derive(Debug)]
struct CertificateSource {
    files: TlsFiles,
    /// Issues this process's certificates in memory, instead of loading them from files. If set, `files.ca` is the
    /// cluster secret file, and `files.own` is `None`.
    issuer: Option<Box<dyn IssueCertificate>>,
}

/// The kind of peer that a port accepts, which selects its TLS configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallerKind {
    Nodes,
    Clients,
    /// gRPC clients, which require HTTP/2 to be negotiated through ALPN.
    Http2Clients,
}

/// The TLS configuration of a process, which can be reloaded from its files. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tls {
    source: Arc<CertificateSource>,
    clients_need_certificate: bool,
    /// Whether servers may present a trusted self-signed certificate, see [`Self::accepting_self_signed`].
    accepts_self_signed: bool,
    /// The host names at which other nodes dial this node. `None` on a client.
    own_host_names: Option<Arc<[String]>>,
    state: Arc<RwLock<TlsState>>,
}

/// The TLS configuration built by the most recent load of the certificate files.
#[derive(Debug)]
struct TlsState {
    /// The metadata of the certificate files at load time, for detecting changes.
    file_fingerprints: Vec<Option<FileFingerprint>>,
    /// The wall-clock time at which the files were loaded.
    loaded_at: SystemTime,
    authorities: Arc<CertificateAuthorities>,
    client_config: Arc<ClientConfig>,
    server_configs: Option<ServerConfigs>,
    /// The earliest expiry in the certificate chain, as time since the Unix epoch. `None` on a client.
    expires_at: Option<Duration>,
    /// The host names of this node that its certificate does not cover. Empty on a client.
    hosts_missing_from_certificate: Vec<String>,
}

#[derive(Debug)]
struct ServerConfigs {
    for_nodes: Arc<ServerConfig>,
    for_clients: Arc<ServerConfig>,
    for_http2_clients: Arc<ServerConfig>,
}

/// The file metadata used to detect that a file has changed. The modification time is unsuitable, since `cp -p` and
/// image builders set it explicitly.
#[derive(Debug, PartialEq, Eq)]
struct FileFingerprint {
    inode: u64,
    bytes: u64,
    /// The inode's change time (`ctime`) in seconds and nanoseconds, which programs cannot set.
    ctime: (i64, i64),
}

impl Tls {
    /// Loads the TLS configuration from `files`. An error identifies the file that is invalid. If
    /// `clients_need_certificate` is set, every port requires a client certificate. Otherwise only the ports between
    /// nodes do.
    pub fn read(files: TlsFiles, clients_need_certificate: bool) -> Result<Tls, String> {
        // The error is a string because this signature is part of the stable API; see docs/reference/rust-client.md.
        Tls::load(files, clients_need_certificate).map_err(|error| error.to_string())
    }

    /// Loads the TLS configuration like [`Self::read`], but fails with a [`TlsError`].
    #[doc(hidden)]
    pub fn load(files: TlsFiles, clients_need_certificate: bool) -> Result<Tls, TlsError> {
        Tls::from_certificate_source(CertificateSource { files, issuer: None }, clients_need_certificate, None)
    }

    /// Loads the TLS configuration of a node that is reachable at `addresses`. Fails if other nodes would reject its
    /// certificate chain. A host name that the certificate does not cover is only logged, since that address may never
    /// be dialled.
    pub fn load_for_node(files: TlsFiles, clients_need_certificate: bool, addresses: &[&str]) -> Result<Tls, TlsError> {
        let mut hosts: Vec<_> = addresses.iter().map(|address| host_of(address).to_owned()).collect();
        hosts.sort();
        hosts.dedup();
        let tls = Tls::from_certificate_source(
            CertificateSource { files, issuer: None },
            clients_need_certificate,
            Some(hosts.into()),
        )?;
        tls.state()
            .hosts_missing_from_certificate
            .iter()
            .for_each(|host| log::warn!("{}", tls.uncovered_host_error(host)));
        Ok(tls)
    }

    /// Creates a client's TLS configuration, with a certificate issued from the cluster `secret`.
    #[doc(hidden)]
    pub fn issue(secret: PathBuf, issuer: Box<dyn IssueCertificate>) -> Result<Tls, TlsError> {
        Tls::from_certificate_source(CertificateSource::from_secret_file(secret, issuer), true, None)
    }

    /// Creates a node's TLS configuration, with a certificate issued from the cluster `secret`. The `issuer` must
    /// include the node's host names in the certificate.
    #[doc(hidden)]
    pub fn issue_for_node(
        secret: PathBuf,
        issuer: Box<dyn IssueCertificate>,
        clients_need_certificate: bool,
    ) -> Result<Tls, TlsError> {
        Tls::from_certificate_source(
            CertificateSource::from_secret_file(secret, issuer),
            clients_need_certificate,
            Some(Arc::default()),
        )
    }

    fn from_certificate_source(
        source: CertificateSource,
        clients_need_certificate: bool,
        own_host_names: Option<Arc<[String]>>,
    ) -> Result<Tls, TlsError> {
        let current = TlsState::read(&source, clients_need_certificate, own_host_names.as_deref())?;
        let state = Arc::new(RwLock::new(current));
        Ok(Tls {
            source: Arc::new(source),
            clients_need_certificate,
            accepts_self_signed: false,
            own_host_names,
            state,
        })
    }

    /// Also accepts a server that presents one of the trusted CA certificates as its own, as S3 clients do.
    #[doc(hidden)]
    pub fn accepting_self_signed(self) -> Tls {
        self.state.write().expect("lock poisoned").accept_self_signed();
        Tls { accepts_self_signed: true, ..self }
    }

    /// Requests HTTP/2 through ALPN on outbound connections, as gRPC servers require.
    #[doc(hidden)]
    pub fn for_http2(self) -> Tls {
        Arc::make_mut(&mut self.state.write().expect("lock poisoned").client_config).alpn_protocols =
            vec![b"h2".into()];
        self
    }

    /// Reloads the certificates whenever their files change, and logs an error when one expires. Never returns.
    pub async fn run_reload_loop(self) {
        let mut reported_expiry = None;
        loop {
            tokio::time::sleep(RELOAD_CHECK_INTERVAL).await;
            self.reload_if_changed();
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            if let Some(expiry) = self.expires_at().filter(|expiry| *expiry < now && reported_expiry != Some(*expiry)) {
                reported_expiry = Some(expiry);
                let date = cause::format_date(expiry);
                log::error!("a certificate of this node's chain has expired at {date}: replace its file");
            }
        }
    }

    fn reload_if_changed(&self) {
        let clock_moved = self.state().loaded_at.elapsed().unwrap_or_else(|back| back.duration());
        let is_due = self.source.issuer.is_some() && clock_moved >= CERTIFICATE_RENEWAL_INTERVAL;
        if !is_due && stat_files(&self.source.files) == self.state().file_fingerprints {
            return;
        }
        match self.reload() {
            Ok(mut new) => {
                let mut current = self.state.write().expect("lock poisoned");
                Arc::make_mut(&mut new.client_config).alpn_protocols.clone_from(&current.client_config.alpn_protocols);
                *current = new;
                log::info!(ca = %self.source.files.ca.display(), "new connections use the new certificate");
            }
            // Only warn, because the files may be partly written or the new certificate not valid yet. The next check
            // retries the reload.
            Err(error) => log::warn!("the old certificate stays in use: {error}"),
        }
    }

    fn reload(&self) -> Result<TlsState, TlsError> {
        let mut new = TlsState::read(&self.source, self.clients_need_certificate, self.own_host_names.as_deref())?;
        if self.accepts_self_signed {
            new.accept_self_signed();
        }
        let newly_uncovered = new
            .hosts_missing_from_certificate
            .iter()
            .find(|host| !self.state().hosts_missing_from_certificate.contains(host));
        newly_uncovered.map(|host| self.uncovered_host_error(host)).map_or(Ok(new), Err)
    }

    /// Returns the error for a certificate that does not cover `host`.
    fn uncovered_host_error(&self, host: &str) -> TlsError {
        file_error(
            self.source.certificate_and_key_paths().0,
            format!("the certificate does not name {host}, so nodes that dial this node there refuse it"),
        )
    }

    /// Returns the earliest expiry in the current certificate chain, as time since the Unix epoch. `None` on a client.
    pub(super) fn expires_at(&self) -> Option<Duration> {
        self.state().expires_at
    }

    /// Performs the client handshake on `tcp`. The server's certificate must be valid for the host of `address`.
    pub(super) async fn connect(&self, address: &str, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        // Unlike a node, a client has no background task that reloads changed certificate files, so check them on each
        // connect. This is cheap, since clients reuse their connections.
        if self.own_host_names.is_none() {
            self.reload_if_changed();
        }
        let host = host_of(address);
        let invalid_name = |_| io::Error::other(format!("{host:?} is not a valid TLS server name"));
        let name = ServerName::try_from(host.to_owned()).map_err(invalid_name)?;
        let connector = TlsConnector::from(self.state().client_config.clone());
        Ok(connector.connect(name, tcp).await.map_err(cause::handshake_error)?.into())
    }

    /// Returns whether this process has its own certificate, which it needs in order to accept connections.
    pub(super) fn can_serve(&self) -> bool {
        self.state().server_configs.is_some()
    }

    /// Starts the server handshake on `tcp`. If the port accepts any client certificate, also returns the verifier,
    /// which can later tell whether the certificate was valid.
    pub(super) fn accept(
        &self,
        callers: CallerKind,
        tcp: TcpStream,
    ) -> (Accept<TcpStream>, Option<Arc<OptionalCertVerifier>>) {
        let current = self.state();
        let configs = current.server_configs.as_ref().expect("a TLS listener has a certificate");
        let config = match callers {
            CallerKind::Nodes => &configs.for_nodes,
            CallerKind::Clients => &configs.for_clients,
            CallerKind::Http2Clients => &configs.for_http2_clients,
        };
        if callers != CallerKind::Http2Clients || self.clients_need_certificate {
            return (TlsAcceptor::from(config.clone()).accept(tcp), None);
        }
        // Create a verifier per connection, since rustls does not tell a verifier which connection it is checking.
        let verifier = OptionalCertVerifier::new(current.authorities.clone());
        let mut optional = server_config(&current.authorities, verifier.clone(), config.cert_resolver.clone());
        optional.alpn_protocols.clone_from(&config.alpn_protocols);
        (TlsAcceptor::from(Arc::new(optional)).accept(tcp), Some(verifier))
    }

    fn state(&self) -> std::sync::RwLockReadGuard<'_, TlsState> {
        self.state.read().expect("lock poisoned")
    }
}

impl CertificateSource {
    fn from_secret_file(secret: PathBuf, issuer: Box<dyn IssueCertificate>) -> CertificateSource {
        CertificateSource { files: TlsFiles { ca: secret, own: None }, issuer: Some(issuer) }
    }

    /// Returns the paths to cite in errors about this process's certificate and key, in that order.
    fn certificate_and_key_paths(&self) -> (&Path, &Path) {
        self.files.own.as_ref().map_or((&self.files.ca, &self.files.ca), |(cert, key)| (cert, key))
    }

    /// Reads or issues this process's certificate chain and private key. Returns `None` if it has no certificate.
    fn own_certificate(&self) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>, TlsError> {
        if let Some(issuer) = &self.issuer {
            let (certificate, key) = issuer.issue(&self.files.ca)?;
            return Ok(Some((vec![certificate], key)));
        }
        let Some((cert, key)) = &self.files.own else { return Ok(None) };
        Ok(Some((read_certificates(cert)?, private_key(key)?)))
    }
}

fn stat_files(files: &TlsFiles) -> Vec<Option<FileFingerprint>> {
    let fingerprint = |data: fs::Metadata| FileFingerprint {
        inode: data.ino(),
        bytes: data.len(),
        ctime: (data.ctime(), data.ctime_nsec()),
    };
    let own = files.own.iter().flat_map(|(cert, key)| [cert, key]);
    own.chain([&files.ca]).map(|path| fs::metadata(path).ok().map(fingerprint)).collect()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

impl TlsState {
    /// Loads the certificates and builds the rustls configurations. `hosts` is set on a node, whose own chain is then
    /// verified. A client's chain is not verified, since the nodes may trust other CAs.
    fn read(
        source: &CertificateSource,
        clients_need_certificate: bool,
        hosts: Option<&[String]>,
    ) -> Result<TlsState, TlsError> {
        let files = &source.files;
        let file_fingerprints = stat_files(files);
        let loaded_at = SystemTime::now();
        let authorities = Arc::new(CertificateAuthorities::read(&files.ca)?);
        let dial = ClientConfig::builder_with_provider(authorities.provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| file_error(&files.ca, error))?
            .with_root_certificates(authorities.roots.clone());
        let Some((chain, key)) = source.own_certificate()? else {
            let client_config = without_resumption(dial.with_no_client_auth());
            return Ok(TlsState {
                file_fingerprints,
                loaded_at,
                authorities,
                client_config,
                server_configs: None,
                expires_at: None,
                hosts_missing_from_certificate: Vec::new(),
            });
        };
        let (cert, key_path) = source.certificate_and_key_paths();
        let expires_at =
            hosts.map(|_| authorities.check_node(&chain)).transpose().map_err(|reason| file_error(cert, reason))?;
        let hosts_missing_from_certificate =
            hosts.into_iter().flatten().filter(|host| !is_valid_for_host(&chain[0], host)).cloned().collect();
        let describe_pair_error = |error: Error| match error {
            Error::InconsistentKeys(_) => file_error(cert, format!("the key {} does not fit it", key_path.display())),
            Error::InvalidCertificate(error) => {
                file_error(cert, format!("the certificate {}", cause::describe_certificate_error(&error)))
            }
            other => file_error(key_path, other),
        };
        let client_config = without_resumption(
            dial.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(describe_pair_error)?,
        );
        let own = CertifiedKey::from_der(chain, key, &authorities.provider).map_err(describe_pair_error)?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let serve =
            |verifier: Arc<dyn ClientCertVerifier>| Arc::new(server_config(&authorities, verifier, own.clone()));
        let clients =
            if clients_need_certificate { authorities.client_verifier.clone() } else { Arc::new(NoClientAuth) };
        let for_clients = serve(clients);
        let mut with_http2 = ServerConfig::clone(&for_clients);
        with_http2.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        let server_configs = Some(ServerConfigs {
            for_nodes: serve(authorities.clone()),
            for_clients,
            for_http2_clients: with_http2.into(),
        });
        Ok(TlsState {
            file_fingerprints,
            loaded_at,
            authorities,
            client_config,
            server_configs,
            expires_at,
            hosts_missing_from_certificate,
        })
    }

    fn accept_self_signed(&mut self) {
        let verifier = Arc::new(SelfSignedVerifier::new(self.authorities.clone()));
        Arc::make_mut(&mut self.client_config).dangerous().set_certificate_verifier(verifier);
    }
}

fn server_config(
    authorities: &CertificateAuthorities,
    verifier: Arc<dyn ClientCertVerifier>,
    own: Arc<dyn ResolvesServerCert>,
) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(authorities.provider.clone())
        .with_safe_default_protocol_versions()
        .expect("the configuration for dialling has the same provider and versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(own);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

/// Disables session resumption. A resumed session would skip verifying the certificate, which may have been replaced.
fn without_resumption(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

impl TlsFiles {
    /// Returns the certificates in the `ca` file as PEM, omitting any keys and tokens in that file.
    #[doc(hidden)]
    pub fn ca_pem(&self) -> Result<String, TlsError> {
        let sections = read_certificates(&self.ca)?.into_iter().map(|der| pem::Pem::new("CERTIFICATE", der.to_vec()));
        Ok(pem::encode_many_config(
            &Vec::from_iter(sections),
            pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
        ))
    }
}

impl CertificateAuthorities {
    /// Reads the CA certificates from a PEM file. An error includes the path.
    pub fn read(path: &Path) -> Result<CertificateAuthorities, TlsError> {
        CertificateAuthorities::new(read_certificates(path)?).map_err(|reason| file_error(path, reason))
    }
}
