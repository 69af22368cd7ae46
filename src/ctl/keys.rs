//! `ctl set`, `get` and `delete`, and the dispatch of the other key commands.

use std::{
    fs,
    io::{IsTerminal, Read, stdin, stdout},
    os::unix::fs::FileTypeExt,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::{Args, Subcommand};
use matrixkv_base::text::printable;
use matrixkv_client::{
    Client,
    api::keys::{self, Key, Pair},
    http::{Answer, RequestError},
    key_path,
};
use matrixkv_env::Platform;
use serde_json::json;

use super::{
    CommandStatus, decode, load,
    lock::{self, LockArgs},
    operate::report_error,
    path_for_get_request, print_if_successful,
    ranges::{self, KeysToDelete},
    require_ok, retry_options,
    rows::RowsFile,
    scan::{self, ScanArgs},
    scrub, show,
    txn::{self, TxnArgs},
    usage_error, verify,
    watch::{self, WatchArgs},
};
use crate::{out, values};

/// The maximum size of a value read from standard input. No node can be configured to accept more.
const STDIN_VALUE_BYTES_MAX: u64 = 1 << 30;

/// The commands for keys.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Write a key; exit code 1 if a condition does not hold
    #[command(alias = "put")]
    Set {
        /// The key to write
        key: String,
        /// The value to write. If omitted, the exact bytes of standard input are written
        #[arg(allow_negative_numbers = true)]
        value: Option<String>,
        /// The key is deleted after this time, such as 30s or 1h30m; a plain number is seconds
        #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
        ttl: Option<Duration>,
        /// The condition under which the key is written.
        #[command(flatten)]
        condition: WriteCondition,
    },
    /// Read a key; exit code 4 if it is missing. A pipe or a file gets the exact bytes, a terminal gets escapes
    Get {
        /// The key to read
        key: String,
        /// Print the key's version instead of its value, for use with --if-version
        #[arg(long)]
        print_version: bool,
    },
    /// Remove a key, or all keys with a prefix or in a range
    Delete {
        /// The key to remove, or the first key of the range with --end
        #[arg(required_unless_present = "prefix")]
        key: Option<String>,
        /// Remove all keys that begin with PREFIX. If PREFIX is omitted, KEY is the prefix
        #[arg(long)]
        prefix: Option<Option<String>>,
        /// Remove all keys from KEY (inclusive) to END (exclusive)
        #[arg(long, conflicts_with = "prefix")]
        end: Option<String>,
        /// Only if its value has this version
        #[arg(long, value_name = "VERSION", conflicts_with_all = ["prefix", "end"])]
        if_version: Option<u64>,
    },
    /// Run a transaction on several keys; exit code 1 if a condition does not hold
    Txn(TxnArgs),
    /// Run a command while holding a lock, and exit with its code. If the lock is lost, end the command and exit with 7
    Lock(LockArgs),
    /// Read the keys from START on, in order, as rows that `load` reads back exactly
    Scan(ScanArgs),
    /// Print the changes of a key, a prefix or a range as they happen, until Ctrl-C. If a node fails, the watch resumes
    /// on another of the given nodes
    Watch(WatchArgs),
    /// Write the keys and values of a TSV or CSV file; exit code 0 only if every key is written
    Load(LoadArgs),
    /// Check and repair the data of all nodes, and compare the replicas. Exit code 0 only if no damage is left. With
    /// FILE, read every key of FILE through each given node instead, and report the differences
    Verify(VerifyArgs),
}

/// The options of `verify`.
#[derive(Debug, Args)]
#[command(mut_arg("file", |file| file.required(false)))]
pub struct VerifyArgs {
    #[command(flatten)]
    pub(super) file: Option<RowsFile>,
    /// With FILE: number of concurrent reads when comparing its keys with the cluster
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096), requires = "file")]
    pub(super) in_flight: u64,
    /// With FILE: how many seconds to keep retrying the read of a key
    #[arg(long, default_value_t = 60, value_parser = values::parse_seconds, requires = "file")]
    pub(super) give_up: u64,
    /// Delete the keys whose values are damaged on all their replicas. A shard that has stopped at such a key resumes
    #[arg(long, conflicts_with = "file")]
    pub(super) delete_lost: bool,
}

