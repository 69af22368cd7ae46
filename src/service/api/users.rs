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
        /// The user whose keyspace of etcd's API it has in place of its own, or `default`. It needs cluster version 15.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        keyspace: Option<String>,
    },
    /// Removes a user.
    Remove {
        /// The name of the user.
        name: String,
    },
}
