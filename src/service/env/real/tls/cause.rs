//! The cause of a failed handshake or of a bad certificate, in words for an administrator. They stay the same from one
//! try to the next, so that the log can fold them.

use std::{
    io,
    time::{Duration, SystemTime},
};

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, pki_types::UnixTime};

const WRONG_USAGE: &str = "has the wrong extended key usage: a node's needs serverAuth and clientAuth, a client's \
                           clientAuth, and only a node's opens the ports between nodes";
const UNKNOWN_AUTHORITY: &str = "is signed by an unknown authority";
const NO_CERTIFICATE: &str =
    "the other side demands a TLS certificate, and this side has none; `ctl` takes one with --cert and --key";

/// The last second of the year 9999. No certificate lasts longer, and no later date can be written.
const LAST_DATE: Duration = Duration::from_secs(253_402_300_799);

/// A time since 1970 as a date.
pub(super) fn date(time: Duration) -> String {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + time.min(LAST_DATE)).to_string()
}

/// The end of a sentence that begins with a certificate.
pub(super) fn of_certificate(error: &CertificateError) -> String {
    let date = |time: &UnixTime| date(Duration::from_secs(time.as_secs()));
    match error {
        CertificateError::ExpiredContext { not_after, .. } => format!("has expired at {}", date(not_after)),
        CertificateError::Expired => "has expired before it began".into(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid yet: it begins at {}, or this machine's clock is wrong", date(not_before))
        }
        // All authorities of `matrixkv cert ca` have one name, so another one shows by its signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "{UNKNOWN_AUTHORITY}: the secret, security.ca-path or --ca has another one, or an intermediate certificate is missing"
        ),
        CertificateError::NotValidForNameContext { .. } => format!("has the wrong name: {error}"),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => WRONG_USAGE.into(),
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => "is that of an authority, and not of a node or client".into(),
            Some(webpki::Error::UnsupportedCertVersion) => "has no extensions: X.509 version 3 is needed".into(),
            _ => format!("is not valid: {other}"),
        },
        other => format!("is not valid: {other}"),
    }
}

/// The reason why the other side has refused the certificate of this side, if the alert is of that kind.
fn of_alert(alert: AlertDescription) -> Option<String> {
    let why = match alert {
        AlertDescription::CertificateRequired | AlertDescription::NoCertificate => return Some(NO_CERTIFICATE.into()),
        AlertDescription::CertificateExpired => "has expired or is not valid yet",
        AlertDescription::UnknownCA | AlertDescription::DecryptError => UNKNOWN_AUTHORITY,
        AlertDescription::UnsupportedCertificate => WRONG_USAGE,
        AlertDescription::BadCertificate => "has the wrong name for the address that was dialled, or is malformed",
        AlertDescription::CertificateUnknown => "is not valid; the log of the other side has the reason",
        _ => return None,
    };
    Some(format!("the other side refuses the TLS certificate of this side, which {why}"))
}

/// The cause of a failure of TLS; `None` if the connection itself has failed.
pub(in crate::env::real) fn cause(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref()?;
    let cause = match error {
        Error::InvalidCertificate(error) => {
            Some(format!("the TLS certificate of the other side {}", of_certificate(error)))
        }
        Error::NoCertificatesPresented => Some("the other side shows no certificate, and this port demands one".into()),
        Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion) => Some(
            "the other side does not speak TLS, and this side does: both need a secret or certificates, or neither"
                .into(),
        ),
        Error::AlertReceived(alert) => of_alert(*alert),
        _ => None,
    };
    Some(cause.unwrap_or_else(|| format!("TLS fails: {error}")))
}

/// The error of a handshake with its cause in words.
pub(super) fn of_handshake(error: io::Error) -> io::Error {
    let cause = cause(&error).unwrap_or_else(|| format!("the connection ends during the TLS handshake: {error}"));
    io::Error::new(error.kind(), cause)
}

/// In TLS 1.3 a caller's handshake ends before the other side judges its certificate. So it learns of a refusal when it
/// reads. That error has the kind `PermissionDenied`, which means that the other side has taken none of the bytes.
pub(in crate::env::real) fn refusal(error: &io::Error) -> Option<io::Error> {
    let Error::AlertReceived(alert) = error.get_ref()?.downcast_ref()? else { return None };
    Some(io::Error::new(io::ErrorKind::PermissionDenied, of_alert(*alert)?))
}
