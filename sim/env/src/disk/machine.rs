//! The state shared by all handles to one disk: its files, its power state and its pending faults.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv::{env::ReadFault, types::Rng};

use super::{Among, DiskCounters, cache::PageCache, names::Names};
use crate::{Trace, bandwidth::Bandwidth, time};

/// The default disk capacity in bytes.
pub(super) const CAPACITY: u64 = 1 << 40;

/// The default latency range of an operation.
const LATENCY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(2));

/// The possible sizes of a small page cache. The smallest one evicts prefetched pages before they are used.
const CACHED_PAGES: [usize; 3] = [2, 8, 32];
/// The latency range of a page cache miss.
const READ_LATENCY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(1));

/// A disk operation. Power can fail during any of them except a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Create,
    Write { offset: u64, bytes: u64 },
    SetLen { len: u64 },
    Discard,
    Sync,
    Rename,
    Remove,
    SyncDir,
    Read,
}

/// Counts the operations until a fault triggers.
pub(super) struct Countdown {
    pub(super) among: Among,
    pub(super) left: u64,
}

impl Among {
    fn counts(self, operation: Operation, path: &Path) -> bool {
        match self {
            Among::All => true,
            Among::Files(names) => path.to_string_lossy().ends_with(names),
            Among::Syncs => matches!(operation, Operation::Sync | Operation::SyncDir),
        }
    }
}

/// Called when the disk loses power.
pub(super) type PowerLossHook = Box<dyn FnOnce() + Send>;

pub(super) struct Machine {
    pub(super) node: usize,
    pub(super) trace: Trace,
    pub(super) names: Names,
    pub(super) locks: BTreeMap<PathBuf, u64>,
    /// Identifies the current process. Handles with any other generation belong to a dead process.
    pub(super) generation: u64,
    /// Whether power failed during an operation since the disk was last revived.
    pub(super) crashed: bool,
    /// Countdowns to a power failure, a failed change and a failed read.
    pub(super) crash_in: Option<Countdown>,
    pub(super) error_in: Option<Countdown>,
    pub(super) read_error_in: Option<Countdown>,
    /// Pending transient read errors: how many reads succeed first, and how many then fail with `EIO`.
    pub(super) unreadable: Option<(u64, u64)>,
    /// The generation of the last process that got a transient `EIO`.
    pub(super) was_unreadable_for: Option<u64>,
    /// Whether an operation has failed since the disk was last revived.
    pub(super) failed: bool,
    pub(super) latency: (Duration, Duration),
    /// The start and end of the current or most recent stall.
    pub(super) stalled_from: u64,
    pub(super) stalled_until: u64,
    /// The time span of the slowest offloaded work that is in progress or has just finished.
    pub(super) slowest: Range<u64>,
    pub(super) capacity: u64,
    /// Space used by other programs, in addition to `capacity`.
    pub(super) foreign_bytes: u64,
    /// Whether the file system supports hole punching.
    pub(super) has_holes: bool,
    /// Whether offloaded work pauses at its syncs.
    pub(super) interleaves: bool,
    /// The write queue, which a sync has to wait for.
    pub(super) writes: Bandwidth,
    pub(super) counters: DiskCounters,
    /// The file, offset and length of each read, while a test records them.
    pub(super) reads: Option<Vec<(PathBuf, u64, u64)>>,
    /// Called when power fails during an operation.
    pub(super) on_power_loss: Option<PowerLossHook>,
    /// Each kind of fault has its own generator, so that they do not affect each other.
    latency_rng: Rng,
    power_rng: Rng,
    pub(super) flip_rng: Rng,
    /// `None` if all of the machine's files fit in memory.
    pub(super) cache: Option<PageCache>,
}

