//! The ways in which a request to S3 or STS fails. Of an error's XML only the code is shown, since the rest can repeat
//! the access key, the region and the endpoint.

use std::fmt;

use bytes::Bytes;
use http::Response;
use matrixkv_backup::ErrorKind;
use matrixkv_client::http::RequestError;

/// The number of letters of a code that are shown.
const CODE_LETTERS_MAX: usize = 64;

/// The code for a conditional write that has met another request.
pub(super) const CONFLICT: &str = "ConditionalRequestConflict";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    S3,
    Sts,
}

pub(super) enum Failure {
    /// No complete response came, so the request may have taken effect.
    NoResponse(Service, String),
    Refused {
        service: Service,
        status: u16,
        /// A code such as `NoSuchKey`, or empty if the response has none.
        code: String,
    },
    /// Web identity has given no credentials, for another reason than a failed request.
    NoCredentials(String),
}

/// Returns the text of the first element `name` in `xml`.
pub(super) fn xml_field<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

impl Failure {
    /// Returns the response if its status reports success.
    pub fn check(
        service: Service,
        response: Result<Response<Bytes>, RequestError>,
    ) -> Result<Response<Bytes>, Failure> {
        match response {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(Failure::refusal(service, &response)),
            Err(RequestError::NotSent(reason) | RequestError::Lost(reason)) => {
                Err(Failure::NoResponse(service, reason))
            }
        }
    }

    pub fn refusal(service: Service, response: &Response<Bytes>) -> Failure {
        let body = String::from_utf8_lossy(response.body());
        let code = xml_field(&body, "Code").unwrap_or_default();
        let code = code.chars().take_while(char::is_ascii_alphanumeric).take(CODE_LETTERS_MAX).collect();
        Failure::Refused { service, status: response.status().as_u16(), code }
    }

    /// Returns whether S3 has responded with this status.
    pub fn has_status(&self, wanted: u16) -> bool {
        matches!(self, Failure::Refused { service: Service::S3, status, .. } if *status == wanted)
    }

    pub fn has_code(&self, wanted: &str) -> bool {
        matches!(self, Failure::Refused { code, .. } if code == wanted)
    }

    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Failure::NoResponse(..) => true,
            // The end of an upload sends its status before its work, and so can fail with 200. A redirect is not
            // followed, since that would send the data to another host. Proxies respond with 520 and above.
            Failure::Refused { status: 200 | 307 | 408 | 429 | 500 | 502..=504 | 520..=524, .. } => true,
            Failure::Refused { code, .. } => matches!(
                code.as_str(),
                "RequestTimeout" | "SlowDown" | CONFLICT | "OperationAborted" | "Throttling" | "IDPCommunicationError"
            ),
            Failure::NoCredentials(_) => false,
        }
    }

    pub fn kind(&self) -> ErrorKind {
        match self {
            _ if self.is_transient() => ErrorKind::Storage,
            Failure::Refused { service: Service::S3, status, code } => match (status, code.as_str()) {
                (401, _)
                | (
                    _,
                    "ExpiredToken"
                    | "InvalidToken"
                    | "TokenRefreshRequired"
                    | "InvalidTokenId"
                    | "InvalidAccessKeyId"
                    | "SignatureDoesNotMatch",
                ) => ErrorKind::CredentialsRefused,
                // Ceph and MinIO have quotas for buckets.
                (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => ErrorKind::StorageFull,
                (403, _) | (_, "InvalidObjectState") => ErrorKind::AccessDenied,
                _ => ErrorKind::Storage,
            },
            _ => ErrorKind::CredentialsRefused,
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if *self == Service::S3 { "S3" } else { "STS" })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (service, status, code) = match self {
            Failure::NoResponse(service, reason) => return write!(out, "{service} does not answer: {reason}"),
            Failure::NoCredentials(reason) => return out.write_str(reason),
            Failure::Refused { service, status, code } => (service, status, code.as_str()),
        };
        let advice = match (status, code) {
            (400..500, _) if *service == Service::Sts => {
                "; check AWS_WEB_IDENTITY_TOKEN_FILE, AWS_ROLE_ARN and the trust policy of that role"
            }
            (300..400, _) | (_, "AuthorizationQueryParametersError") => "; AWS_REGION must be the region of the bucket",
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                "; check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            (_, "ExpiredToken" | "InvalidToken") => "; renew AWS_SESSION_TOKEN",
            (_, "NoSuchBucket") => "; create the bucket first",
            (_, "InvalidObjectState") => "; the object is archived, and must be restored in S3 first",
            _ if self.kind() == ErrorKind::StorageFull => "; the bucket is full",
            (403, _) => "; check the rights of the credentials, and the clock of this machine",
            _ => "",
        };
        let code = if code.is_empty() { "an error" } else { code };
        write!(out, "{service} answers with {code} (status {status}){advice}")
    }
}
