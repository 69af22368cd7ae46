//! The cluster secret: one PEM file with the first administrator's token, and the certificate and key of a CA. The
//! token is optional, and any additional certificates in the file are trusted too.

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use anyhow::{Result, anyhow};
use base64::{Engine, prelude::BASE64_STANDARD};
use matrixkv_env::real::{CertificateAuthorities, IssueCertificate, TlsError, read_pem};
use rcgen::KeyPair;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use time::OffsetDateTime;

use super::authority::{self, CLOCK_SKEW_TOLERANCE, CertificateSubject, IssuedCertificate};

/// The PEM label of the token's section. The section's text is the token itself, so that a person can copy it.
const TOKEN_LABEL: &str = "MATRIXKV ADMIN TOKEN";
/// The number of random bytes in a token. Their 64 hexadecimal digits fill one PEM line and are valid base64, so the
/// token can appear verbatim as a PEM section of the secret file.
const TOKEN_BYTES: usize = 32;

/// The confidential parts of a cluster's secret file: the CA's private key and the first administrator's token.
pub struct Secret {
    /// The private key of the cluster's CA.
    pub authority_key: KeyPair,
    /// The token of the first administrator, unless it has been removed from the file.
    pub token: Option<String>,
}

impl Secret {
    /// Reads a secret file. Permissions are not checked, since a container's user can often only read world-readable
    /// files.
    pub fn read(path: &Path) -> Result<Secret> {
        let text = read_pem(path)?;
        let invalid = |reason: &str| anyhow!("{}: {reason}; `matrixkv secret FILE` writes a secret", path.display());
        let sections = pem::parse_many(text).map_err(|_| invalid("it is not valid PEM"))?;
        let with_label = |label: &str| Vec::from_iter(sections.iter().filter(|section| section.tag().ends_with(label)));
        let authority_key = match with_label("PRIVATE KEY")[..] {
            [key] => KeyPair::try_from(key.contents())
                .map_err(|_| invalid("its private key does not belong to a MatrixKV CA"))?,
            [] => return Err(invalid("it has no private key of a CA in PEM format")),
            _ => return Err(invalid("it has several private keys; to trust another CA, add only its certificate")),
        };
        let token = match with_label(TOKEN_LABEL)[..] {
            [token] => Some(BASE64_STANDARD.encode(token.contents())),
            [] => None,
            _ => return Err(invalid("it has several tokens")),
        };
        if token.as_ref().is_some_and(|token| token.len() < 2 * TOKEN_BYTES) {
            return Err(invalid("its token is too short"));
        }
        // Validate the certificates. This also detects a truncated section, which the parser above skips.
        CertificateAuthorities::read(path)?;
        Ok(Secret { authority_key, token })
    }
}

/// Writes a new secret that only its owner can read. An existing file is never replaced.
pub fn create_file(path: &Path) -> Result<()> {
    let IssuedCertificate { certificate, key } = authority::create_ca_certificate()?;
    let mut random = [0; TOKEN_BYTES];
    SystemRandom::new().fill(&mut random).map_err(|_| anyhow!("the system's random number generator failed"))?;
    let token = hex::encode(random);
    // Put the token first and the private key last. A truncated copy of the file then lacks the private key, and cannot
    // be mistaken for a valid secret that has no token.
    let text = format!(
        "-----BEGIN {TOKEN_LABEL}-----\n{token}\n-----END {TOKEN_LABEL}-----\n{}{}",
        certificate.pem(),
        key.serialize_pem()
    );

    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file = opened.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => {
            anyhow!("{} exists, and a cluster may depend on it; nothing was written", path.display())
        }
        _ => anyhow!("{}: {error}", path.display()),
    })?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(|error| {
        let _ = fs::remove_file(path);
        anyhow!("{}: {error}", path.display())
    })
}

impl IssueCertificate for CertificateSubject {
    fn issue(&self, secret: &Path) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), TlsError> {
        let now = OffsetDateTime::now_utc();
        let validity = now - CLOCK_SKEW_TOLERANCE..now + CLOCK_SKEW_TOLERANCE;
        let issued =
            Secret::read(secret).and_then(|read| authority::issue(secret, &read.authority_key, self, validity));
        let IssuedCertificate { certificate, key } = issued.map_err(|error| TlsError::new(format!("{error:#}")))?;
        Ok((certificate.into(), PrivateKeyDer::Pkcs8(key.serialize_der().into())))
    }
}
