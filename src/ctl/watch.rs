//! `ctl watch`: prints the changes of a key or range as they happen, one per line.

use std::{future::pending, io::stdout, os::fd::AsFd, pin::pin, process, time::Duration};

use anyhow::{Result, bail};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::Args;
use futures_util::future::{Either, FutureExt, select};
use matrixkv_base::text::printable;
use matrixkv_client::{Client, Event, Keys, Start, Watch};
use matrixkv_env::{Platform, real::stop_signal};
use serde_json::{Map, Value, json};
use tokio::{io::Interest, net::unix::pipe, sync::oneshot};

use super::{CommandStatus, report_failure, usage_error};
use crate::{out, values};

/// How long the command has to print its resume token after a signal, before it is terminated.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The options of `watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// The key to watch, or the start of the range with --end
    #[arg(required_unless_present_any = ["prefix", "resume"])]
    key: Option<String>,
    /// Watch all keys that begin with PREFIX, or with KEY if PREFIX is omitted. An empty prefix matches all keys
    #[arg(long, conflicts_with = "end")]
    prefix: Option<Option<String>>,
    /// Watch all keys from KEY up to, but not including, END. An empty END means no upper bound
    #[arg(long)]
    end: Option<String>,
    /// Print the existing keys first, and then every later change
    #[arg(long)]
    list: bool,
    /// Resume an earlier watch after the line that had this token; file:PATH reads it from a file
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true, conflicts_with_all = ["key", "prefix", "end", "list"])]
    resume: Option<String>,
    /// Exit after this many changes; listed keys do not count
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

impl WatchArgs {
    fn keys(&self) -> Result<Keys> {
        match (&self.key, &self.prefix, &self.end) {
            (Some(start), None, Some(end)) if !end.is_empty() && end <= start => bail!("--end must come after the key"),
            (Some(start), None, Some(end)) => Ok(Keys::range(start, end)),
            (Some(key), None, None) if key.is_empty() => {
                bail!("the key must not be empty; --prefix '' watches all keys")
            }
            (Some(key), None, None) => Ok(Keys::one(key)),
            (Some(prefix), Some(None), _) | (None, Some(Some(prefix)), _) => Ok(Keys::prefix(prefix)),
            _ => bail!("give either a key or --prefix PREFIX"),
        }
    }
}

pub(super) async fn watch(env: &Platform, client: &Client<Platform>, options: WatchArgs) -> CommandStatus {
    let begin = match (options.resume.as_deref().map(values::parse_inline_or_file_token), options.keys()) {
        (Some(Ok(token)), _) => Either::Left(async move { client.resume_watch(&token).await }),
        (Some(Err(reason)), _) => return usage_error(&reason),
        (None, Ok(keys)) => Either::Right(client.watch(keys, if options.list { Start::List } else { Start::Now })),
        (None, Err(reason)) => return usage_error(&reason),
    };
    // Check connectivity first. A watch error does not reveal whether any node was reached, which the exit code must
    // report.
    if let Err(error) = client.request("GET", "/health", None, b"").await {
        return super::report_no_response(&error);
    }
    let mut watch = match begin.await {
        Ok(watch) => watch,
        Err(failure) => return report_failure(&failure),
    };
    let exit_status = print_events(env, &mut watch, options.count).await;
    if out::is_json_output() {
        print_json(&Event::Position, &watch);
    } else {
        eprintln!("matrixkv: to go on from here: --resume {}", printable(&watch.token()));
    }
    exit_status
}

/// Prints events until `count` changes have arrived, a signal is caught, or the watch fails permanently.
async fn print_events(env: &Platform, watch: &mut Watch, mut count: Option<u64>) -> CommandStatus {
    let signalled = pin!(listen_for_stop_signal(env));
    let reader_gone = pin!(exit_on_closed_pipe());
    let mut stop_requested = select(signalled, reader_gone);
    // Announce that the watch is established. A script can start writing once it sees this line.
    if out::is_json_output() {
        print_json(&Event::Position, watch);
    } else {
        eprintln!("matrixkv: watching");
    }
    while count != Some(0) {
        let event = match select(&mut stop_requested, pin!(watch.event())).await {
            Either::Left(_) => break,
            Either::Right((Ok(event), _)) => event,
            Either::Right((Err(failure), _)) => return report_failure(&failure),
        };
        match &event {
            Event::Interrupted(reason) => {
                eprintln!("matrixkv: the watch is interrupted, and goes on when it can: {}", printable(reason))
            }
            _ if out::is_json_output() => print_json(&event, watch),
            Event::Position => {}
            _ => out::print(format_event_line(&event)),
        }
        count = count.map(|remaining| remaining - u64::from(is_change(&event)));
    }
    CommandStatus::Done
}

/// Installs handlers for SIGINT and SIGTERM immediately, and returns a future that resolves when one arrives.
fn listen_for_stop_signal(env: &Platform) -> impl Future<Output = ()> {
    let signal = stop_signal();
    let (caught, received) = oneshot::channel();
    let sleeper = env.clone();
    env.spawn("signals", async move {
        signal.await;
        let _ = caught.send(());
        // Force an exit after the timeout, since the command may be blocked writing to a full pipe.
        sleeper.sleep(SIGNAL_GRACE_PERIOD).await;
        process::exit(1);
    });
    received.map(drop)
}

/// Exits silently when the reader of standard output closes the pipe. The next write would detect that too, but there
/// may never be one.
async fn exit_on_closed_pipe() {
    // Wait for an error on standard output, which is how a closed pipe shows. Registering it fails for a regular file,
    // which cannot be polled. Use the unchecked constructor, because the checked one would make the pipe non-blocking.
    if let Ok(output) = stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked)
        && output.ready(Interest::ERROR).await.is_ok()
    {
        process::exit(0);
    }
    pending().await
}

/// Returns whether `event` counts toward `--count`. A `read-again` event, which reports missed changes, counts too.
/// Otherwise a script could wait forever for one of those changes.
fn is_change(event: &Event) -> bool {
    !matches!(event, Event::Put { is_listed: true, .. } | Event::Listed | Event::Position | Event::Interrupted(_))
}

/// Formats an event as TAB-separated fields. The fields are always escaped, since this format has no header that could
/// announce escapes.
fn format_event_line(event: &Event) -> String {
    let (name, fields) = event.name_and_fields();
    fields.iter().fold(name.to_owned(), |line, (_, bytes)| format!("{line}\t{}", out::escape(bytes)))
}

fn print_json(event: &Event, watch: &Watch) {
    let (name, fields) = event.name_and_fields();
    let mut object = Map::from_iter([("event".into(), name.into())]);
    for (name, bytes) in fields {
        object.insert(name.into(), String::from_utf8_lossy(bytes).into());
        if str::from_utf8(bytes).is_err() {
            object.insert(format!("{name}-base64"), BASE64_STANDARD.encode(bytes).into());
        }
    }
    if let Event::Put { version, lifetime, is_listed, .. } = event {
        // Print the version as a string, since many JSON parsers round large integers.
        object.insert("version".into(), version.to_string().into());
        object.extend(lifetime.map(|remaining| ("ttl-ms".into(), json!(remaining.as_millis() as u64))));
        if *is_listed {
            object.insert("listed".into(), true.into());
        }
    }
    let token = if *event == Event::Position { Some(watch.token()) } else { watch.short_token() };
    object.extend(token.map(|token| ("token".into(), token.into())));
    out::print(Value::Object(object));
}
