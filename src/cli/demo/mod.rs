//! `matrixkv demo`: runs a real four-node cluster on loopback. Each node is a separate process, so that it can be
//! killed.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use matrixkv_env::real::RealEnv;
use tokio::process::{Child, Command};

use super::serve::next_signal;

mod chaos;
mod converged;
mod redis_port;

/// The number of nodes. All but the last are also members of Prophet.
const NODE_COUNT: u16 = 4;
/// The default number of replicas per shard.
const REPLICAS: usize = 3;
const HTTP_PORT: u16 = 8080;
/// The base of the demo's internal ports. The ports of node `i` are small offsets from this port plus `10 * i`.
const INTERNAL_PORT_BASE: u16 = 18_080;
/// The offset of the Redis port of node `i` from `INTERNAL_PORT_BASE + 10 * i`.
const REDIS_PORT_OFFSET: u16 = 6;
/// etcd's default port. The first node serves the etcd API here if the port is free, so that `etcdctl` needs no flag.
const DEFAULT_ETCD_PORT: u16 = 2379;
/// The offset of a node's etcd port from the base of its internal ports. Not used for a node that listens on
/// `DEFAULT_ETCD_PORT`.
const ETCD_PORT_OFFSET: u16 = 7;
/// How long to wait for all nodes to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a node to shut down before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The options of the demo.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Where data, configurations and logs go; by default a fresh folder that is removed at the end
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Kill a node again and again, and count the acknowledged writes that are lost
    #[arg(long)]
    pub chaos: bool,
}

