//! Handles SIGINT and SIGTERM, so that a backup can abort its upload and remove the files that mark it as running
//! before the process exits.

use std::{process, sync::OnceLock, time::Duration};

use matrixkv_env::{self as env, Platform, SignalSender, real::stop_signal};
use rustix::process::{Signal, getpid};

use super::CommandStatus;

/// How long cleanup may take after a signal. The process then exits even if it is blocked on backup storage.
const SIGNAL_CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a command may keep working after SIGINT or SIGTERM. Docker sends SIGKILL after ten seconds.
pub(super) const GRACEFUL_STOP_TIMEOUT: Duration = Duration::from_secs(9);

static CAUGHT_SIGNAL: OnceLock<Signal> = OnceLock::new();

/// Runs `work`. If a signal arrives, cancels the work and then terminates the process with that signal. `work`
/// gets the flag too, for the steps that have no `await` at which they could be cancelled.
pub(super) async fn until_signal(
    env: &Platform,
    work: impl AsyncFnOnce(env::Signal) -> CommandStatus,
) -> CommandStatus {
    let stopped = catch_stop_signals(env, SIGNAL_CLEANUP_TIMEOUT);
    let exit_status = tokio::select! {
        () = stopped.raised() => CommandStatus::Failed,
        exit_status = work(stopped.clone()) => exit_status,
    };
    exit_if_signal_caught();
    exit_status
}

/// Installs a handler for SIGINT and SIGTERM, and returns a flag that is raised at the first one. The process is
/// terminated `grace` later.
pub(super) fn catch_stop_signals(env: &Platform, grace: Duration) -> env::Signal {
    let stop = SignalSender::new();
    let stopped = stop.signal();
    let signal = stop_signal();
    let clock = env.clone();
    env.spawn("wait for a signal", async move {
        let signal = signal.await;
        CAUGHT_SIGNAL.get_or_init(|| signal);
        stop.raise();
        clock.sleep(grace).await;
        exit_with_signal(signal);
    });
    stopped
}

/// Terminates the process with the caught signal, if there is one.
pub(super) fn exit_if_signal_caught() {
    if let Some(signal) = CAUGHT_SIGNAL.get() {
        exit_with_signal(*signal);
    }
}

fn exit_with_signal(signal: Signal) {
    // Terminate through the signal's default action. PID 1 of a container is immune to that action, so it calls `exit`
    // instead.
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
    }
    process::exit(128 + signal.as_raw());
}
