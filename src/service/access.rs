//! Authenticates and authorizes clients. Every node caches the cluster's users, so that requests do not wait for
//! Prophet.
//!
//! While the cluster has no users, any client that can reach the node has full access, unless connections are encrypted
//! but clients present no certificate. A node whose secret contains the first administrator's token serves no client
//! until Prophet has added that user.

use std::{
    collections::BTreeMap,
    sync::{Arc, RwLock, RwLockReadGuard},
    time::Duration,
};

use ring::digest::{SHA256, digest};
use tokio::sync::Notify;

use crate::{
    config::SecurityConfig,
    error::{Cause, Error},
    probe::probe,
    status::NodeStatus,
    types::{KeyRange, Role, User},
    wire::Op,
};

const IF_IT_LASTS: &str = "If this lasts, ask another node, and read the log of this one";
const NO_FIRST_ADMIN: &str = "it waits until Prophet has added the first administrator";

/// A node's cache of the cluster's users, which authenticates its clients.
pub struct Access {
    /// Whether token authentication is enabled.
    wants_tokens: bool,
    /// Whether every client has full access while the cluster has no users.
    is_open: bool,
    /// Whether the node's secret contains the first administrator's token, in which case an empty user list is only
    /// temporary.
    expects_admin: bool,
    /// The cluster's users. `None` until the node has learned them.
    known: RwLock<Option<Arc<Users>>>,
    /// The node's status, which explains why the users are not known yet.
    node: Arc<NodeStatus>,
    /// Returns the time since the Unix epoch, against which rotated tokens expire.
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Notified when the cached user list may be out of date.
    pub stale: Notify,
}

struct Users {
    by_name: BTreeMap<String, Arc<User>>,
    /// Users by token hash. The entry of a rotated token also holds its expiry time.
    by_token: BTreeMap<[u8; 32], (Arc<User>, Option<Duration>)>,
}

/// The sender of a request, as the result of authentication.
#[derive(Clone, Debug)]
pub enum Caller {
    /// Any client of a node that requires no token. Has full access.
    Anonymous,
    /// The node cannot authenticate clients yet, for the given reason: it does not know the users, or is waiting for
    /// the first administrator.
    TooEarly(Arc<str>),
    /// A client without a valid token, and the reason for rejecting it.
    Stranger(&'static str),
    /// An authenticated user.
    User(Arc<User>),
}

/// The credentials that a client presents.
#[derive(Clone)]
pub struct Token {
    /// SHA-256 of the secret. `None` if a client certificate authenticates the name instead.
    hash: Option<[u8; 32]>,
    /// The user name, if the client sent one.
    name: Option<String>,
}

impl Token {
    /// Creates credentials from the token `secret` and an optional user name.
    pub fn new(secret: &[u8], name: Option<String>) -> Token {
        Token { hash: Some(hash(secret)), name }
    }

    /// Creates credentials for the user named in a verified client certificate.
    pub(crate) fn certified(name: String) -> Token {
        Token { hash: None, name: Some(name) }
    }

    /// Returns whether the name that the client sent, if any, matches `user`. `default` matches everyone, because Redis
    /// clients send it when they have only a password.
    fn is_of(&self, user: &User) -> bool {
        self.name.as_ref().is_none_or(|name| name == "default" || *name == user.name)
    }
}

fn hash(secret: &[u8]) -> [u8; 32] {
    digest(&SHA256, secret).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the hash of a token in hexadecimal, as `/users` expects it. The cluster stores only this hash, never the
/// token.
pub fn hash_digits(secret: &[u8]) -> String {
    hash(secret).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Access {
    /// Creates the user cache. `users` is the list that the node last knew, if any.
    pub fn new(config: &SecurityConfig, users: Option<Vec<User>>) -> Access {
        let expects_admin = config.first_admin.is_some() && config.token_auth;
        Access {
            wants_tokens: config.token_auth,
            is_open: !config.has_tls() || config.client_cert_auth || config.insecure || !config.token_auth,
            expects_admin,
            known: RwLock::new(users.map(|users| Arc::new(Users::new(users)))),
            node: Arc::default(),
            clock: Box::new(|| Duration::MAX),
            stale: Notify::new(),
        }
    }

    /// Attaches the node's status and its wall clock.
    pub(crate) fn of(self, node: Arc<NodeStatus>, clock: impl Fn() -> Duration + Send + Sync + 'static) -> Access {
        Access { node, clock: Box::new(clock), ..self }
    }

    /// Returns why the node has not joined its cluster yet, or `None` once it knows the users.
    pub fn reason_to_wait(&self) -> Option<Arc<str>> {
        self.known().is_none().then(|| self.node.why_not_joined())
    }

    /// Returns the reason for rejecting clients if the node has joined its cluster but the first administrator does not
    /// exist yet.
    pub(crate) fn missing_admin(&self) -> Option<&'static str> {
        let is_empty = || self.known().as_ref().is_some_and(|users| users.by_name.is_empty());
        (self.expects_admin && is_empty()).then_some(NO_FIRST_ADMIN)
    }

    /// Returns whether this node knows of at least one user.
    pub(crate) fn has_users(&self) -> bool {
        self.known().as_ref().is_some_and(|users| !users.by_name.is_empty())
    }

    /// Replaces the cached users with the cluster's current list.
    pub fn learn(&self, users: Vec<User>) {
        *self.known.write().expect("no holder panics") = Some(Arc::new(Users::new(users)));
    }

    /// Returns all users, or `None` if this node has not received the list yet.
    pub fn users(&self) -> Option<Vec<User>> {
        Some(self.known().as_ref()?.by_name.values().map(|user| User::clone(user)).collect())
    }

    fn known(&self) -> RwLockReadGuard<'_, Option<Arc<Users>>> {
        self.known.read().expect("no holder panics")
    }

    /// Authenticates a request by its token. Every caller is anonymous if token authentication is disabled.
    pub fn caller(&self, token: Option<&Token>) -> Caller {
        if self.wants_tokens { self.identify(token) } else { Caller::Anonymous }
    }

    /// Authenticates a request by its token, even if token authentication is disabled on this node.
    pub(crate) fn identify(&self, token: Option<&Token>) -> Caller {
        let known = self.known();
        let Some(users) = &*known else { return Caller::TooEarly(self.node.why_not_joined()) };
        if users.by_name.is_empty() && self.expects_admin {
            return Caller::TooEarly(NO_FIRST_ADMIN.into());
        }
        if users.by_name.is_empty() && self.is_open {
            return Caller::Anonymous;
        }
        let Some(token) = token else { return Caller::Stranger("a user's token is needed") };
        let found = match &token.hash {
            Some(hash) => {
                users.by_token.get(hash).filter(|(user, _)| token.is_of(user)).map(|(user, end)| (user, *end))
            }
            None => token.name.as_ref().and_then(|name| users.by_name.get(name)).map(|user| (user, None)),
        };
        match found {
            None => Caller::Stranger("no user has this token"),
            Some((_, Some(end))) if (self.clock)() >= end => {
                probe!(Users, "an old token has ended");
                Caller::Stranger("this token was rotated, and its time is over")
            }
            Some((user, end)) => {
                probe!(Users, end.is_some(), "an old token is still valid");
                Caller::User(user.clone())
            }
        }
    }
}

impl Users {
    fn new(all: Vec<User>) -> Users {
        let mut users = Users { by_name: BTreeMap::new(), by_token: BTreeMap::new() };
        for user in all.into_iter().map(Arc::new) {
            users.by_token.extend(user.old_tokens.iter().map(|old| (old.hash, (user.clone(), Some(old.end)))));
            users.by_token.insert(user.token_hash, (user.clone(), None));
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
            Caller::TooEarly(_) => "unknown",
            Caller::Stranger(_) => "a stranger",
            Caller::User(user) => &user.name,
        }
    }

