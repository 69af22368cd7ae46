//! Tries what a start needs beside a valid file: certificates, addresses and the data folder. It changes no data, and
//! disturbs no node that runs.
//!
//! A file is often checked on another machine, by another user, or while its node runs. An obstacle that this would
//! explain is a warning, and any other one is an error.

use std::{fs, io, net::SocketAddr, path::Path, time::Duration};

use futures_util::future::join_all;
use tokio::time::timeout;

use super::{
    own_address, run_as,
    security::{self, Protection},
    volatile::Mounts,
};
use crate::{
    config::Config,
    env::{
        Disk, Env,
        real::{ReadOnlyDisk, RealEnv, bind_socket},
    },
    node,
};

/// The time for a name server.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// The result of the checks.
#[derive(Default)]
pub struct Findings {
    /// The node would not start.
    pub errors: Vec<String>,
    /// The node would start with a risk, or it would not start here and now.
    pub warnings: Vec<String>,
}

/// Checks a configuration against this machine.
pub async fn preflight(config: &Config) -> Findings {
    let mut findings = Findings::default();
    findings.security(config).await;
    findings.addresses(config).await;
    findings.warnings.extend(own_address::doubt(config).await);
    findings.folder(config);
    findings.warnings.extend(Mounts::read().volatility(&config.dir_data).map(|why| why.warning(&config.dir_data)));
    findings
}

impl Findings {
    fn not_here(&mut self, why: String) {
        self.warnings.push(format!("a start here and now would fail: {why}"));
    }

    /// The configuration does not have `--addr`, so its default counts.
    async fn security(&mut self, config: &Config) {
        let mut config = config.clone();
        config.http_address.get_or_insert_with(|| "127.0.0.1:8080".into());
        match security::protect(&mut config).await {
            Err(error) => self.errors.push(error),
            Ok(Protection { warning: Some(warning), .. }) => self.warnings.push(warning),
            Ok(Protection { tls: Some(_), .. }) => {
                config.http_address = Some("0.0.0.0:8080".into());
                let error = security::protect(&mut config).await.err();
                self.warnings.extend(error.map(|error| format!("it starts only with a loopback --addr, or {error}")));
            }
            Ok(_) => {}
        }
    }

    async fn addresses(&mut self, config: &Config) {
        let tries =
            config.bound_addresses().into_iter().map(async |(key, address)| (key, address, bind(address).await));
        let mut bound: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, address, outcome) in join_all(tries).await {
            match outcome {
                Ok(socket) => {
                    let earlier = bound.iter().find(|(_, earlier)| collide(*earlier, socket));
                    let error = earlier.map(|(other, _)| format!("{key} = {address:?}: {other} has this address too"));
                    self.errors.extend(error);
                    bound.push((key, socket));
                }
                Err(error) => self.not_here(format!("{key}: cannot listen on {address}: {error}")),
            }
        }
    }

    fn folder(&mut self, config: &Config) {
        let folder = &config.dir_data;
        let env = RealEnv::new();
        let disk = ReadOnlyDisk::new(env.disk().clone());
        let usable = try_writing(folder).and_then(|()| disk.lock(&folder.join("LOCK")));
        let why = |error: io::Error| format!("dir-data = {folder:?} cannot be used: {error}");
        match usable {
            Ok(_lock) if folder.is_dir() => match node::doubt_of_folder(&env, &disk, config) {
                Ok(doubt) => self.warnings.extend(doubt),
                Err(error) => self.errors.push(error.to_string()),
            },
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.not_here(format!("dir-data = {folder:?} is in use by a node"));
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => match run_as::wanted() {
                Ok(Some(_)) => self.warnings.push(format!("{}, unless a start as root hands it over", why(error))),
                _ => self.not_here(why(error)),
            },
            Err(error) => self.errors.push(why(error)),
        }
    }
}

/// The first socket address of `address` that can be bound. The socket never listens, so a node can start meanwhile.
async fn bind(address: &str) -> io::Result<SocketAddr> {
    timeout(LOOKUP_MAX, bind_socket(address)).await??.local_addr()
}

/// Two spellings of one address pass the check of the file, as `localhost` and `127.0.0.1` do.
fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
}

/// Makes and removes an empty folder in `folder`, or in the nearest one above it that exists. Modes do not show what
/// root may do, or whether a file system takes folders.
fn try_writing(folder: &Path) -> io::Result<()> {
    let folder = std::path::absolute(folder)?;
    let is_missing = |path: &&Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    let nearest = folder.ancestors().find(|path| !is_missing(path)).unwrap_or(&folder);
    let probe = nearest.join(format!(".matrixkv-check-{}", std::process::id()));
    fs::create_dir(&probe)?;
    fs::remove_dir(&probe)
}
