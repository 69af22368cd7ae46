//! Partial updates of a user. Prophet applies each update to its own copy of the user, so that concurrent
//! administrators do not overwrite each other's changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Grant, Role, RotatedOutToken, User};

/// The maximum number of old tokens that one user may have at a time. Every node keeps them in memory.
const OLD_TOKENS_MAX: usize = 8;

/// A partial update of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserEdit {
    /// Gives the user a new access token. The earlier tokens expire after a grace period.
    RotateToken {
        /// The SHA-256 hash of the new token.
        token_hash: [u8; 32],
        /// The Unix time at which a node received the command, by that node's clock.
        now: Duration,
        /// How long after `now` the user's previous tokens stay valid. A token that was due to expire sooner keeps its
        /// expiry.
        keep_old: Duration,
    },
    /// Adds the permissions that the user does not have yet.
    Grant(Rights),
    /// Revokes permissions. Fails unless the user has all of them.
    Revoke(Rights),
}

/// The permissions that a command grants or revokes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    /// The role to grant or revoke, if any.
    pub role: Option<Role>,
    /// The key prefixes to grant or revoke.
    pub grants: Vec<Grant>,
    /// True to grant or revoke the permission to take backups, and false to leave it unchanged.
    pub may_back_up: bool,
}

/// The reason why a [`UserEdit`] cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserEditError {
    /// A rotation would leave the named user with too many old tokens.
    #[error(
        "{0} has {OLD_TOKENS_MAX} old tokens that are still valid; wait until one expires, or revoke all with --keep-old 0"
    )]
    TooManyOldTokens(String),
    /// The user does not have a permission that is to be revoked.
    #[error("{user} was not given {right}; `matrixkv ctl user list` shows its rights")]
    MissingRight {
        /// The user's name.
        user: String,
        /// The permission, written as the option of `matrixkv ctl user` that grants it, such as `--read` with its
        /// prefix.
        right: String,
    },
    /// The role to be revoked is [`Role::Client`], which every user has.
    #[error("the role client cannot be revoked; use `user remove` to remove all access")]
    RevokesClientRole,
}

impl User {
    /// Returns this user with `edit` applied. Use [`Self::apply_edit`] instead if the user will be stored. It also
    /// orders the grants as older builds do, so that all Prophet members write the same row.
    pub(crate) fn with_edit(mut self, edit: UserEdit) -> Result<User, UserEditError> {
        match edit {
            UserEdit::RotateToken { token_hash, now, keep_old } => self.rotate_token(token_hash, now, keep_old)?,
            UserEdit::Grant(rights) => self.grant(rights),
            UserEdit::Revoke(rights) => self.revoke(&rights)?,
        }
        Ok(self)
    }

    fn rotate_token(&mut self, token_hash: [u8; 32], now: Duration, keep_old: Duration) -> Result<(), UserEditError> {
        let latest_expiry = now.saturating_add(keep_old);
        let replaced = RotatedOutToken { hash: self.token_hash, expires_at: latest_expiry };
        let mut kept = Vec::new();
        for RotatedOutToken { hash, expires_at } in self.old_tokens.iter().copied().chain([replaced]) {
            let expiry = expires_at.min(latest_expiry);
            // Never list the new token among the old ones. That could happen if the rotation is retried, because the
            // token being replaced is then already the new one.
            if expiry > now && hash != token_hash {
                // Truncate to milliseconds as the stored row does, so that a Prophet member that has reloaded the row
                // handles the next rotation identically.
                let expires_at = Duration::from_millis(u64::try_from(expiry.as_millis()).unwrap_or(u64::MAX));
                kept.push(RotatedOutToken { hash, expires_at });
            }
        }
        if kept.len() > OLD_TOKENS_MAX {
            return Err(UserEditError::TooManyOldTokens(self.name.clone()));
        }
        self.old_tokens = kept;
        self.token_hash = token_hash;
        Ok(())
    }

    fn grant(&mut self, Rights { role, grants, may_back_up }: Rights) {
        self.may_back_up |= may_back_up;
        self.role = role.map_or(self.role, |role| role.max(self.role));
        for grant in grants {
            if !self.grants.contains(&grant) {
                self.grants.push(grant);
            }
        }
    }

