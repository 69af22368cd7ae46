//! The users of the cluster. All users are stored in one row, since there are few and each change affects all nodes.

use super::{MetaMachine, Reply, rows::USERS_ROW_PREFIX};
use crate::{
    engine::{Batch, EngineError},
    types::{Role, User, UserEdit},
};

/// Maximum number of users. Limited because every node keeps all users in memory.
const USERS_MAX: usize = 1000;
const GRANTS_PER_USER_MAX: usize = 100;
const GRANT_PREFIX_BYTES_MAX: usize = 4096;

impl MetaMachine {
    pub(super) fn put_user(&mut self, user: User, batch: &mut Batch) -> Result<Reply, EngineError> {
        if let Some(reason) = validation_error(&user) {
            return Ok(Reply::Refused(reason));
        }
        let mut users = self.users.clone();
        users.retain(|known| known.name != user.name);
        if users.iter().flat_map(User::token_hashes).any(|hash| hash == user.token_hash) {
            return Ok(Reply::Refused("another user has this token".into()));
        }
        users.push(user);
        users.sort_by(|a, b| a.name.cmp(&b.name));
        self.set_users(users, batch)
    }

    pub(super) fn edit_user(&mut self, name: &str, edit: UserEdit, batch: &mut Batch) -> Result<Reply, EngineError> {
        let Some(user) = self.users.iter().find(|known| known.name == name) else { return Ok(no_such_user(name)) };
        match user.clone().apply_edit(edit) {
            Ok(edited) => self.put_user(edited, batch),
            Err(error) => Ok(Reply::Refused(error.to_string())),
        }
    }

    pub(super) fn remove_user(&mut self, name: &str, batch: &mut Batch) -> Result<Reply, EngineError> {
        let mut users = self.users.clone();
        users.retain(|known| known.name != name);
        if users.len() == self.users.len() {
            return Ok(no_such_user(name));
        }
        self.set_users(users, batch)
    }

    pub(super) fn set_users(&mut self, users: Vec<User>, batch: &mut Batch) -> Result<Reply, EngineError> {
        if users.len() > USERS_MAX {
            return Ok(Reply::Refused(format!("there are {USERS_MAX} users already")));
        }
        if !users.is_empty() && users.iter().all(|user| user.role != Role::Admin) {
            return Ok(Reply::Refused("no administrator would be left: add one with the role admin first".into()));
        }
        self.put_row(USERS_ROW_PREFIX, 0, &users, batch)?;
        self.users = users;
        self.bump_policy_version();
        Ok(Reply::Done)
    }
}

fn no_such_user(name: &str) -> Reply {
    Reply::Refused(format!("there is no user {name:?}"))
}

fn validation_error(user: &User) -> Option<String> {
    let has_valid_name = User::is_valid_name(&user.name);
    if !has_valid_name || user.name == "default" {
        let valid = format!("{}, but not \"default\"", User::VALID_NAME_HINT);
        return Some(format!("the name {:?}: {valid}", user.name));
    }
    let is_long = user.grants.iter().any(|grant| grant.prefix.len() > GRANT_PREFIX_BYTES_MAX);
    // Count the user's etcd keyspace as one prefix towards the limit. Older builds do so, and all Prophet members must
    // reject the same commands whatever their build.
    let counted = user.grants.len() + usize::from(user.keyspace.is_some());
    let exceeds_limits = is_long || counted > GRANTS_PER_USER_MAX;
    exceeds_limits.then(|| {
        format!(
            "a user may have at most {GRANTS_PER_USER_MAX} prefixes, of at most {GRANT_PREFIX_BYTES_MAX} bytes each"
        )
    })
}
