//! Runs one node until it is stopped.

use std::{
    os::unix::process::CommandExt as _,
    panic::AssertUnwindSafe,
    process::{Command, ExitCode},
    time::Duration,
};

use futures_util::FutureExt;
use matrixkv_base::{
    config::{Config, LoadedConfig},
    planted,
    types::ClusterVersion,
};
use matrixkv_env::{
    Platform, SignalSender,
    real::{RealEnv, os},
};
use matrixkv_node::{NodeError, NodeOptions, port::FileDescriptorLimits};
use rustix::process::{Resource, Rlimit};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    NodeArgs,
    log::Log,
    memory, own_address, run_as,
    security::{self, PortSecurity},
    volatile::Mounts,
};

/// How long to wait for the runtime's remaining tasks when the node exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a node. The exit code is 0 after a requested shutdown, and 1 if the node could not start or failed.
pub fn serve(args: NodeArgs, log: &Log) -> ExitCode {
    std::panic::set_hook(Box::new(log_panic));
    if args.die_with_parent
        && let Err(error) = os::terminate_with_parent()
    {
        eprintln!("matrixkv: cannot ask for a signal when the parent process ends: {error}");
    }
    let (LoadedConfig { mut config, warnings, .. }, http_address) = match args.load() {
        Ok(loaded) => loaded,
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    let as_root = match run_as::switch_user(&config.dir_data) {
        Ok(warning) => warning,
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    log.set_node_name(&config.prophet.name);
    as_root.iter().for_each(|warning| tracing::warn!("{warning}"));
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if let Err(error) = matrixkv_base::config::host_port_from_url(&format!("http://{http_address}")) {
        eprintln!("matrixkv: --addr = {http_address:?}: {error}");
        return ExitCode::from(2);
    }
    config.http_address = Some(http_address.clone());
    if let Some(volatility) = Mounts::read().why_not_durable(&config.dir_data) {
        config.volatile_data_reason = Some(volatility.reason());
        tracing::warn!("{}", volatility.warning(&config.dir_data));
    }
    if !config.security.token_auth {
        tracing::warn!("security.token-auth = false: this node checks no tokens, and every client has all rights");
    }
    raise_fd_limit(&mut config);
    config.limits.memory_max = config.limits.memory_max.or_else(memory::default_memory_limit);
    if let Some(bytes) = config.limits.memory_max {
        memory::configure_allocator(bytes);
    }
    if let Some(bytes) = args.shard_capacity {
        config.set_shard_capacity(bytes);
    }
    let runtime = super::runtime();
    let port_security = match runtime.block_on(security::secure_ports(&mut config)) {
        Ok(port_security) => port_security,
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            shut_down_runtime(runtime);
            return ExitCode::FAILURE;
        }
    };
    port_security.warning.iter().for_each(|warning| tracing::warn!("{warning}"));
    config.address_mistake_warning = runtime.block_on(own_address::misconfigured_address_warning(&config));
    let options = NodeOptions { config, http_address, newest_supported_version: ClusterVersion::NEWEST_SUPPORTED };
    let outcome = runtime.block_on(run(options, port_security));
    shut_down_runtime(runtime);
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(NodeFailure::Corrupt(reason)) => {
            tracing::error!("this node starts again: {reason}");
            tracing::error!("this node ends, since it cannot start again: {}", restart_process(log));
            ExitCode::FAILURE
        }
        Err(NodeFailure::Other(error)) => {
            // Log the error instead of using `eprintln`, which could block, and panics if standard error is not
            // writable.
            tracing::error!("this node ends: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The reason why a node exited without being asked to.
enum NodeFailure {
    Other(String),
    /// A data file is corrupt, and the process should restart itself. See [`NodeError::Corrupt`].
    Corrupt(String),
}

/// Re-executes this program in the same process, so that a repair needs no supervisor. `exec` also terminates all
/// threads and closes their files. Returns only on failure.
fn restart_process(log: &Log) -> std::io::Error {
    log.flush();
    let mut args = std::env::args_os();
    match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(args.next().unwrap_or_default()).args(args).exec(),
        Err(error) => error,
    }
}

/// Raises the file descriptor limit to its hard limit. If that is low, reduces the limits on connections and watchers,
/// so that clients leave enough descriptors for peers and data files.
fn raise_fd_limit(config: &mut Config) {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let hard_limit = limit.maximum.unwrap_or(u64::MAX);
    let raised = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let descriptors = if raised.is_ok() { hard_limit } else { limit.current.unwrap_or(u64::MAX) };
    let shares = FileDescriptorLimits::of(config, usize::try_from(descriptors).unwrap_or(usize::MAX));
    let connections = shares.connections_max;
    let watchers = shares.watchers_max;
    if connections < config.limits.connections_max {
        let configured = config.limits.connections_max;
        tracing::warn!(
            "only {descriptors} files may be open (ulimit -n): limits.connections-max is {connections}, not {configured}"
        );
        config.limits.connections_max = connections;
    }
    if watchers < config.limits.watchers_max {
        let configured = config.limits.watchers_max;
        tracing::warn!(
            "only {descriptors} files may be open (ulimit -n): limits.watchers-max is {watchers}, not {configured}"
        );
        config.limits.watchers_max = watchers;
    }
}

/// Logs a panic as one line.
fn log_panic(panic: &std::panic::PanicHookInfo) {
    let location = panic.location().map(ToString::to_string);
    let message = panic.payload_as_str();
    let backtrace = std::backtrace::Backtrace::capture();
    let trace = match backtrace.status() {
        std::backtrace::BacktraceStatus::Captured => format!("\n{backtrace}"),
        _ => String::new(),
    };
    tracing::error!(
        "panicked at {}: {}{trace}",
        location.unwrap_or_default(),
        message.unwrap_or("no reason was given")
    );
}

/// Shuts the runtime down, dropping the remaining tasks. Their connections close immediately, even if a thread is stuck
/// in the kernel and the process cannot exit yet.
fn shut_down_runtime(runtime: tokio::runtime::Runtime) {
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
}

async fn run(options: NodeOptions, port_security: PortSecurity) -> Result<(), NodeFailure> {
    let stop = SignalSender::new();
    let stopped = stop.signal();
    tokio::spawn(async move {
        next_signal().await;
        stop.raise();
        // A second signal skips the graceful shutdown.
        next_signal().await;
        std::process::exit(1);
    });
    if let Some(tls) = port_security.tls.clone() {
        tokio::spawn(tls.run_reload_loop());
    }
    let env = RealEnv::for_node(port_security.tls, port_security.filter);
    ignore_sighup(&env.clone().into_platform());
    // Poll the node's future on the main thread. The node's other tasks run on other threads, so their blocking system
    // calls cannot stall it.
    let running =
        AssertUnwindSafe(matrixkv_server::run(env.clone().into_platform(), options, stopped.clone())).catch_unwind();
    let panicked = tokio::select! {
        biased;
        outcome = running => match outcome {
            Ok(Err(error @ NodeError::Corrupt { .. })) if !stopped.is_raised() => {
                return Err(NodeFailure::Corrupt(error.to_string()));
            }
            Ok(outcome) => return outcome.map_err(|error| NodeFailure::Other(error.to_string())),
            Err(_) => "node",
        },
        task = env.wait_for_task_panic() => task,
    };
    // Exit, because some requests would hang forever without the task that panicked.
    Err(NodeFailure::Other(format!("the task {panicked:?} has panicked; this is a bug, please report it")))
}

/// Logs and ignores SIGHUP, which administrators and logrotate send to make a daemon reload its files. By default the
/// signal would terminate the process without a log line, and systemd would count that as a clean exit.
fn ignore_sighup(env: &Platform) {
    let mut hangups = signal(SignalKind::hangup()).expect("failed to install the SIGHUP handler");
    env.spawn("SIGHUP handler", async move {
        while hangups.recv().await.is_some() {
            planted!(PanicOnHangup, panic!("the SIGHUP handler panics on purpose"));
            tracing::warn!(
                "SIGHUP is ignored: certificates are read again whenever they change, and the configuration at the \
                 next start. SIGTERM stops this node"
            );
        }
    });
}

/// Resolves at the next SIGTERM or SIGINT.
pub(super) async fn next_signal() {
    matrixkv_env::real::stop_signal().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a thread that hangs is what is tested")]
    fn shutdown_closes_connections_despite_a_hung_thread() {
        use std::io::Read as _;
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let mut client = runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (served, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                served.readable().await.unwrap();
                std::future::pending::<()>().await;
                drop(served);
            });
            client
        });
        runtime.spawn_blocking(|| std::thread::sleep(Duration::from_secs(3600)));
        shut_down_runtime(runtime);
        client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap(), 0, "the connection is closed though a thread still hangs");
    }
}
