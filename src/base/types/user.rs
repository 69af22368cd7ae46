//! Users and their permissions.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::KeyRange;
use crate::tagged::HasTaggedFields;

/// A user of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user's name.
    pub name: String,
    /// The SHA-256 hash of the user's token. The cluster does not store the token itself.
    pub token_hash: [u8; 32],
    /// The user's role, which determines its permissions beyond reading and writing keys.
    pub role: Role,
    /// The key prefixes that the user may read or write.
    pub grants: Vec<Grant>,
    /// Whether the user was granted the permission to take backups. A backup exposes all keys and the cluster's state,
    /// so such a user may also read those directly. Administrators do not need this permission.
    pub may_back_up: bool,
    /// The name of the etcd keyspace that an administrator assigned to the user. With `None`, the user has a keyspace
    /// of its own.
    pub keyspace: Option<String>,
    /// The tokens that recent rotations have replaced. Some of them may have expired.
    pub old_tokens: Vec<RotatedOutToken>,
    /// The positions of the pseudo-grants in the user's stored list of grants. Pseudo-grants are the special entries in
    /// which released builds store `may_back_up`, `keyspace` and `old_tokens`. The positions are only used to encode
    /// the user in that format, and are empty for a new user.
    pub pseudo_grant_positions: Vec<usize>,
    /// Whether the key prefixes in `grants` also restrict the user's etcd keys in [`Self::keyspace`]. Only set from
    /// cluster version [`super::ClusterVersion::RELEASE_0_2_0`] on, since the prefixes of users created earlier are
    /// unrelated to their etcd keys.
    pub grants_restrict_etcd_keys: bool,
}

crate::tagged_fields!(User {
    untagged: [name, token_hash, role, grants, may_back_up, keyspace, old_tokens, pseudo_grant_positions],
    2 => grants_restrict_etcd_keys,
});

/// A user's role, which determines the API routes that it may call. Each role includes the preceding ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A user with this role may only access the keys under the prefixes that were granted to it.
    #[default]
    Client,
    /// May also read the cluster's state, which includes no values of keys.
    Viewer,
    /// May access all keys and run all commands.
    Admin,
}

/// A permission to read, and optionally to write, all keys with a given prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The key prefix. An empty prefix matches all keys.
    pub prefix: Bytes,
    /// Whether the keys may be written as well as read.
    pub may_write: bool,
}

/// A token that was replaced by a rotation, but remains valid for a grace period.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotatedOutToken {
    /// The SHA-256 hash of the token.
    pub hash: [u8; 32],
    /// The Unix time at which the token expires, truncated to whole milliseconds.
    pub expires_at: Duration,
}

impl User {
    /// The name of the administrator that Prophet creates for the token in a secret file.
    #[doc(hidden)]
    pub const FIRST_ADMIN: &str = "admin";

    /// The name of the temporary administrator that a restore creates to protect a cluster that has no users yet.
    #[doc(hidden)]
    pub const RESTORE_ADMIN: &str = "matrixkv-restore";

    /// Creates a user with the given role and grants, and no other permissions.
    #[doc(hidden)]
    pub fn new(name: String, token_hash: [u8; 32], role: Role, grants: Vec<Grant>) -> User {
        User { name, token_hash, role, grants, ..User::with_default_fields() }
    }

    /// Describes the names that [`Self::is_valid_name`] accepts, as a sentence for use after a colon in errors.
    #[doc(hidden)]
    pub const VALID_NAME_HINT: &str = "a name must have 1 to 64 letters, digits or any of -_.@";

    /// Returns whether `name` is a valid name for a user or a keyspace.
    #[doc(hidden)]
    pub fn is_valid_name(name: &str) -> bool {
        (1..=64).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
    }

    /// Returns the hashes of the user's old tokens and of its current token.
    #[doc(hidden)]
    pub fn token_hashes(&self) -> impl Iterator<Item = [u8; 32]> {
        self.old_tokens.iter().map(|old| old.hash).chain([self.token_hash])
    }

    /// Returns whether the user may read everything: all keys, and also the list of users with their token hashes.
    #[doc(hidden)]
    pub fn may_read_all(&self) -> bool {
        self.role == Role::Admin || self.may_back_up
    }

