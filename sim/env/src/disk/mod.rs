//! A disk in memory that forgets what was not synced when power goes. A disk belongs to a machine: it survives the
//! processes that use it, one after the other.
//!
//! Invariants:
//! - what a file held when it was synced, and was not changed since, survives every power cut; of the rest each sector
//!   is the old or the new one, whatever the order of the writes;
//! - a dead process changes nothing more: [`SimDisk::fence`] ends every handle of it, before its destructors run;
//! - a process that is killed loses nothing that it gave to the operating system: only power takes that;
//! - after a sync that failed, as on Linux, what it was to write counts as written: a later sync succeeds without
//!   writing it, every process reads it, and only a power cut shows whether it reached the disk. (A folder's names are
//!   written by the next sync of the folder);
//! - when power is lost inside an operation, nothing that the machine does afterwards reaches another node: the
//!   operation fails and so does everything after it, [`SimDisk::offload`] never resolves, and the network is notified at
//!   once. Its tasks may run on until the world kills them; their messages are dropped.
//!
//! Limits of the model: single writes take no time, and reads only on the quarter of all machines that has a small
//! [page cache](cache). What is done inside [`SimDisk::offload`] takes time by those reads and by its syncs, which wait
//! for all earlier writes where the disk has a bandwidth. Such work happens at one moment, unless
//! [`SimDisk::interleave`] was called. Even then it interleaves only with tasks, and not with other such work.

mod cache;
mod content;
mod coroutine;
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
    coroutine::Pausing,
    machine::{CAPACITY, Countdown, Machine, Operation},
    names::Names,
};
use super::{Trace, rng_for, time};

/// A stall counts as the reason for what happens within this time after it.
const MOMENT: Duration = Duration::from_secs(1);

/// Syncs of the longest commit, which flushes all rows. With more, the server is to blame, and not the disk.
const COMMIT_SYNCS_MAX: u64 = 16;

/// How often what waits for a stall looks whether it is over.
const GLANCE: Duration = Duration::from_millis(20);

/// The time until another thread begins a read.
const WAKE_UP: Duration = Duration::from_micros(20);

/// Interleaved work pauses for this part of a sync's time. Other work waits meanwhile, so it must not be much.
const PAUSE_PART: u32 = 4;

/// The operations and faults of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub struct DiskCounters {
    pub operations: u64,
    pub bytes_written: u64,
    pub syncs: u64,
    pub power_losses: u64,
    pub bytes_lost: u64,
    pub names_lost: u64,
    pub errors: u64,
    pub full: u64,
    pub bits_flipped: u64,
    pub interleavings: u64,
    /// Pages that a small page cache has lacked.
    pub pages_read: u64,
    /// The reads of the disk that have brought them.
    pub reads: u64,
    /// Reads that have waited for such pages.
    pub read_waits: u64,
}

/// A handle to a disk: the world's, which never dies, or a process's, see [`SimDisk::mount`]. Cheap to clone.
#[derive(Clone)]
pub struct SimDisk {
    machine: Arc<Mutex<Machine>>,
    generation: u64,
    /// Held by the offloaded work of this process that has begun, if it may pause: other work could block on its locks.
    worker: Arc<tokio::sync::Mutex<()>>,
}

/// Which changes are counted until a fault comes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Among {
    /// Each.
    All,
    /// Those of files whose names end so.
    Files(&'static str),
    /// Syncs, of files and of folders.
    Syncs,
}

/// A copy of all files of a disk.
pub struct Image(Names);

/// A lock that a process holds; a dead process holds none.
struct SimLock {
    disk: SimDisk,
    path: PathBuf,
}

impl SimDisk {
    /// An empty disk of `node`'s machine.
    pub fn new(seed: u64, node: usize, trace: Trace) -> Self {
        let machine = Machine::new(node, trace, rng_for(seed, "disk", &[node as u64]));
        Self { machine: Arc::new(Mutex::new(machine)), generation: 1, worker: Arc::default() }
    }

    fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// The machine, if this handle's process is still running.
    fn admitted(&self) -> io::Result<MutexGuard<'_, Machine>> {
        let machine = self.machine();
        machine.admit(self.generation)?;
        Ok(machine)
    }

    /// A handle for the process that starts now.
    pub fn mount(&self) -> SimDisk {
        SimDisk { machine: self.machine.clone(), generation: self.machine().generation, worker: Arc::default() }
    }

    /// Calls `alarm` when power is lost inside an operation of the process that runs now.
    pub(super) fn when_power_is_lost(&self, alarm: impl FnOnce() + Send + 'static) {
        self.machine().alarm = Some(Box::new(alarm));
    }

    /// Whether the process that mounted this may still use it.
    pub(super) fn is_alive(&self) -> bool {
        self.admitted().is_ok()
    }

    /// From now on the process that used the disk is dead: whatever it still tries fails.
    pub fn fence(&self) {
        let mut machine = self.machine();
        machine.generation += 1;
        machine.locks.clear();
        machine.alarm = None;
    }

    /// Power is back, and all earlier processes are dead.
    pub fn revive(&self) {
        self.fence();
        self.disarm();
        let mut machine = self.machine();
        (machine.crashed, machine.failed) = (false, false);
    }

    /// Loses any part of what was not synced. The process must be dead already, or die now.
    pub fn power_loss(&self) {
        self.fence();
        self.machine().power_loss();
    }

    /// At the `operation`-th change from now (a write, a sync, a change of a name; the next one is 1), power is lost
    /// inside it. In place of an earlier call.
    pub fn arm_crash(&self, operation: u64) {
        self.arm_crash_among(Among::All, operation);
    }

    /// As [`Self::arm_crash`], where only these changes count.
    pub fn arm_crash_among(&self, among: Among, operation: u64) {
        self.machine().crash_in = Some(Countdown { among, left: operation });
    }

    /// A crash that is armed comes inside the next change, of whichever file.
    pub fn hasten_crash(&self) {
        if let Some(countdown) = &mut self.machine().crash_in {
            *countdown = Countdown { among: Among::All, left: 1 };
        }
    }

    /// The `operation`-th change from now fails, once.
    pub fn arm_error(&self, operation: u64) {
        self.arm_error_among(Among::All, operation);
    }

    /// As [`Self::arm_error`], where only these changes count.
    pub fn arm_error_among(&self, among: Among, operation: u64) {
        self.machine().error_in = Some(Countdown { among, left: operation });
    }

    /// The `read`-th read from now fails, once.
    pub fn arm_read_error(&self, read: u64) {
        self.machine().read_error_in = Some(Countdown { among: Among::All, left: read });
    }

    /// After so many `sound` reads the next ones fail with `EIO`, and later ones work again. No byte is harmed.
    pub fn arm_passing_read_errors(&self, sound: u64, errors: u64) {
        self.machine().unreadable = Some((sound, errors));
    }

    /// Whether any process has met such an error.
    pub fn was_unreadable(&self) -> bool {
        self.machine().was_unreadable_for.is_some()
    }

    /// Whether the process that runs now has.
    pub fn is_unreadable(&self) -> bool {
        let machine = self.machine();
        machine.was_unreadable_for == Some(machine.generation)
    }

    /// Whether an operation failed, since the last [`Self::revive`].
    pub fn failed(&self) -> bool {
        self.machine().failed
    }

    /// Takes back what was armed and has not happened, a stall too.
    pub fn disarm(&self) {
        let mut machine = self.machine();
        (machine.crash_in, machine.error_in, machine.read_error_in) = (None, None, None);
        machine.unreadable = None;
        machine.stalled_until = machine.stalled_until.min(machine.now());
    }

    /// Whether power was lost inside an operation, since the last [`Self::revive`].
    pub fn crashed(&self) -> bool {
        self.machine().crashed
    }

    /// Nothing offloaded ends before `duration` is over.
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

    /// For how long it still stands still; none where it did not stand still until a moment ago.
    pub fn stall(&self) -> Option<Duration> {
        let machine = self.machine();
        let (until, now) = (machine.stalled_until, machine.now());
        let is_recent = until > 0 && until + MOMENT.as_nanos() as u64 > now;
        is_recent.then(|| Duration::from_nanos(until.saturating_sub(now)))
    }

    /// The time that the disk takes for the slowest commit that is under way, or has ended a moment ago.
    pub fn slowest_commit(&self) -> Duration {
        let machine = self.machine();
        let Range { start, end } = machine.slowest;
        let is_recent = end + MOMENT.as_nanos() as u64 > machine.now();
        Duration::from_nanos(if is_recent { end - start } else { 0 })
    }

    /// Its process stood still since `paused_at` and goes on now: only now does it see the end of a stall that ended
    /// meanwhile.
    pub fn resume(&self, paused_at: Duration) {
        let mut machine = self.machine();
        // Of one that began later it saw nothing.
        if (machine.stalled_from..=machine.stalled_until).contains(&(paused_at.as_nanos() as u64)) {
            machine.stalled_until = machine.stalled_until.max(machine.now());
        }
    }

    /// How long a sync takes.
    pub fn set_latency(&self, low: Duration, high: Duration) {
        assert!(low <= high);
        self.machine().latency = (low, high);
    }

    /// The machine gets an empty page cache of so many pages. A read of another page takes `latency`.
    pub fn set_page_cache(&self, pages: usize, latency: Duration) {
        self.machine().cache = Some(PageCache::new(pages, latency));
    }

    /// The machine gets a page cache that holds all its files.
    pub fn cache_all_pages(&self) {
        self.machine().cache = None;
    }

    /// The time for which reads have waited outside of offloaded work since the last call.
    pub(super) fn take_read_time(&self) -> Duration {
        self.machine().take_read_time()
    }

    /// From now on offloaded work pauses before each sync of a file, and other tasks run meanwhile.
    pub fn interleave(&self) {
        self.machine().interleaves = true;
    }

    /// Bytes that all files together may take. Holes take none, as on the disks of today.
    pub fn set_capacity(&self, bytes: u64) {
        self.machine().capacity = bytes;
    }

    /// Other programs use so many percent of the disk. The disk is larger by that, so no less is free.
    pub fn set_foreign_share(&self, percent: u8) {
        let percent = u64::from(percent.min(99));
        self.machine().foreign_bytes = CAPACITY / (100 - percent) * percent;
    }

    /// Other programs use all of the disk except `percent` of it and `bytes`. The disk keeps its usual size, so the
    /// share of the replicas that Prophet assigns to it stays the same.
    pub fn leave_free(&self, percent: u64, bytes: u64) {
        let mut machine = self.machine();
        machine.capacity = CAPACITY.min(machine.used() + CAPACITY * percent / 100 + bytes);
        machine.foreign_bytes = CAPACITY - machine.capacity;
    }

    /// The bytes a second that it writes; `None` is any number.
    pub fn set_bandwidth(&self, rate: Option<NonZeroU64>) {
        self.machine().writes.rate = rate;
    }

    /// Whether a file can give a part of its space back without becoming shorter.
    pub fn set_holes(&self, has_holes: bool) {
        self.machine().has_holes = has_holes;
    }

    /// Bytes that all files together take.
    pub fn used(&self) -> u64 {
        self.machine().used()
    }

    /// The first place of `needle` in the file whose name ends with `name`.
    pub fn find(&self, name: &str, needle: &[u8]) -> Option<Range<u64>> {
        let start = self.content(name)?.windows(needle.len()).position(|window| window == needle)?;
        Some(start as u64..(start + needle.len()) as u64)
    }

    /// All bytes of the file whose name ends with `name`.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let machine = self.machine();
        let (_, file) = machine.names.files().find(|(path, _)| path.to_string_lossy().ends_with(name))?;
        let file = file.lock().expect("no holder panics");
        let mut bytes = vec![0; file.len()];
        file.read(0, &mut bytes).map(|_| bytes)
    }

    /// So many bytes are left for all files together.
    pub fn fill_up(&self, left: u64) {
        let mut machine = self.machine();
        machine.capacity = machine.used() + left;
        machine.trace.note(machine.now(), machine.node, "disk has {} bytes left", [left]);
    }

    /// There is free space again.
    pub fn restore_capacity(&self) {
        self.set_capacity(CAPACITY);
    }

    /// The bytes of the file whose name ends with `name` that contain `needle`, among those that `work` reads; the last
    /// ones, if it reads several. The result of `work` is dropped once the place is known. Bytes with a block's
    /// checksum in their midst are not found.
    pub fn find_read<T>(&self, name: &str, needle: &[u8], work: impl FnOnce() -> T) -> Option<Range<u64>> {
        self.machine().reads = Some(Vec::new());
        let _open = work();
        let mut machine = self.machine();
        let reads = machine.reads.take()?;
        let (path, file) = machine.names.files().find(|(path, _)| path.to_string_lossy().ends_with(name))?;
        let file = file.lock().expect("no holder panics");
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

    /// Changes a bit at rest, in a file whose name ends with `name`, among those of `bytes` if any are named. Whether
    /// there was one.
    pub fn flip_bit(&self, name: &str, bytes: Option<Range<u64>>) -> bool {
        let machine = &mut *self.machine();
        let found = machine.names.files().find(|(path, _)| path.to_string_lossy().ends_with(name));
        let Some((_, file)) = found else { return false };
        let place = file.lock().expect("no holder panics").flip_bit(bytes, &mut machine.flip_rng);
        let Some(place) = place else { return false };
        machine.counters.bits_flipped += 1;
        machine.trace.note(machine.now(), machine.node, "disk flips a bit at {}", [place as u64]);
        true
    }

    /// Whether there is a file of this name.
    pub fn has_file(&self, path: &str) -> bool {
        self.machine().names.files().any(|(known, _)| known == Path::new(path))
    }

    /// A copy of all files as they are now.
    pub fn image(&self) -> Image {
        Image(self.machine().names.copied())
    }

    /// A new disk with the files whose names begin with `prefix`, as a power cut would leave them that loses every byte
    /// which is not synced.
    pub fn synced_part(&self, prefix: &str) -> SimDisk {
        let copy = SimDisk::new(0, 0, Trace::new());
        copy.machine().names = self.machine().names.synced_part(prefix);
        copy
    }

    /// Puts a copy in the place of all files. The process must be dead.
    pub fn put_back(&self, image: &Image) {
        let mut machine = self.machine();
        machine.names = image.0.copied();
        machine.trace.note(
            machine.now(),
            machine.node,
            "disk is an old copy of {} files",
            [image.0.files().count() as u64],
        );
    }

    /// The operations and faults so far.
    pub fn counters(&self) -> DiskCounters {
        self.machine().counters
    }

    /// Does `work` with a pause before each of its syncs.
    async fn interleaved<T: Send + 'static>(&self, work: Box<dyn FnOnce() -> T + Send>) -> T {
        let (disk, (sender, result)) = (self.clone(), tokio::sync::oneshot::channel());
        // A task of its own, since a thread goes on also while its caller waits for something else.
        madsim::task::spawn(async move {
            // Declared first, so that work which is dropped ends before the next one begins.
            let _worker = disk.worker.lock().await;
            let mut work = Pausing::new(work);
            loop {
                if let Some(value) = work.resume() {
                    return drop(sender.send(value));
                }
                let pause = {
                    let mut machine = disk.machine();
                    machine.counters.interleavings += 1;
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

    /// Resolves when it is `at` and no stall is on; never, if the process is dead by then.
    async fn wait_until(&self, mut at: u64) {
        loop {
            let now = time::now().expect("offloaded work runs inside the runtime");
            if at > now {
                time::pause(Duration::from_nanos(at - now)).await;
            }
            let Ok(stalled_until) = self.admitted().map(|machine| machine.stalled_until) else {
                return std::future::pending().await;
            };
            if stalled_until <= time::now().expect("still inside the runtime") {
                return;
            }
            // The stall may be ended early.
            at = stalled_until.min(time::now().expect("still inside the runtime") + GLANCE.as_nanos() as u64);
        }
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, folder: &Path) -> io::Result<()> {
        self.admitted()?.names.create_dir(folder);
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let file = self.admitted()?.names.get(path).cloned().ok_or_else(|| missing("open", path))?;
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), file }))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let existing = self.admitted()?.names.get(path).cloned();
        if let Some(file) = existing {
            // It keeps its place in the folder, and loses its bytes, which a power cut may bring back.
            let file = SimFile { disk: self.clone(), path: path.to_owned(), file };
            file.set_len(0)?;
            return Ok(Box::new(file));
        }
        let mut machine = self.admitted()?;
        if !path.parent().is_some_and(|folder| machine.names.is_dir(folder)) {
            return Err(missing("create", path));
        }
        let file = machine.operate(Operation::Create, path, |names| Ok(names.create(path)))?;
        Ok(Box::new(SimFile { disk: self.clone(), path: path.to_owned(), file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let found = self.admitted()?.operate(Operation::Rename, from, |names| Ok(names.rename(from, to)))?;
        found.then_some(()).ok_or_else(|| missing("rename", from))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let found = self.admitted()?.operate(Operation::Remove, path, |names| Ok(names.remove(path)))?;
        found.then_some(()).ok_or_else(|| missing("remove", path))
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<String>> {
        let machine = self.admitted()?;
        machine.names.is_dir(folder).then(|| machine.names.list(folder)).ok_or_else(|| missing("list", folder))
    }

    fn sync_dir(&self, folder: &Path) -> io::Result<()> {
        self.admitted()?.operate(Operation::SyncDir, folder, |names| {
            names.sync_dir(folder);
            Ok(())
        })
    }

    fn space(&self, _folder: &Path) -> io::Result<DiskSpaceStats> {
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

impl SimDisk {
    /// Runs blocking work. Takes as long as its syncs do, one draw each, and one at the least. The work itself happens at one moment within
    /// that time: power that is lost before finds it undone.
    pub fn offload<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = T> + Send + use<T, W> {
        let disk = self.clone();
        async move {
            let began = time::now().expect("offloaded work runs inside the runtime");
            let (first, share) = {
                let mut machine = disk.machine();
                (machine.draw_latency(), machine.draw_share())
            };
            disk.wait_until(began + first.mul_f64(share).as_nanos() as u64).await;
            let (counting, interleaves) = (disk.clone(), disk.machine().interleaves);
            let work = move || {
                let before = counting.counters().syncs;
                (work(), counting.counters().syncs - before, counting.take_read_time())
            };
            let (value, syncs, reads) = if interleaves { disk.interleaved(Box::new(work)).await } else { work() };
            let more: Duration = (1..syncs).map(|_| disk.machine().draw_latency()).sum();
            let written = if syncs > 0 { disk.machine().writes.drained_at(began) } else { began };
            let end = written + (first + more + reads).as_nanos() as u64;
            if syncs <= COMMIT_SYNCS_MAX && Duration::from_nanos(end - began) > disk.slowest_commit() {
                disk.machine().slowest = began..end;
            }
            disk.wait_until(end).await;
            value
        }
    }

    /// Takes as long as its reads do. It takes no lock of the engine's flush, so it also runs while other work pauses.
    pub fn offload_read<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = T> + Send + use<T, W> {
        let disk = self.clone();
        async move {
            let now = || time::now().expect("offloaded work runs inside the runtime");
            disk.wait_until(now() + WAKE_UP.as_nanos() as u64).await;
            let value = work();
            disk.wait_until(now() + disk.take_read_time().as_nanos() as u64).await;
            value
        }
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

fn missing(verb: &str, path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("cannot {verb} {}: no such file or folder", path.display()))
}

#[cfg(test)]
mod tests;
