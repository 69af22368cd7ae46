//! Chooses the backups that a run removes, and removes them.
//!
//! Invariant: a folder is removed only if a run has made it, it has no file of another cluster or of a copy, nobody
//! reads it, N later backups count, and no backup that stays needs it (test
//! `only_old_backups_of_runs_that_nothing_needs_are_pruned`).

use std::{io, path::Path, time::Duration};

use matrixkv_backup::{
    Storage, is_made_by_backup,
    points::{POINTS, is_made_by_recorder},
};

use super::member::Member;
use crate::{
    sidecars::{BEGUN_FILE, HEADER_FILE, READING_PREFIX, RUNNING_FILE, VERIFIED_FILE, temp_path},
    storage::Storages,
};

/// The `members` that may go if the last `keep` of `cluster` stay. The latest comes first, so that no increment
/// outlasts its base.
pub(super) fn surplus(members: &[Member], cluster: u64, keep: usize) -> Result<Vec<&Member>, String> {
    let mut counted = members.iter().rev().filter(|member| member.counts(members, cluster));
    let Some(oldest_kept) = counted.nth(keep - 1) else { return Ok(Vec::new()) };
    // The backups of a cluster that was emptied by mistake must not displace the last one with keys.
    let last_with_keys = members.iter().rfind(|member| member.counts(members, cluster) && keys(member) > 0);
    let is_surplus = |member: &&Member| {
        let is_last_with_keys = last_with_keys.is_some_and(|last| last.name == member.name);
        member.may_be_pruned(cluster) && member.sequence < oldest_kept.sequence && !is_last_with_keys
    };
    let (mut surplus, mut unchecked): (Vec<_>, Vec<_>) = members.iter().rev().partition(is_surplus);
    while !surplus.is_empty()
        && let Some(kept) = unchecked.pop()
    {
        if kept.is_increment && kept.header.is_none() && kept.error.is_none() {
            return Err(format!("the increment {} is damaged, and may need any backup; move it away", kept.name));
        }
        unchecked.extend(surplus.extract_if(.., |base| kept.needs(base)));
    }
    Ok(surplus)
}

fn keys(member: &Member) -> usize {
    member.verified.as_ref().map_or(0, |verified| verified.keys)
}

