//! The users of a cluster.

use serde::{Deserialize, Serialize};

/// The users of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Users {
    /// All users.
    pub users: Vec<User>,
    /// Empty.
    pub error: String,
}

/// A user, without the hash of its token.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct User {
    /// The name of the user.
    pub name: String,
    /// Its rights beside those to keys.
    pub role: Role,
    /// Prefixes of the keys that it may read.
    pub read: Vec<String>,
    /// Prefixes of the keys that it may read and write.
    pub write: Vec<String>,
    /// The user whose keyspace of etcd's API it has in place of its own, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// Whether `read` and `write` also limit its keys in that keyspace. Otherwise it has the whole keyspace.
    #[serde(default, rename = "prefixes-apply", skip_serializing_if = "std::ops::Not::not")]
    pub prefixes_apply: bool,
    /// Whether it has the right to back up. That includes the role viewer, and reading all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// The second since 1970 at which the last of its old tokens ends, or has ended.
    #[serde(default, rename = "old-tokens-end", skip_serializing_if = "Option::is_none")]
    pub old_tokens_end: Option<u64>,
}

/// Whether the user `name` with this `keyspace` shares the keyspace of another user, instead of owning one.
pub fn is_shared_keyspace(name: &str, keyspace: Option<&str>) -> bool {
    keyspace.is_some_and(|keyspace| keyspace != name)
}

/// The routes that a user may use. Each role has those of the roles before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Its own keys alone.
    Client,
    /// The state of the cluster too.
    Viewer,
    /// All keys and all commands.
    Admin,
}

/// A change of the users.
#[derive(Clone, Debug, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "UserChange"))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum Change {
    /// Adds a user, or replaces the one with this name.
    Put {
        /// The name of the user.
        name: String,
        /// The SHA-256 of its token, in hexadecimal digits.
        #[serde(rename = "token-sha256")]
        #[cfg_attr(test, schemars(pattern("^[0-9a-fA-F]{64}$")))]
        token_hash: String,
        /// Its rights beside those to keys.
        role: Role,
        /// Prefixes of the keys that it may read.
        #[serde(default)]
        read: Vec<String>,
        /// Prefixes of the keys that it may read and write.
        #[serde(default)]
        write: Vec<String>,
        /// The user whose keyspace of etcd's API it has in place of its own, or `default`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keyspace: Option<String>,
        /// Whether `read` and `write` also limit its keys in the keyspace of another user. That is the default, and needs
        /// cluster version 18. With false, any `write` allows writing that whole keyspace.
        #[serde(default, rename = "prefixes-apply", skip_serializing_if = "Option::is_none")]
        prefixes_apply: Option<bool>,
        /// Whether it has the right to back up.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        backup: bool,
    },
    /// Removes a user.
    Remove {
        /// The name of the user.
        name: String,
    },
    /// Gives a user a new token, and keeps its rights.
    Rotate {
        /// The name of the user.
        name: String,
        /// The SHA-256 of the new token, in hexadecimal digits.
        #[serde(rename = "token-sha256")]
        #[cfg_attr(test, schemars(pattern("^[0-9a-fA-F]{64}$")))]
        token_hash: String,
        /// The time after which its earlier tokens end at the latest, such as `1h` or `0s`.
        #[serde(rename = "keep-old")]
        keep_old: String,
    },
    /// Adds rights to those of a user, and keeps its token.
    Grant {
        /// The name of the user.
        name: String,
        /// The rights to add.
        rights: Rights,
    },
    /// Takes rights from a user, and keeps its token. It is refused unless the user was given each of them.
    Revoke {
        /// The name of the user.
        name: String,
        /// The rights to take. A user that loses a role has the role client afterwards.
        rights: Rights,
    },
}

/// Some rights of a user.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rights {
    /// A role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Prefixes of keys to read.
    #[serde(default)]
    pub read: Vec<String>,
    /// Prefixes of keys to read and write.
    #[serde(default)]
    pub write: Vec<String>,
    /// The right to back up.
    #[serde(default)]
    pub backup: bool,
}

/// A change of the users that is decided.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UserChanged {
    /// Empty.
    pub error: String,
    /// All nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeKnowledge>,
}

/// Whether a node knows a change of the users.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeKnowledge {
    /// The name of the node.
    pub name: String,
    /// False if it has not confirmed that in time. It learns of the change when it next reaches Prophet.
    pub knows: bool,
}
