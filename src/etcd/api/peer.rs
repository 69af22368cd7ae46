//! The clients of a node, and their users.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::types::User;

use crate::{
    format::Status,
    host::{Pending, Permit},
};

/// The other end of a connection.
pub trait Peer: Send + Sync + 'static {
    /// The sender of a request with this name and token of a user, or without any.
    fn sign_in<'a>(&'a self, login: Option<(&'a str, &'a [u8])>) -> Pending<'a, Box<dyn Caller>, Status>;
}

/// The sender of a request.
pub trait Caller: Send + Sync + 'static {
    /// The name of the user; empty in a cluster without users.
    fn user(&self) -> &str;
    /// The user whose keyspace it has; empty for that of the time without users.
    fn keyspace(&self) -> &str;
    /// Whether the user may change its keyspace.
    fn may_write(&self) -> bool;
    /// The user, if its prefixes limit the keys that it may use in its keyspace.
    fn limited_user(&self) -> Option<Arc<User>>;
    /// Whether the same login would still give the same user, with all the rights that it had.
    fn is_current(&self) -> bool;
    /// Counts a request as in flight, unless too many are.
    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status>;
    /// Measures a request with this first key and so many bytes, for the metrics and for `ctl top`.
    fn measure<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: Pending<'a, Bytes, Status>,
    ) -> Pending<'a, Bytes, Status>;
}
