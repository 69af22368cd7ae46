//! The users of etcd's clients, and the measuring of their requests.

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_etcd::{Code, Peer, Pending, Permit, Status};

use crate::{
    client::Failure,
    env::Env,
    front::{Caller, Front, Token},
};

/// The client of a connection.
pub(super) struct Client<E: Env> {
    pub front: Front<E>,
    /// The common name in its certificate.
    pub certified_name: Option<String>,
}

/// The sender of a request.
struct SignedIn<E: Env>(Front<E>);

impl<E: Env> Peer for Client<E> {
    fn sign_in<'a>(&'a self, login: Option<(&'a str, &'a [u8])>) -> Pending<'a, Box<dyn matrixkv_etcd::Caller>> {
        async move {
            let token = login.map(|(name, secret)| Token::new(secret, Some(name.to_owned())));
            let token = token.or_else(|| self.certified_name.clone().map(Token::certified));
            let front = self.front.for_token(token.as_ref());
            match &front.caller {
                Caller::Anonymous | Caller::User(_) => Ok(Box::new(SignedIn(front)) as Box<dyn matrixkv_etcd::Caller>),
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
        self.0.user()
    }

    fn may_write(&self) -> bool {
        self.0.caller.writer().is_ok()
    }

    fn is_current(&self) -> bool {
        match (&self.0.caller, &self.0.again().caller) {
            (Caller::Anonymous, Caller::Anonymous) => true,
            (Caller::User(before), Caller::User(now)) => before == now,
            _ => false,
        }
    }

    fn admit(&self, kind: &'static str) -> Result<Permit<'_>, Status> {
        Ok(Box::new(self.0.admit(kind).map_err(|_| Status::TOO_MANY_REQUESTS)?))
    }

    fn measure<'a>(
        &'a self,
        kind: &'static str,
        key: Bytes,
        bytes: usize,
        call: Pending<'a, Bytes>,
    ) -> Pending<'a, Bytes> {
        async move {
            let mut failed = None;
            let call = call.map(|outcome| outcome.map_err(|status| outcome_of(failed.insert(status))));
            let outcome = self.0.measured_with(kind, key, bytes, call).await;
            outcome.map_err(|_| failed.expect("the call has left it"))
        }
        .boxed()
    }
}

/// The failure as which the metrics count `status`.
fn outcome_of(status: &Status) -> Failure {
    match status.code {
        _ if *status == Status::TIMED_OUT => Failure::Unknown(String::new()),
        Code::UNAVAILABLE | Code::RESOURCE_EXHAUSTED | Code::DATA_LOSS => Failure::NotNow(String::new()),
        Code::PERMISSION_DENIED | Code::UNAUTHENTICATED => Failure::Denied(String::new()),
        _ => Failure::Invalid(String::new()),
    }
}