/// The options of `load`.
#[derive(Debug, Args)]
pub struct LoadArgs {
    #[command(flatten)]
    pub(super) file: RowsFile,
    /// Give each key the full TTL that the file records for it. By default, the time since the file's timestamp is
    /// subtracted, and keys that have expired are skipped
    #[arg(long)]
    pub(super) keep_ttls: bool,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub(super) in_flight: u64,
    /// Seconds for which the write of a key is retried
    #[arg(long, default_value_t = 60, value_parser = values::parse_seconds)]
    pub(super) give_up: u64,
}

/// The flags that make a write depend on the key's existence or version. At most one may be given.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(multiple = false)]
pub struct WriteCondition {
    /// Write only if the key does not exist
    #[arg(long)]
    if_absent: bool,
    /// Write only if the key exists
    #[arg(long)]
    if_present: bool,
    /// Only if its value has this version, which `get --print-version` prints
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
}

impl WriteCondition {
    fn header(self) -> Option<(&'static str, String)> {
        match self.if_version {
            Some(version) => Some(("if-match", format!("\"{version}\""))),
            None if self.if_absent => Some(("if-none-match", "*".into())),
            None => self.if_present.then(|| ("if-match", "*".into())),
        }
    }
}

pub(super) async fn run(env: &Platform, nodes: &[String], command: KeyCommand) -> CommandStatus {
    let client = Client::with_env(env.clone(), nodes);
    match command {
        KeyCommand::Set { key, value, ttl, condition } => match read_value(value) {
            Ok(value) => print_key_write_result(set(&client, &key, &value, ttl, condition).await, &key, "written"),
            Err(exit_status) => exit_status,
        },
        KeyCommand::Get { key, print_version } => {
            match require_ok(client.request("GET", &path_for_get_request(&key), None, &[]).await) {
                Ok(response) => print_value(&key, &response, print_version),
                Err(exit_status) => exit_status,
            }
        }
        KeyCommand::Delete { key: Some(key), prefix: None, end: None, if_version } => print_key_write_result(
            delete(&client, &key, WriteCondition { if_version, ..WriteCondition::default() }).await,
            &key,
            "deleted",
        ),
        KeyCommand::Delete { key: Some(prefix), prefix: Some(None), .. }
        | KeyCommand::Delete { key: None, prefix: Some(Some(prefix)), .. } => {
            ranges::delete(&client, KeysToDelete::Prefix(prefix)).await
        }
        KeyCommand::Delete { key: Some(start), end: Some(end), .. } => {
            ranges::delete(&client, KeysToDelete::Between(start, end)).await
        }
        KeyCommand::Delete { .. } => usage_error("give either a key or --prefix PREFIX"),
        KeyCommand::Txn(options) => txn::txn(&client, options).await,
        KeyCommand::Lock(options) => lock::lock(env, &client, options).await,
        KeyCommand::Scan(options) => scan::scan(&client, options).await,
        KeyCommand::Watch(options) => watch::watch(env, &client, options).await,
        KeyCommand::Load(LoadArgs { file, keep_ttls, in_flight, give_up }) => match file.read() {
            Ok(pairs) => load::load(env, nodes, pairs, keep_ttls, retry_options(in_flight, give_up)).await,
            Err(error) => report_error(&error),
        },
        KeyCommand::Verify(VerifyArgs { file: None, delete_lost, .. }) => {
            scrub::verify(env, &client, delete_lost).await
        }
        KeyCommand::Verify(VerifyArgs { file: Some(file), in_flight, give_up, .. }) => match file.read() {
            Ok(pairs) => verify::verify(env, nodes, pairs, retry_options(in_flight, give_up)).await,
            Err(error) => report_error(&error),
        },
    }
}