impl Machine {
    pub(super) fn new(node: usize, trace: Trace, mut rng: Rng) -> Self {
        Machine {
            node,
            trace,
            names: Names::default(),
            locks: BTreeMap::new(),
            generation: 1,
            crashed: false,
            crash_in: None,
            error_in: None,
            read_error_in: None,
            unreadable: None,
            was_unreadable_for: None,
            failed: false,
            latency: LATENCY,
            stalled_from: 0,
            stalled_until: 0,
            slowest: 0..0,
            capacity: CAPACITY,
            foreign_bytes: 0,
            has_holes: true,
            interleaves: false,
            writes: Bandwidth::default(),
            counters: DiskCounters::default(),
            reads: None,
            on_power_loss: None,
            latency_rng: rng.fork(),
            power_rng: rng.fork(),
            flip_rng: rng.fork(),
            cache: rng.chance(0.25).then(|| {
                let pages = CACHED_PAGES[rng.below(CACHED_PAGES.len() as u64) as usize];
                PageCache::new(pages, rng.duration(READ_LATENCY.0, READ_LATENCY.1))
            }),
        }
    }

    pub(super) fn now(&self) -> u64 {
        time::now().unwrap_or(0)
    }

    /// Fails unless a process of `generation` may still use the disk.
    pub(super) fn admit(&self, generation: u64) -> io::Result<()> {
        if self.crashed {
            return Err(io::Error::other("the power is gone"));
        }
        if self.generation != generation {
            return Err(io::Error::other("this process is dead"));
        }
        Ok(())
    }

    /// Performs `operation`, unless a pending error or power failure triggers on it.
    pub(super) fn operate<T>(
        &mut self,
        operation: Operation,
        path: &Path,
        work: impl FnOnce(&mut Names) -> T,
    ) -> io::Result<T> {
        if is_due(&mut self.error_in, operation, path) {
            return Err(self.fail(operation, path));
        }
        if is_due(&mut self.crash_in, operation, path) {
            // An interrupted write or sync may reach the disk partly or not at all. So apply a write but skip a sync,
            // and let the power failure decide what survives.
            if !matches!(operation, Operation::Sync | Operation::SyncDir) {
                work(&mut self.names);
            }
            self.report(operation, path, "loses power");
            self.crashed = true;
            self.power_loss();
            self.on_power_loss.take().into_iter().for_each(|hook| hook());
            return Err(io::Error::other("the power is gone"));
        }
        if let (Some(cache), Operation::Write { offset, bytes }) = (&mut self.cache, operation) {
            cache.write(path, offset, bytes);
        }
        self.note(operation);
        Ok(work(&mut self.names))
    }

    /// Returns whether reading these bytes would miss the page cache.
    pub(super) fn is_cold(&self, path: &Path, offset: u64, bytes: u64) -> bool {
        self.cache.as_ref().is_some_and(|cache| !cache.has(self.now(), path, offset, bytes))
    }

    pub(super) fn read_ahead(&mut self, path: &Path, offset: u64, bytes: u64) {
        let now = self.now();
        let pages = self.cache.as_mut().map_or(0, |cache| cache.read_ahead(now, path, offset, bytes));
        self.counters.pages_read += pages;
        self.counters.reads += u64::from(pages > 0);
    }

    /// Returns the time that reads have waited for the disk since the last call.
    pub(super) fn take_read_time(&mut self) -> Duration {
        self.cache.as_mut().map_or(Duration::ZERO, PageCache::take_owed)
    }

    /// Accounts for a read in the trace and the page cache. Fails if a pending read error triggers on it.
    pub(super) fn read(&mut self, path: &Path, offset: u64, bytes: u64) -> io::Result<()> {
        if let Some(now) = time::now() {
            self.trace.note(now, self.node, "disk read at {}, {} bytes", [offset, bytes]);
        }
        if self.is_cold(path, offset, bytes) {
            self.read_ahead(path, offset, bytes);
            self.cache.iter_mut().for_each(PageCache::wait);
            self.counters.read_waits += 1;
        }
        self.reads.iter_mut().for_each(|reads| reads.push((path.to_owned(), offset, bytes)));
        if is_due(&mut self.read_error_in, Operation::Read, path) {
            return Err(self.fail(Operation::Read, path));
        }
        match &mut self.unreadable {
            Some((sound @ 1.., _)) => *sound -= 1,
            Some((_, errors @ 1..)) => {
                *errors -= 1;
                self.was_unreadable_for = Some(self.generation);
                self.report(Operation::Read, path, "fails for now");
                // Use Linux's wording, because the message is stored in a marker file in the data directory.
                let why = format!("cannot read {}: Input/output error (os error 5)", path.display());
                return Err(ReadFault::Unreadable.into_io_error(why));
            }
            _ => {}
        }
        Ok(())
    }

