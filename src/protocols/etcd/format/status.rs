//! gRPC status codes and messages. Clients match on both, so every error that also exists in etcd uses etcd's exact
//! text.

#![allow(missing_docs, reason = "the names of the codes are gRPC's, and each text explains its constant")]

use std::borrow::Cow;

/// A gRPC status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code(pub u8);

impl Code {
    pub const UNKNOWN: Code = Code(2);
    pub const INVALID_ARGUMENT: Code = Code(3);
    pub const DEADLINE_EXCEEDED: Code = Code(4);
    pub const NOT_FOUND: Code = Code(5);
    pub const PERMISSION_DENIED: Code = Code(7);
    pub const RESOURCE_EXHAUSTED: Code = Code(8);
    pub const FAILED_PRECONDITION: Code = Code(9);
    pub const OUT_OF_RANGE: Code = Code(11);
    pub const UNIMPLEMENTED: Code = Code(12);
    pub const UNAVAILABLE: Code = Code(14);
    pub const DATA_LOSS: Code = Code(15);
    pub const UNAUTHENTICATED: Code = Code(16);

    /// Returns the HTTP status that the JSON gateway uses for this code.
    pub(crate) fn http_status(self) -> u16 {
        match self {
            Code::INVALID_ARGUMENT | Code::FAILED_PRECONDITION | Code::OUT_OF_RANGE => 400,
            Code::UNAUTHENTICATED => 401,
            Code::PERMISSION_DENIED => 403,
            Code::NOT_FOUND => 404,
            Code::RESOURCE_EXHAUSTED => 429,
            Code::UNIMPLEMENTED => 501,
            Code::UNAVAILABLE => 503,
            Code::DEADLINE_EXCEEDED => 504,
            _ => 500,
        }
    }
}

/// The gRPC status of a failed call. A server responds with [`Status::TIMED_OUT`] if a write may have been applied. Any
/// other status from a server means that the write had no effect, except that a candidate for a lock or an election may
/// have created its key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    pub code: Code,
    pub message: Cow<'static, str>,
}

macro_rules! texts {
    ($($name:ident = $code:ident $text:literal,)*) => {
        $(pub const $name: Status = Status { code: Code::$code, message: Cow::Borrowed($text) };)*
    };
}

impl Status {
    texts! {
        EMPTY_KEY = INVALID_ARGUMENT "etcdserver: key is not provided",
        KEY_NOT_FOUND = INVALID_ARGUMENT "etcdserver: key not found",
        VALUE_PROVIDED = INVALID_ARGUMENT "etcdserver: value is provided",
        LEASE_PROVIDED = INVALID_ARGUMENT "etcdserver: lease is provided",
        TOO_MANY_OPS = INVALID_ARGUMENT "etcdserver: too many operations in txn request",
        DUPLICATE_KEY = INVALID_ARGUMENT "etcdserver: duplicate key given in txn request",
        INVALID_SORT = INVALID_ARGUMENT "etcdserver: invalid sort option",
        TOO_LARGE = INVALID_ARGUMENT "etcdserver: request is too large",
        COMPACTED = OUT_OF_RANGE "etcdserver: mvcc: required revision has been compacted",
        FUTURE_REVISION = OUT_OF_RANGE "etcdserver: mvcc: required revision is a future revision",
        LEASE_NOT_FOUND = NOT_FOUND "etcdserver: requested lease not found",
        LEASE_EXISTS = FAILED_PRECONDITION "etcdserver: lease already exists",
        TTL_TOO_LARGE = OUT_OF_RANGE "etcdserver: too large lease TTL",
        TOO_MANY_REQUESTS = RESOURCE_EXHAUSTED "etcdserver: too many requests",
        NO_SPACE = RESOURCE_EXHAUSTED "etcdserver: mvcc: database space exceeded",
        USER_EMPTY = INVALID_ARGUMENT "etcdserver: user name is empty",
        AUTH_FAILED = INVALID_ARGUMENT "etcdserver: authentication failed, invalid user ID or password",
        AUTH_NOT_ENABLED = FAILED_PRECONDITION "etcdserver: authentication is not enabled",
        INVALID_TOKEN = UNAUTHENTICATED "etcdserver: invalid auth token",
        PERMISSION_DENIED = PERMISSION_DENIED "etcdserver: permission denied",
        NO_LEADER = UNAVAILABLE "etcdserver: no leader",
        CLOSED = UNAVAILABLE "matrixkv: a restore, an import or a deletion of this keyspace is not finished",
        BUSY = UNAVAILABLE "matrixkv: the sequencer of this keyspace is busy with a long write",
        DEPOSED = UNAVAILABLE "matrixkv: another node has taken over the keyspace",
        SESSION_EXPIRED = UNKNOWN "mutex: session is expired",
        NOT_ELECTED = UNKNOWN "election: not leader",
        NO_ELECTED_LEADER = UNKNOWN "election: no leader",
        LEADER_MISSING = UNKNOWN "\"leader\" field must be provided",
        STOPPED = UNAVAILABLE "etcdserver: server stopped",
        DEADLINE_EXCEEDED = DEADLINE_EXCEEDED "context deadline exceeded",
        TIMED_OUT = UNAVAILABLE "etcdserver: request timed out",
    }

    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into() }
    }

    /// Returns the status of a request that had no effect and may be retried.
    pub fn unavailable(reason: impl std::fmt::Display) -> Status {
        Status::new(Code::UNAVAILABLE, format!("matrixkv: {reason}"))
    }

    /// Returns the status of an invalid request for which etcd has no predefined message.
    pub fn invalid(reason: impl std::fmt::Display) -> Status {
        Status::new(Code::INVALID_ARGUMENT, format!("matrixkv: {reason}"))
    }
}
