//! TLS for all connections of a process. Both sides show a certificate of the same authority.
//!
//! A node's certificate is valid for both ends of a connection, a client's only for the dialling end. So the ports
//! between nodes accept only certificates that may serve, and a client cannot pose as a node.
//!
//! A process reads its certificate from files, or issues it in memory from the cluster's secret. It does so again when a
//! file has changed, and it renews an issued certificate daily. Open connections keep the certificates that they began with.
//! No session is resumed: a resumed one shows no certificate, so it would let in one that has expired since.

pub(super) mod cause;
mod chain;
pub(super) mod optional;
mod pem_file;
mod self_signed;
pub(super) mod subject;

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, RwLock},
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, Error, ServerConfig,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
    server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCert, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector, TlsStream};

pub use self::{
    chain::{Authorities, names_host},
    pem_file::read_pem,
};
use self::{
    optional::AnyCertificate,
    pem_file::{certificates, named, private_key},
    self_signed::SelfSigned,
};
use super::stream::Tcp;
use crate::log;

/// The interval at which the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// An issued certificate is renewed when the wall clock has moved this far, in either direction.
const RENEW_AFTER: Duration = Duration::from_hours(24);

/// The files, in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The authority's certificate. There may be several, while one replaces another.
    pub ca: PathBuf,
    /// The certificate of this process, with intermediate ones, and its private key. A client may have none.
    pub own: Option<(PathBuf, PathBuf)>,
}

/// Issues the certificate of a process from the cluster's secret.
pub trait IssueCertificate: std::fmt::Debug + Send + Sync {
    /// A new certificate with its private key, signed with the key that the file `secret` has now.
    fn issue(&self, secret: &Path) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), String>;
}

/// The source of a process's certificates.
#[derive(Debug)]
struct Source {
    files: TlsFiles,
    /// If this is set, `files.ca` is a secret, and `files.own` is `None`.
    issuer: Option<Box<dyn IssueCertificate>>,
}

/// The callers that a port accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Callers {
    Nodes,
    Clients,
    /// Clients of gRPC demand that the handshake agrees on HTTP/2.
    Http2Clients,
}

/// The certificates of a process. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tls {
    source: Arc<Source>,
    clients_need_certificate: bool,
    /// See [`Self::accepting_self_signed`].
    accepts_self_signed: bool,
    /// On a node: the hosts at which other nodes dial it.
    hosts: Option<Arc<[String]>>,
    present: Arc<RwLock<Present>>,
}

/// As of the last time that the files were read.
#[derive(Debug)]
struct Present {
    changed: Vec<Option<Stamp>>,
    /// The wall clock at that time.
    read_at: SystemTime,
    authorities: Arc<Authorities>,
    dial: Arc<ClientConfig>,
    serve: Option<Serve>,
    /// On a node: the earliest end of a certificate of its chain, as time since 1970.
    end: Option<Duration>,
    /// On a node: its hosts that the certificate does not name.
    unnamed: Vec<String>,
}

#[derive(Debug)]
struct Serve {
    for_nodes: Arc<ServerConfig>,
    for_clients: Arc<ServerConfig>,
    for_http2_clients: Arc<ServerConfig>,
}

/// The marks by which a change of a file shows. Its time of modification would not do, since `cp -p` and the builders of
/// images set that time.
#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    /// The last change of the inode, in seconds and nanoseconds. No program can set it.
    changed: (i64, i64),
}

impl Tls {
    /// Reads the files. The error names the one that is wrong. With `clients_need_certificate` every port asks for a
    /// certificate, otherwise only those between nodes do.
    pub fn read(files: TlsFiles, clients_need_certificate: bool) -> Result<Tls, String> {
        Tls::with_hosts(Source { files, issuer: None }, clients_need_certificate, None)
    }

    /// As [`Self::read`], for a node that others dial at `addresses`. It fails if they would refuse its chain. A
    /// missing name is only logged, since no other node may ever dial that address.
    pub fn read_for_node(files: TlsFiles, clients_need_certificate: bool, addresses: &[&str]) -> Result<Tls, String> {
        let mut hosts: Vec<_> = addresses.iter().map(|address| host_of(address).to_owned()).collect();
        hosts.sort();
        hosts.dedup();
        let tls = Tls::with_hosts(Source { files, issuer: None }, clients_need_certificate, Some(hosts.into()))?;
        tls.present().unnamed.iter().for_each(|host| log::warn!("{}", tls.lacks(host)));
        Ok(tls)
    }

    /// For a client that has the cluster's `secret`.
    #[doc(hidden)]
    pub fn issue(secret: PathBuf, issuer: Box<dyn IssueCertificate>) -> Result<Tls, String> {
        Tls::with_hosts(Source::secret(secret, issuer), true, None)
    }

