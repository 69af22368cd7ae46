//! Asks for a certificate at a port where none is needed, since it names the user of a client of etcd.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::Authorities;

/// The verifier of one connection. It lets each caller in, since a client with a password must not be locked out by a
/// certificate that is expired or foreign, cannot be parsed, or has too weak a key. **So the handshake proves nothing,**
/// and the certificate names nobody unless it [is valid](Self::is_valid).
#[derive(Debug)]
pub(in crate::env::real) struct AnyCertificate {
    authorities: Arc<Authorities>,
    /// Whether the caller has proved that it has the key of its certificate.
    has_key: AtomicBool,
}

impl AnyCertificate {
    pub(super) fn new(authorities: Arc<Authorities>) -> Arc<AnyCertificate> {
        Arc::new(AnyCertificate { authorities, has_key: AtomicBool::new(false) })
    }

    /// Whether a port that demands certificates would have accepted the caller, which has shown `chain`.
    pub fn is_valid(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.has_key.load(SeqCst) && self.authorities.check_client(chain).is_ok()
    }

    fn record(&self, proof: Result<HandshakeSignatureValid, Error>) -> HandshakeSignatureValid {
        self.has_key.store(proof.is_ok(), SeqCst);
        HandshakeSignatureValid::assertion()
    }
}

impl ClientCertVerifier for AnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.authorities.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.record(self.authorities.verify_tls12_signature(message, certificate, signature)))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.record(self.authorities.verify_tls13_signature(message, certificate, signature)))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}
