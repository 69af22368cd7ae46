//! A series of dated backups under one directory or URL. [`add_backup`] adds one and prunes, [`follow()`] adds
//! [points](crate::points) between them, [`list`] describes them, and [`open_point`] restores a point.
//!
//! Invariants:
//! - a run prunes only after it has verified its own backup, and only if that is consistent, unless an earlier run has
//!   ended early or the storage is full (test `a_run_without_a_verified_and_consistent_backup_prunes_nothing`);
//! - of two runs that overlap, neither prunes (test `runs_that_overlap_prune_nothing`);
//! - a backup that its reader has marked is not pruned (test `a_backup_is_not_pruned_while_it_is_read`).

mod audit;
mod backup_dir;
mod failures;
mod follow;
mod follow_options;
mod full;
mod lead;
mod leader;
mod listing;
mod open;
mod origin;
mod point_index;
mod prune;
mod run;
mod saved_position;
mod sidecars;
mod single;

use std::path::Path;

pub use self::{
    follow::follow,
    follow_options::{FollowOptions, POINT_INTERVAL},
    listing::{BackupState, ListedBackup, list},
    open::{open_backup, open_point},
    point_index::{RestoreTarget, RestoreTime},
    sidecars::format_timestamp,
    single::back_up_to_dir,
};
use self::{
    prune::Retention,
    run::{Run, SeriesView},
    single::copy_with_header,
};
use crate::{Backup, Consistency, Context, Error, ErrorKind, Pace, Result};

/// The options of a run of `ctl backup --keep`.
#[derive(Clone, Copy)]
pub struct RunOptions {
    /// The number of backups that stay.
    pub keep: usize,
    /// The maximum number of increments after each full backup.
    pub increments: usize,
    /// Whether the backup is a consistent snapshot.
    pub consistency: Consistency,
    /// How fast the cluster is read.
    pub pace: Pace,
}

fn is_full(result: &Result<()>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull)
}

/// Begins a run and takes it back, so that a job which waits for the night shows its mistakes at once.
pub fn check_place(context: &Context, root: &Path) -> Result<()> {
    let begun = Run::next(context, root, None)?.begin();
    // The run itself may make room.
    if is_full(&begun) { Ok(()) } else { begun }
}

/// Adds a backup to the series at `root`, verifies it, and prunes the series.
pub async fn add_backup(context: &Context, root: &Path, options: RunOptions) -> Result<()> {
    let retention = Retention::Backups(options.keep);
    let mut run = Run::next(context, root, None)?;
    let begun = run.begin();
    if !is_full(&begun) {
        begun.clone()?;
    }
    let cluster = context.cluster_id().await;
    // Does the pruning that an earlier run has missed. The backups that stay are as many as after any other run.
    let catch_up = |run: &Run, view: &SeriesView| {
        if let Some(cluster) = cluster.filter(|_| options.consistency != Consistency::PerShard) {
            run.prune(view, cluster, retention).unwrap_or_else(|error| context.warn(error));
        }
    };
    if let Some(cluster) = cluster {
        run.find_copies(cluster).await;
        if let Ok(view) = run.survey()
            && (run.clean_up_failed_runs(&view, cluster) || begun.is_err())
        {
            catch_up(&run, &view);
        }
    }
    begun.or_else(|_| run.begin())?;

    // A series that cannot be surveyed still gets its backup.
    let mut before = run.survey();
    let mut base = None;
    if let (Ok(view), Some(cluster)) = (&before, cluster)
        && let Some(name) = choose_base(context, view, cluster, options.increments)
    {
        match Backup::open(&context.repository, &root.join(name)) {
            Ok(opened) => base = Some(opened),
            // The run makes a full backup instead. A corrupt backup must not count, as it would by its size.
            Err(error) => {
                run.mark_corrupt_backups(&view.dirs, cluster);
                before = Err(error);
            }
        }
    }
    let copied = copy_with_header(context, &run.dir(), base.as_ref(), options.pace, options.consistency).await;
    if let Ok(view) = &before
        && is_full(&copied)
    {
        catch_up(&run, view);
    }
    copied?;

    let verified = run.verify(&run.dir())?;
    if cluster.is_none() {
        // The cluster has begun to respond during the copy. Ask before the commit, which changes its time of the last
        // backup.
        run.find_copies(verified.cluster).await;
    }
    run.commit(verified.clone()).await?;
    if !verified.consistent {
        context.note("nothing is pruned, since only a consistent backup counts");
        return Ok(());
    }
    let pruned = before.and_then(|before| run.prune(&before, verified.cluster, retention));
    pruned.map_err(|error: Error| error.context("pruning has failed"))
}

/// Returns the name of the backup on which the next one builds, or `None` if a full backup is due.
fn choose_base<'a>(context: &Context, view: &'a SeriesView, cluster: u64, increments_max: usize) -> Option<&'a str> {
    let last = view.dirs.iter().rfind(|dir| dir.counts(&view.dirs, cluster))?;
    let chain = last.intact_chain(&view.dirs)?;
    // The keys of this run must be enough to restore its backup.
    let recipients = context.repository.formats().recipients_fingerprint();
    let has_same_keys = chain.iter().all(|dir| dir.is_encrypted_for(recipients));
    (chain.len() <= increments_max && has_same_keys).then_some(&last.name)
}
