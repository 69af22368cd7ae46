//! The interfaces through which the node authenticates the layer's clients, and admits and measures their requests.

use std::sync::Arc;

use bytes::Bytes;
use matrixkv_base::types::User;

use crate::{
    format::Status,
    host::{Permit, ResultFuture},
};

/// The client at the other end of a connection.
pub trait ConnectedClient: Send + Sync + 'static {
    /// Authenticates a request. `login` is the user's name and token, if the request has credentials.
    fn sign_in<'a>(&'a self, login: Option<(&'a str, &'a [u8])>) -> ResultFuture<'a, Box<dyn Caller>, Status>;
}

/// The authenticated sender of a request.
pub trait Caller: Send + Sync + 'static {
    /// Returns the user's name, which is empty in a cluster without users.
    fn user(&self) -> &str;
    /// Returns the name of the etcd keyspace that the caller's requests operate on. A keyspace is named after the user
    /// who owns it, and the default keyspace has an empty name.
    fn keyspace(&self) -> &str;
    /// Returns whether the user may write to its keyspace.
    fn may_write(&self) -> bool;
    /// Returns the user if it is restricted to certain key prefixes within its keyspace, and otherwise `None`.
    fn restricted_user(&self) -> Option<Arc<User>>;
    /// Returns whether the credentials are still valid for the same user, and the user has not lost any permission.
    fn is_still_valid(&self) -> bool;
    /// Counts a request as in flight until the permit is dropped. Fails if too many requests are in flight.
    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status>;
    /// Runs `call` and records it for the metrics and for `ctl top`. `key` is the request's first key, and `bytes` is
    /// the size of the request.
    fn run_with_metrics<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: ResultFuture<'a, Bytes, Status>,
    ) -> ResultFuture<'a, Bytes, Status>;
}
