//! `/users`: the users of the cluster, for administrators.

use axum::{body::Body, http::StatusCode, response::Response};
use strum::VariantNames;

use super::{
    answers::{done, json},
    bodies::read_json,
    error::ApiError,
};
use crate::{
    api::users::{self, Change, Users},
    env::Env,
    front::Admin,
    probe::probe_each,
    types::{Grant, Role, User},
};

impl From<&User> for users::User {
    fn from(user: &User) -> users::User {
        let prefixes = |may_write| {
            let grants = user.key_grants().filter(move |grant| grant.may_write == may_write);
            grants.map(|grant| String::from_utf8_lossy(&grant.prefix).into_owned()).collect()
        };
        let role = match user.role {
            Role::Client => users::Role::Client,
            Role::Viewer => users::Role::Viewer,
            Role::Admin => users::Role::Admin,
        };
        let keyspace = user.keyspace().map(String::from);
        users::User { name: user.name.clone(), role, read: prefixes(false), write: prefixes(true), keyspace }
    }
}

pub(super) async fn show<E: Env>(front: Admin<E>) -> Result<Response, ApiError> {
    let users = front.users().await?.iter().map(users::User::from).collect();
    Ok(json(StatusCode::OK, &Users { users, error: String::new() }))
}

/// 200 says that the change is decided, and that this node knows it. Other nodes hear of it within seconds.
pub(super) async fn change<E: Env>(front: Admin<E>, body: Body) -> Result<Response, ApiError> {
    let change: Change = read_json(&front, body, "the body is not a command").await?;
    let command = <&str>::from(&change);
    let (name, user) = asked(change).map_err(|why| ApiError::bad("", why))?;
    front.change_user(name, user).await?;
    probe_each!(true, "POST /users accepts", command, Change::VARIANTS);
    Ok(done())
}

/// The name of a user, and what it is to be; `None` if it is to be removed.
fn asked(change: Change) -> Result<(String, Option<User>), String> {
    match change {
        Change::Remove { name } => Ok((name, None)),
        Change::Put { name, token_hash, role, read, write, keyspace } => {
            if let Some(wrong) = keyspace.as_ref().filter(|keyspace| !User::is_name(keyspace)) {
                return Err(format!("the keyspace {wrong:.100?}: {}", User::VALID_NAMES));
            }
            let token_hash = hash(&token_hash).ok_or("token-sha256: 64 hexadecimal digits are valid")?;
            let role = match role {
                users::Role::Client => Role::Client,
                users::Role::Viewer => Role::Viewer,
                users::Role::Admin => Role::Admin,
            };
            let grant = |may_write| move |prefix: String| Grant { prefix: prefix.into(), may_write };
            let grants = read.into_iter().map(grant(false)).chain(write.into_iter().map(grant(true)));
            let grants = grants.chain(keyspace.as_deref().map(Grant::of_keyspace)).collect();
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
