//! Commands on the whole keyspace. `KEYS` is atomic. The others read page by page, and are not.

use std::sync::Mutex;

use bytes::Bytes;

use super::{
    batch::{Batch, Halt, Held},
    empty_key,
    glob::Pattern,
    resp::Reply,
};
use crate::{
    budget::{Full, Share},
    env::Env,
    error::Error,
    front::{Front, Sieve},
    mutex::lock,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
    wire::{Read, ReadDetail, ScanDetail},
};

/// The maximum number of rows in a page of a scan.
const ROWS: Threshold<usize> = threshold!("redis-page-rows", 1000);
/// The maximum size of a page of a scan, in bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;
/// The number of pages' worth of keys that `DBSIZE` counts per scan request. Counting needs no memory, so its requests
/// can cover more keys.
const COUNT_PAGES: usize = 10;
/// The estimated memory overhead of each key that `KEYS` returns, in bytes.
const KEY_BYTES: usize = 64;
/// The maximum total size in bytes of the keys that `KEYS` returns.
const KEYS_BYTES_MAX: usize = 16 << 20;

/// The maximum number of pages that `INFO` scans to count the keys.
const CENSUS_PAGES: usize = 32;
/// The maximum number of keys whose TTLs `INFO` samples.
const SAMPLE_MAX: usize = 32;

/// Returns one page of keys from `start` on, and the start of the next page. Only keys with the literal prefix of
/// `pattern` are read.
pub(super) async fn page<E: Env>(
    front: &Front<E>,
    pattern: Option<&Pattern>,
    start: Bytes,
    rows_max: usize,
) -> Result<(Vec<Bytes>, Option<Bytes>), Error> {
    let wanted = pattern.map_or_else(KeyRange::all, |pattern| pattern.range(front.limits.key_bytes_max));
    let Some(range) = wanted.shared_with(&KeyRange { start: start.to_vec(), end: Vec::new() }) else {
        return Ok((Vec::new(), None));
    };
    let page = front.scan(ScanDetail::Keys, range, Order::Ascending, rows_max.clamp(1, ROWS.get()), PAGE_BYTES).await?;
    Ok((page.rows.into_iter().map(|(key, _)| key).collect(), page.next))
}

/// Handles `DBSIZE`.
pub(super) async fn count<E: Env>(front: &Front<E>) -> Result<Reply, Error> {
    let (mut count, mut next) = (0, Some(Bytes::new()));
    while let Some(start) = next {
        let range = KeyRange { start: start.to_vec(), end: Vec::new() };
        let counted =
            front.scan(ScanDetail::Count, range, Order::Ascending, COUNT_PAGES * ROWS.get(), PAGE_BYTES).await?;
        count += counted.count as i64;
        next = counted.next;
    }
    Ok(Reply::Number(count))
}

/// Statistics for `INFO keyspace`, covering the keys that the caller may read.
pub(super) struct Census {
    pub keys: usize,
    /// The number of keys with a TTL. This number and the mean TTL are estimated from a sample.
    pub with_ttl: usize,
    pub mean_millis: u64,
}

/// Counts the keys and samples their TTLs. Returns `None` if the keys fill more than [`CENSUS_PAGES`] pages. The work
/// is bounded because monitoring tools request it every few seconds.
pub(super) async fn census<E: Env>(front: &Front<E>) -> Result<Option<Census>, Error> {
    let (mut count, mut next) = (0, Some(Bytes::new()));
    let (mut sample, mut stride) = (Vec::new(), 1);
    for _ in 0..CENSUS_PAGES {
        let Some(start) = next else { break };
        let keys;
        (keys, next) = page(front, None, start, ROWS.get()).await?;
        for key in keys {
            sample.extend((count % stride == 0).then_some(key));
            count += 1;
            if sample.len() > SAMPLE_MAX {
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
        let found = front.read(Read { key: key.clone(), detail: ReadDetail::Ttl }).await?;
        ttls.extend(found.and_then(|found| found.millis_left));
    }
    let mean_millis = ttls.iter().sum::<u64>() / ttls.len().max(1) as u64;
    Ok(Some(Census { keys: count, with_ttl: count * ttls.len() / sample.len().max(1), mean_millis }))
}

/// A scan filter that keeps the keys matching a pattern, and reserves memory for them.
struct Matching<'a, E: Env> {
    batch: &'a Batch<E>,
    pattern: &'a Pattern,
    /// The reservation for the keys kept so far, or the error that stopped the scan.
    memory: Mutex<Result<Share, Halt>>,
}

impl<E: Env> Sieve for Matching<'_, E> {
    fn page_limits(&self) -> (u32, u32) {
        (ROWS.get() as u32, PAGE_BYTES as u32)
    }

    fn keeps(&self, key: &Bytes) -> bool {
        self.pattern.matches(&empty_key::named(key.clone()))
    }

    fn hold(&self, keys: usize, bytes: usize) -> Result<(), Error> {
        let bytes = bytes + keys * KEY_BYTES;
        if bytes > KEYS_BYTES_MAX.min(self.batch.front.budget.answers.size()) {
            return Err(Error::invalid("too many keys match; SCAN finds them in parts"));
        }
        let mut memory = lock(&self.memory);
        if let Ok(share) = &mut *memory
            && let Err(halt) = self.batch.count(share, bytes)
        {
            *memory = Err(halt);
        }
        if memory.is_ok() { Ok(()) } else { Err(Full.into()) }
    }
}

/// Handles `KEYS`.
pub(super) async fn keys<E: Env>(batch: &Batch<E>, pattern: &Pattern) -> Result<Held, Halt> {
    let matching = Matching { batch, pattern, memory: Mutex::new(Ok(Share::default())) };
    let found = batch.front.all_keys(pattern.range(batch.front.limits.key_bytes_max), &matching).await;
    let memory = matching.memory.into_inner().expect("no holder panics")?;
    let keys = found?.into_iter().map(empty_key::named).map(Reply::Text);
    Ok(Held { reply: Reply::List(keys.collect()), memory })
}

/// Handles `FLUSHDB` and `FLUSHALL`, by deleting all keys that the caller may write.
pub(super) async fn flush<E: Env>(front: &Front<E>) -> Result<Reply, Error> {
    front.delete_all().await.map(|()| Reply::OK)
}
