//! The JSON types of the export routes, on which backups are built.

use std::collections::BTreeMap;

use matrixkv_base::{
    types::KeyRange,
    wire::{ExportedPage, PinnedViewId},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::users::Role;
use crate::row_format::{escape, unescape};

/// The header that gives `/export`, and an administrator's `/scan` and `/txn`, access to the internal rows in which the
/// etcd API stores its data. A write with this header first marks the key range of those rows as reserved for the etcd
/// API.
pub const ETCD_ROWS_HEADER: (&str, &str) = ("etcd-rows", "true");

/// The header with which an administrator's restore uses the keys of a cluster that is closed to clients
/// (`await-restore`). It has no effect in an open cluster.
pub const RESTORING_HEADER: (&str, &str) = ("restoring", "true");

/// A page of the rows of one shard. Its keys and values are escaped as in the files of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Page {
    /// The rows, one per line, with a TAB between key and value.
    pub rows: String,
    /// The key at which the next shard begins; empty if no other shard follows.
    pub end: String,
    /// The parameters of the next page, which is read at the same point in time; null at the end of the shard.
    pub next: Option<Next>,
    /// For each row with a TTL: its line number, counted from 0, and its remaining TTL in milliseconds.
    pub ttls: Vec<(usize, u64)>,
    /// The Unix time in milliseconds at which the remaining TTLs in `ttls` start: a key expires at `stamp` plus its
    /// TTL. It is about a second later than the point in time that the page shows, as a margin so that no key expires
    /// early. It is absent if the shard never had a TTL, and before cluster version 18.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The parameters with which to request the next page of an export.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Next {
    /// The first key of the next page.
    pub from: String,
    /// The id of the point-in-time view of the shard from which all pages of the export are read. It is empty if the
    /// export uses a cut (a consistent snapshot of all shards).
    pub view: String,
}

/// The wall-clock time of a cluster. A restore uses it to shorten each key's TTL by the time that has passed since the
/// backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct ClusterTime {
    /// The latest Unix time, in milliseconds, such that the clocks of a majority of the nodes are at or past it.
    pub unix_ms: u64,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The users and settings of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExportedMetadata {
    /// The metadata that a backup stores.
    #[serde(flatten)]
    pub metadata: Metadata,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The users and settings of a cluster. The last file of a backup has this JSON too.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Metadata {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// Whether the users and settings came directly from Prophet. If Prophet did not respond, they are the last ones
    /// that the node received.
    pub fresh: bool,
    /// All users.
    pub users: Vec<ExportedUser>,
    /// All settings by their names, with values as `POST /config` takes them.
    pub settings: BTreeMap<String, String>,
    /// The highest generation (the high bits of a version number) among the versions of the cluster's keys. Each
    /// recovery and each restore from a backup starts a new generation, so that no version is reused.
    #[serde(default)]
    pub generation: u64,
}

/// A user, with the same fields that `POST /users` takes in its `put` command.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExportedUser {
    /// The name of the user.
    pub name: String,
    /// The SHA-256 hash of the user's token, in hexadecimal.
    #[serde(rename = "token-sha256")]
    pub token_hash: String,
    /// The user's role, which grants rights beyond access to keys.
    pub role: Role,
    /// The key prefixes that the user may read.
    pub read: Vec<String>,
    /// The key prefixes that the user may read and write.
    pub write: Vec<String>,
    /// The etcd keyspace that the user accesses instead of its own: the name of the owning user, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// Set instead of `keyspace` if the user's `read` and `write` prefixes also apply within that keyspace. An older
    /// `ctl` ignores this field and sees no `keyspace`, so it cannot accidentally grant access to the whole keyspace.
    #[serde(default, rename = "limited-keyspace", skip_serializing_if = "Option::is_none")]
    pub limited_keyspace: Option<String>,
    /// Whether the user may take backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
}

/// A command that tells the cluster about a completed backup, a new restore point or a restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum BackupCommand {
    /// Tells the cluster that a backup has just been completed.
    Done {},
    /// A continuous backup has saved a new point in time that can be restored.
    #[serde(rename_all = "kebab-case")]
    Point {
        /// The age of the restore point: milliseconds since its consistent snapshot was taken.
        age_ms: u64,
    },
    /// A backup of another cluster is about to be restored. All later key versions will be higher than those of that
    /// cluster. This command needs the role `admin`.
    Restore {
        /// The key version generation of the cluster that was backed up, from the field `generation` in the backup's
        /// metadata.
        generation: u64,
    },
    /// Opens a cluster that was started with `await-restore` to its clients. This command needs the role `admin`, and
    /// changes nothing in an open cluster.
    Open {},
}

/// A request for the revisions of all shards in a cut (a consistent snapshot of all shards).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RevisionsRequest {
    /// The id of a consistent snapshot, from `POST /cuts`.
    pub cut: String,
}

