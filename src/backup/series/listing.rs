//! Describes the backups of a series without reading their rows.

use std::{path::Path, time::Duration};

use super::{backup_dir::BackupDir, point_index::PointIndex};
use crate::{Context, Result, points::Period};

/// The state of a directory in a series. docs/reference/backups.md describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
#[allow(missing_docs, reason = "the manual has the table")]
pub enum BackupState {
    Verified,
    PerShard,
    Incomplete,
    Damaged,
    Unreadable,
    Manual,
}

/// The listing's entry for a directory of a series.
pub struct ListedBackup {
    /// The name of the directory.
    pub name: String,
    /// The Unix time at which the backup began.
    pub time: Duration,
    /// Whether the backup can be relied on.
    pub state: BackupState,
    /// Whether the backup builds on another one.
    pub is_increment: bool,
    /// The number of keys outside of etcd's keyspaces, if a run has verified the backup.
    pub keys: Option<usize>,
    /// The number of keys in etcd's keyspaces, if a run has verified the backup.
    pub etcd_keys: Option<usize>,
    /// The stored bytes, without those of points.
    pub bytes: u64,
    /// The id of the cluster, if a file shows it.
    pub cluster: Option<u64>,
}

fn state(dir: &BackupDir, dirs: &[BackupDir]) -> BackupState {
    match &dir.verified {
        _ if dir.error.is_some() => BackupState::Unreadable,
        _ if dir.sequence.is_none() => BackupState::Manual,
        None => BackupState::Incomplete,
        Some(_) if dir.intact_chain(dirs).is_none() => BackupState::Damaged,
        Some(verified) if verified.consistent => BackupState::Verified,
        Some(_) => BackupState::PerShard,
    }
}

/// Returns the backups under `root`, and the periods that their points can restore.
pub fn list(context: &Context, root: &Path) -> Result<(Vec<ListedBackup>, Vec<Period>)> {
    let PointIndex { dirs, catalog, .. } = PointIndex::read(context, root)?;
    let describe = |dir: &BackupDir| ListedBackup {
        name: dir.name.clone(),
        time: dir.time,
        state: state(dir, &dirs),
        is_increment: dir.is_increment,
        keys: dir.verified.as_ref().map(|verified| verified.keys),
        etcd_keys: dir.verified.as_ref().map(|verified| verified.etcd_keys),
        bytes: dir.bytes,
        cluster: dir.cluster(),
    };
    Ok((dirs.iter().map(describe).collect(), catalog.periods()))
}
