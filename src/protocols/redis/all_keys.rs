//! Redis commands that cover all keys, such as `KEYS`, `SCAN` and `DBSIZE`. `KEYS` is atomic. The other commands
//! proceed page by page or shard by shard, and are not atomic.

use std::sync::Mutex;

use bytes::Bytes;
use matrixkv_base::{
    mutex::lock,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{Read, ReadDetail, ScanDetail},
};
use matrixkv_node::{
    budget::{PoolExhausted, Reservation},
    error::Error,
    gateway::{Gateway, KeyFilter},
};

use super::{
    batch::{CommandBatch, CommandError, ReplyWithReservation},
    empty_key,
    glob::GlobPattern,
    resp::Reply,
};

/// The maximum number of rows in a page of a scan.
const SCAN_PAGE_ROWS_MAX: Threshold<usize> = threshold!("redis-page-rows", 1000);
/// The maximum size of a page of a scan, in bytes.
pub(super) const SCAN_PAGE_BYTES_MAX: usize = 1 << 20;
/// The number of pages' worth of keys that `DBSIZE` counts per scan request. Counting needs no memory, so its requests
/// can cover more keys.
const DBSIZE_PAGES_PER_REQUEST: usize = 10;
/// The estimated memory overhead of each key that `KEYS` returns, in bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// The maximum total size in bytes of the keys that `KEYS` returns.
const KEYS_REPLY_BYTES_MAX: usize = 16 << 20;

/// The maximum number of pages that `INFO` scans to count the keys.
const INFO_SCAN_PAGES_MAX: usize = 32;
/// The maximum number of keys whose TTLs `INFO` samples.
const TTL_SAMPLES_MAX: usize = 32;

/// Returns one page of keys from `start` on, and the start of the next page. Only keys with the literal prefix of
/// `pattern` are read.
pub(super) async fn scan_page(
    gateway: &Gateway,
    pattern: Option<&GlobPattern>,
    start: Bytes,
    rows_max: usize,
) -> Result<(Vec<Bytes>, Option<Bytes>), Error> {
    let wanted = pattern.map_or_else(KeyRange::all, |pattern| pattern.covering_key_range(gateway.limits.key_bytes_max));
    let Some(range) = wanted.intersection(&KeyRange { start: start.to_vec(), end: Vec::new() }) else {
        return Ok((Vec::new(), None));
    };
    let page = gateway
        .scan(
            ScanDetail::Keys,
            range,
            Order::Ascending,
            rows_max.clamp(1, SCAN_PAGE_ROWS_MAX.get()),
            SCAN_PAGE_BYTES_MAX,
        )
        .await?;
    Ok((page.rows.into_iter().map(|(key, _)| key).collect(), page.next_page_key))
}

/// Handles `DBSIZE`.
pub(super) async fn count_all_keys(gateway: &Gateway) -> Result<Reply, Error> {
    let mut count = 0;
    let mut next = Some(Bytes::new());
    while let Some(start) = next {
        let range = KeyRange { start: start.to_vec(), end: Vec::new() };
        let counted = gateway
            .scan(
                ScanDetail::Count,
                range,
                Order::Ascending,
                DBSIZE_PAGES_PER_REQUEST * SCAN_PAGE_ROWS_MAX.get(),
                SCAN_PAGE_BYTES_MAX,
            )
            .await?;
        count += counted.key_count as i64;
        next = counted.next_page_key;
    }
    Ok(Reply::Number(count))
}

/// Statistics for `INFO keyspace`, covering the keys that the caller may read.
pub(super) struct KeyspaceStats {
    pub key_count: usize,
    /// The number of keys with a TTL. This number and the mean TTL are estimated from a sample.
    pub keys_with_ttl: usize,
    pub mean_ttl_millis: u64,
}

