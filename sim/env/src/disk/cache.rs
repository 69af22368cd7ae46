//! The page cache of a machine with little memory. A cache miss waits for the disk. Blocking code takes no simulated
//! time while it runs, so its task is charged for the wait afterwards.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    time::Duration,
};

const PAGE_BYTES: u64 = 4096;

/// Identifies a page by the hash of its file's path and its page number.
type Page = (u64, u64);

/// A timestamp that also orders events within blocking code, during which the simulated clock does not advance.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    now: u64,
    /// The number of reads that have waited for the disk so far.
    waits: u64,
}

pub(super) struct PageCache {
    /// Each page, with the time at which its read began. It is cached at any later time, so all reads in flight
    /// complete together.
    pages: BTreeMap<Page, Moment>,
    /// The eviction order, oldest first.
    order: VecDeque<Page>,
    pages_max: usize,
    latency: Duration,
    waits: u64,
    /// Wait time that has not been charged to a task yet.
    owed: Duration,
}

fn pages(path: &Path, offset: u64, bytes: u64) -> impl Iterator<Item = Page> + use<> {
    let mut hasher = DefaultHasher::new();
    path.hash(&mut hasher);
    let file = hasher.finish();
    (offset / PAGE_BYTES..(offset + bytes).div_ceil(PAGE_BYTES)).map(move |page| (file, page))
}

impl PageCache {
    pub fn new(pages_max: usize, latency: Duration) -> PageCache {
        let (pages, order) = Default::default();
        PageCache { pages, order, pages_max, latency, waits: 1, owed: Duration::ZERO }
    }

    /// Returns whether all of these bytes are cached.
    pub fn has(&self, now: u64, path: &Path, offset: u64, bytes: u64) -> bool {
        let now = Moment { now, waits: self.waits };
        pages(path, offset, bytes).all(|page| self.pages.get(&page).is_some_and(|began| *began < now))
    }

    /// Starts reading the pages that are not cached, and returns their number.
    pub fn read_ahead(&mut self, now: u64, path: &Path, offset: u64, bytes: u64) -> u64 {
        self.add(pages(path, offset, bytes), Moment { now, waits: self.waits })
    }

    /// Records that a read waits for the disk, which completes all reads in flight.
    pub fn wait(&mut self) {
        self.waits += 1;
        self.owed += self.latency;
    }

    pub fn write(&mut self, path: &Path, offset: u64, bytes: u64) {
        self.add(pages(path, offset, bytes), Moment::default());
    }

    pub fn take_owed(&mut self) -> Duration {
        std::mem::take(&mut self.owed)
    }

    fn add(&mut self, pages: impl Iterator<Item = Page>, began: Moment) -> u64 {
        let mut added = 0;
        for page in pages {
            if self.pages.contains_key(&page) {
                continue;
            }
            added += 1;
            self.pages.insert(page, began);
            self.order.push_back(page);
            if self.order.len() > self.pages_max {
                self.pages.remove(&self.order.pop_front().expect("one was added"));
            }
        }
        added
    }
}
