//! Authenticates and authorizes clients. Every node caches the cluster's users, so that requests do not wait for
//! Prophet.
//!
//! While the cluster has no users, any client that can reach the node has full access. The exception is a node that
//! uses TLS and tokens without requiring client certificates, unless it is configured as `insecure`. A node whose
//! cluster secret contains the first administrator's token serves no client until Prophet has added that user.
//!
//! A cluster that was founded with `await-restore` is *closed*: it serves only administration and restores. Its clients
//! are refused before they are authenticated, because their users are not restored yet, and a client does not retry
//! after an authentication error.
//!
//! Invariant: a node serves clients only once it knows that its cluster is open (simulator check `Backup`, test
//! `a_closed_cluster_serves_no_client_until_it_is_restored`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use matrixkv_base::{
    config::SecurityConfig,
    probe::probe,
    types::{KeyRange, Role, User},
    wire::Op,
};
use matrixkv_client::token_hash;
use matrixkv_core::health::{CLOSED_CLUSTER_HELP, CLOSED_CLUSTER_PROBLEM};
use tokio::sync::Notify;

use crate::{
    error::{Cause, Error},
    status::NodeStatus,
};

const STARTUP_ERROR_HINT: &str = "If this lasts, ask another node, and read the log of this one";
const AWAITING_FIRST_ADMIN_MESSAGE: &str = "it waits until Prophet has added the first administrator";

/// A node's cache of the cluster's users, which authenticates its clients.
pub struct AccessControl {
    /// Whether token authentication is enabled.
    requires_tokens: bool,
    /// Whether every client has full access while the cluster has no users.
    is_open_without_users: bool,
    /// Whether the node's configured cluster secret contains the first administrator's token. Prophet will then add
    /// that user, so an empty user list is only temporary.
    awaits_first_admin: bool,
    /// The cluster's users. `None` until the node has learned them.
    known_users: RwLock<Option<Arc<UserIndex>>>,
    /// Whether this node knows that its cluster is open to clients. False while `known_users` is `None`.
    is_cluster_open: AtomicBool,
    /// The node's status. While `known_users` is `None`, it provides the reason.
    status: Arc<NodeStatus>,
    /// Returns the time since the Unix epoch, against which rotated tokens expire.
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Notified when the cached user list may be out of date.
    pub user_refresh_needed: Notify,
}

/// The cluster's users, indexed by name and by token.
struct UserIndex {
    by_name: BTreeMap<String, Arc<User>>,
    /// Users by token hash. The entry of a rotated token also holds its expiry time.
    by_token_hash: BTreeMap<[u8; 32], (Arc<User>, Option<Duration>)>,
}

/// The sender of a request, as the result of authentication.
#[derive(Clone, Debug)]
pub enum Caller {
    /// Any client of a node that requires no token. Has full access.
    Anonymous,
    /// The node cannot authenticate clients yet, for the given reason: it does not know the users, or is waiting for
    /// the first administrator.
    NotReady(Arc<str>),
    /// A client of a cluster that is closed until it is restored.
    ClusterClosed,
    /// A client without a valid token, and the reason for rejecting it.
    Unauthenticated(&'static str),
    /// An authenticated user.
    User(Arc<User>),
}

/// The credentials that a client presents.
#[derive(Clone)]
pub struct Token {
    /// The SHA-256 hash of the secret token that the client sent. `None` if the client authenticated as `name` with a
    /// certificate instead.
    hash: Option<[u8; 32]>,
    /// The user name, if the client sent one.
    name: Option<String>,
}

impl Token {
    /// Creates credentials from the token `secret` and an optional user name.
    pub fn new(secret: &[u8], name: Option<String>) -> Token {
        Token { hash: Some(token_hash(secret)), name }
    }

    /// Creates credentials for the user named in a verified client certificate.
    pub fn from_certificate(name: String) -> Token {
        Token { hash: None, name: Some(name) }
    }

    /// Returns whether the name that the client sent, if any, matches `user`. The name `default` matches every user,
    /// because Redis clients send it when they have only a password.
    fn matches_user(&self, user: &User) -> bool {
        self.name.as_ref().is_none_or(|name| name == "default" || *name == user.name)
    }
}

impl AccessControl {
    /// Creates the user cache. `users` is the list that the node last knew, if any, and `is_closed` is
    /// whether the cluster was closed to clients at that time.
    pub fn new(config: &SecurityConfig, users: Option<Vec<User>>, is_closed: bool) -> AccessControl {
        let awaits_first_admin = config.first_admin.is_some() && config.token_auth;
        AccessControl {
            requires_tokens: config.token_auth,
            is_open_without_users: !config.has_tls()
                || config.client_cert_auth
                || config.insecure
                || !config.token_auth,
            awaits_first_admin,
            is_cluster_open: AtomicBool::new(users.is_some() && !is_closed),
            known_users: RwLock::new(users.map(|users| Arc::new(UserIndex::new(users)))),
            status: Arc::default(),
            clock: Box::new(|| Duration::MAX),
            user_refresh_needed: Notify::new(),
        }
    }