/// The revisions of all shards in a cut (a consistent snapshot). A continuous backup uses them to find the changes
/// between this snapshot and its next one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Revisions {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The stores that hold the snapshot, each under a name that changes whenever its node starts. The revisions of two
    /// snapshots are comparable only if some name is in the `stores` of both. Otherwise all nodes have restarted in
    /// between, possibly from older copies of their data directories, which would make them reuse revisions.
    pub stores: Vec<String>,
    /// All shards, ascending. Each ends where the next one begins.
    pub shards: Vec<ShardRevision>,
    /// For each shard whose exported pages have a `stamp`: the shard's id, and the time in milliseconds on the shard's
    /// own clock, by which its TTLs are measured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<(u64, u64)>,
    /// The Unix time in milliseconds at which the exported remaining TTLs start to run, like the `stamp` of a page of
    /// `/export`. It is the latest `stamp` among the shards in `times`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// The state of one shard in a cut (a consistent snapshot of all shards). Its keys are escaped as in the files of a
/// backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShardRevision {
    /// The first key of the shard.
    pub start: String,
    /// The revision of the shard in the snapshot.
    pub revision: u64,
    /// The keys that transactions have locked. Their values may change even if the shard's revision does not. The field
    /// is absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locked: Vec<String>,
}

/// A range of keys, escaped as in the files of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EscapedRange {
    /// The first key of the range.
    pub start: String,
    /// The exclusive end of the range; empty if the range has no upper bound.
    pub end: String,
}

/// A request for the keys that changed between an earlier revision and a cut (a consistent snapshot of all shards).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangesRequest {
    /// The id of a consistent snapshot, from `POST /cuts`.
    pub cut: String,
    /// A key range that lies within one shard of the snapshot.
    pub range: EscapedRange,
    /// Only changes after this revision are listed. For the first page, give the revision that the range had in an
    /// earlier snapshot. For later pages, give the `next` of the previous page.
    pub after: u64,
}

/// A page of changed keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangesPage {
    /// The keys, escaped as in the files of a backup.
    pub keys: Vec<String>,
    /// Ranges in which any key may have changed, because the range was deleted or the store no longer has its change
    /// history.
    pub ranges: Vec<EscapedRange>,
    /// The value of `after` with which to request the next page; null if this page has all remaining changes.
    pub next: Option<u64>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A request for selected rows of a cut (a consistent snapshot of all shards). It has either `keys` or `range`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RowsRequest {
    /// The id of a consistent snapshot, from `POST /cuts`.
    pub cut: String,
    /// The keys to read, in ascending order and escaped as in the files of a backup. If a requested key is missing from
    /// the response, and sorts before the start of the next page, it does not exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// A range to read in full. Give either this or `keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<EscapedRange>,
    /// The approximate size of the page's keys and values, in bytes. The default and maximum is 1 MB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u32>,
}

/// Approximate maximum size of the keys and values in one export page, in bytes.
pub const BYTES_MAX: u32 = 1 << 20;

impl From<&KeyRange> for EscapedRange {
    fn from(range: &KeyRange) -> EscapedRange {
        EscapedRange { start: escape(&range.start), end: escape(&range.end) }
    }
}

impl EscapedRange {
    /// Decodes the range. Returns `None` if a bound has an unknown escape sequence, or if the range is empty.
    pub fn unescaped(&self) -> Option<KeyRange> {
        let range = KeyRange { start: unescape(&self.start)?, end: unescape(&self.end)? };
        range.contains(&range.start).then_some(range)
    }
}

/// Returns the request path for the export page that starts at the escaped key `from`. `view` identifies the
/// point-in-time view that a store keeps pinned between pages. It comes from the previous page, and is `None` only for
/// the first page and for pages of a consistent snapshot.
pub fn page_request_path(from: &str, view: Option<&str>, bytes_max: u32) -> String {
    format!("{}&from={}", path_for_post_request(view, bytes_max), utf8_percent_encode(from, NON_ALPHANUMERIC))
}

/// Returns the request path for `POST /export`, which takes the page's first key in the body instead of the URL.
pub fn path_for_post_request(view: Option<&str>, bytes_max: u32) -> String {
    let view = view.map_or_else(String::new, |view| format!("&view={view}"));
    format!("/export?bytes={bytes_max}{view}")
}

/// Returns the URL-encoded query parameter that selects the consistent snapshot `cut`.
pub fn snapshot_parameter(cut: &str) -> String {
    format!("cut={}", utf8_percent_encode(cut, NON_ALPHANUMERIC))
}

impl From<ExportedPage> for Page {
    fn from(
        ExportedPage { rows, shard_end_key: end, next_page_cursor: next, ttl_base_unix_millis: stamp, .. }: ExportedPage,
    ) -> Page {
        let lines = rows.iter().map(|(key, value)| format!("{}\t{}\n", escape(key), escape(value)));
        let next = next.map(|(from, PinnedViewId { store, incarnation, number })| Next {
            from: escape(&from),
            view: format!("{}.{}.{number}", store.0, incarnation.0),
        });
        Page {
            rows: lines.collect(),
            end: escape(&end),
            next,
            ttls: Vec::new(),
            stamp,
            cluster_id: 0,
            error: String::new(),
        }
    }
}
