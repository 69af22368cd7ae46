//! `matrixkv ctl`: the command-line client, which talks to a cluster over HTTP.
//!
//! # Example: `matrixkv ctl drain node3`
//!
//! ```text
//! GET  /version     is the cluster new enough for this build?
//! GET  /stores      node3 is store 7
//! POST /operators   drain store 7
//! GET  /shards      repeated until no shard has a replica on store 7
//! ```
//!
//! 1. **Parse.** The `matrixkv` binary parses the command line into [`CtlArgs`], and calls [`ctl()`].
//! 2. **Connect.** `connect_and_run` loads the TLS files and the token, and picks the node on this machine if there is
//!    no `--node`. It fails if the cluster's version is too old, and otherwise calls `run`, which dispatches on the
//!    [`CtlCommand`].
//! 3. **Resolve.** `AdminClient::run_store_command` looks up the name `node3` in `/stores`. With the store's id it
//!    builds the request, `Admin::Drain`, and a `DesiredClusterState`: the cluster state that shows that the request
//!    has taken effect.
//! 4. **Send.** `run_command` posts the request, and retries while Prophet has no leader. If the response is lost, the
//!    request is not sent again, because a delayed copy could undo a later command.
//! 5. **Wait.** `poll_goal` checks the goal until the store is empty, and reports progress on standard error. If
//!    `--wait` expires first, it prints Prophet's explanation for a shard that has not moved.
//! 6. **Report.** The result is printed through [`out`], as text or as JSON. The command returns a `CommandStatus`,
//!    which [`ctl()`] turns into the exit code.
//!
//! Commands that only show something, such as `ctl stores`, skip steps 3 to 5: they pass the response of a `GET` to a
//! function in `show`.
//!
//! # Exit codes
//!
//! 0 done, 1 not done (or `verify` found differences), 2 the command line is wrong, 3 the outcome of a write is
//! unknown, 4 the key, shard, store or member does not exist, 5 the cluster is not healthy, 6 no node can be reached, 7
//! a lock was lost.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command line is at the edge: its own clock, files and processes"
)]

/// Shadows the standard macro in this module and its submodules, to escape control characters. A message may quote a
/// key, a file or a node's response, and a terminal must not interpret those.
macro_rules! eprintln {
    ($($message:tt)+) => { std::eprintln!("{}", matrixkv_base::text::printable_lines(&format!($($message)+))) };
}

mod args;
mod backup;
mod backup_output;
mod backups;
mod bench;
mod csv;
mod daily;
mod etcd;
mod goal;
mod help;
mod interrupt;
mod keys;
mod load;
mod lock;
pub mod memory;
mod operate;
pub mod out;
mod place;
mod process_tree;
mod progress;
mod ranges;
mod recover;
mod restore;
mod restore_args;
mod restore_keyspace;
mod restore_time;
mod restored;
mod rows;
mod s3;
mod scan;
mod scrub;
pub mod security;
mod settled;
mod show;
mod timeline;
mod top;
mod txn;
mod upgrade;
mod user;
pub mod values;
mod verify;
pub mod volatile;
mod waiting;
mod watch;

