//! Decides who may do what. The users of the cluster are on each node, so that requests do not wait for Prophet.
//!
//! While the cluster has no users, each client that can reach the node may do everything, unless clients come without a
//! certificate although connections are encrypted. A node whose secret has a token serves no client until Prophet has
//! added the first administrator.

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

/// The users that a node knows.
pub struct Access {
    /// Whether a token is asked for at all.
    wants_tokens: bool,
    /// Whether every client has access while there are no users.
    is_open: bool,
    /// Whether the node's secret has the token of a first administrator, so that an empty list of users is transient.
    expects_admin: bool,
    known: RwLock<Option<Arc<Users>>>,
    /// It has the reason why the users are not known yet.
    node: Arc<NodeStatus>,
    /// Gives the time since 1970, by which old tokens end.
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    /// The list may have changed.
    pub stale: Notify,
}

struct Users {
    by_name: BTreeMap<String, Arc<User>>,
    /// By the hashes of their tokens. An old token has its end too.
    by_token: BTreeMap<[u8; 32], (Arc<User>, Option<Duration>)>,
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub enum Caller {
    /// Any client, on a node that asks for no tokens.
    Anonymous,
    /// The node does not know the users yet, or waits for the first administrator; the reason.
    TooEarly(Arc<str>),
    /// Without a valid token; the reason.
    Stranger(&'static str),
    /// A user.
    User(Arc<User>),
}

/// A token as its user sends it.
#[derive(Clone)]
pub struct Token {
    /// `None` if a certificate vouches for the name.
    hash: Option<[u8; 32]>,
    /// The user's name, where it was given.
    name: Option<String>,
}

impl Token {
    /// The token `secret` of the user `name`.
    pub fn new(secret: &[u8], name: Option<String>) -> Token {
        Token { hash: Some(hash(secret)), name }
    }

    /// Stands for the token of the user whom a verified certificate names.
    pub(crate) fn certified(name: String) -> Token {
        Token { hash: None, name: Some(name) }
    }

    /// Clients of Redis that have a password alone send the name `default`.
    fn is_of(&self, user: &User) -> bool {
        self.name.as_ref().is_none_or(|name| name == "default" || *name == user.name)
    }
}

fn hash(secret: &[u8]) -> [u8; 32] {
    digest(&SHA256, secret).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The hash of a token in hexadecimal digits, as `/users` takes it. The cluster keeps nothing else of the token.
pub fn hash_digits(secret: &[u8]) -> String {
    hash(secret).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Access {
    /// `users` are those that the node knew last, if it ever did.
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

    /// For the node with this status and this wall clock.
    pub(crate) fn of(self, node: Arc<NodeStatus>, clock: impl Fn() -> Duration + Send + Sync + 'static) -> Access {
        Access { node, clock: Box::new(clock), ..self }
    }

    /// The reason why the node has not joined its cluster, until it has.
    pub fn reason_to_wait(&self) -> Option<Arc<str>> {
        self.known().is_none().then(|| self.node.why_not_joined())
    }

    /// The reason why a node that has joined its cluster serves no client yet: the first administrator is missing.
    pub(crate) fn missing_admin(&self) -> Option<&'static str> {
        let is_empty = || self.known().as_ref().is_some_and(|users| users.by_name.is_empty());
        (self.expects_admin && is_empty()).then_some(NO_FIRST_ADMIN)
    }

    /// Whether this node knows that the cluster has users.
    pub(crate) fn has_users(&self) -> bool {
        self.known().as_ref().is_some_and(|users| !users.by_name.is_empty())
    }

    /// Takes over the users of the cluster.
    pub fn learn(&self, users: Vec<User>) {
        *self.known.write().expect("no holder panics") = Some(Arc::new(Users::new(users)));
    }

    /// All users; `None` if this node has not heard of them yet.
    pub fn users(&self) -> Option<Vec<User>> {
        Some(self.known().as_ref()?.by_name.values().map(|user| User::clone(user)).collect())
    }

    fn known(&self) -> RwLockReadGuard<'_, Option<Arc<Users>>> {
        self.known.read().expect("no holder panics")
    }

    /// The sender of a request with this token.
    pub fn caller(&self, token: Option<&Token>) -> Caller {
        if self.wants_tokens { self.identify(token) } else { Caller::Anonymous }
    }

    /// As [`Self::caller`], also on a node that asks for no tokens.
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
    /// The name for logs.
    pub fn name(&self) -> &str {
        match self {
            Caller::Anonymous => "",
            Caller::TooEarly(_) => "unknown",
            Caller::Stranger(_) => "a stranger",
            Caller::User(user) => &user.name,
        }
    }

    /// Whether the caller has this role.
    pub fn demand(&self, role: Role) -> Result<(), Error> {
        self.check(|user| user.has_role(role), || format!("this needs the role {role:?}").to_lowercase())
    }

    /// Whether the caller may make a backup.
    pub(crate) fn demand_backups(&self) -> Result<(), Error> {
        self.check(User::may_read_all, || "this needs the role admin, or the right to back up".into())
    }

    /// Whether the caller may send `op`.
    pub fn demand_op(&self, op: &Op) -> Result<(), Error> {
        match op {
            // They concern the keys of others too.
            Op::Split { .. } | Op::Export { .. } | Op::Scan { .. } | Op::Txn(_) | Op::Range(_) => {
                self.demand(Role::Admin)
            }
            Op::Read(_) | Op::Write(_) => self.demand_key(op.key(), op.is_read()),
        }
    }

    /// Whether the caller may read `key`, or else write it.
    pub(crate) fn demand_key(&self, key: &[u8], is_read: bool) -> Result<(), Error> {
        match is_read {
            true => self.check(|user| user.may_read(key), || "this key may not be read".into()),
            false => self.check(|user| user.may_write(key), || "this key may not be written".into()),
        }
    }

    /// Whether the caller is a user that may write no key.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Caller::User(user) if user.role != Role::Admin && !user.grants.iter().any(|grant| grant.may_write))
    }

    /// Whether the caller may write any key.
    pub(crate) fn demand_writer(&self) -> Result<(), Error> {
        self.check(|_| !self.is_read_only(), || "no key may be written".into())
    }

    /// This caller without its rights that only read. It is denied if it may write no key.
    pub(crate) fn writer(&self) -> Result<Caller, Error> {
        self.demand_writer()?;
        let Some(mut user) = self.user()?.cloned() else { return Ok(self.clone()) };
        user.grants.retain(|grant| grant.may_write);
        user.may_back_up = false;
        Ok(Caller::User(Arc::new(user)))
    }

    /// The parts of `range` that the caller may read, ascending.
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

    /// The user; `None` if every client may do everything.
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
