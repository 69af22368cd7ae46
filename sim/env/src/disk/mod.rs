//! An in-memory disk that loses unsynced data on power failure. A disk belongs to a machine, and outlives the
//! successive processes that use it.
//!
//! Invariants:
//! - Data that was synced and not modified since survives every power failure. Every other sector holds either its old
//!   or its new contents, regardless of the order of the writes.
//! - A dead process cannot change anything: [`SimDisk::fence`] invalidates its handles before its destructors run.
//! - Killing a process loses nothing that it has handed to the operating system. Only a power failure does.
//! - As on Linux, a failed sync marks its data clean. Later syncs succeed without writing that data, every process
//!   still reads it, and only a power failure reveals whether it reached the disk. Directory entries are different: the
//!   next sync of the directory writes them.
//! - If power fails during an operation, nothing that the machine does afterwards reaches another node. That operation
//!   and all later ones fail, [`SimDisk::offload`] never resolves, and the network is notified immediately. The
//!   machine's tasks may run until the world kills them, but their messages are dropped.
//!
//! Limits of the model: individual writes take no time. Reads take time only on the quarter of machines that have a
//! small [page cache](cache). Work inside [`SimDisk::offload`] is charged for those reads and for its syncs, which wait
//! for all earlier writes if the disk's bandwidth is limited. Such work runs at a single instant unless
//! [`SimDisk::interleave`] was called. Even then it interleaves only with tasks, and not with other offloaded work.

mod cache;
mod content;
pub(crate) mod coroutine;
mod file;
mod machine;
mod names;

use std::{
    io,
    num::NonZeroU64,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::env::{Disk, DiskSpaceStats, File, Lock};

pub use file::SimFile;

use self::{
    cache::PageCache,
    content::Content,
    coroutine::Pausing,
    machine::{CAPACITY, Countdown, Machine, Operation},
    names::Names,
};
use super::{Trace, lock, rng_for, time};

/// For this long after a stall has ended, it is still accepted as the cause of a node's behaviour.
const STALL_GRACE: Duration = Duration::from_secs(1);

/// The number of syncs in the longest commit, which flushes all rows. If slow work has more, the server is at fault and
/// not the disk.
const COMMIT_SYNCS_MAX: u64 = 16;

/// How often stalled work checks whether the stall has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The delay before another thread starts an offloaded read.
const WAKE_UP: Duration = Duration::from_micros(20);

/// Interleaved work pauses for a sync's latency divided by this. The pause must be short, because other offloaded work
/// waits meanwhile.
const PAUSE_PART: u32 = 4;

/// Counts of a disk's operations and faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct DiskCounters {
    pub bytes_written: u64,
    pub syncs: u64,
    pub bytes_lost: u64,
    pub errors: u64,
    /// Pages loaded into a small page cache.
    pub pages_read: u64,
    /// Disk reads that loaded those pages.
    pub reads: u64,
    /// Reads that had to wait for such pages.
    pub read_waits: u64,
}

/// A handle to a disk. The world's handle controls faults and outlives all processes. A process gets its own from
/// [`SimDisk::mount`]. Cheap to clone.
#[derive(Clone)]
pub struct SimDisk {
    machine: Arc<Mutex<Machine>>,
    generation: u64,
    /// Serializes this process's interleaved work, because other work could block on the locks that paused work holds.
    worker: Arc<tokio::sync::Mutex<()>>,
}

/// Which changes count towards a pending fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Among {
    /// All changes.
    All,
    /// Changes to files whose names end with this suffix.
    Files(&'static str),
    /// Syncs of files and directories.
    Syncs,
}

/// A copy of all files of a disk.
pub struct Image(Names);

/// A file lock, which is released when it is dropped or its process dies.
struct SimLock {
    disk: SimDisk,
    path: PathBuf,
}

impl SimDisk {
    /// Creates an empty disk for `node`'s machine.
    pub fn new(seed: u64, node: usize, trace: Trace) -> Self {
        let machine = Machine::new(node, trace, rng_for(seed, "disk", &[node as u64]));
        Self { machine: Arc::new(Mutex::new(machine)), generation: 1, worker: Arc::default() }
    }