use std::{fmt::Display, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::{StreamExt, stream::FuturesUnordered};
use matrixkv_backup::RetryOptions;
use matrixkv_base::text::expand_home;
use matrixkv_client::{
    Client, Failure,
    api::{
        cluster::{Shards, StoreState},
        export::BackupCommand,
        operators::Admin,
    },
    http::{Answer, Connection, RequestError, format_error_response, host_of},
    parse_cluster_version,
};
use matrixkv_env::{
    Platform,
    real::{RealEnv, Tls, TlsFiles},
    within,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

pub use self::{
    args::{ConfigCommand, CtlArgs, CtlCommand, OutputFormat, ProphetMemberCommand, WaitArgs},
    backup::BackupArgs,
    keys::{KeyCommand, LoadArgs, WriteCondition},
    lock::LockArgs,
    restore_args::RestoreArgs,
    rows::RowsFile,
    scan::ScanArgs,
    txn::TxnArgs,
    watch::WatchArgs,
};
use self::{
    backup::At,
    goal::{AdminClient, DesiredClusterState, StoreRef},
    security::{authority::CertificateSubject, secret::Secret},
    show::{NodeNames, RenderedOutput},
    values::DEFAULT_HTTP_PORT,
};

/// How long `ctl` waits for any node to report its cluster version. The full timeout elapses only if all nodes hang.
const CLUSTER_VERSION_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a `ctl` command, which determines the process's exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandStatus {
    Done,
    Failed,
    Usage,
    /// A write may or may not have been applied.
    OutcomeUnknown,
    NotFound,
    Unhealthy,
    Unreachable,
    /// `ctl lock` lost its lock.
    LockLost,
    /// The exit code of the command that `ctl lock` ran.
    ChildExit(u8),
}

/// Runs a `ctl` command, and returns its exit code.
pub fn ctl(args: CtlArgs) -> ExitCode {
    if args.output == OutputFormat::Json {
        out::use_json();
    }
    let exit_status = connect_and_run(args).unwrap_or_else(|error| usage_error(&error));
    ExitCode::from(match exit_status {
        CommandStatus::Done => 0,
        CommandStatus::Failed => 1,
        CommandStatus::Usage => 2,
        CommandStatus::OutcomeUnknown => 3,
        CommandStatus::NotFound => 4,
        CommandStatus::Unhealthy => 5,
        CommandStatus::Unreachable => 6,
        CommandStatus::LockLost => 7,
        CommandStatus::ChildExit(code) => code,
    })
}

/// Sets up TLS, the token and the node addresses, and runs the command. An `Err` is a usage error.
fn connect_and_run(args: CtlArgs) -> Result<CommandStatus> {
    let tls_files = tls_files(&args)?;
    let tls = match tls_files.clone() {
        Some(files) if args.secret.is_some() => Some(Tls::issue(files.ca, Box::new(CertificateSubject::ctl()))?),
        Some(files) => Some(Tls::load(files, true)?),
        None => None,
    };
    if let CtlCommand::Backup(backup) = &args.command {
        backup.check_at()?;
        backup.check_directory()?;
    }
    // For a backup with `--at`, check the destination and then wait for the time of day. Do this before reading the
    // token, since the token's file may be replaced during the wait.
    if let CtlCommand::Backup(backup @ BackupArgs { at: Some(At::Daily(time)), .. }) = &args.command {
        let tried =
            crate::runtime().block_on(async { backup.check_place(&RealEnv::connected(None, None).into_platform()) });
        if let Err(error) = tried {
            return Ok(progress::failed(&error));
        }
        daily::wait_until(*time);
    }
    let token = load_auth_token(&args)?;
    // A cluster without users accepts an empty token, so mention an empty token file only if the command fails.
    let empty_file =
        args.token.as_deref().and_then(|given| given.strip_prefix("file:")).filter(|_| token.as_deref() == Some(""));
    // Allow a trailing comma in `--node`, but reject an empty value. Otherwise `--node "$UNSET"` would silently select
    // the node on this machine.
    let given = args.node.iter().enumerate().filter(|(index, node)| *index == 0 || !node.trim().is_empty());
    let given =
        given.map(|(_, node)| values::normalize_node_address(node, tls.is_some())).collect::<Result<Vec<_>, _>>()?;
    if let CtlCommand::User { command } = &args.command
        && let Err(error) = command.save_ca(tls_files.as_ref())
    {
        return Ok(operate::report_error(&error));
    }
    let exit_status = crate::runtime().block_on(async move {
        let env = RealEnv::connected(None, tls).into_platform();
        let needs_node =
            !matches!(args.command, CtlCommand::Backup(BackupArgs { verify: true, .. }) | CtlCommand::Backups { .. });
        let mut nodes = if given.is_empty() && needs_node { vec![local_node_address(&env).await] } else { given };
        if let Some(token) = token {
            nodes.iter_mut().for_each(|node| node.insert_str(0, &format!("{token}@")));
        }
        let waits_for_nodes = matches!(
            args.command,
            CtlCommand::Settled { .. }
                | CtlCommand::Backup(_)
                | CtlCommand::Restored { .. }
                | CtlCommand::Keys(KeyCommand::Load(_))
        );
        if needs_node
            && waits_for_nodes
            && let Some(error) = waiting::tls_handshake_error(&env, &nodes).await
        {
            return operate::report_error(&error);
        }
        // `ctl health` skips the version check, because it concerns one node and must stay a single cheap request.
        let needs_cluster = needs_node && !matches!(args.command, CtlCommand::Health { .. });
        if needs_cluster && let Err(error) = check_version(&env, &nodes).await {
            return operate::report_error(&error);
        }
        if args.secret.is_some() && matches!(args.command, CtlCommand::User { command: user::UserCommand::Add { .. } })
        {
            user::wait_for_cluster(&env, &nodes).await;
        }
        // Box the future. The runtime polls it from several places, and each would otherwise inline its own copy of all
        // commands.
        let command: std::pin::Pin<Box<dyn Future<Output = CommandStatus>>> = Box::pin(run(&env, &nodes, args.command));
        command.await
    });
    if let Some(path) = empty_file.filter(|_| exit_status == CommandStatus::Failed) {
        eprintln!("matrixkv: no token was sent, since the file {path} is empty");
    }
    Ok(exit_status)
}

/// Returns the TLS files that the options specify. With `--secret`, the secret file serves as the CA file.
fn tls_files(args: &CtlArgs) -> Result<Option<TlsFiles>> {
    let paths = [&args.secret, &args.ca, &args.cert, &args.private_key];
    match paths.map(|path| path.as_deref().map(expand_home)) {
        [None, None, None, None] => Ok(None),
        [Some(ca), None, None, None] | [None, Some(ca), None, None] => Ok(Some(TlsFiles { ca, own: None })),
        [None, Some(ca), Some(cert), Some(key)] => Ok(Some(TlsFiles { ca, own: Some((cert, key)) })),
        [Some(_), ..] => bail!("--secret excludes --ca, --cert and --key; each may also come from its variable"),
        [None, ..] => bail!("--cert and --key must be given together, and require --ca"),
    }
}

/// Returns the token from `--token`, or else the one in the `--secret` file. The file's token is not used if an address
/// in `--node` has its own token, nor for health checks, which need none and must keep working after the file's token
/// has been rotated.
fn load_auth_token(args: &CtlArgs) -> Result<Option<String>> {
    if let Some(given) = &args.token {
        return values::parse_inline_or_file_token(given).map(Some);
    }
    let is_health_check = matches!(args.command, CtlCommand::Health { .. });
    match &args.secret {
        Some(path) if !is_health_check && !args.node.iter().any(|node| node.contains('@')) => {
            Ok(Secret::read(&expand_home(path))?.token)
        }
        _ => Ok(None),
    }
}

/// Fails if a node reports a cluster version that is too old for this build. Other errors are ignored: the command runs
/// into them too, and decides for itself whether to wait or fail.
async fn check_version(env: &Platform, nodes: &[String]) -> Result<()> {
    let request_version =
        async |node: &[String]| (host_of(&node[0]).to_owned(), send_request(env, node, "GET", "/version", &[]).await);
    let mut responses: FuturesUnordered<_> = nodes.chunks(1).map(request_version).collect();
    let first_version = async {
        while let Some((host, response)) = responses.next().await {
            if let Ok(Ok(version)) = response.as_ref().map(parse_cluster_version) {
                return version.ensure_supported().map_err(|old| {
                    anyhow!(
                        "{host}: {old}. Until then, use the ctl of the cluster's own release. If the other nodes are \
                         upgraded already, restart only this one"
                    )
                });
            }
        }
        Ok(())
    };
    within(env, CLUSTER_VERSION_FETCH_TIMEOUT, first_version).await.unwrap_or(Ok(()))
}

/// Finds the address of the node on this machine. In a container the node may listen only on the container's host name,
/// so that is tried after loopback.
async fn local_node_address(env: &Platform) -> String {
    let local = format!("127.0.0.1:{DEFAULT_HTTP_PORT}");
    let names = ["MATRIXKV_HOST", "HOSTNAME"].into_iter().filter_map(|variable| std::env::var(variable).ok());
    for address in std::iter::once(local.clone()).chain(names.map(|name| format!("{name}:{DEFAULT_HTTP_PORT}"))) {
        if Connection::open(env, &address).await.is_ok() {
            return address;
        }
    }
    local
}

async fn run(env: &Platform, nodes: &[String], command: CtlCommand) -> CommandStatus {
    let get = async |path: &str| send_request(env, nodes, "GET", path, &[]).await;
    match command {
        CtlCommand::Status { can_stop: None } => {
            print_response(get("/status").await, |status| show::render_status(status, env.unix_time()))
        }
        CtlCommand::Status { can_stop: Some(node) } => {
            let response = get(&format!("/status?can-stop={}", utf8_percent_encode(&node, NON_ALPHANUMERIC))).await;
            let is_missing = matches!(response, Ok(Answer { status: 404, .. }));
            let exit_status = print_response(response, |status| show::render_can_stop(status, &node));
            if is_missing { CommandStatus::NotFound } else { exit_status }
        }
        CtlCommand::Keys(command) => keys::run(env, nodes, command).await,
        CtlCommand::Shards { local } => {
            let path = if local { "/shards?local=true" } else { "/shards" };
            let names = fetch_node_names(env, nodes).await;
            print_response(get(path).await, |shards| show::render_shards(shards, &names))
        }
        CtlCommand::Where { key } => {
            let names = fetch_node_names(env, nodes).await;
            print_response(get("/shards").await, |shards| show::render_shard_for_key(shards, &key, &names))
        }
        CtlCommand::Shard { id, explain } => {
            let names = fetch_node_names(env, nodes).await;
            match print_response(get("/shards").await, |shards| show::render_shard_by_id(shards, id, &names)) {
                CommandStatus::Done if explain => print_response(get(&format!("/explain?shard={id}")).await, |lines| {
                    show::render_explanation(lines, &names)
                }),
                exit_status => exit_status,
            }
        }
        CtlCommand::Split { key, wait } => wait.admin_client(env, nodes).split(&key).await,
        CtlCommand::Merge { key, wait } => wait.admin_client(env, nodes).merge(&key).await,
        CtlCommand::TransferLeader { shard, store, wait } => {
            let build_command = |store: StoreRef| {
                (Admin::TransferLeader { shard, store: store.id }, DesiredClusterState::IsLeader { shard, store })
            };
            wait.admin_client(env, nodes).run_replica_command(shard, &store, build_command).await
        }
        CtlCommand::AddReplica { shard, store, wait } => {
            let build_command = |store: StoreRef| {
                (Admin::AddReplica { shard, store: store.id }, DesiredClusterState::HasVoter { shard, store })
            };
            wait.admin_client(env, nodes).run_replica_command(shard, &store, build_command).await
        }
        CtlCommand::RemoveReplica { shard, store, wait } => {
            let build_command = |store: StoreRef| {
                (Admin::RemoveReplica { shard, store: store.id }, DesiredClusterState::HasNoReplica { shard, store })
            };
            wait.admin_client(env, nodes).run_replica_command(shard, &store, build_command).await
        }
        CtlCommand::Drain { store, wait } => {
            let build_command =
                |store: StoreRef| (Admin::Drain { store: store.id }, DesiredClusterState::StoreEmpty { store });
            let exit_status = wait.admin_client(env, nodes).run_store_command(&store, build_command).await;
            if let (CommandStatus::Done, Ok(status)) = (&exit_status, waiting::fetch_json(env, nodes, "/status").await)
            {
                show::zone_notices(&status).for_each(|notice| eprintln!("{notice}"));
            }
            exit_status
        }
        CtlCommand::Undrain { store, wait } => {
            let state = StoreState::Up;
            let build_command = |store: StoreRef| {
                (Admin::Undrain { store: store.id }, DesiredClusterState::StoreInState { store, state })
            };
            wait.admin_client(env, nodes).run_store_command(&store, build_command).await
        }
        CtlCommand::RemoveStore { store, wait } => {
            let state = StoreState::Removed;
            let build_command = |store: StoreRef| {
                (Admin::RemoveStore { store: store.id }, DesiredClusterState::StoreInState { store, state })
            };
            wait.admin_client(env, nodes).run_store_command(&store, build_command).await
        }
        CtlCommand::Recover { stores, yes, wait } => wait.admin_client(env, nodes).recover(&stores, yes).await,
        CtlCommand::Restored { without, accept_loss, wait } => {
            wait.admin_client(env, nodes).wait_until_restored(without, accept_loss).await
        }
        CtlCommand::Bench { clients, keys, value_bytes, seconds, rate, reads: read_percent } => {
            let clients = clients as usize;
            let value_bytes = value_bytes as usize;
            let duration = Duration::from_secs(seconds);
            let load = bench::BenchOptions {
                clients,
                key_count: keys,
                value_bytes,
                duration,
                requests_per_second: rate,
                read_percent,
            };
            bench::bench(env, nodes, load).await
        }
        CtlCommand::Settled { replicas, stores, even: tolerance_percent, calm, wait } => {
            let quiet_period = Duration::from_secs(calm);
            let timeout = Duration::from_secs(wait);
            let options = settled::SettledClusterCriteria {
                replicas_per_shard: (replicas > 0).then_some(replicas as usize),
                required_up_stores: stores,
                tolerance_percent,
                quiet_period,
                timeout,
            };
            settled::wait_until_settled(env, nodes, options).await
        }
        CtlCommand::Config { command: ConfigCommand::Show } => {
            print_response(get("/config").await, show::render_settings)
        }
        CtlCommand::Config { command: ConfigCommand::Set { key, value, wait } } => {
            wait.admin_client(env, nodes).set_setting(&key, &value).await
        }
        CtlCommand::Operators => {
            let names = fetch_node_names(env, nodes).await;
            print_response(get("/operators").await, |operators| show::render_operators(operators, &names))
        }
        CtlCommand::Timeline => {
            let names = fetch_node_names(env, nodes).await;
            print_response(get("/timeline").await, |timeline| timeline::render_timeline(timeline, &names))
        }
        CtlCommand::User { command } => user::run(env, nodes, command).await,
        CtlCommand::Etcd { command } => etcd::run(env, nodes, command).await,
        CtlCommand::Top { once } => top::top(env, nodes, once).await,
        CtlCommand::Upgrade { finish: false, .. } => upgrade::show_upgrade_status(env, nodes).await,
        CtlCommand::Upgrade { wait, .. } => {
            upgrade::finish_upgrade(env, nodes, Duration::from_secs(wait.seconds)).await
        }
        CtlCommand::Stores => print_response(get("/stores").await, show::render_stores),
        CtlCommand::Prophet { change: Some(ProphetMemberCommand::Remove { member, wait }) } => {
            wait.admin_client(env, nodes).remove_member(&member).await
        }
        CtlCommand::Prophet { change: None } => print_response(get("/prophet").await, show::render_prophet_members),
        CtlCommand::Health { strict: true, .. } => {
            print_if_successful(get("/ready?strict=true").await, "the node is ready".to_owned())
        }
        CtlCommand::Health { ready, .. } => {
            let (path, output) = if ready { ("/ready", "ready") } else { ("/health", "alive") };
            print_if_successful(get(path).await, format!("the node is {output}"))
        }
        CtlCommand::Backup(args) => backup::backup(env, nodes, args).await,
        CtlCommand::Backups { dir } => backups::list(env, &dir),
        CtlCommand::Restore(args) => restore::restore(env, nodes, args).await,
        CtlCommand::Open => {
            let body = show::json(BackupCommand::Open {});
            let response = send_request(env, nodes, "POST", "/backups", body.as_bytes()).await;
            print_if_successful(response, "the cluster is open to clients".to_owned())
        }
    }
}

fn retry_options(in_flight: u64, give_up_seconds: u64) -> RetryOptions {
    RetryOptions { in_flight: in_flight as usize, give_up: Duration::from_secs(give_up_seconds) }
}

impl WaitArgs {
    fn admin_client<'a>(&self, env: &'a Platform, nodes: &'a [String]) -> AdminClient<'a> {
        AdminClient { env, nodes, timeout: Duration::from_secs(self.seconds) }
    }
}

/// Fetches the node names of all stores. Returns an empty map if the request fails.
async fn fetch_node_names(env: &Platform, nodes: &[String]) -> NodeNames {
    let response = send_request(env, nodes, "GET", "/stores", &[]).await;
    NodeNames::new(response.ok().and_then(|response| decode(&response.body).ok()).unwrap_or_default())
}

/// Prints a response, rendered by `show`, or the reason why the request failed. JSON output is passed through as the
/// node sent it, including fields that this build does not know.
fn print_response<T: DeserializeOwned>(
    response: Result<Answer, RequestError>,
    show: impl FnOnce(T) -> RenderedOutput,
) -> CommandStatus {
    let body = match require_ok(response) {
        Ok(response) => response.body,
        Err(exit_status) => return exit_status,
    };
    let RenderedOutput { lines, status, selected_shard_index } = match decode(&body) {
        Ok(response) => show(response),
        Err(error) => {
            if out::is_json_output() && decode::<Value>(&body).is_ok() {
                out::print(String::from_utf8_lossy(&body));
            }
            return operate::report_error(&error);
        }
    };
    if let Some(index) = selected_shard_index.filter(|_| out::is_json_output()) {
        out::print(&decode::<Shards<Value>>(&body).expect("the shards were decoded before").all()[index]);
    } else if out::is_json_output() && status != CommandStatus::NotFound {
        out::print(String::from_utf8_lossy(&body));
    } else if status == CommandStatus::NotFound {
        lines.iter().for_each(|line| eprintln!("matrixkv: {line}"));
    } else {
        lines.iter().for_each(out::print);
    }
    status
}

/// Prints `lines` if the request succeeded, and otherwise the error. For responses whose status code is all that
/// matters.
fn print_if_successful(response: Result<Answer, RequestError>, lines: impl Into<RenderedOutput>) -> CommandStatus {
    print_response(response, |_: IgnoredAny| lines.into())
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).context("this build cannot read the answer")
}