/// Runs the demo until Ctrl-C or SIGTERM.
pub fn demo(args: DemoArgs) -> ExitCode {
    let runtime = matrixkv_ctl::runtime();
    match runtime.block_on(run(args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("matrixkv demo: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: DemoArgs) -> Result<()> {
    check_ports()?;
    let (dir, is_fresh) = match args.dir {
        Some(dir) => (dir, false),
        None => (std::env::temp_dir().join(format!("matrixkv-demo-{}", std::process::id())), true),
    };
    let mut nodes = Vec::new();
    for number in 0..NODE_COUNT {
        nodes.push(Node::start(&dir, number, find_etcd_port(number))?);
    }
    let outcome = supervise(&mut nodes, &dir, args.chaos).await;
    stop(&mut nodes).await;
    if is_fresh && outcome.is_ok() {
        fs::remove_dir_all(&dir).with_context(|| dir.display().to_string())?;
    }
    outcome
}

/// Fails if any required port is in use, before any node is started.
fn check_ports() -> Result<()> {
    let http = (0..NODE_COUNT).map(|number| HTTP_PORT + number);
    let inner = (0..NODE_COUNT)
        .flat_map(|number| (1..=REDIS_PORT_OFFSET).map(move |port| INTERNAL_PORT_BASE + 10 * number + port));
    for port in http.chain(inner) {
        std::net::TcpListener::bind(("127.0.0.1", port))
            .with_context(|| format!("127.0.0.1:{port} cannot be bound"))?;
    }
    Ok(())
}

/// Returns the Redis port of the node `number`.
fn redis_port_of(number: u16) -> u16 {
    INTERNAL_PORT_BASE + 10 * number + REDIS_PORT_OFFSET
}

/// Finds a free port for a node's etcd API. If there is none, the node runs without that API.
fn find_etcd_port(number: u16) -> Option<u16> {
    let own = INTERNAL_PORT_BASE + 10 * number + ETCD_PORT_OFFSET;
    let ports = if number == 0 { &[DEFAULT_ETCD_PORT, own][..] } else { &[own] };
    ports.iter().copied().find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
}

struct Node {
    number: u16,
    etcd_port: Option<u16>,
    child: Child,
    executable_path: PathBuf,
    /// The shell command with which the user can restart the node.
    command: String,
    has_exited: bool,
}

impl Node {
    fn start(dir: &Path, number: u16, etcd_port: Option<u16>) -> Result<Node> {
        fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        let config = dir.join(format!("node{number}.toml"));
        fs::write(&config, config_text(dir, number, etcd_port)).with_context(|| config.display().to_string())?;
        let log = dir.join(format!("node{number}.log"));
        let log =
            fs::File::options().create(true).append(true).open(&log).with_context(|| log.display().to_string())?;
        let program = std::env::current_exe().context("this program's own path")?;
        let address = format!("127.0.0.1:{}", HTTP_PORT + number);
        let arguments =
            [format!("--addr={address}"), format!("--cfg={}", config.display()), "--shard-capacity=1024".to_owned()];
        let mut command = Command::new(&program);
        for variable in matrixkv_base::config::known_variable_names() {
            command.env_remove(variable);
        }
        let child = command
            .args(&arguments)
            .arg("--die-with-parent")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the demo, which then shuts its nodes down
            // gracefully.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start node{number}"))?;
        let command = format!("{} {}", program.display(), arguments.join(" "));
        Ok(Node { number, etcd_port, child, executable_path: program.to_owned(), command, has_exited: false })
    }

    fn pid(&self) -> u32 {
        self.child.id().unwrap_or_default()
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", HTTP_PORT + self.number)
    }

    /// Returns the exit status if the node's process has exited. An exit is reported only once.
    fn poll_exit(&mut self) -> Option<String> {
        if self.has_exited {
            return None;
        }
        let status = self.child.try_wait().ok().flatten()?;
        self.has_exited = true;
        Some(status.to_string())
    }
}

/// Waits until the cluster can survive the loss of a node, prints commands to try, and then monitors the nodes until a
/// signal arrives.
async fn supervise(nodes: &mut [Node], dir: &Path, is_chaos: bool) -> Result<()> {
    println!("starting {NODE_COUNT} nodes; data, configurations and logs are in {}", dir.display());
    tokio::select! {
        biased;
        () = next_signal() => return Ok(()),
        served = wait_until_ready(nodes, dir) => served?,
    }
    print_instructions(nodes, redis_port::start_proxy().await);
    if is_chaos {
        return run_chaos(nodes, dir).await;
    }
    tokio::select! {
        biased;
        () = next_signal() => {}
        () = report_exits(nodes) => {}
    }
    println!("\nstopping");
    Ok(())
}

/// Kills and restarts nodes until a signal arrives. Fails if an acknowledged write was lost.
async fn run_chaos(nodes: &mut [Node], dir: &Path) -> Result<()> {
    let stats = Mutex::default();
    tokio::select! {
        biased;
        () = next_signal() => {}
        outcome = chaos::run(nodes, dir, &stats) => outcome?,
    }
    let stats: chaos::ChaosStats = stats.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!("\nstopping; {stats}");
    ensure!(!stats.has_lost_writes(), "writes were lost");
    Ok(())
}

async fn wait_until_ready(nodes: &mut [Node], dir: &Path) -> Result<()> {
    let env = RealEnv::new().into_platform();
    let began = std::time::Instant::now();
    loop {
        let mut waiting = None;
        for node in nodes.iter_mut() {
            if let Some(status) = node.poll_exit() {
                let log = dir.join(format!("node{}.log", node.number));
                let output = fs::read_to_string(&log).unwrap_or_default();
                let last = output.lines().last().unwrap_or("nothing").to_owned();
                bail!("node{} ended with {status}; its log {} ends: {last}", node.number, log.display());
            }
            if waiting.is_none() {
                waiting = converged::check_ready(&env, &node.address()).await.err();
            }
        }
        if waiting.is_none() {
            let members = usize::from(NODE_COUNT - 1);
            waiting = converged::check_fault_tolerant(&env, &nodes[0].address(), REPLICAS, members).await.err();
        }
        let Some(reason) = waiting else { return Ok(()) };
        ensure!(
            began.elapsed() <= START_TIMEOUT,
            "not all nodes are ready after {START_TIMEOUT:?}: {reason:#}; logs are in {}",
            dir.display()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_instructions(nodes: &[Node], has_usual_redis_port: bool) {
    println!("\nall nodes serve:\n");
    for node in nodes {
        println!("  node{}  http://{}  pid {}", node.number, node.address(), node.pid());
    }
    let [first, second, _, last] = nodes else { return };
    let ports = nodes.iter().filter_map(|node| node.etcd_port);
    let endpoints = ports.map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
    let etcd = match endpoints.is_empty() {
        true => "etcd's API is off, since its ports are taken.".to_owned(),
        false => format!("clients of etcd have keys of their own:\n\n  etcdctl --endpoints {endpoints} put k1 v1"),
    };
    let redis = match has_usual_redis_port {
        true => "redis-cli get k1".to_owned(),
        false => format!("redis-cli -p {} get k1", redis_port_of(second.number)),
    };
    let build = match env!("BUILD_PROFILE") == "debug" {
        true => "This is a development build, which is slower: measure only one made with --release.\n",
        false => "",
    };
    println!(
        "\nwatch it in a browser:\n\n  http://{first}/ui/\n\ntry:\n\n  curl -d '{{\"key\":\"k1\",\"value\":\"v1\"}}' http://{first}/set      # write on one node\n  \
         curl 'http://{second}/get?key=k1'                              # read on another\n  \
         {binary} ctl status --node {first}      # is the cluster healthy?\n  \
         {redis:<59}# with a client of Redis\n  \
         kill -9 {pid}                                             # kill node0 ...\n  \
         curl 'http://{last}/get?key=k1'                              # ... and read on\n\nstart it again:\n\n  {again}\n\n{etcd}\n\n\
         The demo is insecure: it has no TLS and no users, and listens on loopback only.\n\
         Its shards split at 1 KB, so that a few keys show how they spread; those of a real cluster hold megabytes.\n\
         {build}Ctrl-C stops the cluster.",
        first = first.address(),
        second = second.address(),
        binary = first.executable_path.display(),
        last = last.address(),
        pid = first.pid(),
        again = first.command,
    );
}

/// Prints a message whenever a node exits. Never returns.
async fn report_exits(nodes: &mut [Node]) {
    loop {
        for node in nodes.iter_mut() {
            if let Some(status) = node.poll_exit() {
                println!("node{} is gone ({status}); to start it again:\n\n  {}\n", node.number, node.command);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sends SIGTERM to all nodes, and kills those that do not exit in time.
async fn stop(nodes: &mut [Node]) {
    for node in nodes.iter().filter(|node| !node.has_exited) {
        let pid = i32::try_from(node.pid()).ok().and_then(rustix::process::Pid::from_raw);
        if let Some(pid) = pid {
            // Ignore errors, since the process may have exited already.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }
    for node in nodes.iter_mut().filter(|node| !node.has_exited) {
        if tokio::time::timeout(STOP_TIMEOUT, node.child.wait()).await.is_err() {
            println!("node{} did not stop in time; killing it", node.number);
            let _ = node.child.kill().await;
        }
    }
}

fn config_text(dir: &Path, number: u16, etcd_port: Option<u16>) -> String {
    let port = |offset: u16| INTERNAL_PORT_BASE + 10 * number + offset;
    let data = dir.join(format!("node{number}"));
    let member = if number < NODE_COUNT - 1 {
        let join = if number == 0 { String::new() } else { format!("http://127.0.0.1:{}", INTERNAL_PORT_BASE + 5) };
        format!(
            "prophet-node = true\nrpc-addr = \"127.0.0.1:{}\"\n\n[prophet.embed-etcd]\njoin = \"{join}\"\n\
             client-urls = \"http://127.0.0.1:{}\"\npeer-urls = \"http://127.0.0.1:{}\"\n",
            port(3),
            port(4),
            port(5)
        )
    } else {
        let urls: Vec<_> =
            (0..NODE_COUNT - 1).map(|i| format!("http://127.0.0.1:{}", INTERNAL_PORT_BASE + 10 * i + 4)).collect();
        format!("external-etcd = {urls:?}\n")
    };
    let etcd = etcd_port.map_or(String::new(), |port| format!("[etcd]\naddr = \"127.0.0.1:{port}\"\n\n"));
    format!(
        "# Written by `matrixkv demo`.\naddr-raft = \"127.0.0.1:{}\"\naddr-client = \"127.0.0.1:{}\"\ndir-data = {:?}\n\
         # Of the disk, so that one that is mostly full takes replicas as well.\ncapacity = \"1GB\"\n\n\
         # So that the cluster can get users without TLS.\n[security]\ntrusted-networks = [\"127.0.0.0/8\"]\n\n\
         [redis]\naddr = \"127.0.0.1:{}\"\n\n{etcd}\
         [replication]\nmax-peer-down-time = \"15s\"\n\n[prophet.schedule]\nmax-container-down-time = \"10s\"\n\n\
         [prophet]\nname = \"node{number}\"\nfounding-wait = \"1s\"\n{member}",
        port(1),
        port(2),
        data.display().to_string(),
        redis_port_of(number),
    )
}
