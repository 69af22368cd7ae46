//! Authenticates etcd clients as users of the cluster, and measures their requests.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{mutex::lock, types::User};
use matrixkv_client::api::keyspaces::Keyspace;
use matrixkv_etcd::{ConnectedClient, Permit, ResultFuture, Status};
use matrixkv_node::{
    access::{Caller, Token, closed_cluster_error},
    gateway::{Gateway, UserSyncResult},
};

use super::error::to_node_error_for_metrics;

/// The client of one connection to the etcd port.
pub(super) struct EtcdPortClient {
    gateway: Gateway,
    /// The common name in the client's TLS certificate, if it has one.
    certified_name: Option<String>,
    /// Whether Prophet was already asked on this connection whether the cluster has users. A client that has only a
    /// certificate triggers that check once.
    has_checked_users_exist: AtomicBool,
}

/// The authenticated sender of an etcd request.
struct EtcdCaller {
    gateway: Gateway,
    /// The user, if it is restricted to key prefixes. It is refreshed when its grants change, so that a watch that the
    /// client adds to an open stream is checked against the current grants.
    restricted_user: Option<Mutex<Arc<User>>>,
}

impl EtcdCaller {
    fn new(gateway: Gateway) -> EtcdCaller {
        let restricted_user = match gateway.caller() {
            Caller::User(user) if user.grants_restrict_etcd_keys => Some(Mutex::new(user.clone())),
            _ => None,
        };
        EtcdCaller { gateway, restricted_user }
    }

    /// Refreshes the permissions of a user who is restricted to key prefixes. Returns false if the user has lost access
    /// to any key, because a stream may still be watching it.
    fn refresh_grants(&self) -> bool {
        let Some(restricted) = &self.restricted_user else { return true };
        let Caller::User(current) = self.gateway.current_caller() else { return false };
        let mut known = lock(restricted);
        if !Arc::ptr_eq(&current, &known) && !current.covers_keys_of(&known) {
            return false;
        }
        *known = current;
        true
    }
}

impl EtcdPortClient {
    pub fn new(gateway: Gateway, certified_name: Option<String>) -> EtcdPortClient {
        EtcdPortClient { gateway, certified_name, has_checked_users_exist: AtomicBool::new(false) }
    }

    /// Asks Prophet whether the cluster has users, and if so waits until this node has the user list. The first users
    /// can take seconds to reach a node. Until then it would not recognise their logins, and would serve them the
    /// keyspace `default` instead of their own.
    async fn wait_for_initial_user_list(&self, has_password: bool) -> Result<(), Status> {
        if !has_password && self.has_checked_users_exist.load(Relaxed) {
            return Ok(());
        }
        match self.gateway.fetch_initial_users().await {
            UserSyncResult::UpToDate => self.has_checked_users_exist.store(true, Relaxed),
            UserSyncResult::TimedOut => {
                return Err(Status::unavailable("this node has not received the users of its cluster yet"));
            }
            UserSyncResult::ProphetUnavailable if has_password => {
                return Err(Status::unavailable("cannot check whether the cluster has users: Prophet is unavailable"));
            }
            // Prophet is unavailable, so this node cannot check whether the cluster has users. Serve the client anyway:
            // a cluster without users must keep serving while Prophet is down, and this client sent no password, which
            // would suggest that users exist. A certificate is no such sign, since clients present one even in a
            // cluster without users.
            UserSyncResult::ProphetUnavailable => self.has_checked_users_exist.store(true, Relaxed),
        }
        Ok(())
    }
}

impl ConnectedClient for EtcdPortClient {
    fn sign_in<'a>(
        &'a self,
        login: Option<(&'a str, &'a [u8])>,
    ) -> ResultFuture<'a, Box<dyn matrixkv_etcd::Caller>, Status> {
        async move {
            let token = login.map(|(name, secret)| Token::new(secret, Some(name.to_owned())));
            let token = token.or_else(|| self.certified_name.clone().map(Token::from_certificate));
            let mut gateway = self.gateway.for_login(token.as_ref());
            if token.is_some() && matches!(gateway.caller(), Caller::Anonymous) {
                Box::pin(self.wait_for_initial_user_list(login.is_some_and(|(name, _)| !name.is_empty()))).await?;
                gateway = self.gateway.for_login(token.as_ref());
            }
            match gateway.caller() {
                Caller::Anonymous | Caller::User(_) => {
                    Ok(Box::new(EtcdCaller::new(gateway)) as Box<dyn matrixkv_etcd::Caller>)
                }
                Caller::NotReady(reason) => Err(Status::unavailable(format_args!("this node is starting: {reason}"))),
                Caller::ClusterClosed => Err(Status::unavailable(closed_cluster_error())),
                Caller::Unauthenticated(_) if login.is_some() => {
                    gateway.on_failed_login().await;
                    Err(Status::INVALID_TOKEN)
                }
                Caller::Unauthenticated(_) if token.is_some() => Err(Status::PERMISSION_DENIED),
                Caller::Unauthenticated(_) => Err(Status::USER_EMPTY),
            }
        }
        .boxed()
    }
}

impl matrixkv_etcd::Caller for EtcdCaller {
    fn user(&self) -> &str {
        self.gateway.user()
    }

    fn keyspace(&self) -> &str {
        let Caller::User(user) = self.gateway.caller() else { return "" };
        match user.keyspace.as_deref() {
            Some(Keyspace::DEFAULT) => "",
            shared => shared.unwrap_or(&user.name),
        }
    }

    fn may_write(&self) -> bool {
        self.gateway.caller().restrict_to_writable().is_ok()
    }

    fn restricted_user(&self) -> Option<Arc<User>> {
        self.refresh_grants();
        self.restricted_user.as_ref().map(|user| lock(user).clone())
    }

    fn is_still_valid(&self) -> bool {
        self.gateway.is_login_current() && self.refresh_grants()
    }

    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status> {
        Ok(Box::new(self.gateway.admit(kind).map_err(|_| Status::TOO_MANY_REQUESTS)?))
    }

    fn run_with_metrics<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: ResultFuture<'a, Bytes, Status>,
    ) -> ResultFuture<'a, Bytes, Status> {
        async move {
            let mut failed = None;
            let call = call.map(|outcome| outcome.map_err(|status| to_node_error_for_metrics(failed.insert(status))));
            let outcome = self.gateway.measure_encoded_request(kind, key, bytes, call).await;
            // Return the etcd call's original status, which was saved in `failed`. If there is none, the gateway
            // rejected the call because the node is not serving keys, so convert the gateway's error.
            outcome.map_err(|error| failed.unwrap_or_else(|| super::error::to_etcd_error(error).into()))
        }
        .boxed()
    }
}
