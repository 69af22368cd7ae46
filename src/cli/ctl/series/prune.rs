//! Chooses the backups that a run removes, and removes them.
//!
//! Invariant: a folder is removed only if a run has made it, it has no file of another cluster, N later backups count, and
//! no backup that stays needs it (test `only_old_backups_of_runs_that_nothing_needs_are_pruned`).

use std::{io, path::Path};

use super::member::{BEGUN, Member, RUNNING, VERIFIED, unfinished};
use crate::{
    backup::{Storage, is_made_by_backup},
    cli::ctl::storage::Storages,
};

/// The `members` that may go if the last `keep` of `cluster` stay. The latest comes first, so that no increment outlasts
/// its base.
pub(super) fn surplus(members: &[Member], cluster: u64, keep: usize) -> Result<Vec<&Member>, String> {
    let mut counted = members.iter().rev().filter(|member| member.counts(members, cluster));
    let Some(oldest_kept) = counted.nth(keep - 1) else { return Ok(Vec::new()) };
    let is_surplus = |member: &&Member| {
        let is_ours = member.cluster().map_or(member.files == 0, |of| of == cluster);
        is_ours && member.sequence.is_some() && member.sequence < oldest_kept.sequence
    };
    let (mut surplus, mut unchecked): (Vec<_>, Vec<_>) = members.iter().rev().partition(is_surplus);
    while !surplus.is_empty()
        && let Some(kept) = unchecked.pop()
    {
        if kept.is_increment && kept.header.is_none() {
            return Err(format!("the increment {} is damaged, and may need any backup; move it away", kept.name));
        }
        unchecked.extend(surplus.extract_if(.., |base| kept.needs(base)));
    }
    Ok(surplus)
}

/// Removes the files that a run and its backup have made in `folder`, and the folder if it has no others.
pub(super) fn remove(storages: &Storages, folder: &Path) -> io::Result<()> {
    let names = storages.names(folder)?;
    // The last file goes first, so the rest never looks complete. `BEGUN` goes last, so the next run removes the rest.
    let of_backup = names.iter().rev().filter(|name| is_made_by_backup(name)).map(|name| folder.join(name));
    let verified = folder.join(VERIFIED);
    let notes = [unfinished(&verified), verified, folder.join(RUNNING), folder.join(BEGUN)];
    let notes = notes.into_iter().filter(|path| names.iter().any(|name| path.ends_with(name)));
    for path in of_backup.chain(notes) {
        storages.remove_file(&path)?;
    }
    storages.remove_empty_folder(folder);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::{Header, Link},
        cli::ctl::series::member::Verified,
    };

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
