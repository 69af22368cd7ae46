//! A series of dated backups under one folder or URL: `ctl backup --keep` adds one and prunes, `--follow` adds
//! [points](matrixkv_backup::points) between them, and `ctl backups` lists them.
//!
//! Invariants:
//! - a run prunes only after it has verified its own backup, and only if that is consistent, unless an earlier run has
//!   ended early or the disk is full (test `a_run_without_a_verified_and_consistent_backup_prunes_nothing`);
//! - of two runs that overlap, neither prunes (test `runs_that_overlap_prune_nothing`);
//! - a backup that its reader has marked is not pruned (test `a_backup_is_not_pruned_while_it_is_read`).

mod follow;
mod full;
mod lead;
mod list;
mod member;
mod moments;
mod origin;
mod prune;
mod run;
mod saved_position;

use std::{path::Path, time::Duration};

use matrixkv_env::Platform;

pub(super) use self::{
    follow::follow,
    list::list,
    moments::{Restorable, Target, open_chain, verify_moment},
};
use self::{
    member::Member,
    run::{Run, Seen, is_full, recipient_of, warn},
};
use super::{
    CommandStatus,
    backup::{BackupArgs, cluster_of, copy, open},
    progress,
    storage::{Storages, place},
    usage_error,
};

/// Adds a backup to the series that `args` name, and keeps the last `keep`.
pub(super) async fn add(env: &Platform, nodes: &[String], args: &BackupArgs, keep: u32) -> CommandStatus {
    let (root, storages) = match place(&args.dir).and_then(|root| Ok((root, args.storages(env)?))) {
        Ok(both) => both,
        Err(why) => return usage_error(&why),
    };
    let done = copy_and_prune(env, nodes, &storages, &root, keep as usize, args).await;
    done.map_or_else(|why| progress::failed(&why), |()| CommandStatus::Done)
}

/// Begins a run and takes it back, so that a job which waits for the night shows its mistakes at once.
pub(super) fn try_place(env: &Platform, args: &BackupArgs) -> Result<(), String> {
    let storages = args.storages(env)?;
    let root = place(&args.dir)?;
    match Run::next(env, &storages, &root).and_then(|mut run| run.begin()) {
        // The run itself may make room.
        Err(error) if !is_full(error.kind()) => Err(error.to_string()),
        _ => Ok(()),
    }
}

/// The time of the backup in `folder` since 1970, as `ctl backups` shows it.
pub(super) fn time_of(storages: &Storages, folder: &Path) -> Option<Duration> {
    Some(Member::read(storages, folder.parent()?, folder.file_name()?.to_str()?)?.time)
}

async fn copy_and_prune(
    env: &Platform,
    nodes: &[String],
    storages: &Storages,
    root: &Path,
    keep: usize,
    args: &BackupArgs,
) -> Result<(), String> {
    let mut run = Run::next(env, storages, root).map_err(|error| error.to_string())?;
    run.recipient = recipient_of(args);
    let begun = match run.begin() {
        Err(error) if !is_full(error.kind()) => return Err(error.to_string()),
        begun => begun,
    };
    let cluster = cluster_of(env, nodes).await;
    // The pruning that an earlier run has missed. The backups that stay are as many and as sound as after any other.
    let catch_up = |run: &Run, seen: &Seen| {
        if let Some(cluster) = cluster.filter(|_| !args.per_shard) {
            run.prune(seen, cluster, keep).unwrap_or_else(|why| warn(&why));
        }
    };
    if let Some(cluster) = cluster {
        run.find_copies(env, nodes, cluster).await;
        if let Ok(seen) = run.look()
            && (run.clear_remains(&seen, cluster) || begun.is_err())
        {
            catch_up(&run, &seen);
        }
    }
    begun.or_else(|_| run.begin()).map_err(|error| error.to_string())?;

    // A series that cannot be surveyed still gets its backup.
    let mut before = run.look();
    let mut base = None;
    if let Ok(seen) = &before
        && let Some((increments_max, cluster)) = args.increments.zip(cluster)
        && let Some(last) = seen.members.iter().rfind(|member| member.counts(&seen.members, cluster))
        && let Some(chain) = last.whole_chain(&seen.members)
        && chain.len() <= increments_max as usize
        // The key of this run must be enough to restore its backup.
        && chain.iter().all(|member| member.is_for(run.recipient))
    {
        match open(storages, [&root.join(&last.name)]) {
            Ok(opened) => base = Some(opened),
            // The run makes a full backup. A damaged one must not count, as it would by the sizes of its files.
            Err(why) => {
                run.note_damage(&seen.members, cluster);
                before = Err(why);
            }
        }
    }
    if let Err((why, obstacle)) = copy(env, nodes, storages, &run.folder(), base.as_ref(), args.moments(), args).await {
        if let Ok(seen) = &before
            && obstacle.is_some_and(is_full)
        {
            catch_up(&run, seen);
        }
        return Err(why);
    }

    let verified = run.verify(&run.folder())?;
    if cluster.is_none() {
        // The cluster has begun to answer during the copy. Its time of the last backup must not be that of this one
        // yet.
        run.find_copies(env, nodes, verified.cluster).await;
    }
    run.note_verified(env, nodes, verified.clone()).await?;
    if !verified.consistent {
        eprintln!("matrixkv: nothing is pruned, since only a consistent backup counts");
        return Ok(());
    }
    before
        .and_then(|before| run.prune(&before, verified.cluster, keep))
        .map_err(|why| format!("pruning has failed: {why}"))
}
