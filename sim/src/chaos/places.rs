//! The ports, directories and server binary of a run's processes.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    net::{Ipv4Addr, TcpListener},
    ops::{Range, RangeInclusive},
    path::{Path, PathBuf},
};

use crate::{foreign::Ports, knobs::Place, run::is_quick_build};

/// Number of ports per node. In order: HTTP, the proxies of the five internal ports, a reserved port, the Redis and
/// etcd client ports, and the five internal ports themselves.
pub const PORTS: u16 = 14;

/// Offsets from the HTTP port at which other nodes reach a MatrixKV node. Proxies listen there. Nodes never dial each
/// other's HTTP port: they discover Prophet's members at its client URL, which is one of these.
pub const INNER: RangeInclusive<u16> = 1..=5;

/// Offset of the advertised Raft port from the HTTP port.
pub const RAFT: u16 = 1;

/// Offset from a proxy's port to the internal port that the MatrixKV node binds. Both are on 127.0.0.1, because macOS
/// has no other loopback address.
pub const BIND_OFFSET: u16 = 8;

/// The lowest port to try. It is below the ephemeral port range.
const FIRST_PORT: u16 = 20_000;

/// Number of port blocks to try.
const BLOCKS: u16 = 100;

/// Offset from the HTTP port of a port that stays bound, so that no other run takes the node's ports before they are
/// open.
const RESERVED: u16 = 6;

/// The ports and file paths of a run's nodes.
pub struct Places {
    first: u16,
    folder: PathBuf,
    _reserved: Vec<TcpListener>,
}

impl Places {
    /// Finds and reserves a block of free ports for `nodes` nodes whose files are under `folder`.
    pub fn find(nodes: usize, folder: &Path) -> Result<Self, String> {
        let size = PORTS * nodes as u16;
        // Start at a block that depends on the pid, so that concurrent runs rarely try the same block first.
        let start = std::process::id() as u16 % BLOCKS;
        let mut blocks = (0..BLOCKS).map(|block| FIRST_PORT + (start + block) % BLOCKS * size);
        let found = blocks.find_map(|first| Some((first, reserve(first..first + size)?)));
        let (first, reserved) =
            found.ok_or_else(|| format!("no {size} ports in a row are free on 127.0.0.1 above {FIRST_PORT}"))?;
        Ok(Places { first, folder: folder.to_owned(), _reserved: reserved })
    }

    /// Returns the address and data directory of `node`.
    pub fn of(&self, node: usize) -> Place {
        let data = self.folder.join(format!("node{node}")).display().to_string();
        let host = Ipv4Addr::LOCALHOST.to_string();
        Place { bind: host.clone(), host, port: self.first + PORTS * node as u16, bind_offset: BIND_OFFSET, data }
    }

    /// Returns the `host:port` at offset `port` from the HTTP port of `node`.
    pub fn address(&self, node: usize, port: u16) -> String {
        let place = self.of(node);
        format!("{}:{}", place.host, place.port + port)
    }

    /// Returns the ports of `node` for a store other than MatrixKV.
    pub fn ports(&self, node: usize) -> Ports {
        let clients = self.of(node).port;
        Ports { clients, peers: clients + 1, proxy: clients + 2 }
    }

    /// Returns the path of the configuration file of `node`.
    pub fn config(&self, node: usize) -> PathBuf {
        self.file(&format!("node{node}.toml"))
    }

    /// Returns the path of the log of `node`.
    pub fn log(&self, node: usize) -> PathBuf {
        self.file(&format!("node{node}.log"))
    }

    /// Returns the path of a file in the run's directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}

/// Binds the reserved ports of a block. Returns `None` if any port in the block is in use.
fn reserve(block: Range<u16>) -> Option<Vec<TcpListener>> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let reserved = block.clone().skip(RESERVED.into()).step_by(PORTS.into()).map(bind).collect::<Option<_>>()?;
    let mut others = block.clone().filter(|port| (port - block.start) % PORTS != RESERVED);
    others.all(|port| bind(port).is_some()).then_some(reserved)
}

/// Returns the path of the server binary: the one next to this executable, or else the one on `PATH`. Under
/// `cargo run`, first builds the server with the same profile as this executable.
pub fn server() -> Result<PathBuf, String> {
    let own = std::env::current_exe().map_err(|error| format!("this program's own path: {error}"))?;
    let folder = own.parent().ok_or("this program has no folder")?;
    if is_quick_build() {
        build_as_demo()?;
    }
    // An installed simulator sees `CARGO` too when the tests of another project run it.
    if let Some(cargo) = std::env::var_os("CARGO").filter(|_| !is_quick_build() && folder.join("build").is_dir()) {
        build(Path::new(&cargo), folder)?;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).filter(|folder| folder.is_absolute());
    let mut candidates = [folder.to_owned()].into_iter().chain(on_path).map(|folder| folder.join("matrixkv"));
    candidates.find(|server| server.is_file()).ok_or_else(|| {
        format!(
            "matrixkv is missing in {} and on PATH: build or install that package too, or name the program with --server",
            folder.display()
        )
    })
}

/// Builds the server through `cargo demo`, which shares its compiled libraries with `cargo sim`. Any other command
/// would rebuild them.
fn build_as_demo() -> Result<(), String> {
    let cargo = PathBuf::from(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    run_cargo(nested_cargo(&cargo).args(["demo", "--help"]).stdout(std::process::Stdio::null()))
}

/// Returns a cargo command for use inside a program that cargo itself runs, without the environment variables that
/// describe that program's package. The build script of ring watches them, so ring and all its dependents would
/// otherwise be rebuilt, both now and on the next run.
pub fn nested_cargo(cargo: &Path) -> std::process::Command {
    let is_of_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    let mut command = std::process::Command::new(cargo);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_of_package)) {
        command.env_remove(name);
    }
    command.env_remove("OUT_DIR");
    command
}

fn build(cargo: &Path, folder: &Path) -> Result<(), String> {
    let profile = folder.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let target = folder.parent().ok_or("this program is not in a target folder")?;
    let mut command = nested_cargo(cargo);
    command.args(["build", "--quiet", "-p", "matrixkv", "--bin", "matrixkv", "--target-dir"]).arg(target);
    command.args(["--profile", if profile == "debug" { "dev" } else { profile }]);
    if matrixkv::planted::CAN_PLANT_BUGS {
        command.args(["--features", "planted"]);
    }
    run_cargo(&mut command)
}

fn run_cargo(command: &mut std::process::Command) -> Result<(), String> {
    let status = command.status().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    if status.success() { Ok(()) } else { Err(format!("the server cannot be built: {status}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_cargo_does_not_hear_of_this_package() {
        let output = nested_cargo(Path::new("env")).output().unwrap();
        let seen = String::from_utf8_lossy(&output.stdout);
        let names = Vec::from_iter(seen.lines().filter_map(|line| Some(line.split_once('=')?.0)));
        assert!(names.contains(&"PATH"), "{names:?}");
        for name in ["CARGO_PKG_NAME", "CARGO_PKG_VERSION_MINOR", "CARGO_MANIFEST_DIR"] {
            assert!(!names.contains(&name), "{name} is passed on");
        }
    }
}
