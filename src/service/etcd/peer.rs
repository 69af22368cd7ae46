//! Authenticates etcd clients as users of the cluster, and measures their requests.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_etcd::{Peer, Pending, Permit, Status};

use super::error::error_of;
use crate::{
    access::{Caller, Token},
    api::keyspaces::Keyspace,
    env::Env,
    front::{FirstUsers, Front},
    mutex::lock,
    types::User,
};

/// The client of one connection to the etcd port.
pub(super) struct Client<E: Env> {
    front: Front<E>,
    /// The common name in the client's TLS certificate, if it has one.
    certified_name: Option<String>,
    /// Whether this connection has already asked Prophet if the cluster has users, on behalf of its certificate.
    is_name_checked: AtomicBool,
}

/// The authenticated sender of an etcd request.
struct SignedIn<E: Env> {
    front: Front<E>,
    /// The user, if it is restricted to key prefixes. It is refreshed when grants change, because a client can add
    /// watches to an open stream.
    limited: Option<Mutex<Arc<User>>>,
}

impl<E: Env> SignedIn<E> {
    fn new(front: Front<E>) -> SignedIn<E> {
        let limited = match front.caller() {
            Caller::User(user) if user.prefixes_apply => Some(Mutex::new(user.clone())),
            _ => None,
        };
        SignedIn { front, limited }
    }

    /// Refreshes the permissions of a user who is restricted to key prefixes. Returns false if the user has lost access
    /// to any key, because a stream may still be watching it.
    fn follow_grants(&self) -> bool {
        let Some(limited) = &self.limited else { return true };
        let Caller::User(now) = self.front.current_caller() else { return false };
        let mut known = lock(limited);
        if !Arc::ptr_eq(&now, &known) && !now.has_keys_of(&known) {
            return false;
        }
        *known = now;
        true
    }
}

impl<E: Env> Client<E> {
    pub fn new(front: Front<E>, certified_name: Option<String>) -> Client<E> {
        Client { front, certified_name, is_name_checked: AtomicBool::new(false) }
    }

    /// Asks Prophet whether the cluster has users. A node can take seconds to learn of the first users, and until then
    /// it would serve their logins from the keyspace `default`.
    async fn learn_first_users(&self, has_password: bool) -> Result<(), Status> {
        if !has_password && self.is_name_checked.load(Relaxed) {
            return Ok(());
        }
        match self.front.learn_first_users().await {
            FirstUsers::Known => self.is_name_checked.store(true, Relaxed),
            FirstUsers::Late => return Err(Status::unavailable("this node has not got the users of its cluster yet")),
            FirstUsers::NoProphet if has_password => {
                return Err(Status::unavailable("Prophet does not say whether there are users"));
            }
            // In a cluster without users, any client may have a certificate, and must still be served while Prophet is
            // down.
            FirstUsers::NoProphet => self.is_name_checked.store(true, Relaxed),
        }
        Ok(())
    }
}

impl<E: Env> Peer for Client<E> {
    fn sign_in<'a>(
        &'a self,
        login: Option<(&'a str, &'a [u8])>,
    ) -> Pending<'a, Box<dyn matrixkv_etcd::Caller>, Status> {
        async move {
            let token = login.map(|(name, secret)| Token::new(secret, Some(name.to_owned())));
            let token = token.or_else(|| self.certified_name.clone().map(Token::certified));
            let mut front = self.front.for_login(token.as_ref());
            if token.is_some() && matches!(front.caller(), Caller::Anonymous) {
                Box::pin(self.learn_first_users(login.is_some_and(|(name, _)| !name.is_empty()))).await?;
                front = self.front.for_login(token.as_ref());
            }
            match front.caller() {
                Caller::Anonymous | Caller::User(_) => {
                    Ok(Box::new(SignedIn::new(front)) as Box<dyn matrixkv_etcd::Caller>)
                }
                Caller::TooEarly(why) => Err(Status::unavailable(format_args!("this node is starting: {why}"))),
                Caller::Stranger(_) if login.is_some() => {
                    front.fail_login().await;
                    Err(Status::INVALID_TOKEN)
                }
                Caller::Stranger(_) if token.is_some() => Err(Status::PERMISSION_DENIED),
                Caller::Stranger(_) => Err(Status::USER_EMPTY),
            }
        }
        .boxed()
    }
}

impl<E: Env> matrixkv_etcd::Caller for SignedIn<E> {
    fn user(&self) -> &str {
        self.front.user()
    }

    fn keyspace(&self) -> &str {
        let Caller::User(user) = self.front.caller() else { return "" };
        match user.keyspace.as_deref() {
            Some(Keyspace::DEFAULT) => "",
            shared => shared.unwrap_or(&user.name),
        }
    }

    fn may_write(&self) -> bool {
        self.front.caller().writer().is_ok()
    }

    fn limited_user(&self) -> Option<Arc<User>> {
        self.follow_grants();
        self.limited.as_ref().map(|user| lock(user).clone())
    }

    fn is_current(&self) -> bool {
        self.front.is_login_current() && self.follow_grants()
    }

    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status> {
        Ok(Box::new(self.front.admit(kind).map_err(|_| Status::TOO_MANY_REQUESTS)?))
    }

    fn measure<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: Pending<'a, Bytes, Status>,
    ) -> Pending<'a, Bytes, Status> {
        async move {
            let mut failed = None;
            let call = call.map(|outcome| outcome.map_err(|status| error_of(failed.insert(status))));
            let outcome = self.front.measured_with(kind, key, bytes, call).await;
            // If `failed` is not set, the gateway itself rejected the call, because the node is not serving keys.
            outcome.map_err(|error| failed.unwrap_or_else(|| super::error::layer_error(error).into()))
        }
        .boxed()
    }
}
