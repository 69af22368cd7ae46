//! The version history of a data directory, which is used to detect stale copies of it. Each start of the node appends
//! a version, which records how many write batches the directory held at that time. A peer that saw a higher count
//! during the previous run thus proves that the directory is stale.

use crate::{planted, types::DataDirVersion};

/// The maximum number of versions in a data directory's history.
const DATA_DIR_VERSIONS_MAX: usize = 4096;

/// Returns whether a data directory with the history `versions` contains everything that was durable at the version
/// `remembered`, which a peer has seen.
pub fn contains_version(versions: &[DataDirVersion], remembered: DataDirVersion) -> bool {
    planted!(AdmitStaleDataDir, return true);
    // Return false if the incarnation of `remembered` has been evicted from `versions`. If that case counted as a
    // match, a stale copy of the data directory would pass this check after enough restarts.
    let position = versions.iter().position(|version| version.incarnation == remembered.incarnation);
    position.is_some_and(|index| versions.get(index + 1).is_none_or(|next| remembered.batch_count <= next.batch_count))
}

/// Appends a version to a data directory's history, which has one entry per run of the node. If the history is full,
/// evicts the run in its older half that wrote the fewest batches. That run is most likely a failed start, which no
/// peer remembers. Evicting the oldest run instead would let a crash loop push out the last run that the peers do
/// remember.
pub fn append_version(versions: &mut Vec<DataDirVersion>, version: DataDirVersion) {
    versions.push(version);
    if versions.len() <= DATA_DIR_VERSIONS_MAX {
        return;
    }
    let batches = |index: &usize| versions[index + 1].batch_count.saturating_sub(versions[*index].batch_count);
    let shortest = (0..DATA_DIR_VERSIONS_MAX / 2).min_by_key(batches).expect("a full history is not empty");
    // Evict the node run at index `shortest`, which wrote the fewest batches, by merging its entry with the next run's.
    // The merged entry gets the next run's incarnation. It keeps the evicted run's starting batch number, because that
    // number also marks where the preceding run ended.
    versions[shortest].incarnation = versions.remove(shortest + 1).incarnation;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    fn version(incarnation: u64, batch_count: u64) -> DataDirVersion {
        DataDirVersion { incarnation: Incarnation(incarnation), batch_count }
    }

    #[test]
    fn copy_is_stale_if_it_lacks_a_run_or_a_batch() {
        let versions = [version(1, 0), version(2, 10), version(3, 20)];
        assert!(contains_version(&versions, version(2, 20)), "all of the second version is there");
        assert!(
            !contains_version(&versions, version(2, 21)),
            "the copy was made before the second version's last batch"
        );
        assert!(contains_version(&versions, version(3, 1000)), "it is this very version");
        assert!(!contains_version(&versions, version(4, 0)), "a later version than this one");
        assert!(
            !contains_version(&versions, version(99 << 32 | 2, 0)),
            "the second version of the original, not of this copy"
        );
    }

    #[test]
    fn crash_loop_does_not_break_stale_copy_detection() {
        // The first run wrote 1,000 batches to this data directory, and each failed start adds two more.
        let mut versions = vec![version(1, 0)];
        for start in 0..DATA_DIR_VERSIONS_MAX as u64 + 300 {
            append_version(&mut versions, version(2 + start, 1000 + 2 * start));
        }
        assert_eq!(versions.len(), DATA_DIR_VERSIONS_MAX);
        assert!(contains_version(&versions, version(1, 1000)));
        assert!(!contains_version(&versions, version(1, 1001)));
        assert!(!contains_version(&versions, version(99 << 32 | 2, 0)), "the original has started once more");
    }
}
