//! The page cache of a machine with little memory. A read of other pages waits for the disk, and its task pays for that
//! time afterwards: blocking code runs at one moment of the simulated clock.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    time::Duration,
};

const PAGE_BYTES: u64 = 4096;

/// A hash of a file's name, and the number of a page in it.
type Page = (u64, u64);

/// A moment, also within blocking code.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    now: u64,
    /// The number of reads that have waited.
    waits: u64,
}

pub(super) struct PageCache {
    /// Each page with the moment after which it has arrived. All reads that are under way end together.
    pages: BTreeMap<Page, Moment>,
    /// The oldest first, which is the next one to go.
    order: VecDeque<Page>,
    pages_max: usize,
    latency: Duration,
    waits: u64,
    /// The time of the waits that no task has paid for yet.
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

    /// Whether a read of these bytes would not wait.
    pub fn has(&self, now: u64, path: &Path, offset: u64, bytes: u64) -> bool {
        let now = Moment { now, waits: self.waits };
        pages(path, offset, bytes).all(|page| self.pages.get(&page).is_some_and(|began| *began < now))
    }

    /// Begins to read the pages that are missing, and gives their number.
    pub fn read_ahead(&mut self, now: u64, path: &Path, offset: u64, bytes: u64) -> u64 {
        self.add(pages(path, offset, bytes), Moment { now, waits: self.waits })
    }

    /// A read waits for the disk.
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
