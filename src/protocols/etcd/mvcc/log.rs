//! The in-memory caches of a keyspace's log: the latest rows, and older rows that were read recently.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::Arc,
};

use bytes::Bytes;
use matrixkv_base::types::{Instant, KeyRange};

use super::{batch::LogBatch, cache::KeyCache};
use crate::format::proto::KeyValue;

/// A cache of recently read, older rows of a keyspace's event log, each of which holds one commit. Lagging watchers,
/// and the pages of a range read at an old revision, need the same rows one after another, so the cache lets them share
/// one read of each row.
#[derive(Default)]
pub(crate) struct HistoryCache {
    /// The cached rows of the keyspace's log, each holding one commit, keyed by the commit's last revision.
    batches: BTreeMap<i64, Arc<LogBatch>>,
    /// The keys (revisions) of the entries in `batches`, in the order in which they were cached. Eviction removes the
    /// earliest first.
    eviction_order: VecDeque<i64>,
    /// The most recently read [parts](crate::format::rows::LogRow::parts) of commits that were too large for one row of
    /// the log, each with its row key. They are cached because reading a single key from such a part requires loading
    /// the whole part.
    large_commit_parts: VecDeque<(Bytes, Arc<LogBatch>)>,
    bytes: usize,
    /// Incremented when the cache is cleared, so that a read which began earlier cannot insert stale rows.
    pub clear_count: u64,
    pub used_at: Instant,
}

impl HistoryCache {
    /// Caches `batches`, which are decoded commits from the keyspace's log, unless the cache was cleared while they
    /// were being read. `clear_count` is the value that `self.clear_count` had at the start of that read. Evicts the
    /// batches that were cached first, to stay within `bytes_max`.
    pub fn add(&mut self, clear_count: u64, batches: &[Arc<LogBatch>], bytes_max: usize) {
        for batch in batches.iter().filter(|_| clear_count == self.clear_count) {
            if let Entry::Vacant(new) = self.batches.entry(batch.row.last) {
                self.bytes += new.insert(batch.clone()).bytes;
                self.eviction_order.push_back(batch.row.last);
            }
        }
        while self.bytes > bytes_max {
            let earliest = self.eviction_order.pop_front().and_then(|last| self.batches.remove(&last));
            self.bytes -= earliest.expect("a cache with a non-zero size has entries").bytes;
        }
    }

    /// Caches one of the [part rows](crate::format::rows::LogRow::parts) that hold the events of a large commit, unless
    /// the cache was cleared while the row was being read. `clear_count` is the value that `self.clear_count` had at
    /// the start of that read. Evicts the rows that were cached first, to stay within `bytes_max`.
    pub fn cache_commit_part(&mut self, clear_count: u64, key: Bytes, part: Arc<LogBatch>, bytes_max: usize) {
        if clear_count == self.clear_count {
            self.large_commit_parts.push_front((key, part));
        }
        while self.large_commit_parts.iter().map(|(_, part)| part.bytes).sum::<usize>() > bytes_max {
            self.large_commit_parts.pop_back();
        }
    }

    pub fn cached_commit_part(&self, key: &Bytes) -> Option<Arc<LogBatch>> {
        self.large_commit_parts.iter().find(|(own, _)| own == key).map(|(_, part)| part.clone())
    }

    /// Returns the consecutive cached rows of the keyspace's event log that follow `revision`, up to a total size of
    /// about `bytes_max`. Returns an empty list if the row directly after `revision` is not cached.
    pub fn contiguous_batches_after(&self, revision: i64, bytes_max: usize) -> Vec<Arc<LogBatch>> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut end = revision;
        for (last, batch) in self.batches.range(revision + 1..) {
            if batch.row.after > end || bytes >= bytes_max {
                break;
            }
            (bytes, end) = (bytes + batch.bytes, *last);
            rows.push(batch.clone());
        }
        rows
    }

    pub fn clear(&mut self) {
        *self = HistoryCache { clear_count: self.clear_count + 1, ..HistoryCache::default() };
    }
}

/// A cache of the latest commits in an etcd keyspace's event log, without gaps between them. A reader that needs an
/// older commit fetches its row from the cluster.
#[derive(Default)]
pub(crate) struct LogTail {
    log_batches: VecDeque<Arc<LogBatch>>,
    bytes: usize,
    /// The last revision of the cached commits. The next commit that is appended must begin right after it.
    pub last_revision: i64,
    key_cache: KeyCache,
}