    fn machine(&self) -> MutexGuard<'_, Machine> {
        lock(&self.machine)
    }

    /// Locks and returns the disk's state. Fails if this handle's process is dead.
    fn admitted(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let machine = self.machine();
        machine.admit(self.generation)?;
        Ok(machine)
    }

    /// Returns a handle for a newly started process.
    pub fn mount(&self) -> SimDisk {
        SimDisk { machine: self.machine.clone(), generation: self.machine().generation, worker: Arc::default() }
    }

    /// Registers `hook` to be called if power fails during an operation of the current process.
    pub(super) fn when_power_is_lost(&self, hook: impl FnOnce() + Send + 'static) {
        self.machine().on_power_loss = Some(Box::new(hook));
    }

    /// Returns whether the process that mounted this handle may still use it.
    pub(super) fn is_alive(&self) -> bool {
        self.admitted().is_ok()
    }

    /// Marks the current process as dead: releases its locks, and fails all its further operations.
    pub fn fence(&self) {
        let mut machine = self.machine();
        machine.generation += 1;
        machine.locks.clear();
        machine.on_power_loss = None;
    }

    /// Restores power, cancels pending faults, and fences all earlier processes.
    pub fn revive(&self) {
        self.fence();
        self.disarm();
        let mut machine = self.machine();
        (machine.crashed, machine.failed) = (false, false);
    }

    /// Simulates a power failure, which discards a random part of the unsynced data. The process must be dead already,
    /// or be killed now.
    pub fn power_loss(&self) {
        self.fence();
        self.machine().power_loss();
    }

    /// Schedules a power failure during the `operation`-th change from now, where the next change is 1. A change is a
    /// write, a sync or a directory operation. Replaces any crash armed earlier.
    pub fn arm_crash(&self, operation: u64) {
        self.arm_crash_among(Among::All, operation);
    }

    /// Schedules a power failure like [`Self::arm_crash`], but counts only the changes that match `among`.
    pub fn arm_crash_among(&self, among: Among, operation: u64) {
        self.machine().crash_in = Some(Countdown { among, left: operation });
    }

    /// Moves an armed crash, if any, forward to the next change of any file.
    pub fn hasten_crash(&self) {
        if let Some(countdown) = &mut self.machine().crash_in {
            *countdown = Countdown { among: Among::All, left: 1 };
        }
    }

    /// Makes the `operation`-th change from now fail, once.
    pub fn arm_error(&self, operation: u64) {
        self.arm_error_among(Among::All, operation);
    }

    /// Schedules an error like [`Self::arm_error`], but counts only the changes that match `among`.
    pub fn arm_error_among(&self, among: Among, operation: u64) {
        self.machine().error_in = Some(Countdown { among, left: operation });
    }

    /// Makes the `read`-th read from now fail, once.
    pub fn arm_read_error(&self, read: u64) {
        self.machine().read_error_in = Some(Countdown { among: Among::All, left: read });
    }

    /// Schedules transient read errors: after `sound` successful reads, the next `errors` reads fail with `EIO`. No
    /// data is corrupted.
    pub fn arm_passing_read_errors(&self, sound: u64, errors: u64) {
        self.machine().unreadable = Some((sound, errors));
    }

    /// Returns whether any process has hit a transient read error.
    pub fn was_unreadable(&self) -> bool {
        self.machine().was_unreadable_for.is_some()
    }

    /// Returns whether the current process has hit a transient read error.
    pub fn is_unreadable(&self) -> bool {
        let machine = self.machine();
        machine.was_unreadable_for == Some(machine.generation)
    }

    /// Returns whether an operation has failed since the last [`Self::revive`].
    pub fn failed(&self) -> bool {
        self.machine().failed
    }

    /// Cancels all armed faults, and ends any stall.
    pub fn disarm(&self) {
        let mut machine = self.machine();
        (machine.crash_in, machine.error_in, machine.read_error_in) = (None, None, None);
        machine.unreadable = None;
        machine.stalled_until = machine.stalled_until.min(machine.now());
    }

    /// Returns whether power has failed during an operation since the last [`Self::revive`].
    pub fn crashed(&self) -> bool {
        self.machine().crashed
    }

    /// Stalls the disk, so that no offloaded work completes for `duration`.
    pub fn stall_for(&self, duration: Duration) {
        let mut machine = self.machine();
        let now = machine.now();
        let until = now + duration.as_nanos() as u64;
        if machine.stalled_until < now {
            machine.stalled_from = now;
        }
        machine.stalled_until = machine.stalled_until.max(until);
        machine.trace.note(now, machine.node, "disk stalls until {}", [until]);
    }

    /// Returns the remaining time of a stall: zero if it has just ended, and `None` if there was no recent stall.
    pub fn stall(&self) -> Option<Duration> {
        let machine = self.machine();
        let (until, now) = (machine.stalled_until, machine.now());
        let is_recent = until > 0 && until + STALL_GRACE.as_nanos() as u64 > now;
        is_recent.then(|| Duration::from_nanos(until.saturating_sub(now)))
    }

    /// Returns the duration of the slowest commit that is in progress or has just finished.
    pub fn slowest_commit(&self) -> Duration {
        let machine = self.machine();
        let Range { start, end } = machine.slowest;
        let is_recent = end + STALL_GRACE.as_nanos() as u64 > machine.now();
        Duration::from_nanos(if is_recent { end - start } else { 0 })
    }

    /// Notes that the process, paused at `paused_at`, is resuming. A stall that was active then is extended until now,
    /// because the process could not observe its end any earlier.
    pub fn resume(&self, paused_at: Duration) {
        let mut machine = self.machine();
        // The process saw nothing of a stall that began during the pause.
        if (machine.stalled_from..=machine.stalled_until).contains(&(paused_at.as_nanos() as u64)) {
            machine.stalled_until = machine.stalled_until.max(machine.now());
        }
    }

    /// Sets the latency range of a sync.
    pub fn set_latency(&self, low: Duration, high: Duration) {
        assert!(low <= high);
        self.machine().latency = (low, high);
    }

    /// Gives the machine an empty page cache of `pages` pages. A cache miss takes `latency`.
    pub fn set_page_cache(&self, pages: usize, latency: Duration) {
        self.machine().cache = Some(PageCache::new(pages, latency));
    }

    /// Gives the machine a page cache that holds all its files.
    pub fn cache_all_pages(&self) {
        self.machine().cache = None;
    }

    /// Returns the time that reads outside of offloaded work have waited since the last call.
    pub(super) fn take_read_time(&self) -> Duration {
        self.machine().take_read_time()
    }

    /// Makes offloaded work pause before each file sync, so that other tasks run in between.
    pub fn interleave(&self) {
        self.machine().interleaves = true;
    }

    /// Sets the total space available to files. Holes take no space, as on modern file systems.
    pub fn set_capacity(&self, bytes: u64) {
        self.machine().capacity = bytes;
    }

    /// Simulates other programs using `percent` of the disk. The disk grows accordingly, so free space stays the same.
    pub fn set_foreign_share(&self, percent: u8) {
        let percent = u64::from(percent.min(99));
        self.machine().foreign_bytes = CAPACITY / (100 - percent) * percent;
    }

    /// Simulates other programs filling the disk until only `percent` of it plus `bytes` is free. The disk keeps its
    /// usual size, so the share of the replicas that Prophet assigns to it stays the same.
    pub fn leave_free(&self, percent: u64, bytes: u64) {
        let mut machine = self.machine();
        machine.capacity = CAPACITY.min(machine.used() + CAPACITY * percent / 100 + bytes);
        machine.foreign_bytes = CAPACITY - machine.capacity;
    }

    /// Limits writes to `rate` bytes per second. `None` removes the limit.
    pub fn set_bandwidth(&self, rate: Option<NonZeroU64>) {
        self.machine().writes.rate = rate;
    }

    /// Sets whether the file system supports hole punching, which frees part of a file without shortening it.
    pub fn set_holes(&self, has_holes: bool) {
        self.machine().has_holes = has_holes;
    }

    /// Returns the space used by all files.
    pub fn used(&self) -> u64 {
        self.machine().used()
    }

    /// Returns the first occurrence of `needle` in the file whose name ends with `name`.
    pub fn find(&self, name: &str, needle: &[u8]) -> Option<Range<u64>> {
        let start = self.content(name)?.windows(needle.len()).position(|window| window == needle)?;
        Some(start as u64..(start + needle.len()) as u64)
    }

    /// Returns the contents of the file whose name ends with `name`.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let machine = self.machine();
        let (_, file) = machine.names.ending_with(name)?;
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes).map(|_| bytes)
    }

    /// Reduces the free space to `left` bytes.
    pub fn fill_up(&self, left: u64) {
        let mut machine = self.machine();
        machine.capacity = machine.used() + left;
        machine.trace.note(machine.now(), machine.node, "disk has {} bytes left", [left]);
    }

    /// Restores the default capacity.
    pub fn restore_capacity(&self) {
        self.set_capacity(CAPACITY);
    }

    /// Runs `work`, and locates `needle` among the bytes that it read from the file whose name ends with `name`.
    /// Prefers the latest matching read. The result of `work` is dropped only after the search. A needle that is
    /// interrupted by a block's checksum is not found.
    pub fn find_read<T>(&self, name: &str, needle: &[u8], work: impl FnOnce() -> T) -> Option<Range<u64>> {
        self.machine().reads = Some(Vec::new());
        let _open = work();
        let mut machine = self.machine();
        let reads = machine.reads.take()?;
        let (path, file) = machine.names.ending_with(name)?;
        let of_it = reads.into_iter().rev().filter(|(read, ..)| read == path && !needle.is_empty());
        for (_, offset, bytes) in of_it {
            let mut read = vec![0; bytes as usize];
            file.read(offset as usize, &mut read)?;
            if let Some(at) = read.windows(needle.len()).position(|window| window == needle) {
                let start = offset + at as u64;
                return Some(start..start + needle.len() as u64);
            }
        }
        None
    }

    /// Flips a random bit in the file whose name ends with `name`, within `bytes` if given. Returns whether a bit was
    /// flipped.
    pub fn flip_bit(&self, name: &str, bytes: Option<Range<u64>>) -> bool {
        let machine = &mut *self.machine();
        let Some((_, mut file)) = machine.names.ending_with(name) else { return false };
        let Some(place) = file.flip_bit(bytes, &mut machine.flip_rng) else { return false };
        machine.trace.note(machine.now(), machine.node, "disk flips a bit at {}", [place as u64]);
        true
    }

    /// Returns whether a file exists at `path`.
    pub fn has_file(&self, path: &str) -> bool {
        self.machine().names.files().any(|(known, _)| known == Path::new(path))
    }

    /// Returns a copy of the current contents of all files.
    pub fn image(&self) -> Image {
        Image(self.machine().names.copied("", Content::as_current))
    }

    /// Returns a new disk with only the synced contents of the files whose names begin with `prefix`. This is what a
    /// power failure leaves if it loses all unsynced bytes.
    pub fn synced_part(&self, prefix: &str) -> SimDisk {
        let copy = SimDisk::new(0, 0, Trace::new());
        copy.machine().names = self.machine().names.copied(prefix, Content::as_synced);
        copy
    }

    /// Replaces all files with those in `image`. The process must be dead.
    pub fn put_back(&self, image: &Image) {
        let mut machine = self.machine();
        machine.names = image.0.copied("", Content::as_current);
        let files = image.0.files().count() as u64;
        machine.trace.note(machine.now(), machine.node, "disk is an old copy of {} files", [files]);
    }

    /// Returns the counts of operations and faults so far.
    pub fn counters(&self) -> DiskCounters {
        self.machine().counters
    }

    /// Runs blocking work, and charges one random latency per sync, with a minimum of one. The work itself runs at a
    /// single instant within that time, so an earlier power failure means that it never happened.
    pub async fn offload<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let began = now();
        let (first, share) = {
            let mut machine = self.machine();
            (machine.draw_latency(), machine.draw_share())
        };
        self.wait_until(began + first.mul_f64(share).as_nanos() as u64).await;
        let (counting, interleaves) = (self.clone(), self.machine().interleaves);
        let work = move || {
            let before = counting.counters().syncs;
            (work(), counting.counters().syncs - before, counting.take_read_time())
        };
        let (value, syncs, reads) = if interleaves { self.interleaved(Box::new(work)).await } else { work() };
        let more: Duration = (1..syncs).map(|_| self.machine().draw_latency()).sum();
        let written = if syncs > 0 { self.machine().writes.drained_at(began) } else { began };
        let end = written + (first + more + reads).as_nanos() as u64;
        if syncs <= COMMIT_SYNCS_MAX && Duration::from_nanos(end - began) > self.slowest_commit() {
            self.machine().slowest = began..end;
        }
        self.wait_until(end).await;
        value
    }

    /// Runs a blocking read, and charges the time of its cache misses. Reads take none of the locks of the engine's
    /// flush, so they can run while other work is paused.
    pub(super) async fn offload_read(self, work: impl FnOnce()) {
        self.wait_until(now() + WAKE_UP.as_nanos() as u64).await;
        work();
        self.wait_until(now() + self.take_read_time().as_nanos() as u64).await;
    }

    /// Runs `work`, pausing before each of its syncs.
    async fn interleaved<T: Send + 'static>(&self, work: Box<dyn FnOnce() -> T + Send>) -> T {
        let (disk, (sender, result)) = (self.clone(), tokio::sync::oneshot::channel());
        // Use a separate task, because a real thread keeps running while its caller waits for something else.
        madsim::task::spawn_local(async move {
            // Declare the guard first so that it is dropped last: dropped work must finish before the next work begins.
            let _worker = disk.worker.lock().await;
            let mut work = Pausing::new(work);
            loop {
                if let Some(value) = work.resume() {
                    return drop(sender.send(value));
                }
                let pause = {
                    let mut machine = disk.machine();
                    machine.draw_latency() / PAUSE_PART + machine.take_read_time()
                };
                time::pause(pause).await;
            }
        });
        match result.await {
            Ok(value) => value,
            // The process was killed.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits until time `at` and the end of any stall. Never returns if the process is dead by then.
    async fn wait_until(&self, mut at: u64) {
        loop {
            if at > now() {
                time::pause(Duration::from_nanos(at - now())).await;
            }
            let Ok(stalled_until) = self.admitted().map(|machine| machine.stalled_until) else {
                return std::future::pending().await;
            };
            if stalled_until <= now() {
                return;
            }
            // Poll, because the stall may be cancelled early.
            at = stalled_until.min(now() + POLL_INTERVAL.as_nanos() as u64);
        }
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.admitted()?.names.create_dir(dir);
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let file = self.admitted()?.names.get(path).cloned().ok_or_else(|| missing("open", path))?;
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), file }))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let existing = self.admitted()?.names.get(path).cloned();
        if let Some(file) = existing {
            // Truncate the file and keep its directory entry. A power failure may bring the old bytes back.
            let file = SimFile { disk: self.clone(), path: path.to_owned(), file };
            file.set_len(0)?;
            return Ok(Box::new(file));
        }
        let mut machine = self.admitted()?;
        if !path.parent().is_some_and(|dir| machine.names.is_dir(dir)) {
            return Err(missing("create", path));
        }
        let file = machine.operate(Operation::Create, path, |names| names.create(path))?;
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let found = self.admitted()?.operate(Operation::Rename, from, |names| names.rename(from, to))?;
        found.then_some(()).ok_or_else(|| missing("rename", from))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let found = self.admitted()?.operate(Operation::Remove, path, |names| names.remove(path))?;
        found.then_some(()).ok_or_else(|| missing("remove", path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let machine = self.admitted()?;
        machine.names.is_dir(dir).then(|| machine.names.list(dir)).ok_or_else(|| missing("list", dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.admitted()?.operate(Operation::SyncDir, dir, |names| names.sync_dir(dir))
    }

    fn space(&self, _dir: &Path) -> io::Result<DiskSpaceStats> {
        let machine = self.admitted()?;
        let available = machine.capacity.saturating_sub(machine.used());
        Ok(DiskSpaceStats { capacity_bytes: machine.capacity + machine.foreign_bytes, available_bytes: available })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let mut machine = self.admitted()?;
        if machine.locks.contains_key(path) {
            let what = format!("cannot lock {}: another process holds it", path.display());
            return Err(io::Error::new(io::ErrorKind::WouldBlock, what));
        }
        machine.locks.insert(path.to_owned(), self.generation);
        Ok(Box::new(SimLock { disk: self.clone(), path: path.to_owned() }))
    }
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut machine = self.disk.machine();
        if machine.locks.get(&self.path) == Some(&self.disk.generation) {
            machine.locks.remove(&self.path);
        }
    }
}

fn now() -> u64 {
    time::now().expect("offloaded work runs inside the runtime")
}

fn missing(verb: &str, path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("cannot {verb} {}: no such file or folder", path.display()))
}

#[cfg(test)]
mod tests;
