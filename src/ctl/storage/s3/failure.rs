//! The ways in which a request to S3 fails. Of an error's XML only the code is shown, since the rest can repeat the
//! access key, the region and the endpoint.

use std::fmt;

/// Letters of a code that are shown.
const CODE_LETTERS_MAX: usize = 64;

/// The code for a conditional write that has met another request.
pub(super) const CONFLICT: &str = "ConditionalRequestConflict";

pub(super) enum Failure {
    /// No complete answer came, so the request may have happened.
    Unanswered(String),
    Refused {
        status: u16,
        /// As `NoSuchKey`; empty if the answer has none.
        code: String,
    },
}

impl Failure {
    pub fn of_answer(status: u16, body: &[u8]) -> Failure {
        let body = String::from_utf8_lossy(body);
        let rest = body.split_once("<Code>").map_or("", |(_, rest)| rest);
        let code = rest.chars().take_while(char::is_ascii_alphanumeric).take(CODE_LETTERS_MAX).collect();
        Failure::Refused { status, code }
    }

    pub fn has_status(&self, wanted: u16) -> bool {
        matches!(self, Failure::Refused { status, .. } if *status == wanted)
    }

    pub fn has_code(&self, wanted: &str) -> bool {
        matches!(self, Failure::Refused { code, .. } if code == wanted)
    }

    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Failure::Unanswered(_) => true,
            // The end of an upload sends its status before its work, and so can fail with 200.
            // A redirect is not followed, since it would send the data to another host. Proxies answer with 520 and
            // above.
            Failure::Refused { status: 200 | 307 | 408 | 429 | 500 | 502..=504 | 520..=524, .. } => true,
            Failure::Refused { code, .. } => {
                matches!(code.as_str(), "RequestTimeout" | "SlowDown" | CONFLICT | "OperationAborted")
            }
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (status, code) = match self {
            Failure::Unanswered(why) => return write!(out, "S3 does not answer: {why}"),
            Failure::Refused { status, code } => (status, code.as_str()),
        };
        let advice = match (status, code) {
            (300..400, _) | (_, "AuthorizationQueryParametersError") => "; AWS_REGION must be the region of the bucket",
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                "; check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            (_, "ExpiredToken" | "InvalidToken") => "; renew AWS_SESSION_TOKEN",
            (403, _) => "; check the rights of the credentials, and the clock of this machine",
            (_, "NoSuchBucket") => "; create the bucket first",
            (_, "InvalidObjectState") => "; the object is archived, and must be restored in S3 first",
            _ => "",
        };
        let code = if code.is_empty() { "an error" } else { code };
        write!(out, "S3 answers with {code} (status {status}){advice}")
    }
}