    /// Sets the node's `status`, which explains why the node has not joined its cluster yet, and the function that
    /// reads the wall clock.
    pub(crate) fn with_status_and_clock(
        self,
        status: Arc<NodeStatus>,
        clock: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> AccessControl {
        AccessControl { status, clock: Box::new(clock), ..self }
    }

    /// Returns why the node has not joined its cluster yet, or `None` if it has. It counts as joined once it knows the
    /// cluster's users.
    pub fn why_not_joined(&self) -> Option<Arc<str>> {
        self.known_users().is_none().then(|| self.status.why_not_joined())
    }

    /// Returns the reason for rejecting clients if the node has joined its cluster but the first administrator does not
    /// exist yet.
    pub(crate) fn missing_admin_reason(&self) -> Option<&'static str> {
        let is_empty = || self.known_users().as_ref().is_some_and(|users| users.by_name.is_empty());
        (self.awaits_first_admin && is_empty()).then_some(AWAITING_FIRST_ADMIN_MESSAGE)
    }

    /// Returns whether this node knows of at least one user.
    pub(crate) fn has_users(&self) -> bool {
        self.known_users().as_ref().is_some_and(|users| !users.by_name.is_empty())
    }

    /// Replaces the cached users with the cluster's current list.
    pub fn set_users(&self, users: Vec<User>) {
        *self.known_users.write().expect("lock poisoned") = Some(Arc::new(UserIndex::new(users)));
    }

    /// Lets clients in. The users must be set first, or clients would be authenticated against those from before the
    /// restore.
    pub(crate) fn open_to_clients(&self) {
        self.is_cluster_open.store(true, Ordering::Release);
    }

    /// Returns the caller that every client counts as, unless this node knows that its cluster is open.
    pub(crate) fn refused_client(&self) -> Option<Caller> {
        if self.is_cluster_open.load(Ordering::Acquire) {
            return None;
        }
        Some(self.why_not_joined().map_or(Caller::ClusterClosed, Caller::NotReady))
    }

    /// Returns all users, or `None` if this node has not received the list yet.
    pub fn users(&self) -> Option<Vec<User>> {
        Some(self.known_users().as_ref()?.by_name.values().map(|user| User::clone(user)).collect())
    }

    fn known_users(&self) -> RwLockReadGuard<'_, Option<Arc<UserIndex>>> {
        self.known_users.read().expect("lock poisoned")
    }

    /// Authenticates a request by its token. Every caller is anonymous if token authentication is disabled.
    pub fn caller(&self, token: Option<&Token>) -> Caller {
        if self.requires_tokens { self.identify(token) } else { Caller::Anonymous }
    }

    /// Authenticates a request by its token, even if token authentication is disabled on this node.
    pub(crate) fn identify(&self, token: Option<&Token>) -> Caller {
        let known = self.known_users();
        let Some(users) = &*known else { return Caller::NotReady(self.status.why_not_joined()) };
        if users.by_name.is_empty() && self.awaits_first_admin {
            return Caller::NotReady(AWAITING_FIRST_ADMIN_MESSAGE.into());
        }
        if users.by_name.is_empty() && self.is_open_without_users {
            return Caller::Anonymous;
        }
        let Some(token) = token else { return Caller::Unauthenticated("a user's token is needed") };
        let found = match &token.hash {
            Some(hash) => users
                .by_token_hash
                .get(hash)
                .filter(|(user, _)| token.matches_user(user))
                .map(|(user, expiry)| (user, *expiry)),
            None => token.name.as_ref().and_then(|name| users.by_name.get(name)).map(|user| (user, None)),
        };
        match found {
            None => Caller::Unauthenticated("no user has this token"),
            Some((_, Some(expiry))) if (self.clock)() >= expiry => {
                probe!(Users, "an old token has ended");
                Caller::Unauthenticated("this token was rotated, and has expired")
            }
            Some((user, expiry)) => {
                probe!(Users, expiry.is_some(), "an old token is still valid");
                Caller::User(user.clone())
            }
        }
    }
}

