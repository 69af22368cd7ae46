//! Decides who may do what. The users of the cluster are on each node, so that requests do not wait for Prophet.
//!
//! While the cluster has no users, each client that can reach the node may do everything, unless clients come without a
//! certificate although connections are encrypted.

use std::{
    collections::BTreeMap,
    sync::{Arc, RwLock, RwLockReadGuard},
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

/// The users that a node knows.
pub struct Access {
    /// Whether a token is asked for at all.
    wants_tokens: bool,
    /// Whether every client has access while there are no users.
    is_open: bool,
    known: RwLock<Option<Arc<Users>>>,
    /// It has the reason why the users are not known yet.
    node: Arc<NodeStatus>,
    /// The list may have changed.
    pub stale: Notify,
}

/// The users by their tokens' hashes.
#[derive(Default)]
struct Users(BTreeMap<[u8; 32], Arc<User>>);

/// The sender of a request.
#[derive(Clone, Debug)]
pub enum Caller {
    /// Any client, on a node that asks for no tokens.
    Anonymous,
    /// The node has not joined its cluster yet, so it does not know the users; the reason.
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
        let is_open = config.ca_path.is_none() || config.client_cert_auth || config.insecure || !config.token_auth;
        let known = RwLock::new(users.map(|users| Arc::new(Users::new(users))));
        Access { wants_tokens: config.token_auth, is_open, known, node: Arc::default(), stale: Notify::new() }
    }

    /// For the node with this status.
    pub(crate) fn of(self, node: Arc<NodeStatus>) -> Access {
        Access { node, ..self }
    }

    /// The reason why the node has not joined its cluster, until it has.
    pub fn reason_to_wait(&self) -> Option<Arc<str>> {
        self.known().is_none().then(|| self.node.why_not_joined())
    }

    /// Takes over the users of the cluster.
    pub fn learn(&self, users: Vec<User>) {
        *self.known.write().expect("no holder panics") = Some(Arc::new(Users::new(users)));
    }

    /// All users; `None` if this node has not heard of them yet.
    pub fn users(&self) -> Option<Vec<User>> {
        let known = self.known();
        let users = known.as_ref()?.0.values().map(|user| User::clone(user));
        let mut users: Vec<_> = users.collect();
        users.sort_by(|a, b| a.name.cmp(&b.name));
        Some(users)
    }

    /// Whether this node knows that the user `name` is as `user`, or that there is none.
    pub fn knows(&self, name: &str, user: Option<&User>) -> bool {
        let found = |users: &Arc<Users>| users.0.values().find(|user| user.name == name).map(|user| &**user) == user;
        self.known().as_ref().is_some_and(found)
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
        let user = token.map(|token| match &token.hash {
            Some(hash) => users.0.get(hash).filter(|user| token.is_of(user)),
            None => users.0.values().find(|user| token.name.as_ref() == Some(&user.name)),
        });
        match user {
            _ if users.0.is_empty() && self.is_open => Caller::Anonymous,
            Some(Some(user)) => Caller::User(user.clone()),
            Some(None) => Caller::Stranger("no user has this token"),
            None => Caller::Stranger("a user's token is needed"),
        }
    }
}

impl Users {
    fn new(users: Vec<User>) -> Users {
        Users(users.into_iter().map(|user| (user.token_hash, Arc::new(user))).collect())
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
        self.check(|user| user.role >= role, || format!("this needs the role {role:?}").to_lowercase())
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

    /// This caller without its grants that only read. It is denied if it may write no key.
    pub(crate) fn writer(&self) -> Result<Caller, Error> {
        let may_write = |user: &User| user.role == Role::Admin || user.grants.iter().any(|grant| grant.may_write);
        self.check(may_write, || "no key may be written".into())?;
        let Some(mut user) = self.user()?.cloned() else { return Ok(self.clone()) };
        user.grants.retain(|grant| grant.may_write);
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