    /// Returns an error unless the caller has `role`.
    pub fn demand(&self, role: Role) -> Result<(), Error> {
        self.check(|user| user.has_role(role), || format!("this needs the role {role:?}").to_lowercase())
    }

    /// Returns an error unless the caller may take a backup.
    pub(crate) fn demand_backups(&self) -> Result<(), Error> {
        self.check(User::may_read_all, || "this needs the role admin, or the right to back up".into())
    }

    /// Returns an error unless the caller may execute `op`.
    pub fn demand_op(&self, op: &Op) -> Result<(), Error> {
        match op {
            // These operations can also affect other users' keys.
            Op::Split { .. } | Op::Export { .. } | Op::Scan { .. } | Op::Txn(_) | Op::Range(_) => {
                self.demand(Role::Admin)
            }
            Op::Read(_) | Op::Write(_) => self.demand_key(op.key(), op.is_read()),
        }
    }

    /// Returns an error unless the caller may read `key` (if `is_read`) or write it (otherwise).
    pub(crate) fn demand_key(&self, key: &[u8], is_read: bool) -> Result<(), Error> {
        match is_read {
            true => self.check(|user| user.may_read(key), || "this key may not be read".into()),
            false => self.check(|user| user.may_write(key), || "this key may not be written".into()),
        }
    }

    /// Returns whether the caller is a user without write access to any key.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Caller::User(user) if user.role != Role::Admin && !user.grants.iter().any(|grant| grant.may_write))
    }

    /// Returns an error unless the caller may write at least one key.
    pub(crate) fn demand_writer(&self) -> Result<(), Error> {
        self.check(|_| !self.is_read_only(), || "no key may be written".into())
    }

    /// Returns this caller with its read-only permissions removed. Fails if it may not write any key.
    pub(crate) fn writer(&self) -> Result<Caller, Error> {
        self.demand_writer()?;
        let Some(mut user) = self.user()?.cloned() else { return Ok(self.clone()) };
        user.grants.retain(|grant| grant.may_write);
        user.may_back_up = false;
        Ok(Caller::User(Arc::new(user)))
    }

    /// Returns the parts of `range` that the caller may read, in ascending order.
    pub(crate) fn readable(&self, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        Ok(self.user()?.map_or_else(|| vec![range.clone()], |user| user.readable(&range)))
    }

    fn check(&self, allows: impl FnOnce(&User) -> bool, why: impl FnOnce() -> String) -> Result<(), Error> {
        match self.user()? {
            Some(user) if !allows(user) => {
                probe!(Users, "a user is denied a request");
                Err(Error::denied(format!("{}, by the user {:?}", why(), user.name)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the authenticated user, or `None` for an anonymous caller with full access. Fails for all other callers.
    fn user(&self) -> Result<Option<&User>, Error> {
        match self {
            Caller::Anonymous => Ok(None),
            Caller::TooEarly(why) => {
                Err(Error::new(Cause::Starting, format!("this node is starting: {why}. {IF_IT_LASTS}")))
            }
            Caller::Stranger(why) => Err(Error::new(Cause::Unauthenticated, *why)),
            Caller::User(user) => Ok(Some(user)),
        }
    }
}