/// Returns the error that a [`Caller::ClusterClosed`] gets.
pub fn closed_cluster_error() -> Error {
    Error::new(Cause::Starting, format!("{CLOSED_CLUSTER_PROBLEM}. An administrator must {CLOSED_CLUSTER_HELP}"))
}

impl UserIndex {
    fn new(all: Vec<User>) -> UserIndex {
        let mut users = UserIndex { by_name: BTreeMap::new(), by_token_hash: BTreeMap::new() };
        for user in all.into_iter().map(Arc::new) {
            users
                .by_token_hash
                .extend(user.old_tokens.iter().map(|old| (old.hash, (user.clone(), Some(old.expires_at)))));
            users.by_token_hash.insert(user.token_hash, (user.clone(), None));
            users.by_name.insert(user.name.clone(), user);
        }
        users
    }
}

impl Caller {
    /// Returns the caller's name for logs and error messages.
    pub fn name(&self) -> &str {
        match self {
            Caller::Anonymous => "",
            Caller::NotReady(_) | Caller::ClusterClosed => "unknown",
            Caller::Unauthenticated(_) => "a stranger",
            Caller::User(user) => &user.name,
        }
    }

    /// Returns an error unless the caller has `role`.
    pub fn require_role(&self, role: Role) -> Result<(), Error> {
        self.require_permission(|user| user.has_role(role), || format!("this needs the role {role:?}").to_lowercase())
    }

    /// Returns an error unless the caller may take a backup.
    pub fn require_backup_access(&self) -> Result<(), Error> {
        self.require_permission(User::may_read_all, || "this needs the role admin, or the right to back up".into())
    }

    /// Returns an error unless the caller may execute `op`.
    pub fn require_op_access(&self, op: &Op) -> Result<(), Error> {
        match op {
            // These operations are not limited to a single key, so they could reach other users' keys. Only an
            // administrator may execute them.
            Op::Split { .. } | Op::Export { .. } | Op::Scan { .. } | Op::Txn(_) | Op::Range(_) => {
                self.require_role(Role::Admin)
            }
            Op::Read(_) | Op::Write(_) => self.require_key_access(op.key(), op.is_read()),
        }
    }

    /// Returns an error unless the caller may read `key` (if `is_read`) or write it (otherwise).
    pub fn require_key_access(&self, key: &[u8], is_read: bool) -> Result<(), Error> {
        match is_read {
            true => self.require_permission(|user| user.may_read(key), || "this key may not be read".into()),
            false => self.require_permission(|user| user.may_write(key), || "this key may not be written".into()),
        }
    }

    /// Returns whether the caller is a user without write access to any key.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Caller::User(user) if user.role != Role::Admin && !user.grants.iter().any(|grant| grant.may_write))
    }

    /// Returns an error unless the caller may write at least one key.
    pub fn require_write_access(&self) -> Result<(), Error> {
        self.require_permission(|_| !self.is_read_only(), || "no key may be written".into())
    }

    /// Returns this caller with its read-only permissions removed. Fails if it may not write any key.
    pub fn restrict_to_writable(&self) -> Result<Caller, Error> {
        self.require_write_access()?;
        let Some(mut user) = self.user()?.cloned() else { return Ok(self.clone()) };
        user.grants.retain(|grant| grant.may_write);
        user.may_back_up = false;
        Ok(Caller::User(Arc::new(user)))
    }

    /// Returns the parts of `range` that the caller may read, in ascending order.
    pub(crate) fn readable_ranges(&self, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        Ok(self.user()?.map_or_else(|| vec![range.clone()], |user| user.readable_ranges(&range)))
    }

    fn require_permission(
        &self,
        allows: impl FnOnce(&User) -> bool,
        reason: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        match self.user()? {
            Some(user) if !allows(user) => {
                probe!(Users, "a user is denied a request");
                Err(Error::denied(format!("{}, by the user {:?}", reason(), user.name)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the authenticated user, or `None` for an anonymous caller with full access. Fails for all other callers.
    fn user(&self) -> Result<Option<&User>, Error> {
        match self {
            Caller::Anonymous => Ok(None),
            Caller::NotReady(reason) => {
                Err(Error::new(Cause::Starting, format!("this node is starting: {reason}. {STARTUP_ERROR_HINT}")))
            }
            Caller::ClusterClosed => Err(closed_cluster_error()),
            Caller::Unauthenticated(reason) => Err(Error::new(Cause::Unauthenticated, *reason)),
            Caller::User(user) => Ok(Some(user)),
        }
    }
}
