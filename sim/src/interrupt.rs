//! Handles SIGINT, SIGTERM and SIGHUP, so that a command can save and check its results before it exits.

use std::{
    sync::{
        OnceLock,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use matrixkv::env::real::stop_signal;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Signals within this time count as one. `timeout`, for example, signals its child and then the child's group.
const REPEATS_WITHIN: Duration = Duration::from_secs(1);

/// How often [`unless_interrupted`] checks for a signal.
const POLL_PERIOD: Duration = Duration::from_millis(20);

static FIRST: OnceLock<Signal> = OnceLock::new();

/// Installs the signal handlers. The first signal only sets [`is_interrupted`], and a later one exits the process.
pub fn catch() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("the system has descriptors to spare");
    let first = {
        let _entered = runtime.enter();
        next_signal()
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            FIRST.set(first.await).ok();
            tokio::time::sleep(REPEATS_WITHIN).await;
            std::process::exit(status_of(next_signal().await).into());
        });
    });
}

/// Returns whether a signal has arrived since [`catch`].
pub fn is_interrupted() -> bool {
    FIRST.get().is_some()
}

/// Returns the exit status that a shell would report for a process killed by the first signal, or `None` if none has
/// arrived.
pub fn exit_status() -> Option<u8> {
    FIRST.get().copied().map(status_of)
}

fn status_of(signal: Signal) -> u8 {
    128 + signal.as_raw() as u8
}

/// Returns the result of `work`, or `None` as soon as a signal arrives. A run can take hours and its thread cannot be
/// killed, so the work is then left running until the process exits.
pub fn unless_interrupted<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if is_interrupted() {
        return None;
    }
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || sender.send(work()).ok());
    while !is_interrupted() {
        match result.recv_timeout(POLL_PERIOD) {
            Ok(result) => return Some(result),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => panic!("the thread of a run has panicked"),
        }
    }
    None
}

/// Returns a future that waits for the next of the three signals. After this call, none of them kills the process.
///
/// # Panics
///
/// Panics if called outside a tokio runtime.
pub fn next_signal() -> impl Future<Output = Signal> {
    let stop = stop_signal();
    let mut hangup = is_hangup_fatal().then(|| signal(SignalKind::hangup()).expect("it can be caught"));
    async move {
        tokio::select! {
            biased;
            signal = stop => signal,
            Some(()) = async { hangup.as_mut()?.recv().await } => Signal::HUP,
        }
    }
}

/// Returns whether SIGHUP is known not to be ignored. `nohup` ignores it, and installing a handler would undo that.
/// Only Linux exposes this, so other systems get no handler.
fn is_hangup_fatal() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|ignored| ignored & (1 << (Signal::HUP.as_raw() - 1)) == 0)
}