/// Sentences about `members` that stay although they may be old, and about a cluster that has lost most of its keys.
pub(super) fn warnings(members: &[Member], cluster: u64) -> Vec<String> {
    let mut warnings = Vec::from_iter(members.iter().filter_map(Member::why_unreadable));
    for member in members.iter().filter(|member| member.is_in_use) {
        warnings.push(format!("{} is being read, so it is not pruned", member.name));
    }
    if let Some(last) = members.iter().rfind(|member| member.is_of_copy) {
        warnings.push(format!(
            "{} is of a copy of this cluster, or of its original, and is not pruned; give each of them a place of its own",
            last.name
        ));
    }
    let counted = members.iter().filter(|member| member.counts(members, cluster));
    if let Some((last, largest)) = counted.clone().next_back().zip(counted.max_by_key(|member| keys(member)))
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

/// The number of backups to keep so that there are `keep`, and so that the points of the last `keep` days can be
/// restored.
pub(super) fn count_for_days(members: &[Member], cluster: u64, keep: usize, now: Duration) -> usize {
    let since = now.saturating_sub(Duration::from_secs(keep as u64 * 86_400));
    let later = members.iter().filter(|member| member.counts(members, cluster) && member.time > since);
    // The points before the first of these build on one more.
    keep.max(later.count() + 1)
}

/// Removes the files of the backup in `folder`. The last file goes first, so the rest never looks complete.
pub(super) fn remove_rows(storages: &Storages, folder: &Path) -> io::Result<()> {
    remove_files(storages, folder, is_made_by_backup)
}

fn remove_files(storages: &Storages, folder: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
    storages
        .names(folder)?
        .iter()
        .rev()
        .filter(|name| is_own(name))
        .try_for_each(|name| storages.remove_file(&folder.join(name)))
}

/// Removes the files that a run, its backup and its points have made in `folder`, and the folder if it has no others.
pub(super) fn remove(storages: &Storages, folder: &Path) -> io::Result<()> {
    remove_rows(storages, folder)?;
    let names = storages.names(folder)?;
    if names.iter().any(|name| name == POINTS) {
        remove_files(storages, &folder.join(POINTS), is_made_by_recorder)?;
        storages.remove_empty_folder(&folder.join(POINTS));
    }
    let marks = names.iter().filter(|name| name.starts_with(READING_PREFIX)).map(|name| folder.join(name));
    // `BEGUN_FILE` goes last, so the next run removes the rest.
    let notes = [VERIFIED_FILE, HEADER_FILE, RUNNING_FILE, BEGUN_FILE].map(|name| folder.join(name));
    let notes = notes
        .into_iter()
        .flat_map(|path| [temp_path(&path), path])
        .filter(|path| names.iter().any(|name| path.ends_with(name)));
    for path in marks.chain(notes) {
        storages.remove_file(&path)?;
    }
    storages.remove_empty_folder(folder);
    Ok(())
}

#[cfg(test)]
mod tests {
    use matrixkv_backup::{Header, Link};

    use super::*;
    use crate::series::member::Verified;

    const CLUSTER: u64 = 7;

    /// A sound backup of a run, whose name and digest are its sequence number.
    fn full(sequence: u64) -> Member {
        let verified =
            Verified { cluster: CLUSTER, digest: sequence, files: 1, consistent: true, ..Verified::default() };
        Member {
            name: sequence.to_string(),
            sequence: Some(sequence),
            files: 1,
            header: Some(Header { cluster: Some(CLUSTER), since: None }),
            verified: Some(verified),
            ..Member::default()
        }
    }

    fn increment(sequence: u64, base: u64) -> Member {
        let since = Some(Link { digest: base, folder: format!("/elsewhere/{base}") });
        Member { header: Some(Header { cluster: Some(CLUSTER), since }), is_increment: true, ..full(sequence) }
    }

    fn pruned(members: &[Member], keep: usize) -> String {
        let names = surplus(members, CLUSTER, keep).unwrap().into_iter().map(|member| member.name.as_str());
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn only_old_backups_of_runs_that_nothing_needs_are_pruned() {
        assert_eq!(pruned(&[full(1), full(2), full(3), full(4)], 2), "2 1");
        assert_eq!(pruned(&[full(1), full(2)], 3), "");
        assert_eq!(pruned(&[full(1), full(2), increment(3, 2), increment(4, 3)], 1), "1");
        assert_eq!(pruned(&[full(1), increment(2, 1), full(3)], 1), "2 1");

        let by_hand = Member { sequence: None, verified: None, ..increment(9, 2) };
        assert_eq!(pruned(&[by_hand.clone(), full(1), full(2), full(3), full(4)], 1), "3 1");
        let unverified = Member { verified: None, ..full(2) };
        assert_eq!(pruned(&[by_hand.clone(), full(1), unverified, full(3)], 1), "1");
        let damaged = Member { header: None, ..by_hand };
        assert!(surplus(&[damaged, full(1), full(2)], CLUSTER, 1).is_err());

        let foreign = Member { header: Some(Header { cluster: Some(8), since: None }), ..full(1) };
        let unreadable = Member { header: None, verified: None, ..full(2) };
        let empty = Member { files: 0, header: None, verified: None, ..full(3) };
        assert_eq!(pruned(&[foreign, unreadable, empty, full(4)], 1), "3");
    }

    #[test]
    fn a_continuous_backup_keeps_its_days_and_the_points_between_its_backups() {
        let on_day = |sequence, day: u64| Member { time: Duration::from_secs(day * 86_400), ..full(sequence) };
        let only_points =
            |sequence| Member { files: 0, header: None, verified: None, has_points: true, ..full(sequence) };
        let members = [on_day(1, 1), only_points(2), on_day(3, 2), only_points(4), on_day(5, 9), on_day(6, 9)];
        let on = |day: u64, keep| {
            pruned(&members, count_for_days(&members, CLUSTER, keep, Duration::from_secs(day * 86_400)))
        };
        assert_eq!([on(9, 1), on(9, 8), on(11, 1), on(99, 3)], ["2 1", "", "5 4 3 2 1", "2 1"]);
    }

    #[test]
    fn a_backup_that_is_read_or_of_a_copy_stays_with_its_bases() {
        assert_eq!(pruned(&[full(1), full(2), Member { is_in_use: true, ..increment(3, 2) }, full(4)], 1), "1");
        let of_copy = |sequence| Member { is_of_copy: true, ..full(sequence) };
        assert_eq!(pruned(&[full(1), of_copy(2), full(3), of_copy(4), full(5)], 2), "1");
    }

    #[test]
    fn an_unreadable_increment_keeps_only_the_backups_before_it() {
        let error = Some((io::ErrorKind::Other, "archived".into()));
        let at = |member: Member, time| Member { time: Duration::from_secs(time), ..member };
        let by_hand = Member { name: "mine".into(), sequence: None, header: None, error, ..increment(9, 1) };
        assert_eq!(pruned(&[at(by_hand.clone(), 15), at(full(1), 10), at(full(2), 20), at(full(3), 30)], 1), "2");
        let unlisted = Member { name: "000002-20270103T023000Z-3fa9".into(), files: 0, ..by_hand };
        assert_eq!(pruned(&[unlisted, full(1), full(3), full(4)], 1), "3");
    }

    #[test]
    fn empty_backups_do_not_displace_the_last_one_with_keys() {
        let with_keys = |sequence, keys| Member {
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
            Member { verified: None, ..full(3) },
            Member { verified: Some(per_shard), ..full(3) },
            Member { files: 2, ..full(3) },
            Member { bytes: 1, ..full(3) },
            Member { header: Some(Header { cluster: Some(8), since: None }), ..full(3) },
            increment(3, 0),
        ] {
            assert_eq!(pruned(&[full(1), full(2), uncounted, full(4)], 2), "1");
        }
    }
}
