//! Lists the keys attached to a lease, including the uncommitted changes of an [`UncommittedKeyspace`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use matrixkv_base::types::KeyRange;

use super::{draft::UncommittedKeyspace, keyspace_cache::KeyspaceCache};
use crate::{
    format::{Error, proto::KeyValue},
    host::{SCAN_PAGE_ROWS_MAX, Scan},
};

/// The number of keys per lease to prefetch when many leases expire together. Most leases have only one key.
const PREFETCHED_KEYS_PER_LEASE: usize = 4;
/// The maximum number of keys of one lease that are read concurrently.
const CONCURRENT_READS_MAX: usize = 128;

/// Iterates over the keys attached to a lease, in ascending order. The candidates come from the lease's attachment rows
/// (an index from lease to keys), and from log events that are not applied to that index yet. Each candidate is read to
/// check that it still has the lease.
pub(crate) struct LeasedKeys {
    lease: i64,
    candidate_keys: BTreeSet<Bytes>,
    /// The key prefix of the lease's attachment rows, which index the keys of the lease.
    prefix: Bytes,
    /// The row key at which the scan of the lease's key index continues, or `None` if the whole index has been read.
    next_index_key: Option<Bytes>,
}

impl LeasedKeys {
    /// Starts listing the keys of `lease`.
    pub async fn for_lease(draft: &UncommittedKeyspace<'_>, lease: i64) -> Result<LeasedKeys, Error> {
        Ok(LeasedKeys::for_leases(draft, &[lease]).await?.pop().expect("for_leases returns one list per lease"))
    }

    /// Creates an iterator over the attached keys for each of `leases`. The keys that were attached by commits that are
    /// not applied yet are found in a single pass over the keyspace's event log.
    async fn for_leases(draft: &UncommittedKeyspace<'_>, leases: &[i64]) -> Result<Vec<LeasedKeys>, Error> {
        let cache = draft.view.cache;
        let head = draft.view.head_row().await?;
        let mut recent: BTreeMap<i64, BTreeSet<Bytes>> = leases.iter().map(|lease| (*lease, BTreeSet::new())).collect();
        let mut attach = |kv: &KeyValue| {
            if let Some(keys) = recent.get_mut(&kv.lease) {
                keys.insert(Bytes::copy_from_slice(&kv.key));
            }
        };
        draft.changed_or_prefetched_values().for_each(&mut attach);
        cache
            .visit_log(&KeyRange::all(), head.applied, head, |event| {
                event.new_contents().into_iter().for_each(&mut attach)
            })
            .await?;
        let begin = |lease: &i64| {
            let prefix = cache.row_keys.lease_attachment_key(*lease, &[]);
            let candidate_keys = recent.remove(lease).unwrap_or_default();
            LeasedKeys { lease: *lease, candidate_keys, next_index_key: Some(prefix.clone()), prefix }
        };
        Ok(leases.iter().map(begin).collect())
    }

    /// Starts listing the keys of each of `leases`, and prefetches their first keys concurrently. A key has only one
    /// lease, so revoking one of the leases does not change the lists of the others.
    pub async fn prefetch(draft: &mut UncommittedKeyspace<'_>, leases: &[i64]) -> Result<Vec<LeasedKeys>, Error> {
        let cache = draft.view.cache;
        let mut lists = LeasedKeys::for_leases(draft, leases).await?;
        try_join_all(lists.iter_mut().map(|list| list.read_lease_index_page(cache, PREFETCHED_KEYS_PER_LEASE))).await?;
        let first_keys =
            lists.iter().flat_map(|list| list.candidate_keys.iter().take(PREFETCHED_KEYS_PER_LEASE).cloned());
        draft.prefetch(first_keys.collect()).await?;
        Ok(lists)
    }

    /// Returns whether every key attached to `lease` begins with one of `prefixes`.
    pub async fn all_have_prefix(
        draft: &mut UncommittedKeyspace<'_>,
        lease: i64,
        prefixes: &[Bytes],
    ) -> Result<bool, Error> {
        let mut keys = LeasedKeys::for_lease(draft, lease).await?;
        loop {
            // We are looking for an attached key that begins with none of `prefixes`. Each candidate key costs a read
            // to check that it is still attached to the lease, so skip those that begin with a prefix.
            keys.candidate_keys.retain(|key| !prefixes.iter().any(|prefix| key.starts_with(prefix)));
            match keys.next(draft).await? {
                Some(others) if others.is_empty() => {}
                others => return Ok(others.is_none()),
            }
        }
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Reads the next page of attachment rows, which index the keys of the lease, and adds their keys to the
    /// candidates.
    async fn read_lease_index_page(&mut self, cache: &KeyspaceCache, rows_max: usize) -> Result<(), Error> {
        let Some(start) = self.next_index_key.take() else { return Ok(()) };
        let range = KeyRange { start: start.into(), end: KeyRange::of_prefix(&self.prefix).end };
        let (rows, next) =
            cache.storage().scan(Scan::keys(range, rows_max, cache.limits().row_and_page_bytes_max)).await?;
        self.candidate_keys.extend(rows.into_iter().map(|(row, _)| row.slice(self.prefix.len()..)));
        self.next_index_key = next;
        Ok(())
    }

    /// Returns the next batch of the keys attached to the lease, or `None` at the end. A batch may be empty even if
    /// more follow.
    pub async fn next(&mut self, draft: &mut UncommittedKeyspace<'_>) -> Result<Option<Vec<KeyValue>>, Error> {
        let unread = self.next_index_key.as_ref().map(|row| &row[self.prefix.len()..]);
        let are_next = self.candidate_keys.iter().take_while(|key| unread.is_none_or(|unread| &key[..] < unread));
        let keys = Vec::from_iter(are_next.take(CONCURRENT_READS_MAX).cloned());
        if keys.is_empty() {
            if self.next_index_key.is_none() {
                return Ok(None);
            }
            self.read_lease_index_page(draft.view.cache, SCAN_PAGE_ROWS_MAX.get()).await?;
            draft.view.record_sequencer_progress();
            return Ok(Some(Vec::new()));
        }
        let found = draft.get_batch(&keys).await?;
        for key in &keys[..found.len()] {
            self.candidate_keys.remove(key);
        }
        Ok(Some(found.into_iter().flatten().filter(|kv| kv.lease == self.lease).collect()))
    }
}