    fn fail(&mut self, operation: Operation, path: &Path) -> io::Error {
        self.counters.errors += 1;
        self.failed = true;
        self.report(operation, path, "fails");
        io::Error::other("the disk says: input/output error")
    }

    fn note(&mut self, operation: Operation) {
        // Count before the early return below, because tests without a simulated clock read the counters too.
        match operation {
            Operation::Write { bytes, .. } => self.counters.bytes_written += bytes,
            Operation::Sync | Operation::SyncDir => self.counters.syncs += 1,
            _ => {}
        }
        let Some(now) = time::now() else { return };
        match operation {
            Operation::Write { offset, bytes } => {
                self.writes.enqueue(now, bytes);
                self.trace.note(now, self.node, "disk write at {}, {} bytes", [offset, bytes]);
            }
            Operation::SetLen { len } => self.trace.note(now, self.node, "disk set length {}", [len]),
            Operation::Sync => self.trace.note(now, self.node, "disk sync", []),
            Operation::SyncDir => self.trace.note(now, self.node, "disk sync of a folder", []),
            Operation::Discard => self.trace.note(now, self.node, "disk discard", []),
            Operation::Create => self.trace.note(now, self.node, "disk create", []),
            Operation::Rename => self.trace.note(now, self.node, "disk rename", []),
            Operation::Remove => self.trace.note(now, self.node, "disk remove", []),
            Operation::Read => unreachable!("a read changes nothing"),
        }
    }

    fn report(&self, operation: Operation, path: &Path, what: &str) {
        let text = format!("{operation:?} of {} {what}", path.display());
        self.trace.record(self.now(), self.node, "disk", text);
    }

    /// Discards a random part of the unsynced data and directory changes.
    pub(super) fn power_loss(&mut self) {
        let names = self.names.power_loss(&mut self.power_rng);
        let mut bytes = 0;
        for (_, file) in self.names.files() {
            bytes += file.lock().expect("no holder panics").power_loss(&mut self.power_rng);
        }
        self.locks.clear();
        self.counters.bytes_lost += bytes;
        self.trace.note(self.now(), self.node, "disk loses power, {} bytes and {} names", [bytes, names]);
    }

    pub(super) fn used(&self) -> u64 {
        self.names.files().map(|(_, file)| file.lock().expect("no holder panics").occupied()).sum()
    }

    /// Fails if the disk has no room for `bytes` more bytes.
    pub(super) fn require_space(&self, bytes: u64) -> io::Result<()> {
        if bytes > 0 && self.capacity < CAPACITY && self.used() + bytes > self.capacity {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the disk"));
        }
        Ok(())
    }

    pub(super) fn draw_latency(&mut self) -> Duration {
        self.latency_rng.duration(self.latency.0, self.latency.1)
    }

    pub(super) fn draw_share(&mut self) -> f64 {
        self.latency_rng.below(1 << 20) as f64 / f64::from(1 << 20)
    }
}

/// Decrements the countdown if this operation counts. At zero, clears it and returns true.
fn is_due(countdown: &mut Option<Countdown>, operation: Operation, path: &Path) -> bool {
    let Some(Countdown { among, left }) = countdown else { return false };
    if !among.counts(operation, path) {
        return false;
    }
    *left = left.saturating_sub(1);
    let due = *left == 0;
    if due {
        *countdown = None;
    }
    due
}
