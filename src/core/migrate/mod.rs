//! Opens the data of releases below [`ClusterVersion::OLDEST`], after a full stop of their cluster. No other module
//! knows such a version, apart from the decoders of stored bytes.
//!
//! A migration calls no other node, since a copy of a data directory must not call its original. Its steps are:
//! 1. [`check_start`] refuses options that cannot work, before anything is changed.
//! 2. A directory of [`format6`] is copied to today's format.
//! 3. The node's record gets the [`raised`] version, so that older builds refuse the directory, and the node acts on it.
//! 4. [`raise_format`] brings the store's file to today's format.
//! 5. Prophet's leader serves nothing until it has committed the [`raised_stores`] and the new version. So earlier
//!    entries follow the old rules on every member, and later ones the new rules.
//!
//! Raft logs keep their bytes. A stopped node does not know which entries are committed, and a lagging replica gets old
//! entries after the migration.
//!
//! Invariants:
//! - each step can be repeated after a power cut (test `killed_clusters_of_all_releases_are_migrated_under_power_cuts`);
//! - an older build exchanges no message with a migrated node, see [`must_shut_out_old_builds`]
//!   (test `a_migrated_node_sends_a_hello_that_older_builds_refuse`);
//! - a store that does not return holds nothing back (test `an_old_cluster_gets_the_oldest_version_without_its_stores`).

pub mod format6;

use std::path::Path;

use crate::{
    config::Config,
    engine::{Engine, EngineError},
    env::{Disk, ReadFault},
    types::{ClusterVersion, FULL_STOP, ShardId},
    wire::StoreInfo,
};

/// From this version on, each change of Prophet's policy takes an id.
const POLICY_STAMPS: ClusterVersion = ClusterVersion(7);
/// From this version on, a data directory has what a restore from snapshots needs.
const RESTORES: ClusterVersion = ClusterVersion(16);

/// The reason why a node does not migrate its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// `hold-upgrade` promises a rollback, which a migration rules out.
    #[error(
        "it has {0}, whose upgrade cannot be held open or done node by node. Its data are unchanged. Remove hold-upgrade, \
         {FULL_STOP}"
    )]
    Held(ClusterVersion),
    /// `restored` is set.
    #[error(
        "it has {0}, and `restored` needs {RESTORES}; remove the key. If the nodes were restored from snapshots of running \
         volumes, keep all of them: start only the newest of a member of Prophet, and give the others up with \
         `matrixkv ctl recover`, see docs/upgrades.md"
    )]
    Restored(ClusterVersion),
}

/// Whether data of this version need a migration.
pub fn is_old(version: ClusterVersion) -> bool {
    version < ClusterVersion::OLDEST
}

/// The version after a migration.
pub fn raised(version: ClusterVersion) -> ClusterVersion {
    version.max(ClusterVersion::OLDEST)
}

/// Whether the directory of a registered store, which has this `version`, may start with `config`. `is_restore` says
/// that `restored` has a name which the directory has not used.
pub fn check_start(config: &Config, version: ClusterVersion, is_restore: bool) -> Result<(), Refusal> {
    if is_old(version) && config.hold_upgrade {
        return Err(Refusal::Held(version));
    }
    if version < RESTORES && is_restore {
        return Err(Refusal::Restored(version));
    }
    Ok(())
}

/// Brings the store's file at `path` to today's format. A new file takes the same way. It blocks: call it through
/// [`Disk::offload`].
pub fn raise_format<D: Disk>(engine: &Engine, disk: &D, path: &Path) -> Result<(), EngineError> {
    engine.raise_format(disk, path)
}

/// Whether one of the `stores` that a node knows may still run an older build. That build would quarantine its replicas
/// over entries that it cannot read, so the node must send a hello that it refuses.
///
/// This goes by the build and not by the version of the directory, which a new store reports only with its first
/// heartbeat.
pub fn must_shut_out_old_builds<'a>(stores: impl IntoIterator<Item = &'a StoreInfo>) -> bool {
    stores.into_iter().any(|store| !store.state.is_gone() && is_old(store.build))
}

/// The rows that let Prophet raise an old cluster's version. Every store in use counts as migrated, since one that is
/// away can only return that way. It keeps its `build`, for [`must_shut_out_old_builds`].
pub fn raised_stores<'a>(stores: impl IntoIterator<Item = &'a StoreInfo>) -> Vec<StoreInfo> {
    let old = stores.into_iter().filter(|store| !store.state.is_gone() && is_old(store.folder));
    old.map(|store| StoreInfo { folder: ClusterVersion::OLDEST, ..store.clone() }).collect()
}

/// Whether a change of the policy takes an id in metadata of this version. One member of Prophet may have applied such
/// a command with its old build, and another one applies it now. Both must come to the same counter.
pub fn stamps_policy(version: ClusterVersion) -> bool {
    version >= POLICY_STAMPS
}

/// Reads a line of the file `store.damaged` from before release 0.1.7, which has only the words of an error. Gives its
/// fault, whether it is about a block of zeros, and the shard whose turn has met it.
pub fn parse_damage_line(line: &str) -> (ReadFault, bool, Option<ShardId>) {
    let fault = if line.contains("(os error ") { ReadFault::Unreadable } else { ReadFault::WrongBytes };
    let shard = line.rsplit_once(", in a turn of shard-").and_then(|(_, shard)| shard.parse().ok()).map(ShardId);
    (fault, line.contains("has only zeros"), shard)
}