/// The hint that is appended to an authentication error.
const TOKEN_HINT: &str = "give a token with --token or MATRIXKV_TOKEN";

/// Returns the response if its status is 200. Otherwise prints the error, and returns the status with which the command
/// should exit.
fn require_ok(response: Result<Answer, RequestError>) -> Result<Answer, CommandStatus> {
    let (message, exit_status) = match response {
        Ok(response @ Answer { status: 200, .. }) => return Ok(response),
        Ok(Answer { status: 504, body, .. }) => (format_error_response(504, &body), CommandStatus::OutcomeUnknown),
        Ok(Answer { status: 401, body, .. }) => {
            (format!("{}; {TOKEN_HINT}", format_error_response(401, &body)), CommandStatus::Failed)
        }
        Ok(Answer { status, body, .. }) => (format_error_response(status, &body), CommandStatus::Failed),
        Err(error @ RequestError::NotSent(_)) => (error.to_string(), CommandStatus::Unreachable),
        Err(error @ RequestError::Lost(_)) => {
            (format!("{error}; if it was a write, it may or may not have happened"), CommandStatus::OutcomeUnknown)
        }
    };
    eprintln!("matrixkv: {message}");
    Err(exit_status)
}

/// Prints the error of a failed client call, with a hint if a token is missing.
fn report_failure(failure: &Failure) -> CommandStatus {
    match failure {
        Failure::Unauthenticated(_) => eprintln!("matrixkv: {failure}; {TOKEN_HINT}"),
        _ => eprintln!("matrixkv: {failure}"),
    }
    CommandStatus::Failed
}

