//! A cluster's certificate authority (CA), which signs the certificates of nodes and clients.

use std::{collections::BTreeSet, ops::Range, path::Path};

use anyhow::{Context as _, Result, bail, ensure};
use matrixkv_env::real::{CertificateAuthorities, is_valid_for_host};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, ServerName};
use time::{Duration, OffsetDateTime};

/// The common name of every MatrixKV CA. Only their keys distinguish them.
pub const AUTHORITY_NAME: &str = "MatrixKV CA";

/// A certificate that a process issues for itself is valid for this long before and after the current time, so that a
/// wrong clock does not isolate a node. A CA certificate is backdated by the same amount.
pub const CLOCK_SKEW_TOLERANCE: Duration = Duration::days(180);
const AUTHORITY_LIFETIME: Duration = Duration::days(3650);

/// The start of the message of an error that prevents a certificate from being issued.
const ISSUE_FAILED: &str = "no certificate was created";

/// The identity for which a certificate is issued.
#[derive(Debug)]
pub struct CertificateSubject {
    /// The common name. The etcd API treats it as a user name.
    pub name: String,
    /// The host names and IP addresses of a node. Empty for a client.
    pub hosts: Vec<String>,
}

impl CertificateSubject {
    /// Returns the subject for a node that uses a cluster secret. The common name contains a space, so that it cannot
    /// match a user.
    pub fn node(mut hosts: BTreeSet<String>) -> CertificateSubject {
        hosts.extend(["localhost", "127.0.0.1", "::1"].map(String::from));
        // Drop names that are not valid for TLS, such as a container ID that consists only of digits. No client could
        // dial them.
        hosts.retain(|host| ServerName::try_from(host.as_str()).is_ok());
        CertificateSubject { name: "MatrixKV node".into(), hosts: hosts.into_iter().collect() }
    }

    /// Returns the subject of the client certificate that the `ctl` tool uses when it is given the cluster's secret
    /// file.
    pub fn ctl() -> CertificateSubject {
        CertificateSubject { name: "MatrixKV ctl".into(), hosts: Vec::new() }
    }
}

/// A newly issued certificate and its private key.
pub struct IssuedCertificate {
    /// The signed certificate.
    pub certificate: Certificate,
    /// The certificate's private key.
    pub key: KeyPair,
}

/// Creates the certificate and key of a new CA.
pub fn create_ca_certificate() -> Result<IssuedCertificate> {
    let key = KeyPair::generate().context(ISSUE_FAILED)?;
    let certificate = authority_params()?.self_signed(&key).context(ISSUE_FAILED)?;
    Ok(IssuedCertificate { certificate, key })
}

/// Signs a certificate for `subject` with `authority_key`, and verifies it against the CA file `ca` in the same way as
/// peers will.
pub fn issue(
    ca: &Path,
    authority_key: &KeyPair,
    subject: &CertificateSubject,
    validity: Range<OffsetDateTime>,
) -> Result<IssuedCertificate> {
    let authorities = CertificateAuthorities::read(ca)?;
    let mut params = base_certificate_params(&subject.name, subject.hosts.clone(), validity)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if !subject.hosts.is_empty() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    // Include the authority key identifier only if it matches the CA's own. OpenSSL rejects a certificate if the two
    // differ.
    let identifier = authority_params()?.key_identifier(authority_key);
    let has_identifier = |ca: &CertificateDer| ca.windows(identifier.len()).any(|bytes| bytes == identifier);
    params.use_authority_key_identifier_extension = authorities.certificates().iter().any(has_identifier);

    let key = KeyPair::generate().context(ISSUE_FAILED)?;
    let certificate = params.signed_by(&key, &Issuer::new(authority_params()?, authority_key)).context(ISSUE_FAILED)?;
    verify(ca, &authorities, certificate.der(), &subject.hosts).context(ISSUE_FAILED)?;
    Ok(IssuedCertificate { certificate, key })
}

/// Verifies a new certificate against the `authorities` from the file `ca`. `hosts` is empty for a client certificate.
pub fn verify(
    ca: &Path,
    authorities: &CertificateAuthorities,
    certificate: &CertificateDer,
    hosts: &[String],
) -> Result<()> {
    let is_named = |host: &&String| is_valid_for_host(certificate, &host.replacen("*.", "any.", 1));
    if let Some(host) = hosts.iter().find(|host| !is_named(host)) {
        bail!("{host:?} is no host name or IP address; write it without a port and without brackets");
    }
    let chain = std::slice::from_ref(certificate);
    let checked = if hosts.is_empty() { authorities.check_client(chain) } else { authorities.check_node(chain) };
    let expires_at = checked.with_context(|| {
        format!(
            "{} would not verify it. Either the CA's key does not fit that file, or `matrixkv cert ca` has not made this \
             authority: then sign with the tool that has. The check found",
            ca.display()
        )
    })?;
    let has_expired = i128::from(expires_at.as_secs()) < i128::from(OffsetDateTime::now_utc().unix_timestamp());
    ensure!(!has_expired, "the authority in {} has expired; docs/security.md has the steps to another", ca.display());
    Ok(())
}

fn authority_params() -> Result<CertificateParams> {
    let now = OffsetDateTime::now_utc();
    let mut params =
        base_certificate_params(AUTHORITY_NAME, Vec::new(), now - CLOCK_SKEW_TOLERANCE..now + AUTHORITY_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn base_certificate_params(
    name: &str,
    hosts: Vec<String>,
    validity: Range<OffsetDateTime>,
) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).context(ISSUE_FAILED)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // Clamp to the Unix epoch: a machine may boot with its clock at 1970, and webpki rejects earlier dates.
    params.not_before = validity.start.max(OffsetDateTime::UNIX_EPOCH);
    params.not_after = validity.end;
    Ok(params)
}
