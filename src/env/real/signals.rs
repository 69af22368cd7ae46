//! Handles SIGINT, SIGTERM and SIGCHLD.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicBool, Ordering},
};

use rustix::process::{Signal, getpid};
use tokio::signal::unix::{SignalKind, signal};

/// True until the program installs its SIGINT and SIGTERM handlers with [`stop_signal`].
static IS_STOP_SIGNAL_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes SIGINT and SIGTERM terminate this process if it runs as PID 1, as in a container. The kernel discards signals
/// for which PID 1 has no handler. The exit status is 128 plus the signal number, as a shell would report it.
pub fn exit_on_signal_as_init() {
    if getpid().is_init() {
        for number in [Signal::INT, Signal::TERM].map(Signal::as_raw) {
            signal_hook::flag::register_conditional_shutdown(number, 128 + number, IS_STOP_SIGNAL_UNHANDLED.clone())
                .expect("SIGINT and SIGTERM can be handled");
        }
    }
}

/// Ensures that this process can collect the exit status of its children. An ignored SIGCHLD is inherited from the
/// parent, and makes the kernel reap children immediately and discard their status. Installing a handler prevents that,
/// and `exec` resets the handler to the default in each child.
pub fn keep_child_exit_status() {
    signal_hook::flag::register(Signal::CHILD.as_raw(), Arc::default()).expect("SIGCHLD can be handled");
}

/// Resolves at the next SIGINT or SIGTERM. After this call, neither signal terminates the process.
///
/// # Panics
///
/// Panics if called outside a tokio runtime.
pub fn stop_signal() -> impl Future<Output = Signal> {
    let [mut interrupt, mut terminate] = [SignalKind::interrupt(), SignalKind::terminate()]
        .map(|kind| signal(kind).expect("SIGINT and SIGTERM can be handled"));
    // Clear the flag only after the handlers are installed, or a signal in between would be lost.
    IS_STOP_SIGNAL_UNHANDLED.store(false, Ordering::SeqCst);
    async move {
        tokio::select! {
            biased;
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::INT,
        }
    }
}
