//! Logins at etcd's port. There the user decides the keyspace, so a login counts also with `token-auth = false`.

use std::time::Duration;

use super::Front;
use crate::{
    access::{Caller, Token},
    env::{Env, within},
};

/// The time for Prophet to say whether there are users, and then for this node to get them.
const USERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a login looks whether the node has got them.
const POLL: Duration = Duration::from_millis(10);

/// The end of the question whether a cluster has got its first users.
pub(crate) enum FirstUsers {
    /// It has none, or this node knows them by now.
    Known,
    /// It has some, and they have not reached this node.
    Late,
    NoProphet,
}

impl<E: Env> Front<E> {
    /// Takes the requests of the user with this login.
    pub(crate) fn for_login(&self, token: Option<&Token>) -> Front<E> {
        Front { caller: self.caller_of_login(token), token: token.cloned(), ..self.clone() }
    }

    fn caller_of_login(&self, token: Option<&Token>) -> Caller {
        if token.is_some() { self.access.identify(token) } else { self.access.caller(None) }
    }

    /// The caller that the same login would give now.
    pub(crate) fn current_caller(&self) -> Caller {
        self.caller_of_login(self.token.as_ref())
    }

    /// Whether the same login would still give the same user, with the same keyspace and the same rights there.
    pub(crate) fn is_login_current(&self) -> bool {
        let caller = self.current_caller();
        match (&self.caller, &caller) {
            (Caller::Anonymous, Caller::Anonymous) => true,
            (Caller::User(before), Caller::User(now)) => {
                (&before.name, &before.keyspace, before.prefixes_apply, self.caller.writer().is_ok())
                    == (&now.name, &now.keyspace, now.prefixes_apply, caller.writer().is_ok())
            }
            _ => false,
        }
    }

    /// Asks Prophet whether there are users, and if so waits until this node has them.
    pub(crate) async fn learn_first_users(&self) -> FirstUsers {
        let Some(Ok(users)) = within(&self.env, USERS_TIMEOUT, self.router.users()).await else {
            return FirstUsers::NoProphet;
        };
        if users.is_some_and(|users| users.is_empty()) {
            return FirstUsers::Known;
        }
        self.access.stale.notify_one();
        let learnt = async {
            while matches!(self.access.identify(None), Caller::Anonymous) {
                self.env.sleep(POLL).await;
            }
        };
        within(&self.env, USERS_TIMEOUT, learnt).await.map_or(FirstUsers::Late, |()| FirstUsers::Known)
    }
}
