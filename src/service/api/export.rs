//! Exports, of which backups are made.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::users::Role;

/// With this header `/export`, and an administrator's `/scan` and `/txn`, reach the rows of the etcd layer. A write
/// reserves their range first.
pub const ETCD_ROWS: (&str, &str) = ("etcd-rows", "true");

/// A page of the rows of one shard. Its keys and values are escaped as in the files of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Page {
    /// The rows, as lines of a key, a TAB and a value.
    pub rows: String,
    /// The key at which the next shard begins; empty if no other shard follows.
    pub end: String,
    /// The parameters of the next page, which shows the same moment; null at the end of the shard.
    pub next: Option<Next>,
    /// For each row with a TTL its line, counted from 0, and the milliseconds that it has left.
    pub ttls: Vec<(usize, u64)>,
    /// The Unix time in milliseconds from which the TTLs count. It is about a second after the page's moment, so that no
    /// key ends early. It is missing if the shard never had a TTL, and before cluster version 18.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
    /// The number of the cluster.
    pub cluster_id: u64,
    /// Empty.
    pub error: String,
}

/// The parameters of a later page.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Next {
    /// Its first key.
    pub from: String,
    /// The view that all pages of the export come from. It is empty in a cut.
    pub view: String,
}

/// The wall clock of a cluster. A restore subtracts the time since the `stamp` of its rows from their TTLs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct ClusterTime {
    /// The highest Unix time in milliseconds that the clocks of a majority of the nodes have reached.
    pub unix_ms: u64,
    /// Empty.
    pub error: String,
}

/// The users and settings of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExportedMetadata {
    /// The part that a backup keeps.
    #[serde(flatten)]
    pub metadata: Metadata,
    /// Empty.
    pub error: String,
}

/// The users and settings of a cluster. The last file of a backup has this JSON too.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Metadata {
    /// The number of the cluster.
    pub cluster_id: u64,
    /// False if Prophet does not answer. Then this is what the node heard last.
    pub fresh: bool,
    /// All users.
    pub users: Vec<ExportedUser>,
    /// All settings by their names, with values as `POST /config` takes them.
    pub settings: BTreeMap<String, String>,
    /// The highest generation of the versions of keys. Each recovery and each restore from a backup raises it.
    #[serde(default)]
    pub generation: u64,
}

/// A user, with the fields of the command `put` of `POST /users`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExportedUser {
    /// The name of the user.
    pub name: String,
    /// The SHA-256 of its token, in hexadecimal digits.
    #[serde(rename = "token-sha256")]
    pub token_hash: String,
    /// Its rights beside those to keys.
    pub role: Role,
    /// Prefixes of the keys that it may read.
    pub read: Vec<String>,
    /// Prefixes of the keys that it may read and write.
    pub write: Vec<String>,
    /// The user whose keyspace of etcd's API it has in place of its own, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// As `keyspace`, for a user whose `read` and `write` also limit its keys there. A `ctl` that does not know this field
    /// drops the keyspace with it, and cannot turn the user into one that has all its keys.
    #[serde(default, rename = "limited-keyspace", skip_serializing_if = "Option::is_none")]
    pub limited_keyspace: Option<String>,
    /// Whether it has the right to back up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
}

/// News of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum BackupCommand {
    /// A backup has just been completed.
    Done {},
    /// A continuous backup has made a point that can be restored.
    #[serde(rename_all = "kebab-case")]
    Point {
        /// The milliseconds since its cut.
        age_ms: u64,
    },
    /// A backup of another cluster is about to be restored. From now on all versions are above those of that cluster.
    /// It needs the role `admin`.
    Restore {
        /// The `generation` in the backup's metadata.
        generation: u64,
    },
}

/// A question about a whole cut.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RevisionsRequest {
    /// A cut of `POST /cuts`.
    pub cut: String,
}

/// The state of all shards in a cut, from which a continuous backup goes on at its next cut.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Revisions {
    /// The number of the cluster.
    pub cluster_id: u64,
    /// The stores that have the cut. A store gets a new name at each start. The revisions of two cuts can be compared only
    /// if these share a name, since copies of the data folders repeat revisions.
    pub stores: Vec<String>,
    /// All shards, ascending. Each ends where the next one begins.
    pub shards: Vec<ShardRevision>,
    /// The id of each shard that has a stamp, and its time in milliseconds. The time of a shard counts its TTLs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<(u64, u64)>,
    /// The highest `stamp` of these shards, as the pages of `/export` have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
    /// Empty.
    pub error: String,
}

/// A shard in a cut. Its keys are escaped as in the files of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShardRevision {
    /// Its first key.
    pub start: String,
    /// Its revision.
    pub revision: u64,
    /// The keys that transactions have locked, and may change without a new revision. It is missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locked: Vec<String>,
}

/// A range of keys, escaped as in the files of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EscapedRange {
    /// Its first key.
    pub start: String,
    /// The first key beyond it; empty for the end of all keys.
    pub end: String,
}

/// A question for the keys that have changed before a cut.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangesRequest {
    /// A cut of `POST /cuts`.
    pub cut: String,
    /// Keys of one shard of the cut.
    pub range: EscapedRange,
    /// The revision that these keys had in an earlier cut, or the `next` of the page before.
    pub after: u64,
}

/// A page of changed keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangesPage {
    /// The keys, escaped as in the files of a backup.
    pub keys: Vec<String>,
    /// Ranges in which any key may have changed: they were deleted, or the store has forgotten their changes.
    pub ranges: Vec<EscapedRange>,
    /// The `after` of the next page; null if this page reaches the cut.
    pub next: Option<u64>,
    /// Empty.
    pub error: String,
}

/// A question for some rows of a cut. It has either `keys` or `range`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RowsRequest {
    /// A cut of `POST /cuts`.
    pub cut: String,
    /// Ascending keys, escaped as in the files of a backup. Those before `next` that the page lacks are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// All keys of this range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<EscapedRange>,
    /// About so many bytes of keys and values in the page; 1 MB by default, and at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u32>,
}