/// Counts the keys and samples their TTLs. Returns `None` if the keys fill more than [`INFO_SCAN_PAGES_MAX`] pages. The
/// work is bounded because monitoring tools request it every few seconds.
pub(super) async fn keyspace_stats(gateway: &Gateway) -> Result<Option<KeyspaceStats>, Error> {
    let mut count = 0;
    let mut next = Some(Bytes::new());
    let mut sample = Vec::new();
    let mut stride = 1;
    for _ in 0..INFO_SCAN_PAGES_MAX {
        let Some(start) = next else { break };
        let keys;
        (keys, next) = scan_page(gateway, None, start, SCAN_PAGE_ROWS_MAX.get()).await?;
        for key in keys {
            if count % stride == 0 {
                sample.push(key);
            }
            count += 1;
            if sample.len() > TTL_SAMPLES_MAX {
                sample = sample.into_iter().step_by(2).collect();
                stride *= 2;
            }
        }
    }
    if next.is_some() {
        return Ok(None);
    }
    let mut ttls = Vec::new();
    for key in &sample {
        let found = gateway.read(Read { key: key.clone(), requested_fields: ReadDetail::VersionAndTtl }).await?;
        ttls.extend(found.and_then(|found| found.remaining_ttl_millis));
    }
    let mean_ttl_millis = ttls.iter().sum::<u64>() / ttls.len().max(1) as u64;
    Ok(Some(KeyspaceStats {
        key_count: count,
        keys_with_ttl: count * ttls.len() / sample.len().max(1),
        mean_ttl_millis,
    }))
}

/// A scan filter that keeps the keys matching a pattern, and reserves memory for them.
struct MatchingKeys<'a> {
    batch: &'a CommandBatch,
    pattern: &'a GlobPattern,
    /// The memory reserved for the matching keys that the scan has collected so far, or the error that stopped the
    /// scan.
    memory_reservation: Mutex<Result<Reservation, CommandError>>,
}

impl KeyFilter for MatchingKeys<'_> {
    fn page_row_and_byte_limits(&self) -> (u32, u32) {
        (SCAN_PAGE_ROWS_MAX.get() as u32, SCAN_PAGE_BYTES_MAX as u32)
    }

    fn keeps(&self, key: &Bytes) -> bool {
        self.pattern.matches(&empty_key::to_client_key(key.clone()))
    }

    fn reserve_memory(&self, keys: usize, bytes: usize) -> Result<(), Error> {
        let bytes = bytes + keys * KEY_OVERHEAD_BYTES;
        if bytes > KEYS_REPLY_BYTES_MAX.min(self.batch.gateway.resource_pools.response_bytes.size()) {
            return Err(Error::invalid("too many keys match; use SCAN instead"));
        }
        let mut memory = lock(&self.memory_reservation);
        if let Ok(reservation) = &mut *memory
            && let Err(error) = self.batch.try_reserve_reply(reservation, bytes)
        {
            *memory = Err(error);
        }
        if memory.is_ok() { Ok(()) } else { Err(PoolExhausted.into()) }
    }
}

/// Handles `KEYS`.
pub(super) async fn keys(batch: &CommandBatch, pattern: &GlobPattern) -> Result<ReplyWithReservation, CommandError> {
    let matching = MatchingKeys { batch, pattern, memory_reservation: Mutex::new(Ok(Reservation::default())) };
    let found = batch.gateway.all_keys(pattern.covering_key_range(batch.gateway.limits.key_bytes_max), &matching).await;
    let memory = matching.memory_reservation.into_inner().expect("lock poisoned")?;
    let keys = found?.into_iter().map(empty_key::to_client_key).map(Reply::BulkString);
    Ok(ReplyWithReservation { reply: Reply::List(keys.collect()), memory })
}

/// Handles `FLUSHDB` and `FLUSHALL`, by deleting all keys that the caller may write.
pub(super) async fn flush_db(gateway: &Gateway) -> Result<Reply, Error> {
    gateway.delete_all_writable_keys().await.map(|()| Reply::OK)
}