/// Prints why a command's first request got no response from any node.
fn report_no_response(error: &RequestError) -> CommandStatus {
    eprintln!("matrixkv: {error}");
    if matches!(error, RequestError::NotSent(_)) { CommandStatus::Unreachable } else { CommandStatus::Failed }
}

/// Prints a usage error.
fn usage_error(error: &(impl Display + ?Sized)) -> CommandStatus {
    eprintln!("matrixkv: {error:#}");
    CommandStatus::Usage
}

/// Sends a request to the first reachable node.
async fn send_request(
    env: &Platform,
    nodes: &[String],
    method: &str,
    path: &str,
    body: &[u8],
) -> Result<Answer, RequestError> {
    Client::with_env(env.clone(), nodes).request(method, path, None, body).await
}

/// Returns the path `/get?key=...`, with `key` percent-encoded.
pub fn path_for_get_request(key: &str) -> String {
    format!("/get?key={}", utf8_percent_encode(key, NON_ALPHANUMERIC))
}

/// Creates a tokio runtime with one thread per core. More threads would only add wakeups.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().expect("failed to create the tokio runtime")
}

/// Returns whether this process runs in the MatrixKV container image.
pub fn is_in_container_image() -> bool {
    std::env::var(matrixkv_base::config::CONTAINER_IMAGE_VARIABLE).is_ok_and(|value| value == "true")
}
