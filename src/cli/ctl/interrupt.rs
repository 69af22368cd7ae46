//! Lets a backup abort its upload and remove its marks before SIGINT or SIGTERM ends the process.

use std::{io, process, sync::OnceLock, time::Duration};

use rustix::process::{Signal, getpid};

use super::End;
use crate::env::{self, Env, Raise, real::stop_signal};

/// The process ends after this time even if a storage still blocks it.
const GRACE: Duration = Duration::from_secs(5);
/// The same for a command that still has work to do after the signal. Docker kills it after ten seconds.
pub(super) const GRACE_MAX: Duration = Duration::from_secs(9);

static CAUGHT: OnceLock<Signal> = OnceLock::new();

/// Fails once a signal has come. A verification has no `await` at which it could be dropped, so each read asks.
pub(super) fn check() -> io::Result<()> {
    CAUGHT.get().map_or(Ok(()), |_| Err(io::Error::other("the command is interrupted")))
}

/// Runs `work`. At a signal it drops that, and then lets the signal end the process.
pub(super) async fn until_signal<E: Env>(env: &E, work: impl Future<Output = End>) -> End {
    let stopped = catch(env, GRACE);
    let end = tokio::select! {
        () = stopped.raised() => End::NotDone,
        end = work => end,
    };
    end_if_caught();
    end
}

/// Catches the first signal, raises the result, and ends the process `grace` later.
pub(super) fn catch<E: Env>(env: &E, grace: Duration) -> env::Signal {
    let stop = Raise::new();
    let stopped = stop.signal();
    let signal = stop_signal();
    let clock = env.clone();
    env.spawn("wait for a signal", async move {
        let signal = signal.await;
        CAUGHT.get_or_init(|| signal);
        stop.raise();
        clock.sleep(grace).await;
        end_by(signal);
    });
    stopped
}

/// Lets a signal that was caught end the process.
pub(super) fn end_if_caught() {
    if let Some(signal) = CAUGHT.get() {
        end_by(*signal);
    }
}

fn end_by(signal: Signal) {
    // No signal ends the first process of a container.
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
    }
    process::exit(128 + signal.as_raw());
}
