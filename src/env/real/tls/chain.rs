//! Verifies certificate chains: those that peers present at the ports between nodes, a node's own, and those that
//! `matrixkv cert` creates.

use std::{sync::Arc, time::Duration};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::{EndEntityCert, KeyUsage};

use super::{TlsError, cause::describe_certificate_error};

/// The OID of the extended key usage `serverAuth`, 1.3.6.1.5.5.7.3.1.
const SERVER_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];

/// The certificate authorities that a process trusts. As a [`ClientCertVerifier`], it accepts only node certificates,
/// which are those that are also valid for `serverAuth`.
#[derive(Debug)]
pub struct CertificateAuthorities {
    certificates: Vec<CertificateDer<'static>>,
    pub(super) roots: Arc<RootCertStore>,
    /// The verifier for client ports, which accepts client certificates as well as node certificates.
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl CertificateAuthorities {
    /// Creates a trust store from CA certificates.
    pub(super) fn new(certificates: Vec<CertificateDer<'static>>) -> Result<CertificateAuthorities, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone()).map_err(to_tls_error)?;
        }
        let roots = Arc::new(roots);
        let provider = crypto_provider();
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        Ok(CertificateAuthorities { certificates, roots, client_verifier: clients.map_err(TlsError::new)?, provider })
    }

    /// Returns the trusted CA certificates.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Verifies `chain` as a client port would. Returns the earliest expiry among its certificates and their CA, as
    /// time since the Unix epoch.
    pub fn check_client(&self, chain: &[CertificateDer<'_>]) -> Result<Duration, TlsError> {
        self.verify_chain(&*self.client_verifier, chain)
    }

    /// Verifies `chain` as the certificate chain of a node, as a port for connections between nodes would. Returns the
    /// earliest expiry time in the chain, like [`Self::check_client`].
    pub fn check_node(&self, chain: &[CertificateDer<'_>]) -> Result<Duration, TlsError> {
        self.verify_chain(self, chain)
    }

    fn verify_chain(
        &self,
        verifier: &dyn ClientCertVerifier,
        chain: &[CertificateDer<'_>],
    ) -> Result<Duration, TlsError> {
        let (first, intermediates) = chain.split_first().ok_or_else(|| TlsError::new("there is no certificate"))?;
        let now = UnixTime::now();
        verifier.verify_client_cert(first, intermediates, now).map_err(to_tls_error)?;
        self.earliest_chain_expiry(first, intermediates, now)
            .map_err(|error| TlsError(format!("the certificate is not valid: {error}")))
    }

    /// Returns the earliest expiry on the verified path from `first` to a trusted CA. Other certificates are ignored,
    /// since a file may also contain old ones or those of another CA.
    fn earliest_chain_expiry(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Duration, webpki::Error> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let usage = KeyUsage::client_auth();
        let parsed = EndEntityCert::try_from(first)?;
        let path = parsed.verify_for_usage(algorithms, &self.roots.roots, intermediates, now, usage, None, None)?;
        let roots = self.certificates.iter().zip(&self.roots.roots).filter(|(_, root)| *root == path.anchor());
        let root = roots.filter_map(|(certificate, _)| expiry_of(certificate)).max();
        let expiries = path.intermediate_certificates().filter_map(|certificate| expiry_of(&certificate.der()));
        expiries.chain(expiry_of(first)).chain(root).min().ok_or(webpki::Error::BadDerTime)
    }
}

/// Returns the `ring` crypto provider. rustls's other provider takes minutes to compile.
#[expect(deprecated, reason = "ring has no algorithms against quantum computers")]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn to_tls_error(error: Error) -> TlsError {
    match error {
        Error::InvalidCertificate(error) => TlsError(format!("the certificate {}", describe_certificate_error(&error))),
        other => TlsError::new(other),
    }
}

/// Returns the first error that webpki finds in `certificate` when no CA is trusted. webpki checks the validity period
/// and the key usage before it looks for an issuer.
fn first_validation_error(certificate: &CertificateDer<'_>, at: UnixTime, usage: KeyUsage) -> Option<webpki::Error> {
    let parsed = EndEntityCert::try_from(certificate);
    parsed.and_then(|parsed| parsed.verify_for_usage(&[], &[], &[], at, usage, None, None).map(drop)).err()
}

/// Returns the expiry of `certificate`. webpki exposes it only in an error, so this verifies at a time far in the
/// future.
fn expiry_of(certificate: &CertificateDer<'_>) -> Option<Duration> {
    match first_validation_error(certificate, UnixTime::since_unix_epoch(Duration::MAX), KeyUsage::client_auth())? {
        webpki::Error::CertExpired { not_after, .. } => Some(Duration::from_secs(not_after.as_secs())),
        _ => None,
    }
}

/// Returns whether `certificate` is valid for the name `host`.
pub fn is_valid_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let parsed = EndEntityCert::try_from(certificate).ok().zip(ServerName::try_from(host).ok());
    parsed.is_some_and(|(parsed, name)| parsed.verify_is_valid_for_subject_name(&name).is_ok())
}

impl ClientCertVerifier for CertificateAuthorities {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.client_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.client_verifier.verify_client_cert(certificate, intermediates, now)?;
        // Require `serverAuth` explicitly. A certificate without an extended key usage is valid for every usage, which
        // is normal for an intermediate CA, but would let any such client act as a node.
        let has_server_auth = matches!(
            first_validation_error(certificate, now, KeyUsage::required(SERVER_AUTH)),
            Some(webpki::Error::UnknownIssuer)
        );
        let algorithms = self.provider.signature_verification_algorithms.all;
        let usage = KeyUsage::server_auth();
        let may_serve = EndEntityCert::try_from(certificate).is_ok_and(|parsed| {
            parsed.verify_for_usage(algorithms, &self.roots.roots, intermediates, now, usage, None, None).is_ok()
        });
        if has_server_auth && may_serve { Ok(verified) } else { Err(CertificateError::InvalidPurpose.into()) }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.client_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.client_verifier.supported_verify_schemes()
    }
}
