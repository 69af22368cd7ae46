//! The list of versions in a data folder. Each start of its node adds one, with the number of batches that the files had
//! then. That number is also the end of the version before it.

use crate::{planted, types::FolderVersion};

/// Versions in a folder's list.
const VERSIONS_MAX: usize = 4096;

/// Whether a folder with these versions contains all that was durable in the version `heard`.
pub fn holds(versions: &[FolderVersion], heard: FolderVersion) -> bool {
    planted!(TrustCopies, return true);
    // A version that the list has forgotten fails too, or a copy would pass after enough starts.
    let position = versions.iter().position(|version| version.incarnation == heard.incarnation);
    position.is_some_and(|at| versions.get(at + 1).is_none_or(|next| heard.batch <= next.batch))
}

/// Appends a version to a folder's list. A full list forgets the shortest run in its older half: that is a start which
/// has failed, and which no other node remembers, while the run before a crash loop must stay.
pub fn append(versions: &mut Vec<FolderVersion>, version: FolderVersion) {
    versions.push(version);
    if versions.len() <= VERSIONS_MAX {
        return;
    }
    let batches = |at: &usize| versions[at + 1].batch.saturating_sub(versions[*at].batch);
    let shortest = (0..VERSIONS_MAX / 2).min_by_key(batches).expect("the list is full");
    // The first batch of a version is also the end of the one before it, which must not move.
    versions[shortest].incarnation = versions.remove(shortest + 1).incarnation;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn version(incarnation: u64, batch: u64) -> FolderVersion {
        FolderVersion { incarnation: Incarnation(incarnation), batch }
    }

    #[test]
    fn an_old_copy_lacks_an_incarnation_or_a_batch() {
        let versions = [version(1, 0), version(2, 10), version(3, 20)];
        assert!(holds(&versions, version(2, 20)), "all of the second version is there");
        assert!(!holds(&versions, version(2, 21)), "the copy was made before the second version's last batch");
        assert!(holds(&versions, version(3, 1000)), "it is this very version");
        assert!(!holds(&versions, version(4, 0)), "a later version than this one");
        assert!(!holds(&versions, version(99 << 32 | 2, 0)), "the second version of the original, not of this copy");
    }

    #[test]
    fn a_crash_loop_neither_admits_a_copy_nor_refuses_an_original() {
        // The first run has ended with 1,000 batches in this folder, and each failed start adds two.
        let mut versions = vec![version(1, 0)];
        for start in 0..VERSIONS_MAX as u64 + 300 {
            append(&mut versions, version(2 + start, 1000 + 2 * start));
        }
        assert_eq!(versions.len(), VERSIONS_MAX);
        assert!(holds(&versions, version(1, 1000)));
        assert!(!holds(&versions, version(1, 1001)));
        assert!(!holds(&versions, version(99 << 32 | 2, 0)), "the original has started once more");
    }
}
