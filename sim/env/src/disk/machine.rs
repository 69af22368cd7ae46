//! The state behind all handles to one disk: files, power, and the faults that wait for their moment.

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

/// Bytes of a disk, by default.
pub(super) const CAPACITY: u64 = 1 << 40;

/// How long an operation takes, by default.
const LATENCY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(2));

/// The sizes of a small page cache. The smallest loses pages between a prefetch and their use.
const CACHED_PAGES: [usize; 3] = [2, 8, 32];
/// How long a read takes that misses such a cache.
const READ_LATENCY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(1));

/// An operation of a disk. Power may be lost inside each of them except a read.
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

/// Operations until something happens.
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
pub(super) type Alarm = Box<dyn FnOnce() + Send>;

pub(super) struct Machine {
    pub(super) node: usize,
    pub(super) trace: Trace,
    pub(super) names: Names,
    pub(super) locks: BTreeMap<PathBuf, u64>,
    /// Handles of another generation are of a dead process.
    pub(super) generation: u64,
    /// Power was lost inside an operation, and the disk was not revived since.
    pub(super) crashed: bool,
    /// Operations until power is lost, or until one fails.
    pub(super) crash_in: Option<Countdown>,
    pub(super) error_in: Option<Countdown>,
    pub(super) read_error_in: Option<Countdown>,
    /// Reads until some fail with `EIO`, and how many do.
    pub(super) unreadable: Option<(u64, u64)>,
    /// A read has failed with `EIO`: the generation of the last process that has met one.
    pub(super) was_unreadable_for: Option<u64>,
    /// An operation failed, and the disk was not revived since.
    pub(super) failed: bool,
    pub(super) latency: (Duration, Duration),
    /// The last stall, also when it is over.
    pub(super) stalled_from: u64,
    pub(super) stalled_until: u64,
    /// The longest offloaded work that is under way or has just ended.
    pub(super) slowest: Range<u64>,
    pub(super) capacity: u64,
    /// The bytes beyond that, which other programs use.
    pub(super) foreign_bytes: u64,
    /// Whether the file system takes back the space of discarded bytes.
    pub(super) has_holes: bool,
    /// Whether offloaded work pauses at its syncs.
    pub(super) interleaves: bool,
    /// The writes that a sync waits for.
    pub(super) writes: Bandwidth,
    pub(super) counters: DiskCounters,
    /// The file, offset and bytes of each read, while a test records them.
    pub(super) reads: Option<Vec<(PathBuf, u64, u64)>>,
    /// Is notified when power is lost inside an operation.
    pub(super) alarm: Option<Alarm>,
    /// Each fault has random numbers of its own.
    latency_rng: Rng,
    power_rng: Rng,
    pub(super) flip_rng: Rng,
    /// `None` on a machine whose files all fit its memory.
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
            alarm: None,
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

    /// Does `operation`, unless it is the one that meets its fate.
    pub(super) fn operate<T>(
        &mut self,
        operation: Operation,
        path: &Path,
        work: impl FnOnce(&mut Names) -> io::Result<T>,
    ) -> io::Result<T> {
        self.counters.operations += 1;
        if is_due(&mut self.error_in, operation, path) {
            return Err(self.fail(operation, path));
        }
        if is_due(&mut self.crash_in, operation, path) {
            // The bytes of a write may be on the disk in part or not at all, and so may those of a sync.
            if !matches!(operation, Operation::Sync | Operation::SyncDir) {
                work(&mut self.names)?;
            }
            self.report(operation, path, "loses power");
            self.crashed = true;
            self.power_loss();
            self.alarm.take().into_iter().for_each(|alarm| alarm());
            return Err(io::Error::other("the power is gone"));
        }
        if let (Some(cache), Operation::Write { offset, bytes }) = (&mut self.cache, operation) {
            cache.write(path, offset, bytes);
        }
        self.note(operation);
        work(&mut self.names)
    }

    /// Whether a read of these bytes would wait for the disk.
    pub(super) fn is_cold(&self, path: &Path, offset: u64, bytes: u64) -> bool {
        self.cache.as_ref().is_some_and(|cache| !cache.has(self.now(), path, offset, bytes))
    }

    pub(super) fn read_ahead(&mut self, path: &Path, offset: u64, bytes: u64) {
        let now = self.now();
        let pages = self.cache.as_mut().map_or(0, |cache| cache.read_ahead(now, path, offset, bytes));
        self.counters.pages_read += pages;
        self.counters.reads += u64::from(pages > 0);
    }

    /// The time for which reads have waited since the last call.
    pub(super) fn take_read_time(&mut self) -> Duration {
        self.cache.as_mut().map_or(Duration::ZERO, PageCache::take_owed)
    }

    /// Fails if this read is the one that does.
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
                // The words of Linux, which a mark of the folder keeps.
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
        // Tests without a simulated clock read the counters too.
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

    /// Loses any part of what was not synced.
    pub(super) fn power_loss(&mut self) {
        let names = self.names.power_loss(&mut self.power_rng);
        let mut bytes = 0;
        for (_, file) in self.names.files() {
            bytes += file.lock().expect("no holder panics").power_loss(&mut self.power_rng);
        }
        self.locks.clear();
        self.counters.power_losses += 1;
        self.counters.names_lost += names;
        self.counters.bytes_lost += bytes;
        self.trace.note(self.now(), self.node, "disk loses power, {} bytes and {} names", [bytes, names]);
    }

    pub(super) fn used(&self) -> u64 {
        self.names.files().map(|(_, file)| file.lock().expect("no holder panics").occupied()).sum()
    }

    /// Fails if a file cannot take this much more.
    pub(super) fn demand_space(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > 0 && self.capacity < CAPACITY && self.used() + bytes > self.capacity {
            self.counters.full += 1;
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

/// Counts down if this operation counts; true when it hits zero, which ends it.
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
