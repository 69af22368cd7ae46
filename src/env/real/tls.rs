//! TLS for all connections of a process. Both sides show a certificate of the same authority.
//!
//! A node's certificate is valid for both ends of a connection, a client's only for the dialling end. So the ports
//! between nodes accept only certificates that may serve, and a client cannot pose as a node.
//!
//! The files are read again when one of them has changed. Open connections keep the certificates that they began with.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, RwLock},
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{
        NoClientAuth, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector, TlsStream};
use webpki::{EndEntityCert, KeyUsage};

use super::stream::Tcp;

/// The interval at which the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// The usage `serverAuth`, 1.3.6.1.5.5.7.3.1.
const SERVER_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];

/// The files, in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The authority's certificate. There may be several, while one replaces another.
    pub ca: PathBuf,
    /// The certificate of this process, with intermediate ones, and its private key. A client may have none.
    pub own: Option<(PathBuf, PathBuf)>,
}

/// The callers that a port accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Callers {
    Nodes,
    Clients,
}

/// The certificates of a process. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Tls {
    files: Arc<TlsFiles>,
    clients_need_certificate: bool,
    present: Arc<RwLock<Present>>,
}

/// As of the last time that the files were read.
#[derive(Debug)]
struct Present {
    changed: Vec<Option<SystemTime>>,
    dial: Arc<ClientConfig>,
    serve: Option<Serve>,
}

#[derive(Debug)]
struct Serve {
    for_nodes: Arc<ServerConfig>,
    for_clients: Arc<ServerConfig>,
}

impl Tls {
    /// Reads the files. The error names the one that is wrong. With `clients_need_certificate` every port asks for a
    /// certificate, otherwise only those between nodes do.
    pub fn read(files: TlsFiles, clients_need_certificate: bool) -> Result<Tls, String> {
        let present = Present::read(&files, clients_need_certificate)?;
        Ok(Tls { files: Arc::new(files), clients_need_certificate, present: Arc::new(RwLock::new(present)) })
    }

    /// Reads the files again whenever they have changed. Never returns.
    pub async fn keep_fresh(self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if changed(&self.files) == self.present().changed {
                continue;
            }
            match Present::read(&self.files, self.clients_need_certificate) {
                Ok(present) => {
                    *self.present.write().expect("no holder panics") = present;
                    tracing::info!(ca = %self.files.ca.display(), "new connections use the new certificate");
                }
                // They may be half written.
                Err(error) => tracing::warn!("the old certificate stays in use: {error}"),
            }
        }
    }

    /// Dials: the other side must have a certificate for the host of `address`.
    pub(super) async fn connect(&self, address: &str, tcp: Tcp) -> io::Result<TlsStream<Tcp>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.present().dial.clone());
        Ok(connector.connect(name, tcp).await?.into())
    }

    /// Whether this process has a certificate, without which it can only dial.
    pub(super) fn can_serve(&self) -> bool {
        self.files.own.is_some()
    }

    /// Begins the handshake with a caller.
    pub(super) fn accept(&self, callers: Callers, tcp: Tcp) -> Accept<Tcp> {
        let present = self.present();
        let serve = present.serve.as_ref().expect("a port is opened with a certificate only");
        let config = match callers {
            Callers::Nodes => &serve.for_nodes,
            Callers::Clients => &serve.for_clients,
        };
        TlsAcceptor::from(config.clone()).accept(tcp)
    }

    fn present(&self) -> std::sync::RwLockReadGuard<'_, Present> {
        self.present.read().expect("no holder panics")
    }
}

fn changed(files: &TlsFiles) -> Vec<Option<SystemTime>> {
    let own = files.own.iter().flat_map(|(cert, key)| [cert, key]);
    own.chain([&files.ca]).map(|path| fs::metadata(path).and_then(|data| data.modified()).ok()).collect()
}

impl Present {
    fn read(files: &TlsFiles, clients_need_certificate: bool) -> Result<Present, String> {
        let changed = changed(files);
        let mut roots = RootCertStore::empty();
        for certificate in certificates(&files.ca)? {
            roots.add(certificate).map_err(|error| named(&files.ca, error))?;
        }
        let (roots, provider) = (Arc::new(roots), provider());
        let dial = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| named(&files.ca, error))?
            .with_root_certificates(roots.clone());
        let Some((cert, key)) = &files.own else {
            return Ok(Present { changed, dial: Arc::new(dial.with_no_client_auth()), serve: None });
        };
        let of_cert = |error: Error| named(cert, error);
        let chain = certificates(cert)?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|error| named(key, error))?;
        let dial = dial.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(of_cert)?;
        let serve = |verifier: Arc<dyn ClientCertVerifier>| {
            let config = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .map_err(of_cert)?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(of_cert)?;
            Ok::<_, String>(Arc::new(config))
        };
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let clients = clients.map_err(|error| named(&files.ca, error))?;
        let nodes = Arc::new(NodesOnly { clients: clients.clone(), roots, provider: provider.clone() });
        let clients = if clients_need_certificate { clients } else { Arc::new(NoClientAuth) };
        let serve = Serve { for_nodes: serve(nodes)?, for_clients: serve(clients)? };
        Ok(Present { changed, dial: Arc::new(dial), serve: Some(serve) })
    }
}

/// The other provider of rustls takes minutes to compile.
#[expect(deprecated, reason = "ring has no algorithms against quantum computers")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(found) if found.is_empty() => Err(named(path, "there is no certificate in it")),
        read => read.map_err(|error| named(path, error)),
    }
}

fn named(path: &Path, error: impl std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

/// Accepts the certificates that may also serve: those of nodes.
#[derive(Debug)]
struct NodesOnly {
    clients: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for NodesOnly {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let refused = |error: webpki::Error| Error::General(format!("this is no certificate of a node: {error}"));
        let algorithms = self.provider.signature_verification_algorithms.all;
        let parsed = EndEntityCert::try_from(certificate).map_err(refused)?;
        // rustls would take a certificate that names no usage at all for one of a server.
        let usage = KeyUsage::required(SERVER_AUTH);
        let (roots, none) = (&self.roots.roots, None);
        parsed.verify_for_usage(algorithms, roots, intermediates, now, usage, none, None).map_err(refused)?;
        self.clients.verify_client_cert(certificate, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.clients.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.clients.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}
