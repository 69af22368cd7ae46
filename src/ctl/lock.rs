//! `ctl lock`: runs a command while holding a distributed lock.

use std::{
    ffi::OsString,
    io::{ErrorKind, Write, stderr},
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::Args;
use futures_util::{Stream, StreamExt};
use matrixkv_base::text::printable;
use matrixkv_client::{Client, Failure, Lock, http::RequestError};
use matrixkv_env::{Platform, within};
use rustix::process::Signal;

use super::{
    CommandStatus,
    process_tree::{ProcessTree, catch_signals},
    report_failure, require_ok,
};
use crate::values;

/// When the lock is lost, the command gets the TTL divided by this value to exit after SIGTERM. The client treats a
/// lock as lost when a tenth of its TTL is still left, so the command has half of that margin.
const SIGTERM_GRACE_TTL_DIVISOR: u32 = 20;
/// The timeout of the initial connectivity check. Also the initial timeout of the read that precedes each lock attempt.
const CONNECT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum timeout of the first lock attempt. It applies even under a shorter `--wait`, so that a failover does not
/// fail the attempt.
const FIRST_ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The upper bound for the timeout of the read that precedes each lock attempt.
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The delay between two lock attempts during an outage.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The options of `lock`.
#[derive(Debug, Args)]
pub struct LockArgs {
    /// The key of the lock
    name: String,
    /// Time after which the lock is released if its holder dies; a plain number is seconds
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Exit with 1 if the lock is not acquired within this time, because another program holds it or the cluster is
    /// unavailable; 0 does not wait for the holder. The cluster always gets at least 5s for its first response. By
    /// default there is no limit
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    wait: Option<Duration>,
    /// The command to run while holding the lock, and its arguments. It gets the fencing token in MATRIXKV_LOCK_TOKEN,
    /// and the value of the lock's key in MATRIXKV_LOCK_HOLDER
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration> {
    let ttl = values::parse_duration(text)?;
    ensure!(ttl >= Duration::from_secs(1), "the TTL must be at least 1s");
    Ok(ttl)
}

pub(super) async fn lock(env: &Platform, client: &Client<Platform>, options: LockArgs) -> CommandStatus {
    let mut signals = catch_signals();
    let acquired = tokio::select! {
        biased;
        Some(signal) = signals.next() => return CommandStatus::ChildExit(128 + signal.as_raw() as u8),
        acquired = acquire(env, client, &options) => acquired,
    };
    let lock = match acquired {
        Ok(lock) => lock,
        Err(exit_status) => return exit_status,
    };
    let exit_status = run_command(env, &lock, &options, &mut signals).await;
    let was_held = lock.is_held();
    let ended = env.now();
    let grace = options.ttl / SIGTERM_GRACE_TTL_DIVISOR;
    let released = tokio::select! {
        biased;
        // Give up on unlocking after a timeout. Waiting longer is pointless, because the lock's key expires by itself
        // at about that time.
        released = within(env, if was_held { options.ttl } else { grace }, lock.unlock()) => released,
        Some(_) = signals.next() => None,
    };
    // Detect whether another client deleted the lock's key, possibly while the command was running. That is the case if
    // the unlock finds the key gone within `grace` of the command's exit, because its TTL cannot have expired that
    // soon.
    let was_taken_away = released == Some(Ok(false)) && env.now().since(ended) < grace;
    if !was_held || was_taken_away {
        print_to_stderr(format!("the lock {} was lost while the command ran", printable(&options.name)));
        return CommandStatus::LockLost;
    }
    if !matches!(released, Some(Ok(_))) {
        print_to_stderr("warning: the lock could not be released, so it stays until its TTL is over".into());
    }
    exit_status
}

/// Acquires the lock, waiting for at most `--wait`. Prints the reason if that fails.
async fn acquire(
    env: &Platform,
    client: &Client<Platform>,
    LockArgs { name, ttl, wait, .. }: &LockArgs,
) -> Result<Lock, CommandStatus> {
    let began = env.now();
    let remaining = |least: Duration| wait.map(|wait| wait.max(least).saturating_sub(env.now().since(began)));
    // Check connectivity with a short timeout first, since retries would hide a wrong address for a long time.
    let quick_client = client.clone().with_timeout(CONNECT_CHECK_TIMEOUT);
    match with_optional_timeout(
        env,
        remaining(FIRST_ATTEMPT_TIMEOUT_MIN),
        quick_client.request("GET", "/health", None, &[]),
    )
    .await
    {
        Some(reached @ Err(RequestError::NotSent(_))) => {
            return Err(require_ok(reached).err().unwrap_or(CommandStatus::Unreachable));
        }
        Some(_) => {}
        None => {
            print_to_stderr("no node has answered in time, so the command did not run".into());
            return Err(CommandStatus::Unreachable);
        }
    }
    let first = retry_during_outage(env, client, name, || client.try_lock(name, *ttl));
    let Some(first) = with_optional_timeout(env, remaining(FIRST_ATTEMPT_TIMEOUT_MIN), first).await else {
        let reason = "the cluster has not answered in time, so the command did not run";
        print_to_stderr(format!("{reason}; a late request may still take the lock {} for one TTL", printable(name)));
        return Err(CommandStatus::Failed);
    };
    if let Some(lock) = first? {
        return Ok(lock);
    }
    let waiting = retry_during_outage(env, client, name, || client.lock(name, *ttl));
    with_optional_timeout(env, remaining(Duration::ZERO), waiting).await.unwrap_or_else(|| {
        print_to_stderr(format!("another program holds the lock {}, so the command did not run", printable(name)));
        Err(CommandStatus::Failed)
    })
}

/// Runs `task` with an optional timeout, like [`within`]. With a zero timeout the task is not started.
async fn with_optional_timeout<T>(env: &Platform, limit: Option<Duration>, task: impl Future<Output = T>) -> Option<T> {
    match limit {
        None => Some(task.await),
        Some(Duration::ZERO) => None,
        Some(limit) => within(env, limit, task).await,
    }
}

/// Retries `attempt` on the lock `name` until it succeeds or fails permanently. Each attempt uses a new holder ID, so
/// one with an unknown outcome can at worst delay the next by a TTL.
async fn retry_during_outage<T, F: Future<Output = Result<T, Failure>>>(
    env: &Platform,
    client: &Client<Platform>,
    name: &str,
    attempt: impl Fn() -> F,
) -> Result<T, CommandStatus> {
    let mut is_reported = false;
    // The timeout of the read that precedes each attempt. It starts short, to move on quickly from a partitioned node,
    // and doubles after each failure, to reach a distant cluster.
    let mut timeout = CONNECT_CHECK_TIMEOUT;
    loop {
        // A write sent during an outage may commit later, when nobody is left to release the lock. So first confirm
        // with a read that the shard has a quorum.
        let result = match client.clone().with_timeout(timeout).get(name).await {
            Err(failure @ (Failure::NotNow(_) | Failure::Unknown(_))) => Err(failure),
            _ => attempt().await,
        };
        match result {
            Err(Failure::NotNow(reason) | Failure::Unknown(reason)) => {
                if !std::mem::replace(&mut is_reported, true) {
                    print_to_stderr(format!("{}; trying again", printable(&reason)));
                }
                timeout = READ_TIMEOUT_MAX.min(2 * timeout);
                env.sleep(OUTAGE_RETRY_DELAY).await;
            }
            result => return result.map_err(|failure| report_failure(&failure)),
        }
    }
}

/// Runs the user's command under `lock`. Returns when the command and all its descendants have exited.
async fn run_command(
    env: &Platform,
    lock: &Lock,
    options: &LockArgs,
    signals: &mut (impl Stream<Item = Signal> + Unpin),
) -> CommandStatus {
    let token = lock.token().to_string();
    let holder = String::from_utf8_lossy(lock.holder());
    let variables = [("MATRIXKV_LOCK_TOKEN", &token[..]), ("MATRIXKV_LOCK_HOLDER", &holder)];
    let tree = match ProcessTree::start(&options.command, variables) {
        Ok(tree) => tree,
        Err(error) => {
            print_to_stderr(format!("{}: {error}", printable(&options.command[0].to_string_lossy())));
            // Use a shell's exit codes: 127 if the command is not found, and 126 if it cannot be executed.
            return CommandStatus::ChildExit(if error.kind() == ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let exit_status = loop {
        tokio::select! {
            biased;
            () = lock.lost() => break CommandStatus::LockLost,
            code = tree.exit_code(env) => break CommandStatus::ChildExit(code),
            Some(signal) = signals.next() => tree.forward_signal(signal),
        }
    };
    // Terminate any processes that the command left behind, which would otherwise keep running without the lock.
    let grace = options.ttl / SIGTERM_GRACE_TTL_DIVISOR;
    let is_over = async {
        within(env, options.ttl, lock.lost()).await;
        env.sleep(grace).await;
    };
    tokio::select! {
        biased;
        () = tree.terminate(env, Signal::TERM) => return exit_status,
        () = is_over => {}
    }
    if within(env, options.ttl, tree.terminate(env, Signal::KILL)).await.is_none() {
        print_to_stderr("warning: a process of the command cannot be killed".into());
    }
    exit_status
}

/// Prints to standard error, ignoring failures. A full or closed stream must not crash this process while it supervises
/// the command.
fn print_to_stderr(message: String) {
    let _ = writeln!(stderr(), "matrixkv: {message}");
}
