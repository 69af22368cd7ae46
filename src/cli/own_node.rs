//! Finds the node in this container, for a `ctl` that is given no `--node`. The image's health check cannot know the
//! node's port or certificates, so both are taken from the node's own command line and configuration.

use std::{fs, path::Path};

use matrixkv_base::config::Config;
use matrixkv_env::real::TlsFiles;

/// Returns the arguments of each `matrixkv` process in the container, in PID order.
pub fn command_lines() -> Vec<Vec<String>> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids: Vec<u32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable();
    let lines = pids.into_iter().filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
    let lines = lines.map(|line| line.split_terminator('\0').map(String::from).collect::<Vec<_>>());
    lines.filter(|line| line.first().is_some_and(|program| Path::new(program).ends_with("matrixkv"))).collect()
}

/// The address and TLS files with which `ctl` can connect to the local node.
pub struct LocalNode {
    pub address: String,
    pub tls: Option<TlsFiles>,
}

impl LocalNode {
    /// Derives the connection details from the node's configuration, and from the address `bound` on which its HTTP API
    /// listens.
    pub fn new(config: &Config, bound: &str) -> Option<LocalNode> {
        let security = config.security.clone();
        let tls = security.ca_path.map(|ca| TlsFiles { ca, own: security.cert_path.zip(security.key_path) });
        let (host, port) = bound.rsplit_once(':')?;
        let host = match host {
            // With TLS, use the advertised name, since that is the one in the node's certificate.
            "0.0.0.0" | "[::]" if tls.is_some() => config.addr_advertise_client.rsplit_once(':')?.0,
            // `[::]` also accepts IPv4, and a container may not have `[::1]`.
            "0.0.0.0" | "[::]" => "127.0.0.1",
            host => host,
        };
        Some(LocalNode { address: format!("{host}:{port}"), tls })
    }
}