/// The memory limits of a keyspace's two caches: that of its latest commits, and that of its keys.
#[derive(Clone, Copy)]
pub(crate) struct KeyspaceCacheLimits {
    pub log_tail_cache_bytes: usize,
    pub key_cache_bytes: usize,
}

impl LogTail {
    /// Returns an empty cache of the keyspace's latest commits. The first commit added to it must directly follow
    /// `revision`.
    pub fn starting_after(revision: i64) -> LogTail {
        LogTail { last_revision: revision, ..LogTail::default() }
    }

    /// Appends `batch` to the cached end of the keyspace's log, and evicts the oldest batches to stay within `limits`.
    /// Does nothing unless `batch` starts right after the last cached revision.
    pub fn push(&mut self, batch: Arc<LogBatch>, limits: KeyspaceCacheLimits) {
        if batch.row.after != self.last_revision {
            return;
        }
        self.key_cache.apply_batch(&batch, limits.key_cache_bytes);
        self.last_revision = batch.row.last;
        self.bytes += batch.bytes;
        self.log_batches.push_back(batch);
        while self.bytes > limits.log_tail_cache_bytes {
            self.bytes -= self.log_batches.pop_front().expect("a cache with a non-zero size has entries").bytes;
        }
    }

    /// Returns the revision just before the first revision in this cache of the event log.
    pub fn start_revision(&self) -> i64 {
        self.log_batches.front().map_or(self.last_revision, |batch| batch.row.after)
    }

    pub fn has_key(&self, key: &[u8]) -> bool {
        self.key_cache.get(key).is_some()
    }

    /// Returns the contents of `key` at `revision`, if they are cached.
    pub fn key_at(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        let kv = self.key_cache.get(key).filter(|kv| (kv.mod_revision..=self.last_revision).contains(&revision))?;
        Some(KeyValue { key: Bytes::copy_from_slice(key), ..kv.clone() })
    }

    /// Caches the contents that a key had at `revision`. Does nothing unless `revision` is the newest revision in the
    /// cached log, since the key may have changed in a later one.
    pub fn cache_key_value(&mut self, kv: &KeyValue, revision: i64, limits: KeyspaceCacheLimits) {
        if revision == self.last_revision {
            self.key_cache.insert(kv, limits.key_cache_bytes);
        }
    }

    fn batches_after(&self, revision: i64) -> impl Iterator<Item = &Arc<LogBatch>> {
        self.log_batches.range(self.log_batches.partition_point(|batch| batch.row.last <= revision)..)
    }

    /// Returns the cached rows of the keyspace's event log that follow `revision`, up to a total size of about
    /// `bytes_max`. Returns an empty list if the row directly after `revision` is not cached.
    pub fn contiguous_batches_after(&self, revision: i64, bytes_max: usize) -> Vec<Arc<LogBatch>> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        for batch in self.batches_after(revision) {
            if rows.is_empty() && batch.row.after > revision || bytes >= bytes_max {
                break;
            }
            bytes += batch.bytes;
            rows.push(batch.clone());
        }
        rows
    }

    /// Returns whether this cached end of the keyspace's log has an event for a key in `range` after `revision`.
    pub fn has_event(&self, range: &KeyRange, revision: i64) -> bool {
        self.batches_after(revision).any(|batch| batch.row.after >= revision && !batch.indexes_in(range).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::format::rows::LogRow;

    fn batch(after: i64, last: i64) -> Arc<LogBatch> {
        LogBatch::decode(LogRow { after, last, ..LogRow::default() }.encode_to_vec().into()).unwrap()
    }

    #[test]
    fn history_cache_returns_contiguous_rows_and_ignores_reads_from_before_a_clear() {
        let lasts = |history: &HistoryCache, revision| {
            Vec::from_iter(history.contiguous_batches_after(revision, usize::MAX).iter().map(|batch| batch.row.last))
        };
        let mut history = HistoryCache::default();
        let three = 3 * batch(1, 2).bytes;
        history.add(0, &[batch(1, 3), batch(3, 4), batch(6, 7)], three);
        assert_eq!([2, 4, 6].map(|revision| lasts(&history, revision)), [vec![3, 4], vec![], vec![7]]);
        history.add(0, &[batch(3, 4), batch(4, 6)], three);
        assert_eq!([1, 3].map(|revision| lasts(&history, revision)), [vec![], vec![4, 6, 7]]);
        history.clear();
        history.add(0, &[batch(1, 3)], three);
        assert!(lasts(&history, 1).is_empty());
    }
}
