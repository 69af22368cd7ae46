//! Identifies the rows of an etcd keyspace that no restore needs. A restore compacts all revisions, so it needs only
//! the log after the applied revision (`Head::applied`), whose events the current rows may lack. The history up to that
//! revision can be fifty times as large as the keys.
//!
//! Invariant: the applied revision comes from the head row in the backup's own snapshot. The live head may have a later
//! one, whose events the copied rows lack (test `a_backup_keeps_the_log_behind_the_mark_of_its_own_snapshot`).

use matrixkv_base::types::KeyRange;
use matrixkv_client::{
    api::export::{Next, Page},
    row_format::{escape, unescape},
};
use matrixkv_etcd::rows::{Head, RESERVED_RANGE_START, RowKeyBuilder};

/// The rows of one keyspace that a backup and a restore leave out.
pub(crate) struct DeadRows {
    /// The range of all rows of the keyspace.
    keyspace: KeyRange,
    ranges: [KeyRange; 3],
}

impl DeadRows {
    /// Returns the dead rows of the keyspace with this `head`: the applied log, its parts, and the rows that count the
    /// applier's transactions.
    pub fn of(rows: &RowKeyBuilder, head: &Head) -> DeadRows {
        // The key of a log row contains its last revision, whereas the key of a part contains the revision before its
        // log row.
        let log = KeyRange {
            start: rows.log_row_key(0).into(),
            end: rows.log_row_key(head.applied.saturating_add(1)).into(),
        };
        let parts = KeyRange {
            start: rows.commit_part_row_key(0, 0, 0).into(),
            end: rows.commit_part_row_key(head.applied, 0, 0).into(),
        };
        DeadRows {
            keyspace: rows.keyspace_range(),
            ranges: [log, parts, KeyRange::of_prefix(&rows.legacy_fencing_token_key())],
        }
    }

    /// Returns an empty set, for rows that only look like a keyspace, or whose applied revision is unknown.
    pub fn none(rows: &RowKeyBuilder) -> DeadRows {
        let empty = || KeyRange { start: rows.head_row_key().into(), end: rows.head_row_key().into() };
        DeadRows { keyspace: rows.keyspace_range(), ranges: [empty(), empty(), empty()] }
    }

    /// Returns whether `key` belongs to this keyspace.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.keyspace.contains(key)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.range_with(key).is_some()
    }

    fn range_with(&self, key: &[u8]) -> Option<&KeyRange> {
        self.ranges.iter().find(|range| range.contains(key))
    }

    /// Moves the start of the page after `page` past the dead rows, so that no node has to read them.
    pub fn skip_after(&self, page: &mut Page) {
        let Some(Next { from, .. }) = &mut page.next else { return };
        let Some(dead) = unescape(from).and_then(|key| self.range_with(&key)) else { return };
        if unescape(&page.end).is_some_and(|end| !end.is_empty() && end <= dead.end) {
            page.next = None;
        } else {
            *from = escape(&dead.end);
        }
    }
}

/// Returns the index and the key of each row of `page` that lies in the reserved range.
pub(super) fn reserved_rows(page: &Page) -> Vec<(usize, Vec<u8>)> {
    let start = escape(RESERVED_RANGE_START);
    let lines = page.rows.split_terminator('\n').enumerate().filter(|(_, line)| line.starts_with(&start));
    lines.filter_map(|(place, line)| Some((place, unescape(line.split_once('\t')?.0)?))).collect()
}

/// Removes the rows at the indexes `places`, which must be ascending, from `page`.
pub(super) fn remove_rows(page: &mut Page, places: &[usize]) {
    if places.is_empty() {
        return;
    }
    let lines = page.rows.split_inclusive('\n').enumerate();
    page.rows = lines.filter(|(place, _)| places.binary_search(place).is_err()).map(|(_, line)| line).collect();
    page.ttls.retain(|(place, _)| places.binary_search(place).is_err());
    for (place, _) in &mut page.ttls {
        *place -= places.partition_point(|removed| removed < place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(next: Option<&[u8]>, end: &[u8]) -> Page {
        let next = next.map(|from| Next { from: escape(from), view: String::new() });
        Page {
            rows: String::new(),
            end: escape(end),
            next,
            ttls: Vec::new(),
            stamp: None,
            cluster_id: 7,
            error: String::new(),
        }
    }

    #[test]
    fn the_next_page_begins_behind_dead_rows_and_within_its_shard() {
        let rows = RowKeyBuilder::for_keyspace("shop");
        let dead = DeadRows::of(&rows, &Head { revision: 9, applied: 7, ..Head::default() });
        let next = |from: &[u8], end: &[u8]| {
            let mut page = page(Some(from), end);
            dead.skip_after(&mut page);
            page.next.and_then(|next| unescape(&next.from))
        };
        assert_eq!(next(&rows.log_row_key(3), b""), Some(rows.log_row_key(8).into()));
        assert_eq!(next(&rows.log_row_key(3), &rows.log_row_key(9)), Some(rows.log_row_key(8).into()));
        assert_eq!(next(&rows.log_row_key(3), &rows.log_row_key(8)), None);
        assert_eq!(next(&rows.log_row_key(9), b""), Some(rows.log_row_key(9).into()));
        assert_eq!(next(&rows.commit_part_row_key(6, 4, 1), b""), Some(rows.commit_part_row_key(7, 0, 0).into()));
    }

    #[test]
    fn a_ttl_stays_with_its_row() {
        let ttls = vec![(0, 10), (1, 11), (3, 13)];
        let mut page = Page { rows: "a\t\nb\t\nc\t\nd\t\n".into(), ttls, ..page(None, b"") };
        remove_rows(&mut page, &[1, 2]);
        assert_eq!((page.rows.as_str(), page.ttls), ("a\t\nd\t\n", vec![(0, 10), (1, 13)]));
    }
}
