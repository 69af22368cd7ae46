//! Chooses the backups that a run removes, and removes them.
//!
//! Invariant: a directory is removed only if a run has made it, it has no file of another cluster or of a copy, nobody
//! reads it, N later backups count, and no backup that stays needs it (test
//! `only_old_backups_of_runs_that_nothing_needs_are_pruned`).

use std::{path::Path, time::Duration};

use super::{
    backup_dir::BackupDir,
    sidecars::{BEGUN_FILE, HEADER_FILE, READING_PREFIX, RUNNING_FILE, VERIFIED_FILE, temp_path},
};
use crate::{
    Error, Repository, Result,
    files::parts::is_made_by_backup,
    points::{POINTS, is_made_by_recorder},
};

/// Which backups of a cluster stay.
#[derive(Clone, Copy)]
pub(super) enum Retention {
    /// The last N.
    Backups(usize),
    /// The last N, and all that are needed to restore the points of the last N days.
    Days(usize),
}

impl Retention {
    /// Returns the number of backups that stay at the Unix time `now`.
    pub fn count(self, dirs: &[BackupDir], cluster: u64, now: Duration) -> usize {
        let days = match self {
            Retention::Backups(count) => return count,
            Retention::Days(days) => days,
        };
        let since = now.saturating_sub(Duration::from_secs(days as u64 * 86_400));
        let later = dirs.iter().filter(|dir| dir.counts(dirs, cluster) && dir.time > since);
        // The points before the first of these build on one more.
        days.max(later.count() + 1)
    }
}

/// Returns the `dirs` that may go if the last `keep` of `cluster` stay. The latest comes first, so that no increment
/// outlasts its base.
pub(super) fn surplus(dirs: &[BackupDir], cluster: u64, keep: usize) -> Result<Vec<&BackupDir>> {
    let mut counted = dirs.iter().rev().filter(|dir| dir.counts(dirs, cluster));
    let Some(oldest_kept) = counted.nth(keep - 1) else { return Ok(Vec::new()) };
    // The backups of a cluster that was emptied by mistake must not displace the last one with keys.
    let last_with_keys = dirs.iter().rfind(|dir| dir.counts(dirs, cluster) && keys(dir) > 0);
    let is_surplus = |dir: &&BackupDir| {
        let is_last_with_keys = last_with_keys.is_some_and(|last| last.name == dir.name);
        dir.may_be_pruned(cluster) && dir.sequence < oldest_kept.sequence && !is_last_with_keys
    };
    let (mut surplus, mut unchecked): (Vec<_>, Vec<_>) = dirs.iter().rev().partition(is_surplus);
    while !surplus.is_empty()
        && let Some(kept) = unchecked.pop()
    {
        if kept.is_increment && kept.header.is_none() && kept.error.is_none() {
            let message = format!("the increment {} is damaged, and may need any backup; move it away", kept.name);
            return Err(Error::corrupt(message));
        }
        unchecked.extend(surplus.extract_if(.., |base| kept.needs(base)));
    }
    Ok(surplus)
}

fn keys(dir: &BackupDir) -> usize {
    dir.verified.as_ref().map_or(0, |verified| verified.all_keys())
}

/// Returns warnings about `dirs` that stay although they may be old, and about a cluster that has lost most of its keys.
pub(super) fn warnings(dirs: &[BackupDir], cluster: u64) -> Vec<String> {
    let mut warnings = Vec::from_iter(dirs.iter().filter_map(|dir| Some(dir.error.as_ref()?.to_string())));
    for dir in dirs.iter().filter(|dir| dir.is_in_use) {
        warnings.push(format!("{} is being read, so it is not pruned", dir.name));
    }
    if let Some(last) = dirs.iter().rfind(|dir| dir.is_of_copy) {
        warnings.push(format!(
            "{} is of a copy of this cluster, or of its original, and is not pruned; give each of them a place of its own",
            last.name
        ));
    }
    let counted = dirs.iter().filter(|dir| dir.counts(dirs, cluster));
    if let Some((last, largest)) = counted.clone().next_back().zip(counted.max_by_key(|dir| keys(dir)))
        && 2 * keys(last) < keys(largest)
    {
        warnings.push(format!(
            "the last backup has only {} keys, and {} has {}. If keys were lost, copy that backup before it is pruned",
            keys(last),
            largest.name,
            keys(largest)
        ));
    }
    warnings
}

