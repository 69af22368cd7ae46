//! Non-blocking reads and concurrent prefetching of *cold* (uncached) redb pages. redb offers neither, so this module
//! relies on two details of its implementation. Check them again when upgrading redb.
//!
//! 1. redb refuses all reads after a backend error, so the backend cannot report a cold page as an error. It unwinds
//!    the stack instead. At that point a read transaction has changed nothing, and holds no lock that unwinding could
//!    poison. It does hold a lock while it writes out buffered pages to make room in the cache, so a backend write
//!    never unwinds.
//! 2. A lookup compares its key with the separator keys of each branch on its path. The smallest separator that is not
//!    below the key is the upper bound of the next page to be read, and the largest one below the key is the upper
//!    bound of the preceding page. So a key type that records its comparisons can find either neighbour of a leaf
//!    before that leaf has been read.
//!
//! Invariant: an interrupted read leaves redb usable, and a scan has many leaf reads in flight (test
//! `a_cold_scan_and_a_cold_flush_wait_for_few_of_their_reads`).

use std::{
    cell::{Cell, RefCell},
    cmp::Ordering,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

use redb::{ReadOnlyTable, ReadTransaction, ReadableTable as _, TableDefinition, TableHandle as _, TypeName};

use crate::{
    engine::EngineError,
    probe::probe,
    types::{KeyRange, Order},
};

/// Maximum number of page reads that [`PageLoader::prefetch`] has in flight. The limit keeps these pages from being
/// evicted from the page cache before the prefetch uses them to descend to the next B-tree level.
const CONCURRENT_PAGE_READS: usize = 128;
/// The maximum number of rounds of disk reads that a prefetch makes for each [`CONCURRENT_PAGE_READS`] keys. It needs
/// one round per level of the B-tree, plus a margin for reads that complete out of order.
const PREFETCH_ROUNDS_MAX: usize = 8;
/// How many lookups that hit a cached B-tree leaf count as one leaf towards the number of leaves that a scan reads
/// ahead. A hit advances the read-ahead by only one row, whereas a cache miss advances it by a whole leaf.
const CACHED_LOOKUPS_PER_LEAF_READ: usize = 32;
/// Once a scan reads ahead by at least this many B-tree leaves, each of its disk reads fetches a large block of
/// adjacent pages instead of a single page. A shorter scan would not use most of those pages.
const LEAVES_FOR_BLOCK_READS_MIN: usize = 8;
/// Read-ahead in large blocks of adjacent pages stops after about this many consecutive B-tree leaves that are already
/// cached, because stepping through them costs one lookup per row.
const CACHED_LEAVES_MAX: usize = 2;

thread_local! {
    static CACHE_MISS_POLICY: Cell<CacheMissPolicy> = const { Cell::new(CacheMissPolicy::BlockUntilRead) };
    /// Selects which neighbouring key a B-tree lookup through [`PageLoader`] records in [`NEAREST_COMPARED_KEY`]: the
    /// nearest greater key if ascending, and the nearest smaller key if descending.
    static NEAREST_KEY_DIRECTION: Cell<Order> = const { Cell::new(Order::Ascending) };
    /// The nearest stored key that the last B-tree lookup encountered while comparing keys: the next greater or the
    /// next smaller one than the searched key, depending on [`NEAREST_KEY_DIRECTION`]. An equal key counts as greater.
    static NEAREST_COMPARED_KEY: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

/// What the redb backend does when a page is not cached.
#[derive(Clone, Copy, PartialEq)]
pub enum CacheMissPolicy {
    /// Block until the page has been read.
    BlockUntilRead,
    /// Abort the read by unwinding out of redb.
    AbortRead,
    /// Start reading the page in the background, and unwind out of redb.
    ReadPageInBackground,
    /// Start reading the uncached page in the background, possibly together with the [pages adjacent to it in the
    /// file](super::wide_reads). Then abort the current read by unwinding the stack out of redb.
    ReadWithNeighbours,
}

/// The payload with which the backend unwinds out of redb at an uncached page.
struct CacheMissPanicPayload;

impl CacheMissPolicy {
    pub fn current() -> CacheMissPolicy {
        CACHE_MISS_POLICY.get()
    }

    pub fn reads_ahead(self) -> bool {
        matches!(self, CacheMissPolicy::ReadPageInBackground | CacheMissPolicy::ReadWithNeighbours)
    }

    /// Runs `read`, which uses a read transaction, with this policy. Returns `None` if it was aborted at an uncached
    /// page, in which case its iterators must be discarded.
    #[inline]
    pub fn run_read_with_policy<T>(self, read: impl FnOnce() -> T) -> Option<T> {
        let outer = CACHE_MISS_POLICY.replace(self);
        let result = catch_unwind(AssertUnwindSafe(read));
        CACHE_MISS_POLICY.set(outer);
        match result {
            Ok(found) => Some(found),
            Err(payload) if payload.is::<CacheMissPanicPayload>() => None,
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Unwinds out of redb to the enclosing [`CacheMissPolicy::run_read_with_policy`]. Unlike a panic, this runs no hook
/// and prints nothing.
pub fn unwind_out_of_redb() -> ! {
    resume_unwind(Box::new(CacheMissPanicPayload))
}

/// A key type that redb treats as `&[u8]`. During a lookup, its comparisons record in [`NEAREST_COMPARED_KEY`] the
/// stored key that is nearest to the searched one.
#[derive(Debug)]
struct ComparisonRecordingKey;

impl redb::Value for ComparisonRecordingKey {
    type SelfType<'a> = &'a [u8];
    type AsBytes<'a> = &'a [u8];

    fn fixed_width() -> Option<usize> {
        None
    }

    fn from_bytes<'a>(data: &'a [u8]) -> &'a [u8]
    where
        Self: 'a,
    {
        data
    }

    fn as_bytes<'a, 'b: 'a>(value: &'a &'b [u8]) -> &'a [u8]
    where
        Self: 'b,
    {
        value
    }

    fn type_name() -> TypeName {
        <&[u8]>::type_name()
    }
}

impl redb::Key for ComparisonRecordingKey {
    fn compare(wanted: &[u8], stored: &[u8]) -> Ordering {
        let order = wanted.cmp(stored);
        // Record `stored` if it lies ahead of `wanted` in the scan's direction. Each comparison narrows redb's B-tree
        // search, so the last key recorded is the nearest such key.
        if order.is_le() == (NEAREST_KEY_DIRECTION.get() == Order::Ascending) {
            NEAREST_COMPARED_KEY.with_borrow_mut(|bound| stored.clone_into(bound.get_or_insert_default()));
        }
        order
    }
}

/// A handle to a redb table that is used only for prefetching: it loads the table's B-tree pages into the caches, so
/// that later reads do not block on the disk.
pub struct PageLoader(ReadOnlyTable<ComparisonRecordingKey, &'static [u8]>);

/// The result of looking up a key in the B-tree using only cached pages, without waiting for the disk.
struct CacheLookupResult {
    is_cache_miss: bool,
    /// The key at which the B-tree page that the lookup reached ends, in the direction of the scan. In an ascending
    /// scan, all further keys up to this one lead to the same page. In a descending scan, all further keys above this
    /// one do. `None` if all remaining keys lead to that page.
    page_boundary_key: Option<Vec<u8>>,
}

impl PageLoader {
    pub fn open(
        transaction: &ReadTransaction,
        table: TableDefinition<&'static [u8], &'static [u8]>,
    ) -> Result<PageLoader, EngineError> {
        transaction.open_table(TableDefinition::new(table.name())).map(PageLoader).map_err(EngineError::from_redb)
    }

    /// Looks up `key` without blocking, and starts a background read of the first uncached page on its path.
    fn look_up_and_prefetch(
        &self,
        key: &[u8],
        order: Order,
        on_miss: CacheMissPolicy,
    ) -> Result<CacheLookupResult, EngineError> {
        NEAREST_KEY_DIRECTION.set(order);
        let found = on_miss.run_read_with_policy(|| self.0.get(key).map(drop));
        let page_boundary_key = NEAREST_COMPARED_KEY.take();
        Ok(CacheLookupResult {
            is_cache_miss: found.transpose().map_err(EngineError::from_redb)?.is_none(),
            page_boundary_key,
        })
    }

    /// Starts background reads of the first B-tree leaf pages that a scan of `range` needs. `leaves` is the approximate
    /// number of pages to read.
    pub fn read_ahead(&self, range: &KeyRange, order: Order, leaves: usize) -> Result<(), EngineError> {
        let on_miss = if leaves >= LEAVES_FOR_BLOCK_READS_MIN {
            CacheMissPolicy::ReadWithNeighbours
        } else {
            CacheMissPolicy::ReadPageInBackground
        };
        let mut key = order.start_position(range).to_vec();
        let mut lookups_left = leaves * CACHED_LOOKUPS_PER_LEAF_READ;
        let mut cached = 0;
        // A descending scan from an unbounded end has no key to look up. It blocks on its first leaf, and reads ahead
        // from there.
        while lookups_left > 0 && (order == Order::Ascending || !key.is_empty()) {
            let CacheLookupResult { is_cache_miss, page_boundary_key: Some(bound) } =
                self.look_up_and_prefetch(&key, order, on_miss)?
            else {
                break;
            };
            probe!(Engine, is_cache_miss && key != order.start_position(range), "a scan has several leaves under way");
            lookups_left = lookups_left.saturating_sub(if is_cache_miss { CACHED_LOOKUPS_PER_LEAF_READ } else { 1 });
            cached = if is_cache_miss { 0 } else { cached + 1 };
            // Stop after many consecutive cache hits, which show that an earlier multi-page read has already loaded the
            // next leaves. Stepping through cached leaves would cost one lookup per row.
            if on_miss == CacheMissPolicy::ReadWithNeighbours
                && cached > CACHED_LEAVES_MAX * CACHED_LOOKUPS_PER_LEAF_READ
            {
                break;
            }
            key = bound;
            if order == Order::Ascending {
                key.push(0);
            }
            if !range.contains(&key) {
                break;
            }
        }
        Ok(())
    }

    /// Loads the leaves that hold `keys` concurrently. `keys` must be sorted.
    pub fn prefetch(&self, mut keys: Vec<&[u8]>) -> Result<(), EngineError> {
        for _ in 0..PREFETCH_ROUNDS_MAX * keys.len().div_ceil(CONCURRENT_PAGE_READS) {
            let mut cold = Vec::new();
            let mut pages = 0;
            let mut rest = &keys[..];
            while let [key, others @ ..] = rest
                && pages < CONCURRENT_PAGE_READS
            {
                let CacheLookupResult { is_cache_miss, page_boundary_key: bound } =
                    self.look_up_and_prefetch(key, Order::Ascending, CacheMissPolicy::ReadPageInBackground)?;
                let same_page = 1 + others.partition_point(|key| bound.as_ref().is_none_or(|bound| **key <= **bound));
                if is_cache_miss {
                    cold.extend(&rest[..same_page]);
                    pages += 1;
                }
                rest = &rest[same_page..];
            }
            // Block only on the last page read that was started, since the earlier ones have probably finished by the
            // time it does. The other keys are looked up again in the next iteration, because the page just loaded for
            // them may have been a branch page, with their leaf still uncached.
            let Some(last) = cold.pop() else { break };
            let waited = self.0.get(last).map(drop);
            NEAREST_COMPARED_KEY.take();
            waited.map_err(EngineError::from_redb)?;
            cold.extend(rest);
            keys = cold;
        }
        Ok(())
    }
}
