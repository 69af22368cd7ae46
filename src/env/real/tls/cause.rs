//! Turns handshake and certificate errors into messages for administrators. A message stays identical between attempts,
//! so that the log can deduplicate it.

use std::{
    io,
    time::{Duration, SystemTime},
};

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, pki_types::UnixTime};

const WRONG_KEY_USAGE_MESSAGE: &str = "has the wrong extended key usage: a node's needs serverAuth and clientAuth, a client's \
                           clientAuth, and only a node's opens the ports between nodes";
const UNKNOWN_AUTHORITY_MESSAGE: &str = "is signed by an unknown authority";
const NO_CERTIFICATE_MESSAGE: &str =
    "the other side demands a TLS certificate, and this side has none; `ctl` takes one with --cert and --key";

/// The last second of the year 9999, as Unix time. No certificate expires later, and a later date cannot be formatted.
const FORMATTABLE_DATE_MAX: Duration = Duration::from_secs(253_402_300_799);

/// Formats a time since the Unix epoch as an RFC 3339 date.
pub(super) fn format_date(time: Duration) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + time.min(FORMATTABLE_DATE_MAX)).to_string()
}

/// Describes `error` as a phrase that completes "the certificate ...".
pub(super) fn describe_certificate_error(error: &CertificateError) -> String {
    let date = |time: &UnixTime| format_date(Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!("has expired at {}", date(not_after)),
        CertificateError::Expired => "has expired before its validity period began".into(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid yet: it begins at {}, or this machine's clock is wrong", date(not_before))
        }
        // A certificate from an unknown CA can also show up as a bad signature, because all CAs created by `matrixkv
        // cert ca` have the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "{UNKNOWN_AUTHORITY_MESSAGE}: the secret, security.ca-path or --ca has another one, or an intermediate certificate is missing"
        ),
        CertificateError::NotValidForNameContext { .. } => format!("has the wrong name: {error}"),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            WRONG_KEY_USAGE_MESSAGE.into()
        }
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => "is that of an authority, and not of a node or client".into(),
            Some(webpki::Error::UnsupportedCertVersion) => "has no extensions: X.509 version 3 is needed".into(),
            _ => format!("is not valid: {other}"),
        },
        other => format!("is not valid: {other}"),
    }
}

/// Explains why the peer rejected our certificate. Returns `None` if `alert` is not about a certificate.
fn describe_alert(alert: AlertDescription) -> Option<String> {
    let reason = match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => {
            return Some(NO_CERTIFICATE_MESSAGE.into());
        }
        AlertDescription::CertificateExpired => "has expired or is not valid yet",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => UNKNOWN_AUTHORITY_MESSAGE,
        AlertDescription::UnsupportedCertificate => WRONG_KEY_USAGE_MESSAGE,
        AlertDescription::BadCertificate => "has the wrong name for the address that was dialled, or is malformed",
        AlertDescription::CertificateUnknown => "is not valid; the log of the other side has the reason",
        _ => return None,
    };
    Some(format!("the other side refuses the TLS certificate of this side, which {reason}"))
}

/// Describes a TLS failure. Returns `None` if `error` comes from the underlying connection instead.
pub(in crate::real) fn describe_tls_error(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref()?;
    let cause = match error {
        Error::InvalidCertificate(error) => {
            Some(format!("the TLS certificate of the other side {}", describe_certificate_error(error)))
        }
        Error::NoCertificatesPresented => Some("the other side shows no certificate, and this port demands one".into()),
        Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion) => Some(
            "the other side does not speak TLS, and this side does: both need a secret or certificates, or neither"
                .into(),
        ),
        Error::AlertReceived(alert) => describe_alert(*alert),
        _ => None,
    };
    Some(cause.unwrap_or_else(|| format!("TLS fails: {error}")))
}

/// Replaces the message of a handshake error with an explanation for administrators.
pub(super) fn handshake_error(error: io::Error) -> io::Error {
    let cause =
        describe_tls_error(&error).unwrap_or_else(|| format!("the connection ends during the TLS handshake: {error}"));
    io::Error::new(error.kind(), cause)
}

/// Converts a read error to `PermissionDenied` if the server rejected our certificate. That error kind tells the caller
/// that the server processed none of the bytes sent. In TLS 1.3 the client finishes its handshake before the server
/// verifies the certificate, so a rejection only surfaces on a read.
pub(in crate::real) fn certificate_rejection(error: &io::Error) -> Option<io::Error> {
    let Error::AlertReceived(alert) = error.get_ref()?.downcast_ref()? else { return None };
    Some(io::Error::new(io::ErrorKind::PermissionDenied, describe_alert(*alert)?))
}
