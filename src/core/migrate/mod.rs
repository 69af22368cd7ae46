//! Migrates data written by releases below [`ClusterVersion::OLDEST_SUPPORTED`], after a full stop of the cluster.
//! Apart from the decoders of stored bytes, no other module knows about those versions.
//!
//! A migration contacts no other node, since a copy of a data directory must not contact the original cluster. The
//! steps are:
//! 1. [`check_store_may_start`] rejects incompatible options before anything is changed.
//! 2. A data directory in [`format6`] is copied to the current format.
//! 3. The [`version_after_migration`] is written to the node record, so that older builds reject the directory. The
//!    node then runs at that version.
//! 4. [`upgrade_file_format`] upgrades the store's file to the current format.
//! 5. Prophet's leader serves no requests until it has committed the [`stores_marked_as_migrated`] and the new version.
//!    Every member therefore applies earlier entries under the old rules, and later entries under the new ones.
//!
//! Raft logs are not rewritten. A stopped node does not know which entries are committed, and a lagging replica
//! receives old entries even after the migration.
//!
//! Invariants:
//! - each step can be retried after a crash (test `killed_clusters_of_all_releases_are_migrated_under_power_cuts`);
//! - an older build exchanges no message with a migrated node, see [`must_lock_out_old_builds`]
//!   (test `a_migrated_node_sends_a_hello_that_older_builds_refuse`);
//! - a store that never restarts does not block the migration of the other stores (test
//!   `an_old_cluster_gets_the_oldest_version_without_its_stores`).

pub mod format6;

use std::path::Path;

use crate::{
    config::Config,
    engine::{Engine, EngineError},
    env::{Disk, ReadFault},
    types::{ClusterVersion, OFFLINE_UPGRADE_ADVICE, ShardId},
    wire::StoreInfo,
};

/// The first cluster version in which every change of Prophet's policy (users, settings and drains) allocates an id,
/// which serves as the policy's version.
const FIRST_VERSION_WITH_POLICY_IDS: ClusterVersion = ClusterVersion(7);
/// The first cluster version whose data directories support a restore from volume snapshots.
const VOLUME_RESTORE_CLUSTER_VERSION_MIN: ClusterVersion = ClusterVersion(16);

/// The reason why a node refuses to migrate its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MigrationRefusal {
    /// `hold-upgrade` is set. It guarantees that a rollback is possible, but a migration is irreversible.
    #[error(
        "it has {0}, whose upgrade cannot be held open or done node by node. Its data are unchanged. Remove hold-upgrade, \
         {OFFLINE_UPGRADE_ADVICE}"
    )]
    UpgradeHeld(ClusterVersion),
    /// `restored` is set, but the data directory is too old for a restore from volume snapshots.
    #[error(
        "it has {0}, and `restored` needs {VOLUME_RESTORE_CLUSTER_VERSION_MIN}; remove the key. If the nodes were restored from snapshots of running \
         volumes, keep all of them: start only the newest snapshot of a member of Prophet, and give the others up with \
         `matrixkv ctl recover`, see docs/upgrades.md"
    )]
    RestoreUnsupported(ClusterVersion),
}

/// Returns whether data at `version` must be migrated.
pub fn version_needs_migration(version: ClusterVersion) -> bool {
    version < ClusterVersion::OLDEST_SUPPORTED
}

/// Returns the cluster version that a data directory at `version` has after it is migrated: the oldest supported
/// version, or `version` itself if that is newer.
pub fn version_after_migration(version: ClusterVersion) -> ClusterVersion {
    version.max(ClusterVersion::OLDEST_SUPPORTED)
}

/// Checks whether a registered store whose data directory is at `version` may start with `config`. `is_restore` is true
/// if the node starts from a volume snapshot: its setting `restored` names a restore that this directory has not seen
/// before.
pub fn check_store_may_start(
    config: &Config,
    version: ClusterVersion,
    is_restore: bool,
) -> Result<(), MigrationRefusal> {
    if version_needs_migration(version) && config.hold_upgrade {
        return Err(MigrationRefusal::UpgradeHeld(version));
    }
    if version < VOLUME_RESTORE_CLUSTER_VERSION_MIN && is_restore {
        return Err(MigrationRefusal::RestoreUnsupported(version));
    }
    Ok(())
}

/// Upgrades the store's file at `path` to the current format. A newly created file goes through the same step. This
/// function blocks, so call it through `Platform::offload`.
pub fn upgrade_file_format(engine: &Engine, disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
    engine.upgrade_format(disk, path)
}

/// Returns whether any of `stores` may still run a pre-migration build. Such a build would quarantine its replicas on
/// entries that it cannot decode, so this node must open its connections with a hello message that the build rejects.
///
/// The check uses the version that each store's build supports rather than its data directory version, which a new
/// store reports only in its first heartbeat.
pub fn must_lock_out_old_builds<'a>(stores: impl IntoIterator<Item = &'a StoreInfo>) -> bool {
    stores
        .into_iter()
        .any(|store| !store.state.is_lost_or_removed() && version_needs_migration(store.supported_cluster_version))
}

/// Returns the updated store records that Prophet must save before it raises the version of a cluster that predates the
/// data migration. They mark the data directory of every store that is not lost or removed as migrated, even if the
/// store is down, since it must migrate before it can rejoin. `supported_cluster_version` is unchanged, because
/// [`must_lock_out_old_builds`] still needs it.
pub fn stores_marked_as_migrated<'a>(stores: impl IntoIterator<Item = &'a StoreInfo>) -> Vec<StoreInfo> {
    let old = stores
        .into_iter()
        .filter(|store| !store.state.is_lost_or_removed() && version_needs_migration(store.data_dir_version));
    old.map(|store| StoreInfo { data_dir_version: ClusterVersion::OLDEST_SUPPORTED, ..store.clone() }).collect()
}

/// Returns whether, at the cluster version `version`, a change to the users, the settings or the draining stores
/// (together called the policy) advances Prophet's id counter. This depends on the cluster version rather than on the
/// build, because members that run different builds apply the same change and must end up with the same counter.
pub fn policy_changes_allocate_ids(version: ClusterVersion) -> bool {
    version >= FIRST_VERSION_WITH_POLICY_IDS
}

/// Parses a line that a release before 0.1.7 wrote to `store.damaged`, which contains only an error message. Returns
/// the kind of read fault, whether the block was all zeros, and the shard that was being processed.
pub fn parse_old_corruption_marker(line: &str) -> (ReadFault, bool, Option<ShardId>) {
    let fault = if line.contains("(os error ") { ReadFault::Unreadable } else { ReadFault::WrongBytes };
    let shard = line.rsplit_once(", in a turn of shard-").and_then(|(_, shard)| shard.parse().ok()).map(ShardId);
    (fault, line.contains("has only zeros"), shard)
}
