//! The header `Client-Session: NAME NUMBER`, which makes writes safe to retry. Unlike `Idempotency-Key`, it puts no
//! limit on the write rate.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use matrixkv_base::wire::SessionSequence;
use matrixkv_node::access::Caller;

use crate::error::ApiError;

pub const CLIENT_SESSION: HeaderName = HeaderName::from_static("client-session");

const SESSION_NAME_BYTES_MAX: usize = 255;

/// How far a client session's sequence number may exceed the current Unix time in microseconds: about 142 years. The
/// limit moves with the clock, because a shard accepts a new session only if its sequence number is higher than those
/// of all expired sessions. With a fixed maximum, one request that used the maximum would block all new sessions
/// forever.
const SEQUENCE_AHEAD_OF_CLOCK_MAX: u64 = 1 << 52;

/// A parsed `Client-Session` header: the session's name and the write's sequence number.
pub struct ClientSession {
    name: String,
    sequence_number: u64,
}

impl ClientSession {
    pub fn from_headers(headers: &HeaderMap) -> Result<Option<ClientSession>, ApiError> {
        let Some(value) = headers.get(CLIENT_SESSION) else { return Ok(None) };
        if headers.get_all(CLIENT_SESSION).iter().any(|other| other != value) {
            return Err(ApiError::bad_request("", format!("{CLIENT_SESSION} is given twice")));
        }
        ClientSession::parse(value.to_str().unwrap_or_default()).map(Some)
    }

    /// Parses the value of a `Client-Session` header.
    pub fn parse(value: &str) -> Result<ClientSession, ApiError> {
        match value
            .split_once(' ')
            .filter(|_| value.is_ascii())
            .map(|(name, sequence_number)| (name, sequence_number.parse()))
        {
            Some((name, Ok(sequence_number @ 1..))) if (1..=SESSION_NAME_BYTES_MAX).contains(&name.len()) => {
                Ok(ClientSession { name: name.into(), sequence_number })
            }
            _ => {
                let valid =
                    format!("a name of 1 to {SESSION_NAME_BYTES_MAX} ASCII characters, a space and a number above 0");
                Err(ApiError::bad_request("", format!("{CLIENT_SESSION}: expected {valid}, such as \"7c1f0a52 1\"")))
            }
        }
    }

    /// Returns the [`SessionSequence`] that identifies this write by the name of `caller`, the session name and the
    /// sequence number. Fails if the sequence number, read as a Unix time in microseconds, is too far ahead of
    /// `unix_time`.
    pub fn to_write_sequence(&self, caller: &Caller, unix_time: Duration) -> Result<SessionSequence, ApiError> {
        let max = unix_time.as_micros() as u64 + SEQUENCE_AHEAD_OF_CLOCK_MAX;
        if self.sequence_number > max {
            let valid = format!("the number must be at most {max}; use the Unix time in microseconds, for example");
            return Err(ApiError::bad_request("", format!("{CLIENT_SESSION}: {valid}")));
        }
        Ok(SessionSequence::new(caller.name(), self.name.as_bytes(), self.sequence_number))
    }
}