    /// As [`Self::issue`], for a node. The `issuer` must name the node's hosts.
    #[doc(hidden)]
    pub fn issue_for_node(
        secret: PathBuf,
        issuer: Box<dyn IssueCertificate>,
        clients_need_certificate: bool,
    ) -> Result<Tls, String> {
        Tls::with_hosts(Source::secret(secret, issuer), clients_need_certificate, Some(Arc::default()))
    }

    fn with_hosts(source: Source, clients_need_certificate: bool, hosts: Option<Arc<[String]>>) -> Result<Tls, String> {
        let present = Present::read(&source, clients_need_certificate, hosts.as_deref())?;
        let present = Arc::new(RwLock::new(present));
        Ok(Tls { source: Arc::new(source), clients_need_certificate, accepts_self_signed: false, hosts, present })
    }

    /// Also accepts a server that shows one of the authorities' own certificates, as clients of S3 do.
    #[doc(hidden)]
    pub fn accepting_self_signed(self) -> Tls {
        self.present.write().expect("no holder panics").accept_self_signed();
        Tls { accepts_self_signed: true, ..self }
    }

    /// Asks for HTTP/2 in each handshake, as servers of gRPC demand.
    #[doc(hidden)]
    pub fn for_http2(self) -> Tls {
        Arc::make_mut(&mut self.present.write().expect("no holder panics").dial).alpn_protocols = vec![b"h2".into()];
        self
    }

    /// Reads the files again whenever they have changed. Never returns.
    pub async fn keep_fresh(self) {
        let mut reported_end = None;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.reload_if_changed();
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            if let Some(end) = self.end().filter(|end| *end < now && reported_end != Some(*end)) {
                reported_end = Some(end);
                let date = cause::date(end);
                log::error!("a certificate of this node's chain has expired at {date}: replace its file");
            }
        }
    }

    fn reload_if_changed(&self) {
        let clock_moved = self.present().read_at.elapsed().unwrap_or_else(|back| back.duration());
        let is_due = self.source.issuer.is_some() && clock_moved >= RENEW_AFTER;
        if !is_due && changed(&self.source.files) == self.present().changed {
            return;
        }
        match self.read_again() {
            Ok(mut new) => {
                let mut present = self.present.write().expect("no holder panics");
                Arc::make_mut(&mut new.dial).alpn_protocols.clone_from(&present.dial.alpn_protocols);
                *present = new;
                log::info!(ca = %self.source.files.ca.display(), "new connections use the new certificate");
            }
            // They may be half written, or become valid later. So they are read again at the next look.
            Err(error) => log::warn!("the old certificate stays in use: {error}"),
        }
    }

    fn read_again(&self) -> Result<Present, String> {
        let mut new = Present::read(&self.source, self.clients_need_certificate, self.hosts.as_deref())?;
        if self.accepts_self_signed {
            new.accept_self_signed();
        }
        let lost = new.unnamed.iter().find(|host| !self.present().unnamed.contains(host));
        lost.map(|host| self.lacks(host)).map_or(Ok(new), Err)
    }

    fn lacks(&self, host: &str) -> String {
        named(
            self.source.paths().0,
            format!("the certificate does not name {host}, so nodes that dial this node there refuse it"),
        )
    }

    /// On a node: the earliest end of a certificate of the chain in use, as time since 1970.
    pub(super) fn end(&self) -> Option<Duration> {
        self.present().end
    }

    /// Dials: the other side must have a certificate for the host of `address`.
    pub(super) async fn connect(&self, address: &str, tcp: Tcp) -> io::Result<TlsStream<Tcp>> {
        // A client has no task that looks at its files. It dials seldom, since it keeps its connections.
        if self.hosts.is_none() {
            self.reload_if_changed();
        }
        let host = host_of(address);
        let unfit = |_| io::Error::other(format!("{host:?} is no name that a TLS certificate can have"));
        let name = ServerName::try_from(host.to_owned()).map_err(unfit)?;
        let connector = TlsConnector::from(self.present().dial.clone());
        Ok(connector.connect(name, tcp).await.map_err(cause::of_handshake)?.into())
    }

    /// Whether this process has a certificate, without which it can only dial.
    pub(super) fn can_serve(&self) -> bool {
        self.present().serve.is_some()
    }

    /// Begins the handshake with a caller. If that takes any certificate, its verifier comes too.
    pub(super) fn accept(&self, callers: Callers, tcp: Tcp) -> (Accept<Tcp>, Option<Arc<AnyCertificate>>) {
        let present = self.present();
        let serve = present.serve.as_ref().expect("a port is opened with a certificate only");
        let config = match callers {
            Callers::Nodes => &serve.for_nodes,
            Callers::Clients => &serve.for_clients,
            Callers::Http2Clients => &serve.for_http2_clients,
        };
        if callers != Callers::Http2Clients || self.clients_need_certificate {
            return (TlsAcceptor::from(config.clone()).accept(tcp), None);
        }
        // rustls tells a verifier nothing about the connection, so each connection needs its own.
        let verifier = AnyCertificate::new(present.authorities.clone());
        let mut optional = server_config(&present.authorities, verifier.clone(), config.cert_resolver.clone());
        optional.alpn_protocols.clone_from(&config.alpn_protocols);
        (TlsAcceptor::from(Arc::new(optional)).accept(tcp), Some(verifier))
    }

    fn present(&self) -> std::sync::RwLockReadGuard<'_, Present> {
        self.present.read().expect("no holder panics")
    }
}

