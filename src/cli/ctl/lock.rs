//! `ctl lock`: runs a command while it holds a lock.

use std::{ffi::OsString, pin::pin, time::Duration};

use clap::Args;
use rustix::process::Signal;

use super::{End, failed, process_tree::ProcessTree};
use crate::{
    cli::values,
    client::{Client, Lock},
    env::{Env, real::stop_signal, within},
    text::printable,
};

/// The client gives a lock up a tenth of its TTL early. The command has half of that time to exit after SIGTERM.
const GRACE_PART: u32 = 20;
/// The interval at which the command is checked.
const POLL: Duration = Duration::from_millis(10);

/// The options of `lock`.
#[derive(Debug, Args)]
pub struct Locked {
    /// The key of the lock
    name: String,
    /// The lock is free this long after the death of its holder; a plain number is seconds
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
    /// Exit with 1 if another program holds the lock for this long; 0 does not wait. Without it there is no limit
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    wait: Option<Duration>,
    /// The command and its arguments. It gets the fencing token in MATRIXKV_LOCK_TOKEN, and the value of the key in
    /// MATRIXKV_LOCK_HOLDER
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = values::duration(text)?;
    if ttl < Duration::from_secs(1) { Err("at least 1s is valid".into()) } else { Ok(ttl) }
}

pub(super) async fn lock<E: Env>(env: &E, client: &Client<E>, options: Locked) -> End {
    // Retries would hide a wrong address for long.
    if let Err(failure) = client.get(&options.name).await {
        return failed(&failure);
    }
    let mut stop = pin!(stop_signal());
    let taken = tokio::select! {
        biased;
        signal = &mut stop => return End::Command(128 + signal.as_raw() as u8),
        taken = take(env, client, &options) => taken,
    };
    let lock = match taken {
        Ok(lock) => lock,
        Err(end) => return end,
    };
    let end = run(env, &lock, &options, stop).await;
    // The key expires by then.
    let patience = if end == End::Lost { options.ttl / GRACE_PART } else { options.ttl };
    match within(env, patience, lock.unlock()).await {
        _ if end == End::Lost => end,
        Some(Ok(true)) => end,
        Some(Ok(false)) => lost(&options),
        Some(Err(_)) | None => {
            eprintln!("matrixkv: warning: the lock could not be released, so it stays until its TTL is over");
            end
        }
    }
}

async fn take<E: Env>(env: &E, client: &Client<E>, Locked { name, ttl, wait, .. }: &Locked) -> Result<Lock, End> {
    if let Some(lock) = client.try_lock(name, *ttl).await.map_err(|failure| failed(&failure))? {
        return Ok(lock);
    }
    let taken = match *wait {
        None => Some(client.lock(name, *ttl).await),
        Some(Duration::ZERO) => None,
        Some(wait) => within(env, wait, client.lock(name, *ttl)).await,
    };
    let Some(taken) = taken else {
        eprintln!("matrixkv: another program holds the lock {}, so the command did not run", printable(name));
        return Err(End::NotDone);
    };
    taken.map_err(|failure| failed(&failure))
}

/// Returns when the command and all its descendants have ended.
async fn run<E: Env>(env: &E, lock: &Lock, options: &Locked, stop: impl Future<Output = Signal>) -> End {
    let (token, holder) = (lock.token().to_string(), String::from_utf8_lossy(lock.holder()));
    let variables = [("MATRIXKV_LOCK_TOKEN", &token[..]), ("MATRIXKV_LOCK_HOLDER", &holder)];
    let mut tree = match ProcessTree::start(&options.command, variables) {
        Ok(tree) => tree,
        Err(error) => {
            eprintln!("matrixkv: {}: {error}", printable(&options.command[0].to_string_lossy()));
            // As a shell has it.
            return End::Command(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let pass_signals_on = async {
        let mut signal = stop.await;
        loop {
            let next = stop_signal();
            ProcessTree::pass_on(signal);
            signal = next.await;
        }
    };
    let end = tokio::select! {
        biased;
        () = lock.lost() => lost(options),
        code = tree.exit_code(env, POLL) => End::Command(code),
        never = pass_signals_on => never,
    };
    // Processes that the command has left running would go on without the lock.
    tree.end(env, options.ttl / GRACE_PART, POLL).await;
    end
}

fn lost(options: &Locked) -> End {
    eprintln!("matrixkv: the lock {} was lost while the command ran", printable(&options.name));
    End::Lost
}