    fn revoke(&mut self, Rights { role, grants, may_back_up }: &Rights) -> Result<(), UserEditError> {
        // Fail if the user does not have one of the permissions that are being revoked. Otherwise a mistyped revocation
        // would appear to succeed, while the user keeps the permission that the administrator meant to revoke.
        let lacks = |right: &str| Err(UserEditError::MissingRight { user: self.name.clone(), right: right.into() });
        if let Some(grant) = grants.iter().find(|grant| !self.grants.contains(grant)) {
            let option = if grant.may_write { "--write" } else { "--read" };
            return lacks(&format!("{option} {:.100?}", String::from_utf8_lossy(&grant.prefix)));
        }
        if *may_back_up && !self.may_back_up {
            return lacks("--backup");
        }
        match role {
            Some(Role::Client) => return Err(UserEditError::RevokesClientRole),
            Some(role) if *role > self.role => return lacks(&format!("--role {role:?}").to_lowercase()),
            Some(_) => self.role = Role::Client,
            None => {}
        }
        self.grants.retain(|grant| !grants.contains(grant));
        self.may_back_up &= !may_back_up;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(prefix: &'static str, may_write: bool) -> Grant {
        Grant { prefix: prefix.into(), may_write }
    }

    fn sample_user() -> User {
        User::new("shop".into(), [0; 32], Role::Client, vec![prefix("a/", true)])
    }

    fn rotated(user: User, token: u8, now: u64, keep_old: u64) -> Result<User, UserEditError> {
        let [now, keep_old] = [now, keep_old].map(Duration::from_secs);
        user.apply_edit(UserEdit::RotateToken { token_hash: [token; 32], now, keep_old })
    }

    fn old_token_expiries(user: &User) -> Vec<(u8, u64)> {
        user.old_tokens.iter().map(|old| (old.hash[0], old.expires_at.as_secs())).collect()
    }

    #[test]
    fn rotation_keeps_permissions_and_never_extends_old_tokens() {
        let first = rotated(sample_user(), 1, 100, 60).unwrap();
        assert!(first.role == sample_user().role && first.grants == sample_user().grants);
        assert_eq!(rotated(first.clone(), 1, 110, 60).as_ref(), Ok(&first), "a repetition changes nothing");
        let second = rotated(first, 2, 150, 60).unwrap();
        assert_eq!(old_token_expiries(&second), [(0, 160), (1, 210)]);
        assert_eq!(old_token_expiries(&rotated(second.clone(), 3, 170, 10).unwrap()), [(1, 180), (2, 180)]);
        assert_eq!(old_token_expiries(&rotated(second, 3, 151, 0).unwrap()), []);
    }

    #[test]
    fn old_tokens_are_limited_and_can_always_be_expired() {
        let full = (1..=8).fold(sample_user(), |user, token| rotated(user, token, 100, 60).unwrap());
        assert!(rotated(full.clone(), 9, 100, 60).is_err());
        assert_eq!(old_token_expiries(&rotated(full, 9, 100, 0).unwrap()), []);
    }

    #[test]
    fn revoking_a_missing_permission_fails() {
        let rights = |role, grants: &[Grant]| Rights { role, grants: grants.to_vec(), may_back_up: false };
        let more = Rights { may_back_up: true, ..rights(Some(Role::Admin), &[prefix("b/", false)]) };
        let granted = sample_user().apply_edit(UserEdit::Grant(more.clone())).unwrap();
        assert_eq!(
            granted.clone().apply_edit(UserEdit::Grant(Rights { role: Some(Role::Viewer), ..more.clone() })).as_ref(),
            Ok(&granted)
        );
        assert_eq!(granted.apply_edit(UserEdit::Revoke(more)), Ok(sample_user()));
        for missing in [
            rights(None, &[prefix("a/", true), prefix("a", true)]),
            rights(None, &[prefix("a/", false)]),
            Rights { may_back_up: true, ..rights(None, &[]) },
            rights(Some(Role::Viewer), &[]),
            rights(Some(Role::Client), &[]),
        ] {
            assert!(sample_user().apply_edit(UserEdit::Revoke(missing.clone())).is_err(), "{missing:?}");
        }
    }
}