/// Removes the files of the backup in the directory `path`. The last file goes first, so the rest never looks complete.
pub(super) fn remove_rows(repository: &Repository, path: &Path) -> Result<()> {
    remove_files(repository, path, is_made_by_backup)
}

fn remove_files(repository: &Repository, path: &Path, is_own: fn(&str) -> bool) -> Result<()> {
    repository
        .names_if_exists(path)?
        .iter()
        .rev()
        .filter(|name| is_own(name))
        .try_for_each(|name| repository.remove(&path.join(name)))
}

/// Removes the files that a run, its backup and its points have made in the directory `path`, and then the directory if it
/// has no others.
pub(super) fn remove_dir(repository: &Repository, path: &Path) -> Result<()> {
    remove_rows(repository, path)?;
    let names = repository.names_if_exists(path)?;
    if names.iter().any(|name| name == POINTS) {
        remove_files(repository, &path.join(POINTS), is_made_by_recorder)?;
        repository.storage(path).remove_empty_dir(&path.join(POINTS));
    }
    let marks = names.iter().filter(|name| name.starts_with(READING_PREFIX)).map(|name| path.join(name));
    // `BEGUN_FILE` goes last, so the next run removes the rest.
    let sidecars = [VERIFIED_FILE, HEADER_FILE, RUNNING_FILE, BEGUN_FILE].map(|name| path.join(name));
    let sidecars = sidecars
        .into_iter()
        .flat_map(|file| [temp_path(&file), file])
        .filter(|file| names.iter().any(|name| file.ends_with(name)));
    for file in marks.chain(sidecars) {
        repository.remove(&file)?;
    }
    repository.storage(path).remove_empty_dir(path);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ErrorKind,
        files::{header::Header, parts::Link},
        series::backup_dir::Verified,
    };

    const CLUSTER: u64 = 7;

    /// Returns a verified backup of a run, whose name and digest are its sequence number.
    fn full(sequence: u64) -> BackupDir {
        let verified =
            Verified { cluster: CLUSTER, digest: sequence, files: 1, consistent: true, ..Verified::default() };
        BackupDir {
            name: sequence.to_string(),
            sequence: Some(sequence),
            files: 1,
            header: Some(Header { cluster: Some(CLUSTER), since: None }),
            verified: Some(verified),
            ..BackupDir::default()
        }
    }

    fn increment(sequence: u64, base: u64) -> BackupDir {
        let since = Some(Link { digest: base, folder: format!("/elsewhere/{base}") });
        BackupDir { header: Some(Header { cluster: Some(CLUSTER), since }), is_increment: true, ..full(sequence) }
    }

    fn pruned(dirs: &[BackupDir], keep: usize) -> String {
        let names = surplus(dirs, CLUSTER, keep).unwrap().into_iter().map(|dir| dir.name.as_str());
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn only_old_backups_of_runs_that_nothing_needs_are_pruned() {
        assert_eq!(pruned(&[full(1), full(2), full(3), full(4)], 2), "2 1");
        assert_eq!(pruned(&[full(1), full(2)], 3), "");
        assert_eq!(pruned(&[full(1), full(2), increment(3, 2), increment(4, 3)], 1), "1");
        assert_eq!(pruned(&[full(1), increment(2, 1), full(3)], 1), "2 1");

        let by_hand = BackupDir { sequence: None, verified: None, ..increment(9, 2) };
        assert_eq!(pruned(&[by_hand.clone(), full(1), full(2), full(3), full(4)], 1), "3 1");
        let unverified = BackupDir { verified: None, ..full(2) };
        assert_eq!(pruned(&[by_hand.clone(), full(1), unverified, full(3)], 1), "1");
        let corrupted = BackupDir { header: None, ..by_hand };
        assert!(surplus(&[corrupted, full(1), full(2)], CLUSTER, 1).is_err());

        let foreign = BackupDir { header: Some(Header { cluster: Some(8), since: None }), ..full(1) };
        let unreadable = BackupDir { header: None, verified: None, ..full(2) };
        let empty = BackupDir { files: 0, header: None, verified: None, ..full(3) };
        assert_eq!(pruned(&[foreign, unreadable, empty, full(4)], 1), "3");
    }

    #[test]
    fn a_continuous_backup_keeps_its_days_and_the_points_between_its_backups() {
        let on_day = |sequence, day: u64| BackupDir { time: Duration::from_secs(day * 86_400), ..full(sequence) };
        let only_points =
            |sequence| BackupDir { files: 0, header: None, verified: None, has_points: true, ..full(sequence) };
        let dirs = [on_day(1, 1), only_points(2), on_day(3, 2), only_points(4), on_day(5, 9), on_day(6, 9)];
        let on = |day: u64, keep| {
            pruned(&dirs, Retention::Days(keep).count(&dirs, CLUSTER, Duration::from_secs(day * 86_400)))
        };
        assert_eq!([on(9, 1), on(9, 8), on(11, 1), on(99, 3)], ["2 1", "", "5 4 3 2 1", "2 1"]);
    }

    #[test]
    fn a_backup_that_is_read_or_of_a_copy_stays_with_its_bases() {
        assert_eq!(pruned(&[full(1), full(2), BackupDir { is_in_use: true, ..increment(3, 2) }, full(4)], 1), "1");
        let of_copy = |sequence| BackupDir { is_of_copy: true, ..full(sequence) };
        assert_eq!(pruned(&[full(1), of_copy(2), full(3), of_copy(4), full(5)], 2), "1");
    }

    #[test]
    fn an_unreadable_increment_keeps_only_the_backups_before_it() {
        let error = Some(Error::new(ErrorKind::AccessDenied, "archived"));
        let at = |dir: BackupDir, time| BackupDir { time: Duration::from_secs(time), ..dir };
        let by_hand = BackupDir { name: "mine".into(), sequence: None, header: None, error, ..increment(9, 1) };
        assert_eq!(pruned(&[at(by_hand.clone(), 15), at(full(1), 10), at(full(2), 20), at(full(3), 30)], 1), "2");
        let unlisted = BackupDir { name: "000002-20270103T023000Z-3fa9".into(), files: 0, ..by_hand };
        assert_eq!(pruned(&[unlisted, full(1), full(3), full(4)], 1), "3");
    }

    #[test]
    fn empty_backups_do_not_displace_the_last_one_with_keys() {
        let with_keys = |sequence, keys| BackupDir {
            verified: full(sequence).verified.map(|verified| Verified { keys, ..verified }),
            ..full(sequence)
        };
        assert_eq!(pruned(&[with_keys(1, 9), with_keys(2, 9), full(3), full(4)], 1), "3 1");
        assert_eq!(pruned(&[with_keys(2, 9), full(4), with_keys(5, 1)], 1), "4 2");
        assert!(warnings(&[with_keys(1, 9), with_keys(2, 4)], CLUSTER)[0].contains("only 4 keys, and 1 has 9"));
        assert!(warnings(&[with_keys(1, 9), with_keys(2, 5)], CLUSTER).is_empty());
    }

    #[test]
    fn only_whole_and_consistent_backups_of_the_cluster_count() {
        let per_shard = Verified { consistent: false, ..full(3).verified.unwrap() };
        for uncounted in [
            BackupDir { verified: None, ..full(3) },
            BackupDir { verified: Some(per_shard), ..full(3) },
            BackupDir { files: 2, ..full(3) },
            BackupDir { bytes: 1, ..full(3) },
            BackupDir { header: Some(Header { cluster: Some(8), since: None }), ..full(3) },
            increment(3, 0),
        ] {
            assert_eq!(pruned(&[full(1), full(2), uncounted, full(4)], 2), "1");
        }
    }
}
