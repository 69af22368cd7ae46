//! `/users`: the users of the cluster, for administrators.

use std::time::Duration;

use axum::{body::Body, http::StatusCode, response::Response};
use strum::VariantNames;

use super::{
    answers::{json, plain_error, refused},
    authorized::Authorized,
    bodies::read_command,
    parse::ApiError,
    request::json::cause,
};
use crate::{
    api::{
        Outcome,
        users::{self, Change, Users},
    },
    client::Failure,
    env::{Env, within},
    probe::probe_each,
    types::{Grant, Role, User},
    wire::{ProphetReply, ProphetRequest},
};

/// The interval at which this node is asked whether it knows of a change.
const POLL: Duration = Duration::from_millis(10);

impl From<&User> for users::User {
    fn from(user: &User) -> users::User {
        let prefixes = |may_write| {
            let grants = user.grants.iter().filter(move |grant| grant.may_write == may_write);
            grants.map(|grant| String::from_utf8_lossy(&grant.prefix).into_owned()).collect()
        };
        let role = match user.role {
            Role::Client => users::Role::Client,
            Role::Viewer => users::Role::Viewer,
            Role::Admin => users::Role::Admin,
        };
        users::User { name: user.name.clone(), role, read: prefixes(false), write: prefixes(true) }
    }
}

pub(super) async fn show<E: Env>(Authorized(front): Authorized<E>) -> Response {
    match front.router.ask_prophet_for(ProphetRequest::Users { known: None }).await {
        Ok(ProphetReply::Users(users)) => {
            let users = users.unwrap_or_default().iter().map(users::User::from).collect();
            json(StatusCode::OK, &Users { users, error: String::new() })
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

/// 200 says that the change is decided, and that this node knows it. Other nodes hear of it within seconds.
pub(super) async fn change<E: Env>(Authorized(front): Authorized<E>, body: Body) -> Response {
    let body = match read_command(&front, body).await {
        Ok(body) => body,
        Err(error) => return plain_error(&error),
    };
    let change =
        serde_json::from_slice(&body).map_err(|error| format!("the body is not a command: {}", cause(&body, &error)));
    let (command, (name, user)) = match change.and_then(|change: Change| Ok((<&str>::from(&change), asked(change)?))) {
        Ok(change) => change,
        Err(why) => return plain_error(&ApiError::bad("", why)),
    };
    front.audit(&format!("{} the user {name}", if user.is_some() { "put" } else { "remove" }));
    let request = user.clone().map_or_else(|| ProphetRequest::RemoveUser(name.clone()), ProphetRequest::PutUser);
    match front.router.ask_prophet_for(request).await {
        Ok(ProphetReply::Accepted) => {
            probe_each!(true, "POST /users accepts", command, Change::VARIANTS);
            let known = async {
                front.access.stale.notify_one();
                while !front.access.knows(&name, user.as_ref()) {
                    front.env.sleep(POLL).await;
                }
            };
            within(&front.env, front.limits.request_deadline, known).await;
            json(StatusCode::OK, &Outcome::default())
        }
        Ok(_) => refused(&Failure::NotNow("Prophet sent a reply of an unexpected type".into())),
        Err(failure) => refused(&failure),
    }
}

/// The name of a user, and what it is to be; `None` if it is to be removed.
fn asked(change: Change) -> Result<(String, Option<User>), String> {
    match change {
        Change::Remove { name } => Ok((name, None)),
        Change::Put { name, token_hash, role, read, write } => {
            let token_hash = hash(&token_hash).ok_or("token-sha256: 64 hexadecimal digits are valid")?;
            let role = match role {
                users::Role::Client => Role::Client,
                users::Role::Viewer => Role::Viewer,
                users::Role::Admin => Role::Admin,
            };
            let grant = |may_write| move |prefix: String| Grant { prefix: prefix.into(), may_write };
            let grants = read.into_iter().map(grant(false)).chain(write.into_iter().map(grant(true))).collect();
            Ok((name.clone(), Some(User { name, token_hash, role, grants })))
        }
    }
}

fn hash(digits: &str) -> Option<[u8; 32]> {
    let (pairs, rest) = digits.as_bytes().as_chunks::<2>();
    // `from_str_radix` would take a plus sign for a digit.
    let digit = |digit: u8| char::from(digit).to_digit(16);
    let byte = |[high, low]: &[u8; 2]| Some((digit(*high)? * 16 + digit(*low)?) as u8);
    let bytes: Vec<u8> = pairs.iter().map(byte).collect::<Option<_>>()?;
    bytes.try_into().ok().filter(|_| rest.is_empty())
}