impl Source {
    fn secret(secret: PathBuf, issuer: Box<dyn IssueCertificate>) -> Source {
        Source { files: TlsFiles { ca: secret, own: None }, issuer: Some(issuer) }
    }

    /// The files that an error in the certificate or in the key of this process names.
    fn paths(&self) -> (&Path, &Path) {
        self.files.own.as_ref().map_or((&self.files.ca, &self.files.ca), |(cert, key)| (cert, key))
    }

    /// The certificate chain of this process and its key, if it has any.
    fn own(&self) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>, String> {
        if let Some(issuer) = &self.issuer {
            let (certificate, key) = issuer.issue(&self.files.ca)?;
            return Ok(Some((vec![certificate], key)));
        }
        let Some((cert, key)) = &self.files.own else { return Ok(None) };
        Ok(Some((certificates(cert)?, private_key(key)?)))
    }
}

fn changed(files: &TlsFiles) -> Vec<Option<Stamp>> {
    let stamp =
        |data: fs::Metadata| Stamp { inode: data.ino(), bytes: data.len(), changed: (data.ctime(), data.ctime_nsec()) };
    let own = files.own.iter().flat_map(|(cert, key)| [cert, key]);
    own.chain([&files.ca]).map(|path| fs::metadata(path).ok().map(stamp)).collect()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

impl Present {
    /// `hosts` are those of a node. A client's chain is not checked, since the nodes may trust other authorities.
    fn read(source: &Source, clients_need_certificate: bool, hosts: Option<&[String]>) -> Result<Present, String> {
        let files = &source.files;
        let changed = changed(files);
        let read_at = SystemTime::now();
        let authorities = Arc::new(Authorities::read(&files.ca)?);
        let dial = ClientConfig::builder_with_provider(authorities.provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| named(&files.ca, error))?
            .with_root_certificates(authorities.roots.clone());
        let Some((chain, key)) = source.own()? else {
            let dial = without_resumption(dial.with_no_client_auth());
            return Ok(Present { changed, read_at, authorities, dial, serve: None, end: None, unnamed: Vec::new() });
        };
        let (cert, key_path) = source.paths();
        let end = hosts.map(|_| authorities.check_node(&chain)).transpose().map_err(|why| named(cert, why))?;
        let unnamed = hosts.into_iter().flatten().filter(|host| !names_host(&chain[0], host)).cloned().collect();
        let of_pair = |error: Error| match error {
            Error::InconsistentKeys(_) => named(cert, format!("the key {} does not fit it", key_path.display())),
            Error::InvalidCertificate(error) => {
                named(cert, format!("the certificate {}", cause::of_certificate(&error)))
            }
            other => named(key_path, other),
        };
        let dial = without_resumption(dial.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(of_pair)?);
        let own = CertifiedKey::from_der(chain, key, &authorities.provider).map_err(of_pair)?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let serve =
            |verifier: Arc<dyn ClientCertVerifier>| Arc::new(server_config(&authorities, verifier, own.clone()));
        let clients = if clients_need_certificate { authorities.clients.clone() } else { Arc::new(NoClientAuth) };
        let for_clients = serve(clients);
        let mut with_http2 = ServerConfig::clone(&for_clients);
        with_http2.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        let serve =
            Some(Serve { for_nodes: serve(authorities.clone()), for_clients, for_http2_clients: with_http2.into() });
        Ok(Present { changed, read_at, authorities, dial, serve, end, unnamed })
    }

    fn accept_self_signed(&mut self) {
        let verifier = Arc::new(SelfSigned::new(self.authorities.clone()));
        Arc::make_mut(&mut self.dial).dangerous().set_certificate_verifier(verifier);
    }
}

fn server_config(
    authorities: &Authorities,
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

/// A resumed session would skip the check of the certificate, which may have been replaced since.
fn without_resumption(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

impl TlsFiles {
    /// The certificates in the file `ca`, as PEM. Keys and tokens in that file are left out.
    #[doc(hidden)]
    pub fn ca_pem(&self) -> Result<String, String> {
        let sections = certificates(&self.ca)?.into_iter().map(|der| pem::Pem::new("CERTIFICATE", der.to_vec()));
        Ok(pem::encode_many_config(
            &Vec::from_iter(sections),
            pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF),
        ))
    }
}

impl Authorities {
    /// The authorities of a file. The error names it.
    pub fn read(path: &Path) -> Result<Authorities, String> {
        Authorities::new(certificates(path)?).map_err(|why| named(path, why))
    }
}
