//! SIGINT, SIGTERM and SIGCHLD.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicBool, Ordering},
};

use rustix::process::{Signal, getpid};
use tokio::signal::unix::{SignalKind, signal};

/// True until the program catches both signals with [`stop_signal`].
static ARE_UNCAUGHT: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Lets both signals end this process if it has PID 1, as in a container. The kernel drops each signal for which that
/// process has no handler. The exit status is the one that a shell reports for a process that the signal has killed.
pub fn exit_on_signal_as_init() {
    if getpid().is_init() {
        for number in [Signal::INT, Signal::TERM].map(Signal::as_raw) {
            signal_hook::flag::register_conditional_shutdown(number, 128 + number, ARE_UNCAUGHT.clone())
                .expect("both can be caught");
        }
    }
}

/// Lets this process wait for its children. A parent that ignores SIGCHLD passes that on, and the kernel would then reap
/// them at once and discard their exit status. A handler ends that, and `exec` resets it to the default in each child.
pub fn keep_status_of_children() {
    signal_hook::flag::register(Signal::CHILD.as_raw(), Arc::default()).expect("it can be caught");
}

/// Resolves at the next SIGINT or SIGTERM. From this call on, neither of them ends the process.
///
/// # Panics
///
/// Outside of a tokio runtime.
pub fn stop_signal() -> impl Future<Output = Signal> {
    let [mut interrupt, mut terminate] =
        [SignalKind::interrupt(), SignalKind::terminate()].map(|kind| signal(kind).expect("both can be caught"));
    // Before the handlers are there, this would lose a signal.
    ARE_UNCAUGHT.store(false, Ordering::SeqCst);
    async move {
        tokio::select! {
            biased;
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
        }
    }
}