/// Returns the value to write: the argument if there is one, and otherwise standard input. The argument `-` is rejected
/// as ambiguous if standard input is a pipe or a file.
fn read_value(argument: Option<String>) -> Result<Vec<u8>, CommandStatus> {
    // A terminal or `/dev/null` does not count as input: without an argument, the user has probably forgotten the
    // value.
    let has_input = !fs::metadata("/dev/stdin").is_ok_and(|input| input.file_type().is_char_device());
    if let Some(value) = argument {
        if value == "-" && has_input {
            return Err(usage_error(
                "to read standard input, give no VALUE; to write the value \"-\", pipe it in: printf - | ...",
            ));
        }
        return Ok(value.into_bytes());
    }
    if !has_input {
        return Err(usage_error("give a VALUE, or a pipe or a file as standard input"));
    }
    let mut value = Vec::new();
    match stdin().take(STDIN_VALUE_BYTES_MAX + 1).read_to_end(&mut value) {
        Ok(bytes) if bytes as u64 > STDIN_VALUE_BYTES_MAX => {
            Err(report_error("standard input is longer than any value may be"))
        }
        Ok(_) => Ok(value),
        Err(error) => Err(report_error(&format!("standard input: {error}"))),
    }
}

async fn set(
    client: &Client<Platform>,
    key: &str,
    value: &[u8],
    ttl: Option<Duration>,
    condition: WriteCondition,
) -> Result<Answer, RequestError> {
    let header = condition.header();
    // Use `/set` only for short text, and otherwise `PUT` the raw bytes. `/set` takes JSON, whose escapes could push a
    // long value over the size limit of a request body.
    if let Some(value) =
        out::as_plain_text(value).filter(|value| ttl.is_none() && header.is_none() && value.len() < 1 << 16)
    {
        return client.request("POST", "/set", None, show::json(Pair { key, value }).as_bytes()).await;
    }
    let ttl = ttl.map_or_else(String::new, |ttl| format!("?ttl={}s{}ms", ttl.as_secs(), ttl.subsec_millis()));
    let header = header.as_ref().map(|(name, tag)| (*name, tag.as_str()));
    client.request("PUT", &format!("{}{ttl}", key_path(key.as_bytes())), header, value).await
}

async fn delete(client: &Client<Platform>, key: &str, condition: WriteCondition) -> Result<Answer, RequestError> {
    match condition.header() {
        Some((name, tag)) => client.request("DELETE", &key_path(key.as_bytes()), Some((name, &tag)), &[]).await,
        None => client.request("POST", "/delete", None, show::json(Key { key }).as_bytes()).await,
    }
}

fn print_key_write_result(response: Result<Answer, RequestError>, key: &str, done: &str) -> CommandStatus {
    print_if_successful(response, format!("{} is {done}", printable(key)))
}

/// Prints the value or version from a `/get` response.
fn print_value(key: &str, response: &Answer, prints_version: bool) -> CommandStatus {
    let read: keys::Read = match decode(&response.body) {
        Ok(read) => read,
        Err(error) => return report_error(&error),
    };
    if !read.found {
        eprintln!("matrixkv: {key:?} is missing");
        return CommandStatus::NotFound;
    }
    let exact = read.value_base64.and_then(|base64| BASE64_STANDARD.decode(base64).ok());
    let value = exact.as_deref().unwrap_or(read.value.as_bytes());
    match (prints_version, response.version()) {
        (true, None) => return report_error("the response has no version; a proxy may have removed its ETag"),
        // Print the version as a string, since many JSON parsers round large integers.
        (true, Some(version)) if out::is_json_output() => {
            out::print(json!({ "key": key, "version": version.to_string() }))
        }
        (true, Some(version)) => out::print(version),
        _ if out::is_json_output() => out::print(String::from_utf8_lossy(&response.body)),
        _ if stdout().is_terminal() => {
            out::print(out::as_plain_text(value).map_or_else(|| out::escape(value), String::from))
        }
        _ => out::print_bytes(value),
    }
    CommandStatus::Done
}
