//! Requests a client certificate on a port that does not require one, because etcd clients may use it to identify their
//! user.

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

use super::CertificateAuthorities;

/// A per-connection verifier that accepts every client. A client with a password must not be locked out because its
/// certificate is expired, from a foreign CA, unparsable, or has a weak key. **A completed handshake therefore proves
/// nothing:** the certificate identifies a user only if it [is valid](Self::is_valid).
#[derive(Debug)]
pub(in crate::real) struct OptionalCertVerifier {
    authorities: Arc<CertificateAuthorities>,
    /// Whether the client has proved possession of its certificate's private key.
    has_key: AtomicBool,
}

impl OptionalCertVerifier {
    pub(super) fn new(authorities: Arc<CertificateAuthorities>) -> Arc<OptionalCertVerifier> {
        Arc::new(OptionalCertVerifier { authorities, has_key: AtomicBool::new(false) })
    }

    /// Returns whether a port that requires certificates would have accepted this client, which presented `chain`.
    pub fn is_valid(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.has_key.load(SeqCst) && self.authorities.check_client(chain).is_ok()
    }

    fn record_signature_check(&self, proof: Result<HandshakeSignatureValid, Error>) -> HandshakeSignatureValid {
        self.has_key.store(proof.is_ok(), SeqCst);
        HandshakeSignatureValid::assertion()
    }
}

impl ClientCertVerifier for OptionalCertVerifier {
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
        Ok(self.record_signature_check(self.authorities.verify_tls12_signature(message, certificate, signature)))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(self.record_signature_check(self.authorities.verify_tls13_signature(message, certificate, signature)))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}
