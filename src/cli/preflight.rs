//! Checks what a node needs to start besides a valid configuration file: certificates, addresses and the data
//! directory. The checks change no data, and do not disturb a running node.
//!
//! A file is often checked on another machine, by another user, or while its node is running. A failure that this could
//! explain is a warning, and any other failure is an error.

use std::{fs, io, net::SocketAddr, path::Path, time::Duration};

use futures_util::future::join_all;
use matrixkv_base::config::Config;
use matrixkv_env::{
    Disk,
    real::{ReadOnlyDisk, RealEnv, bind_socket},
};
use matrixkv_node as node;
use tokio::time::timeout;

use super::{
    own_address, run_as,
    security::{self, PortSecurity},
    volatile::Mounts,
};

/// The timeout for resolving and binding an address.
const BIND_TIMEOUT: Duration = Duration::from_secs(2);

/// The errors and warnings of the preflight checks.
#[derive(Default)]
pub struct PreflightReport {
    /// Problems that would prevent the node from starting.
    pub errors: Vec<String>,
    /// Risks that would not prevent a start, and failures that may be specific to this machine, user or moment.
    pub warnings: Vec<String>,
}

/// Checks a configuration against this machine.
pub async fn preflight(config: &Config) -> PreflightReport {
    let mut report = PreflightReport::default();
    report.check_security(config).await;
    report.check_addresses(config).await;
    report.warnings.extend(own_address::misconfigured_address_warning(config).await);
    report.check_data_dir(config);
    report.warnings.extend(
        Mounts::read().why_not_durable(&config.dir_data).map(|volatility| volatility.warning(&config.dir_data)),
    );
    report
}

impl PreflightReport {
    /// Records `error`, which would make a node fail to start, as only a warning, because it may be specific to this
    /// machine, user or moment.
    fn warn_of_startup_failure(&mut self, error: String) {
        self.warnings.push(format!("a start on this machine would currently fail: {error}"));
    }

    /// Checks the security settings. The HTTP address comes from the flag `--addr` and not from the configuration, so
    /// its default is assumed.
    async fn check_security(&mut self, config: &Config) {
        let mut config = config.clone();
        config.http_address.get_or_insert_with(|| "127.0.0.1:8080".into());
        match security::secure_ports(&mut config).await {
            Err(error) => self.errors.push(format!("{error:#}")),
            Ok(PortSecurity { warning: Some(warning), .. }) => self.warnings.push(warning),
            Ok(PortSecurity { tls: Some(_), .. }) => {
                config.http_address = Some("0.0.0.0:8080".into());
                let error = security::secure_ports(&mut config).await.err();
                self.warnings.extend(error.map(|error| format!("it starts only with a loopback --addr, or {error:#}")));
            }
            Ok(_) => {}
        }
    }

    async fn check_addresses(&mut self, config: &Config) {
        let tries = config
            .bound_addresses()
            .into_iter()
            .map(async |(key, address)| (key, address, test_bind_address(address).await));
        let mut bound: Vec<(&str, SocketAddr)> = Vec::new();
        for (key, address, outcome) in join_all(tries).await {
            match outcome {
                Ok(socket) => {
                    let earlier = bound.iter().find(|(_, earlier)| is_same_address(*earlier, socket));
                    let error = earlier.map(|(other, _)| format!("{key} = {address:?}: {other} has this address too"));
                    self.errors.extend(error);
                    bound.push((key, socket));
                }
                Err(error) => self.warn_of_startup_failure(format!("{key}: cannot listen on {address}: {error}")),
            }
        }
    }

    fn check_data_dir(&mut self, config: &Config) {
        let dir = &config.dir_data;
        let env = RealEnv::new().into_platform();
        let disk = ReadOnlyDisk::default();
        let usable = try_writing(dir).and_then(|()| disk.lock(&dir.join("LOCK")));
        let describe = |error: io::Error| format!("dir-data = {dir:?} cannot be used: {error}");
        match usable {
            Ok(_lock) if dir.is_dir() => match node::data_dir_warning(&env, &disk, config) {
                Ok(warning) => self.warnings.extend(warning),
                Err(error) => self.errors.push(error.to_string()),
            },
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.warn_of_startup_failure(format!("dir-data = {dir:?} is in use by a node"));
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => match run_as::requested_uid_and_gid() {
                Ok(Some(_)) => self
                    .warnings
                    .push(format!("{}, unless the node is started as root and changes its owner", describe(error))),
                _ => self.warn_of_startup_failure(describe(error)),
            },
            Err(error) => self.errors.push(describe(error)),
        }
    }
}

/// Binds `address`, and returns the first socket address that works. The socket never listens, so it does not prevent a
/// node from starting at the same time.
async fn test_bind_address(address: &str) -> io::Result<SocketAddr> {
    timeout(BIND_TIMEOUT, bind_socket(address)).await??.local_addr()
}

/// Returns whether two resolved socket addresses are the same. Validation of the configuration file cannot catch
/// different spellings of one address, such as `localhost` and `127.0.0.1`.
fn is_same_address(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port() && one.ip().to_canonical() == other.ip().to_canonical()
}

/// Tests for write access by creating and removing an empty directory in `dir`, or in its nearest existing ancestor.
/// Permission bits do not reveal what root may do, or whether the file system allows new directories.
fn try_writing(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let is_missing = |path: &&Path| path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    let nearest = dir.ancestors().find(|path| !is_missing(path)).unwrap_or(&dir);
    let probe = nearest.join(format!(".matrixkv-check-{}", std::process::id()));
    fs::create_dir(&probe)?;
    fs::remove_dir(&probe)
}
