//! Lets a backup abort its upload and remove its marks before SIGINT or SIGTERM ends the process.

use std::{io, process, sync::OnceLock, time::Duration};

use rustix::process::{Signal, getpid};
use tokio::sync::oneshot;

use super::End;
use crate::env::{Env, real::stop_signal};

/// The process ends after this time even if a storage still blocks it. Docker kills it after ten seconds.
const GRACE: Duration = Duration::from_secs(5);

static CAUGHT: OnceLock<Signal> = OnceLock::new();

/// Fails once a signal has come. A verification has no `await` at which it could be dropped, so each read asks.
pub(super) fn check() -> io::Result<()> {
    CAUGHT.get().map_or(Ok(()), |_| Err(io::Error::other("the command is interrupted")))
}

/// Runs `work`. At a signal it drops that, and then lets the signal end the process.
pub(super) async fn until_signal<E: Env>(env: &E, work: impl Future<Output = End>) -> End {
    let (stop, stopped) = oneshot::channel();
    let signal = stop_signal();
    let clock = env.clone();
    env.spawn("wait for a signal", async move {
        let signal = signal.await;
        CAUGHT.get_or_init(|| signal);
        let _ = stop.send(());
        clock.sleep(GRACE).await;
        end_by(signal);
    });
    let end = tokio::select! {
        _ = stopped => End::NotDone,
        end = work => end,
    };
    if let Some(signal) = CAUGHT.get() {
        end_by(*signal);
    }
    end
}

fn end_by(signal: Signal) {
    // No signal ends the first process of a container.
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
    }
    process::exit(128 + signal.as_raw());
}
