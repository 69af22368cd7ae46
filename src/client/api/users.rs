//! The users of a cluster.

use serde::{Deserialize, Serialize};

/// The users of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Users {
    /// All users.
    pub users: Vec<User>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A user, without the hash of its token.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct User {
    /// The name of the user.
    pub name: String,
    /// The user's role, which grants rights beyond access to keys.
    pub role: Role,
    /// The key prefixes that the user may read.
    pub read: Vec<String>,
    /// The key prefixes that the user may read and write.
    pub write: Vec<String>,
    /// The etcd keyspace that the user accesses instead of its own: the name of the owning user, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// Whether the `read` and `write` prefixes also apply within `keyspace`. Otherwise the user has access to the whole
    /// keyspace.
    #[serde(default, rename = "prefixes-apply", skip_serializing_if = "std::ops::Not::not")]
    pub prefixes_apply: bool,
    /// Whether the user may take backups. This right includes the role `viewer`, and reading all keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// The Unix time in seconds at which the last of the user's old tokens expires, or has expired.
    #[serde(default, rename = "old-tokens-end", skip_serializing_if = "Option::is_none")]
    pub old_tokens_end: Option<u64>,
}

/// Returns whether the user `name` with this `keyspace` shares another user's keyspace, instead of owning one.
pub fn is_shared_keyspace(name: &str, keyspace: Option<&str>) -> bool {
    keyspace.is_some_and(|keyspace| keyspace != name)
}

/// A role, which determines the routes that a user may call. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May only access the keys that its prefixes allow.
    Client,
    /// May access the keys that its prefixes allow, and view the state of the cluster.
    Viewer,
    /// May access all keys and run all commands.
    Admin,
}

/// A request to add, change or remove a user.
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
        /// The SHA-256 hash of the user's token, in hexadecimal.
        #[serde(rename = "token-sha256")]
        #[cfg_attr(test, schemars(pattern("^[0-9a-fA-F]{64}$")))]
        token_hash: String,
        /// The user's role, which grants rights beyond access to keys.
        role: Role,
        /// The key prefixes that the user may read.
        #[serde(default)]
        read: Vec<String>,
        /// The key prefixes that the user may read and write.
        #[serde(default)]
        write: Vec<String>,
        /// The etcd keyspace that the user accesses instead of its own: the name of the owning user, or `default`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keyspace: Option<String>,
        /// Whether the `read` and `write` prefixes also apply within another user's keyspace. The default is true,
        /// which needs cluster version 18. With false, any `write` prefix allows writing the whole keyspace.
        #[serde(default, rename = "prefixes-apply", skip_serializing_if = "Option::is_none")]
        prefixes_apply: Option<bool>,
        /// Whether the user may take backups.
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
        /// The SHA-256 hash of the new token, in hexadecimal.
        #[serde(rename = "token-sha256")]
        #[cfg_attr(test, schemars(pattern("^[0-9a-fA-F]{64}$")))]
        token_hash: String,
        /// The longest time for which the user's earlier tokens remain valid, such as `1h` or `0s`.
        #[serde(rename = "keep-old")]
        keep_old: String,
    },
    /// Grants additional rights to a user. The user's token does not change.
    Grant {
        /// The name of the user.
        name: String,
        /// The rights to add.
        rights: Rights,
    },
    /// Removes rights from a user, and keeps its token. The request is rejected unless the user was given each of these
    /// rights.
    Revoke {
        /// The name of the user.
        name: String,
        /// The rights to remove. A user that loses a role has the role `client` afterwards.
        rights: Rights,
    },
}

/// A set of rights to grant or revoke.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rights {
    /// The role to grant or revoke.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The key prefixes for which read access is granted or revoked.
    #[serde(default)]
    pub read: Vec<String>,
    /// Prefixes of keys to read and write.
    #[serde(default)]
    pub write: Vec<String>,
    /// The right to back up.
    #[serde(default)]
    pub backup: bool,
}

/// The response to a request that adds, changes or removes a user, once Prophet has accepted it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct UserChanged {
    /// The error message, which is empty on success.
    pub error: String,
    /// For each node, whether it has received the change to the users.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeKnowledge>,
}

/// Whether a node has received the change to the cluster's users.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeKnowledge {
    /// The name of the node.
    pub name: String,
    /// False if the node did not confirm the change in time. It receives the change when it next reaches Prophet.
    pub knows: bool,
}
