//! Users, and what they may do.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::KeyRange;
use crate::tagged::Tagged;

/// A user of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name.
    pub name: String,
    /// SHA-256 of the token. The token itself is in the user's hands alone.
    pub token_hash: [u8; 32],
    /// Its rights beside reading and writing keys.
    pub role: Role,
    /// The keys that it may use.
    pub grants: Vec<Grant>,
    /// Whether it was given the right to back up. A backup shows all keys and the state of the cluster, so this user may
    /// read those too. An administrator needs no such right.
    pub may_back_up: bool,
    /// The keyspace of etcd's API that it was given in place of its own.
    pub keyspace: Option<String>,
    /// The tokens that it had before its last rotations. Some of them may have ended.
    pub old_tokens: Vec<OldToken>,
    /// The order of the last three fields in released rows, which only their conversion reads. Empty for a new user.
    pub released_order: Vec<usize>,
    /// Whether its grants also limit the keys that it may use in [`Self::keyspace`]. Since
    /// [`super::ClusterVersion::SAFE_DEFAULTS`]. The prefixes of earlier users are unrelated to their etcd keys.
    pub prefixes_apply: bool,
}

crate::tagged_fields!(User {
    untagged: [name, token_hash, role, grants, may_back_up, keyspace, old_tokens, released_order],
    2 => prefixes_apply,
});

/// The paths that a user may ask, each role with those of the roles before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Its keys alone.
    #[default]
    Client,
    /// The state of the cluster, without any key's value.
    Viewer,
    /// All keys and all commands.
    Admin,
}

/// The keys that begin with `prefix` may be read, and perhaps written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The beginning of the keys; empty for all.
    pub prefix: Bytes,
    /// Whether they may be written too.
    pub may_write: bool,
}

/// A token that a rotation has replaced, and that stays valid for a while.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldToken {
    /// Its SHA-256.
    pub hash: [u8; 32],
    /// The time since 1970 from which it is refused, in whole milliseconds.
    pub end: Duration,
}

impl User {
    /// The administrator that Prophet adds for the token of a secret file.
    #[doc(hidden)]
    pub const FIRST_ADMIN: &str = "admin";

    /// The temporary administrator with which a restore protects a cluster that has no users yet.
    #[doc(hidden)]
    pub const RESTORER: &str = "matrixkv-restore";

    /// A user with the role and the keys that it may use, and no further rights.
    #[doc(hidden)]
    pub fn new(name: String, token_hash: [u8; 32], role: Role, grants: Vec<Grant>) -> User {
        User { name, token_hash, role, grants, ..User::blank() }
    }

    /// What [`Self::is_name`] takes.
    #[doc(hidden)]
    pub const VALID_NAMES: &str = "1 to 64 letters, digits and any of -_.@ are valid";

    /// Whether this is well-formed as the name of a user or of a keyspace.
    #[doc(hidden)]
    pub fn is_name(name: &str) -> bool {
        (1..=64).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
    }

    /// The hashes of its token and of its old ones.
    #[doc(hidden)]
    pub fn token_hashes(&self) -> impl Iterator<Item = [u8; 32]> {
        self.old_tokens.iter().map(|old| old.hash).chain([self.token_hash])
    }

    /// Whether it may read all keys, and the users with the hashes of their tokens.
    #[doc(hidden)]
    pub fn may_read_all(&self) -> bool {
        self.role == Role::Admin || self.may_back_up
    }

    /// Whether it may use the routes of `role`.
    #[doc(hidden)]
    pub fn has_role(&self, role: Role) -> bool {
        self.role >= role || role == Role::Viewer && self.may_back_up
    }

    /// Tells two lists of users apart.
    pub fn hash_all(users: &[User]) -> u64 {
        xxh3_64(&postcard::to_vec(users).expect("users are plain values"))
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

    /// Whether the user may read each key that `other` may read, and write each one that it may write.
    #[doc(hidden)]
    pub fn has_keys_of(&self, other: &User) -> bool {
        (!other.may_read_all() || self.may_read(b""))
            && other.grants.iter().all(|grant| self.may_read(&grant.prefix))
            && other.writable_prefixes().iter().all(|prefix| self.may_write(prefix))
    }

    /// The prefixes of the keys that the user may write.
    #[doc(hidden)]
    pub fn writable_prefixes(&self) -> Vec<Bytes> {
        if self.role == Role::Admin {
            return vec![Bytes::new()];
        }
        self.grants.iter().filter(|grant| grant.may_write).map(|grant| grant.prefix.clone()).collect()
    }

    /// The parts of `range` that the user may read, ascending.
    pub fn readable(&self, range: &KeyRange) -> Vec<KeyRange> {
        if self.may_read_all() {
            return vec![range.clone()];
        }
        let prefixes = || self.grants.iter().map(|grant| &grant.prefix);
        // Ranges of prefixes are disjoint, unless one prefix begins with the other.
        let outer = prefixes()
            .filter(|prefix| !prefixes().any(|other| other.len() < prefix.len() && prefix.starts_with(other)));
        let mut parts: Vec<_> = outer.filter_map(|prefix| KeyRange::of_prefix(prefix).shared_with(range)).collect();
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
    fn keys_outside_of_the_prefixes_are_out_of_reach() {
        let user = user(&[("a/", false), ("a/b/", true), ("c", true), ("a/", false)]);
        assert!(user.may_read(b"a/x") && !user.may_write(b"a/x"));
        assert!(user.may_write(b"a/b/x") && user.may_write(b"c"));
        assert!(!user.may_read(b"a") && !user.may_read(b"b") && !user.may_read(b""));
        let range = |start: &str, end: &str| KeyRange { start: start.into(), end: end.into() };
        assert_eq!(user.readable(&KeyRange::all()), [range("a/", "a0"), range("c", "d")]);
        assert_eq!(user.readable(&range("a/c", "c5")), [range("a/c", "a0"), range("c", "c5")]);
        assert_eq!(user.readable(&range("d", "")), []);
        assert_eq!(User { role: Role::Admin, ..user }.readable(&range("x", "")), [range("x", "")]);
    }

    #[test]
    fn a_prefix_may_reach_to_the_end_of_all_keys() {
        let all = KeyRange::of_prefix(&[0xff, 0xff]);
        assert!(all.contains(&[0xff, 0xff, 0xff]) && !all.contains(&[0xff, 0xfe]) && all.end.is_empty());
        assert_eq!(KeyRange::of_prefix(b"a\xff").end, b"b");
        assert_eq!(KeyRange::of_prefix(b""), KeyRange::all());
    }
}