    /// Returns whether the user may call the routes that require `role`.
    #[doc(hidden)]
    pub fn has_role(&self, role: Role) -> bool {
        self.role >= role || role == Role::Viewer && self.may_back_up
    }

    /// Returns a hash of a list of users, to detect whether two lists differ.
    pub fn hash_all(users: &[User]) -> u64 {
        xxh3_64(&postcard::to_vec(users).expect("failed to encode users"))
    }

    /// Whether the user may read `key`.
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.may_read_all() || self.grants.iter().any(|grant| key.starts_with(&grant.prefix))
    }

    /// Whether the user may write `key`.
    pub fn may_write(&self, key: &[u8]) -> bool {
        let allows = |grant: &Grant| grant.may_write && key.starts_with(&grant.prefix);
        self.role == Role::Admin || self.grants.iter().any(allows)
    }

    /// Returns whether this user may read every key that `other` may read, and write every key that `other` may write.
    #[doc(hidden)]
    pub fn covers_keys_of(&self, other: &User) -> bool {
        (!other.may_read_all() || self.may_read(b""))
            && other.grants.iter().all(|grant| self.may_read(&grant.prefix))
            && other.writable_prefixes().iter().all(|prefix| self.may_write(prefix))
    }

    /// Returns the key prefixes that the user may write.
    #[doc(hidden)]
    pub fn writable_prefixes(&self) -> Vec<Bytes> {
        if self.role == Role::Admin {
            return vec![Bytes::new()];
        }
        self.grants.iter().filter(|grant| grant.may_write).map(|grant| grant.prefix.clone()).collect()
    }

    /// Returns the parts of `range` that the user may read, in ascending order.
    pub fn readable_ranges(&self, range: &KeyRange) -> Vec<KeyRange> {
        if self.may_read_all() {
            return vec![range.clone()];
        }
        let prefixes = || self.grants.iter().map(|grant| &grant.prefix);
        // Prefix ranges are either disjoint or nested, so keep only the outermost prefixes.
        let outer = prefixes()
            .filter(|prefix| !prefixes().any(|other| other.len() < prefix.len() && prefix.starts_with(other)));
        let mut parts: Vec<_> = outer.filter_map(|prefix| KeyRange::of_prefix(prefix).intersection(range)).collect();
        parts.sort_by(|a, b| a.start.cmp(&b.start));
        parts.dedup();
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(grants: &[(&'static str, bool)]) -> User {
        let grant =
            |(prefix, may_write): &(&'static str, bool)| Grant { prefix: (*prefix).into(), may_write: *may_write };
        User::new("a".into(), [0; 32], Role::Viewer, grants.iter().map(grant).collect())
    }

    #[test]
    fn keys_outside_granted_prefixes_are_denied() {
        let user = user(&[("a/", false), ("a/b/", true), ("c", true), ("a/", false)]);
        assert!(user.may_read(b"a/x") && !user.may_write(b"a/x"));
        assert!(user.may_write(b"a/b/x") && user.may_write(b"c"));
        assert!(!user.may_read(b"a") && !user.may_read(b"b") && !user.may_read(b""));
        let range = |start: &str, end: &str| KeyRange { start: start.into(), end: end.into() };
        assert_eq!(user.readable_ranges(&KeyRange::all()), [range("a/", "a0"), range("c", "d")]);
        assert_eq!(user.readable_ranges(&range("a/c", "c5")), [range("a/c", "a0"), range("c", "c5")]);
        assert_eq!(user.readable_ranges(&range("d", "")), []);
        assert_eq!(User { role: Role::Admin, ..user }.readable_ranges(&range("x", "")), [range("x", "")]);
    }

    #[test]
    fn a_prefix_may_reach_to_the_end_of_all_keys() {
        let all = KeyRange::of_prefix(&[0xff, 0xff]);
        assert!(all.contains(&[0xff, 0xff, 0xff]) && !all.contains(&[0xff, 0xfe]) && all.end.is_empty());
        assert_eq!(KeyRange::of_prefix(b"a\xff").end, b"b");
        assert_eq!(KeyRange::of_prefix(b""), KeyRange::all());
    }
}
