//! `/users`: admin routes that list and change the cluster's users.

use std::time::Duration;

use axum_core::{body::Body, response::Response};
use hex::FromHex;
use http::StatusCode;
use matrixkv_base::{
    config::parse_user_duration,
    probe::probe_each,
    types::{Grant, Rights, Role, User, UserEdit},
};
use matrixkv_client::api::users::{self, Change, UserChanged, Users};
use matrixkv_node::gateway::AdminGateway;
use strum::VariantNames;

use super::{bodies::read_json, error::ApiError, responses::json};

/// Returns the API's description of a user, which has no token hash.
pub(super) fn to_api_user(user: &User) -> users::User {
    let prefixes = |may_write| {
        let grants = user.grants.iter().filter(move |grant| grant.may_write == may_write);
        grants.map(|grant| String::from_utf8_lossy(&grant.prefix).into_owned()).collect()
    };
    let role = match user.role {
        Role::Client => users::Role::Client,
        Role::Viewer => users::Role::Viewer,
        Role::Admin => users::Role::Admin,
    };
    users::User {
        name: user.name.clone(),
        role,
        read: prefixes(false),
        write: prefixes(true),
        keyspace: user.keyspace.clone(),
        prefixes_apply: user.grants_restrict_etcd_keys,
        backup: user.may_back_up,
        old_tokens_end: user.old_tokens.iter().map(|old| old.expires_at.as_secs()).max(),
    }
}

pub(super) async fn list_users(gateway: AdminGateway) -> Result<Response, ApiError> {
    let users = gateway.users().await?.iter().map(to_api_user).collect();
    Ok(json(StatusCode::OK, &Users { users, error: String::new() }))
}

/// Handles `POST /users`. A 200 means that the change is committed, and the response lists the nodes that have received
/// it.
pub(super) async fn handle_user_change(gateway: AdminGateway, body: Body) -> Result<Response, ApiError> {
    let change: Change = read_json(&gateway, body, "the body is not a command").await?;
    let command = <&str>::from(&change);
    let nodes = match parse_user_change(change, gateway.env.unix_time())? {
        ParsedUserChange::PutOrRemove(name, user) => gateway.change_user(name, user).await?,
        ParsedUserChange::Edit(name, edit) => gateway.edit_user(name, edit).await?,
    };
    probe_each!(true, "POST /users accepts", command, Change::VARIANTS);
    Ok(json(StatusCode::OK, &UserChanged { error: String::new(), nodes }))
}

/// A validated change to a user. Each variant starts with the user's name.
enum ParsedUserChange {
    /// Creates or replaces the user, or removes it if `None`.
    PutOrRemove(String, Option<User>),
    /// Modifies the token or the permissions of an existing user.
    Edit(String, UserEdit),
}

fn parse_user_change(change: Change, now: Duration) -> Result<ParsedUserChange, ApiError> {
    Ok(match change {
        Change::Remove { name } => ParsedUserChange::PutOrRemove(name, None),
        Change::Put { name, token_hash, role, read, write, keyspace, prefixes_apply, backup } => {
            if let Some(invalid) = keyspace.as_ref().filter(|keyspace| !User::is_valid_name(keyspace)) {
                return Err(ApiError::bad_request(
                    "",
                    format!("the keyspace {invalid:.100?}: {}", User::VALID_NAME_HINT),
                ));
            }
            let is_shared = users::is_shared_keyspace(&name, keyspace.as_deref());
            let prefixes_apply = prefixes_apply.unwrap_or(is_shared);
            if prefixes_apply && !is_shared {
                return Err(ApiError::bad_request("", "prefixes-apply: requires the keyspace of another user"));
            }
            let user = User::new(
                name.clone(),
                parse_token_hash(&token_hash)?,
                to_stored_role(role),
                grants_from_prefixes(read, write),
            );
            ParsedUserChange::PutOrRemove(
                name,
                Some(User { may_back_up: backup, keyspace, grants_restrict_etcd_keys: prefixes_apply, ..user }),
            )
        }
        Change::Rotate { name, token_hash, keep_old } => {
            let keep_old = parse_user_duration(&keep_old)
                .map_err(|reason| ApiError::bad_request("", format!("keep-old: {reason}")))?;
            ParsedUserChange::Edit(
                name,
                UserEdit::RotateToken { token_hash: parse_token_hash(&token_hash)?, now, keep_old },
            )
        }
        Change::Grant { name, rights } => ParsedUserChange::Edit(name, UserEdit::Grant(non_empty_rights(rights)?)),
        Change::Revoke { name, rights } => ParsedUserChange::Edit(name, UserEdit::Revoke(non_empty_rights(rights)?)),
    })
}

/// Converts the rights of a grant or revoke command. Fails if they are empty.
fn non_empty_rights(users::Rights { role, read, write, backup }: users::Rights) -> Result<Rights, ApiError> {
    let rights =
        Rights { role: role.map(to_stored_role), grants: grants_from_prefixes(read, write), may_back_up: backup };
    if rights.role.is_none() && rights.grants.is_empty() && !backup {
        return Err(ApiError::bad_request("", "rights: a role, a prefix to read or write, or backup is needed"));
    }
    Ok(rights)
}

fn to_stored_role(role: users::Role) -> Role {
    match role {
        users::Role::Client => Role::Client,
        users::Role::Viewer => Role::Viewer,
        users::Role::Admin => Role::Admin,
    }
}

fn grants_from_prefixes(read: Vec<String>, write: Vec<String>) -> Vec<Grant> {
    let grant = |may_write| move |prefix: String| Grant { prefix: prefix.into(), may_write };
    read.into_iter().map(grant(false)).chain(write.into_iter().map(grant(true))).collect()
}

/// Parses a token's SHA-256 hash from 64 hexadecimal digits.
fn parse_token_hash(digits: &str) -> Result<[u8; 32], ApiError> {
    FromHex::from_hex(digits).map_err(|_| ApiError::bad_request("", "token-sha256: expected 64 hexadecimal digits"))
}
