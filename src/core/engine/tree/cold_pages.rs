//! Reads of redb that do not wait for the disk, and the way to have many of its pages under way at once. redb offers
//! neither, so this file relies on two facts of its source. Check them again when redb is upgraded.
//!
//! 1. After an error of its backend redb reads nothing more, so the backend cannot report a cold page as an error. It
//!    unwinds instead. A read transaction has changed nothing by then, and holds no lock that this could poison.
//!    It does hold one while it writes buffered pages to make room in the cache, so a write of the backend never unwinds.
//! 2. A lookup compares its key with the separators of each branch on its way. The least of them that is not below the
//!    key is the end of the page that it reads next, and the greatest below the key is the end of the page before. So a
//!    key type that notes its comparisons finds either neighbour of a leaf, before that leaf has arrived.
//!
//! Invariant: an interrupted read leaves redb usable, and a scan has many leaves under way
//! (test `a_cold_scan_and_a_cold_flush_wait_for_few_of_their_reads`).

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

/// Pages that [`Pages::prefetch`] has under way. The system must keep them until the next round takes them.
const PAGES_AT_ONCE: usize = 128;
/// Times that it waits for them at most: once for each level of the tree, and for reads that end out of order.
const ROUNDS_MAX: usize = 8;
/// A lookup in a cached leaf finds only the next row. So many lookups count as one leaf.
const LOOKUPS_PER_LEAF: usize = 32;
/// A scan that needs fewer leaves would waste most of a wide read.
const WIDE_LEAVES_MIN: usize = 8;
/// A scan looks no further ahead than so many cached leaves in a row.
const CACHED_LEAVES_MAX: usize = 2;

thread_local! {
    static ON_MISS: Cell<OnMiss> = const { Cell::new(OnMiss::Wait) };
    /// The side of its key on which a lookup of a [`Pages`] notes the [`BOUND`].
    static SIDE: Cell<Order> = const { Cell::new(Order::Ascending) };
    /// The nearest key on that side which the last lookup has met. An equal key counts as above.
    static BOUND: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

/// What the backend does at a page that is in no cache.
#[derive(Clone, Copy, PartialEq)]
pub enum OnMiss {
    Wait,
    /// It unwinds.
    Leave,
    /// It lets the system begin the read, and unwinds.
    ReadAhead,
    /// The same, and the read may take in the [neighbours](super::wide_reads) of the page.
    ReadWide,
}

/// The payload of that unwinding.
struct ColdPage;

impl OnMiss {
    pub fn current() -> OnMiss {
        ON_MISS.get()
    }

    pub fn reads_ahead(self) -> bool {
        matches!(self, OnMiss::ReadAhead | OnMiss::ReadWide)
    }

    /// Runs a `read` of a read transaction. `None` if it has met a cold page, after which its iterators are useless.
    #[inline]
    pub fn run<T>(self, read: impl FnOnce() -> T) -> Option<T> {
        let outer = ON_MISS.replace(self);
        let result = catch_unwind(AssertUnwindSafe(read));
        ON_MISS.set(outer);
        match result {
            Ok(found) => Some(found),
            Err(payload) if payload.is::<ColdPage>() => None,
            Err(panic) => resume_unwind(panic),
        }
    }
}

/// Returns to [`OnMiss::run`]. It is no panic: no hook runs, and nothing is printed.
pub fn leave_redb() -> ! {
    resume_unwind(Box::new(ColdPage))
}

/// To redb this is `&[u8]`. Its comparisons set [`BOUND`].
#[derive(Debug)]
struct NotingKey;

impl redb::Value for NotingKey {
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

impl redb::Key for NotingKey {
    fn compare(wanted: &[u8], stored: &[u8]) -> Ordering {
        let order = wanted.cmp(stored);
        // A search only narrows, so the last such key is the nearest.
        if order.is_le() == (SIDE.get() == Order::Ascending) {
            BOUND.with_borrow_mut(|bound| stored.clone_into(bound.get_or_insert_default()));
        }
        order
    }
}

/// A table, opened to bring its pages into the caches.
pub struct Pages(ReadOnlyTable<NotingKey, &'static [u8]>);

/// The result of a lookup that does not wait.
struct Lookup {
    is_cold: bool,
    /// Ascending, the keys up to this one lead to the same page. Descending, those above it do. `None` if all further
    /// keys do.
    bound: Option<Vec<u8>>,
}

impl Pages {
    pub fn open(
        transaction: &ReadTransaction,
        table: TableDefinition<&'static [u8], &'static [u8]>,
    ) -> Result<Pages, EngineError> {
        transaction.open_table(TableDefinition::new(table.name())).map(Pages).map_err(EngineError::disk)
    }

    /// Begins to read the first cold page on the way to `key`.
    fn look_up(&self, key: &[u8], order: Order, on_miss: OnMiss) -> Result<Lookup, EngineError> {
        SIDE.set(order);
        let found = on_miss.run(|| self.0.get(key).map(drop));
        let bound = BOUND.take();
        Ok(Lookup { is_cold: found.transpose().map_err(EngineError::disk)?.is_none(), bound })
    }

    /// Begins to read about so many of the first `leaves` that a scan of `range` needs.
    pub fn read_ahead(&self, range: &KeyRange, order: Order, leaves: usize) -> Result<(), EngineError> {
        let on_miss = if leaves >= WIDE_LEAVES_MIN { OnMiss::ReadWide } else { OnMiss::ReadAhead };
        let mut key = order.beginning(range).to_vec();
        let mut lookups_left = leaves * LOOKUPS_PER_LEAF;
        let mut cached = 0;
        // No key leads to the end of all keys. That scan waits for its last leaf, and reads ahead from there.
        while lookups_left > 0 && (order == Order::Ascending || !key.is_empty()) {
            let Lookup { is_cold, bound: Some(bound) } = self.look_up(&key, order, on_miss)? else { break };
            probe!(Engine, is_cold && key != order.beginning(range), "a scan has several leaves under way");
            lookups_left = lookups_left.saturating_sub(if is_cold { LOOKUPS_PER_LEAF } else { 1 });
            cached = if is_cold { 0 } else { cached + 1 };
            // A wide read has brought the next leaves, and each of their rows would cost a lookup.
            if on_miss == OnMiss::ReadWide && cached > CACHED_LEAVES_MAX * LOOKUPS_PER_LEAF {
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

    /// Reads the leaves of `keys`, which ascend, side by side.
    pub fn prefetch(&self, mut keys: Vec<&[u8]>) -> Result<(), EngineError> {
        for _ in 0..ROUNDS_MAX * keys.len().div_ceil(PAGES_AT_ONCE) {
            let (mut cold, mut pages, mut rest) = (Vec::new(), 0, &keys[..]);
            while let [key, others @ ..] = rest
                && pages < PAGES_AT_ONCE
            {
                let Lookup { is_cold, bound } = self.look_up(key, Order::Ascending, OnMiss::ReadAhead)?;
                let same_page = 1 + others.partition_point(|key| bound.as_ref().is_none_or(|bound| **key <= **bound));
                if is_cold {
                    cold.extend(&rest[..same_page]);
                    pages += 1;
                }
                rest = &rest[same_page..];
            }
            // The others were begun earlier. They stay in the list, since their cold page may have been a branch.
            let Some(last) = cold.pop() else { break };
            let waited = self.0.get(last).map(drop);
            BOUND.take();
            waited.map_err(EngineError::disk)?;
            cold.extend(rest);
            keys = cold;
        }
        Ok(())
    }
}
