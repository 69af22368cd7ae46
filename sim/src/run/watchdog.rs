//! Detects a run whose simulated time has stopped advancing, because a task loops without yielding or blocks on a lock.
//!
//! The watchdog measures the CPU time of the run's thread, so a busy machine or a low priority cannot fail a seed. It
//! detects nothing on systems that do not expose that time. A thread that is asleep at every poll counts as blocked,
//! since a run never waits for real I/O. Threads cannot be killed, so a stuck one lives until the process exits.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use crate::env::Trace;

/// Returns the CPU time after which a run that makes no progress fails. A whole ordinary run takes less.
pub(super) fn stuck_after() -> Duration {
    Duration::from_secs(if super::is_quick_build() { 150 } else { 30 })
}

/// Number of times that the watchdog polls the thread within its time limit.
const POLLS: u32 = 10;

/// Stack size of a run's thread.
const STACK_BYTES: usize = 16 << 20;

/// The unit of the times in `/proc` (`USER_HZ`).
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The watchdog of one run. Cheap to clone.
#[derive(Clone)]
pub(super) struct Watchdog {
    trace: Trace,
    limit: Duration,
    /// The `stat` file of the run's thread, set only while it simulates. The final checks have their own budgets.
    watched: Arc<Mutex<Option<PathBuf>>>,
}

impl Watchdog {
    pub fn new(trace: Trace, limit: Duration) -> Self {
        Watchdog { trace, limit, watched: Arc::default() }
    }

    /// Runs `work` on a new thread. Returns `None` if it gets stuck inside [`Self::watch`].
    pub fn run<T: Send + 'static>(&self, name: String, work: impl FnOnce(&Self) -> T + Send + 'static) -> Option<T> {
        let ((running, ended), watchdog) = (mpsc::channel::<()>(), self.clone());
        let thread = std::thread::Builder::new().name(name).stack_size(STACK_BYTES).spawn(move || {
            let _running = running;
            work(&watchdog)
        });
        let thread = thread.expect("the system has a thread to spare");
        let (mut progress, mut polls_asleep) = (None, 0);
        while ended.recv_timeout(self.limit / POLLS) == Err(RecvTimeoutError::Timeout) {
            let watched = self.watched.lock().expect("no holder panics").clone();
            let Some(used) = watched.as_deref().and_then(cpu_time) else { continue };
            let simulated = self.trace.last_at();
            let is_blocked = progress == Some((simulated, used)) && watched.as_deref().is_some_and(is_asleep);
            polls_asleep = if is_blocked { polls_asleep + 1 } else { 0 };
            if polls_asleep == POLLS {
                return None;
            }
            match progress {
                Some((at, used_then)) if at == simulated && used - used_then >= self.limit => return None,
                Some((at, _)) if at == simulated => {}
                _ => progress = Some((simulated, used)),
            }
        }
        Some(thread.join().unwrap_or_else(|_| std::process::abort()))
    }

    /// Runs `work` under the watchdog, which requires the trace's simulated time to keep advancing.
    pub fn watch<T>(&self, work: impl FnOnce() -> T) -> T {
        *self.watched.lock().expect("no holder panics") = std::fs::canonicalize("/proc/thread-self/stat").ok();
        let result = work();
        *self.watched.lock().expect("no holder panics") = None;
        result
    }
}

/// Returns whether a thread's `stat` file shows an interruptible sleep. A thread that waits for a CPU counts as
/// running.
fn is_asleep(stat: &Path) -> bool {
    std::fs::read_to_string(stat)
        .is_ok_and(|text| text.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('S')))
}

/// Returns the sum of user and system time from a thread's `stat` file (fields 14 and 15).
fn cpu_time(stat: &Path) -> Option<Duration> {
    let text = std::fs::read_to_string(stat).ok()?;
    // The second field is the thread's name in brackets, and may have spaces.
    let ticks = text.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    Some(CLOCK_TICK * ticks.map(|ticks| ticks.parse::<u32>().ok()).sum::<Option<u32>>()?)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    #[test]
    fn a_loop_without_progress_is_noticed() {
        static IS_OVER: AtomicBool = AtomicBool::new(false);
        if !shows_threads() {
            return;
        }
        let spin = || {
            while !IS_OVER.load(Relaxed) && own_cpu_time() < LIMIT * 100 {
                std::hint::spin_loop();
            }
        };
        let result = Watchdog::new(Trace::new(), LIMIT).run("loops".into(), move |watchdog| watchdog.watch(spin));
        IS_OVER.store(true, Relaxed);
        assert_eq!(result, None);
    }

    #[test]
    fn a_thread_that_blocks_is_noticed() {
        if !shows_threads() {
            return;
        }
        let (release, blocked) = mpsc::channel::<()>();
        let block = move || blocked.recv_timeout(LIMIT * 600);
        let result = Watchdog::new(Trace::new(), LIMIT).run("blocks".into(), move |watchdog| watchdog.watch(block));
        drop(release);
        assert_eq!(result, None);
    }

    #[test]
    fn a_run_that_advances_is_not_stuck() {
        if !shows_threads() {
            return;
        }
        let trace = Trace::new();
        let watchdog = Watchdog::new(trace.clone(), LIMIT);
        let work = move || {
            for now in (0..).take_while(|_| own_cpu_time() < LIMIT * 3) {
                trace.note(now, 0, "step", []);
            }
        };
        assert_eq!(watchdog.run("works".into(), |watchdog| watchdog.watch(work)), Some(()));
    }

    fn shows_threads() -> bool {
        let is_shown = Path::new("/proc/thread-self/stat").exists();
        if !is_shown {
            eprintln!("skipped: the watchdog needs Linux's /proc");
        }
        is_shown
    }

    fn own_cpu_time() -> Duration {
        cpu_time(Path::new("/proc/thread-self/stat")).expect("Linux shows it")
    }
}
