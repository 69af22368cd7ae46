//! Accepts a server whose certificate is itself one of the trusted CA certificates. `openssl req -x509` marks a
//! self-signed certificate as a CA, and webpki rejects such a certificate from a server. This exception applies only to
//! S3 servers.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use super::CertificateAuthorities;

#[derive(Debug)]
pub(super) struct SelfSignedVerifier {
    authorities: Arc<CertificateAuthorities>,
    standard_verifier: Arc<WebPkiServerVerifier>,
}

impl SelfSignedVerifier {
    pub fn new(authorities: Arc<CertificateAuthorities>) -> SelfSignedVerifier {
        let builder =
            WebPkiServerVerifier::builder_with_provider(authorities.roots.clone(), authorities.provider.clone());
        SelfSignedVerifier { authorities, standard_verifier: builder.build().expect("there is at least one authority") }
    }
}

impl ServerCertVerifier for SelfSignedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.standard_verifier.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // webpki rejects a CA certificate that a server presents as its own. Accept it if it is one of the trusted
            // CA certificates. webpki reports this error after checking the validity period but before checking the
            // host name, so check the name here.
            Err(Error::InvalidCertificate(CertificateError::Other(other)))
                if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
            {
                if !self.authorities.certificates().contains(certificate) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard_verifier.supported_verify_schemes()
    }
}
