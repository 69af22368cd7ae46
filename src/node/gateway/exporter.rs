//! The requests that a backup makes, available to callers with the backup permission.

use std::{ops::Deref, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    config::ClusterSettings,
    types::{KeyRange, Order, Role, User},
    wire::{ChangedKeys, ConsistentSnapshotId, ExportedPage, PinnedViewId, ProphetRequest, RangeOp},
};
use matrixkv_env::within;

use super::Gateway;
use crate::{
    coordinator::consistent_snapshot::ConsistentSnapshotRevisions,
    error::{Cause, Error},
};

/// How long a metadata export waits for Prophet before it falls back to this node's cached users and settings.
const PROPHET_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of generations that a restore adds to the generation in its backup, so that the restored cluster reuses
/// no key version of the source cluster. The generation is the high part of a key's version, and each recovery from
/// quorum loss increments it. The margin allows for recoveries that the source cluster has gone through since the
/// backup, or will go through later.
const RESTORE_VERSION_GENERATION_GAP: u64 = 16;

/// A gateway whose caller has permission to make backups.
pub struct Exporter(Gateway);

impl Deref for Exporter {
    type Target = Gateway;

    fn deref(&self) -> &Gateway {
        &self.0
    }
}

/// The cluster-wide metadata in a backup: the users, the settings, and the highest key version generation. A generation
/// is the high bits of a key version, and increases with each recovery from quorum loss.
pub struct ClusterMetadata {
    pub users: Vec<User>,
    pub settings: ClusterSettings,
    /// The highest generation of key versions in any shard. Each recovery from quorum loss starts a new generation.
    pub key_version_generation: u64,
    /// Whether the users and settings came from Prophet just now, rather than from this node's cache.
    pub is_fresh_from_prophet: bool,
}

impl Exporter {
    /// Wraps `gateway`, or fails if its caller may not make backups.
    pub fn new(gateway: Gateway) -> Result<Exporter, Error> {
        gateway.caller.require_backup_access()?;
        Ok(Exporter(gateway))
    }

    /// Exports a page from the shard that contains `from`. Reads from the consistent `snapshot` if given, and otherwise
    /// from a point-in-time view of that one shard.
    pub async fn export_page(
        &self,
        from: Bytes,
        view: Option<PinnedViewId>,
        snapshot: Option<ConsistentSnapshotId>,
        bytes_max: u32,
    ) -> Result<ExportedPage, Error> {
        if from.is_empty() && view.is_none() {
            self.audit(&"export all keys");
        }
        match snapshot {
            Some(snapshot) => self.export_from_snapshot(snapshot, from, bytes_max).await,
            None => self.export(from, view, bytes_max).await,
        }
    }

    /// Returns the revisions and locked keys of all shards in a consistent snapshot.
    pub async fn snapshot_shard_revisions(
        &self,
        snapshot: ConsistentSnapshotId,
    ) -> Result<ConsistentSnapshotRevisions, Error> {
        self.consistent_snapshots.collect_shard_revisions(snapshot).await
    }

    /// Returns the first keys in `range` that changed between the revision `after` and a consistent snapshot. `range`
    /// must lie within one shard of the snapshot.
    pub async fn changed_keys(
        &self,
        snapshot: ConsistentSnapshotId,
        range: KeyRange,
        after: u64,
    ) -> Result<ChangedKeys, Error> {
        self.consistent_snapshots.changed_keys(snapshot, range, after).await
    }

    /// Exports one page of the rows for the ascending `keys` from a consistent snapshot.
    pub async fn export_keys(
        &self,
        snapshot: ConsistentSnapshotId,
        keys: Vec<Bytes>,
        bytes_max: u32,
    ) -> Result<ExportedPage, Error> {
        self.export_snapshot_page(Box::pin(self.consistent_snapshots.read_rows_by_key(snapshot, keys, bytes_max))).await
    }

    /// Exports the first rows of `range` from a consistent snapshot.
    pub async fn export_range(
        &self,
        snapshot: ConsistentSnapshotId,
        range: KeyRange,
        bytes_max: u32,
    ) -> Result<ExportedPage, Error> {
        self.export_snapshot_page(self.consistent_snapshots.read_page(
            snapshot,
            range,
            Order::Ascending,
            u32::MAX,
            bytes_max,
        ))
        .await
    }

    /// Returns the cluster's users and settings. Falls back to this node's cache if Prophet is unavailable, because a
    /// backup matters most when part of the cluster is lost.
    pub async fn metadata(&self) -> Result<ClusterMetadata, Error> {
        let fetch = async { (self.router.fetch_users().await, self.router.fetch_settings().await) };
        let (users, settings, is_fresh_from_prophet) = match within(&self.env, PROPHET_TIMEOUT, fetch).await {
            Some((Ok(users), Ok(settings))) => (users, Some(settings), true),
            _ => (self.access.users(), self.router.known_settings(), false),
        };
        let Some((users, settings)) = users.zip(settings) else {
            return Err(Error::new(
                Cause::ProphetUnavailable,
                "Prophet does not answer, and this node has no cached copy of the users and settings",
            ));
        };
        let key_version_generation = self.router.routes().highest_quorum_loss_count().max(settings.first_generation);
        Ok(ClusterMetadata { users, settings, key_version_generation, is_fresh_from_prophet })
    }

    /// Prepares for restoring a backup, by making all future key versions in this cluster higher than any in the
    /// backed-up cluster. `generation` is the value that the high bits of the key versions had reached in that cluster.
    /// Requires the admin role.
    pub async fn raise_key_version_generation_above(&self, generation: u64) -> Result<(), Error> {
        self.caller.require_role(Role::Admin)?;
        let highest = RangeOp::KEY_VERSION_GENERATION_MAX - RESTORE_VERSION_GENERATION_GAP;
        if generation > highest {
            return Err(Error::invalid(format!("generation must be between 0 and {highest}, got {generation}")));
        }
        self.audit(&format!("skip the versions of generation {generation}, for a restore"));
        self.router.raise_key_version_generation(generation + RESTORE_VERSION_GENERATION_GAP).await?;
        // Refresh this node's copy of the users and cluster settings. The settings include the generation (the high
        // bits of new key versions) that was just raised, so it can then be recovered from this copy if Prophet loses
        // its quorum.
        self.access.user_refresh_needed.notify_one();
        Ok(())
    }

    /// Records in Prophet that a backup has just completed.
    pub async fn record_backup(&self) -> Result<(), Error> {
        self.router.require_registered()?;
        self.audit(&"note a complete backup");
        let unix_secs = self.env.unix_time().as_secs();
        self.router.send_prophet_command(ProphetRequest::RecordBackup(unix_secs)).await?;
        // Update this node's metric for the last backup time right away. Prophet's leader updates its own only after
        // its next periodic health check.
        self.metrics.set_last_backup_time(unix_secs);
        Ok(())
    }

    /// Records in Prophet the continuous backup's latest restore point (the newest time to which it can restore), which
    /// is `age` before now. This call is not audited, because that would add a line to the log every five seconds.
    pub async fn record_restore_point(&self, age: Duration) -> Result<(), Error> {
        self.router.require_registered()?;
        let too_old = || Error::new(Cause::Invalid, "age-ms is too large: the restore point would be before 1970");
        let unix_secs = self.env.unix_time().checked_sub(age).ok_or_else(too_old)?.as_secs();
        self.router.send_prophet_command(ProphetRequest::RecordRestorePoint(unix_secs)).await?;
        self.metrics.set_last_restore_point(unix_secs);
        Ok(())
    }
}
