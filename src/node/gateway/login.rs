//! Logins on the etcd port. The logged-in user selects the etcd keyspace, so logins take effect even with `token-auth =
//! false`.

use std::time::Duration;

use matrixkv_env::within;

use super::Gateway;
use crate::access::{Caller, Token};

/// Timeout for asking Prophet whether the cluster has users. If there are users, the same timeout applies again to
/// waiting until this node has received them.
const USER_LIST_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a login checks whether this node has received the users.
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of checking whether the cluster has users that this node has not received yet.
pub enum UserSyncResult {
    /// The cluster has no users, or this node has received the list of users.
    UpToDate,
    /// The cluster has users, but this node did not receive the user list in time.
    TimedOut,
    /// Prophet did not respond, so it is unknown whether the cluster has users.
    ProphetUnavailable,
}

impl Gateway {
    /// Returns a gateway that acts for the user with this etcd login `token`.
    pub fn for_login(&self, token: Option<&Token>) -> Gateway {
        Gateway { caller: self.caller_for_login_token(token), token: token.cloned(), ..self.clone() }
    }

    fn caller_for_login_token(&self, token: Option<&Token>) -> Caller {
        if let Some(refused) = self.access.refused_client() {
            return refused;
        }
        if token.is_some() { self.access.identify(token) } else { self.access.caller(None) }
    }

    /// Authenticates this gateway's login again, and returns the caller that it currently maps to.
    pub fn current_caller(&self) -> Caller {
        self.caller_for_login_token(self.token.as_ref())
    }

    /// Returns whether this gateway's login still maps to the same user, with the same keyspace and permissions in it.
    pub fn is_login_current(&self) -> bool {
        let caller = self.current_caller();
        match (&self.caller, &caller) {
            (Caller::Anonymous, Caller::Anonymous) => true,
            (Caller::User(before), Caller::User(now)) => {
                (
                    &before.name,
                    &before.keyspace,
                    before.grants_restrict_etcd_keys,
                    self.caller.restrict_to_writable().is_ok(),
                ) == (&now.name, &now.keyspace, now.grants_restrict_etcd_keys, caller.restrict_to_writable().is_ok())
            }
            _ => false,
        }
    }

    /// Queries Prophet for users, and if there are any, waits until this node has received them.
    pub async fn fetch_initial_users(&self) -> UserSyncResult {
        let Some(Ok(users)) = within(&self.env, USER_LIST_FETCH_TIMEOUT, self.router.fetch_users()).await else {
            return UserSyncResult::ProphetUnavailable;
        };
        if users.is_some_and(|users| users.is_empty()) {
            return UserSyncResult::UpToDate;
        }
        self.access.user_refresh_needed.notify_one();
        let users_received = async {
            while matches!(self.access.identify(None), Caller::Anonymous) {
                self.env.sleep(USERS_POLL_INTERVAL).await;
            }
        };
        within(&self.env, USER_LIST_FETCH_TIMEOUT, users_received)
            .await
            .map_or(UserSyncResult::TimedOut, |()| UserSyncResult::UpToDate)
    }
}
