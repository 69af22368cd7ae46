//! `matrixkv cert`: certificates for a cluster and its clients.

use std::{
    fs::OpenOptions,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::CertificateDer;
use time::{Duration, OffsetDateTime};

use crate::env::real::{Authorities, names_host};

/// The name of every authority. Their keys tell them apart.
const AUTHORITY: &str = "MatrixKV CA";

/// Clocks may differ by this much.
const CLOCK_MARGIN: Duration = Duration::HOUR;

/// Make certificates.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// The folder of the certificates
    #[arg(long, value_name = "DIR", default_value = "certs", global = true)]
    dir: PathBuf,
    /// Days for which a certificate is valid; the authority's is valid for ten years
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650), global = true)]
    days: u32,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Make the authority that signs all others. Keep `ca.key` away from the nodes
    Ca,
    /// Make the certificate of a node
    Node {
        /// Names and addresses at which others reach the node; the first one names the files
        #[arg(required = true)]
        hosts: Vec<String>,
    },
    /// Make the certificate of a client
    Client {
        /// Its name
        name: String,
    },
}

/// Runs the command.
pub fn cert(args: CertArgs) -> ExitCode {
    let CertArgs { dir, days, command } = args;
    let made = match command {
        CertCommand::Ca => make_authority(&dir),
        CertCommand::Node { hosts } => {
            let uses = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            make(&dir, days, &hosts[0].clone(), hosts, &uses)
        }
        CertCommand::Client { name } => make(&dir, days, &name, Vec::new(), &[ExtendedKeyUsagePurpose::ClientAuth]),
    };
    match made {
        Ok(path) => {
            println!("{} and its key are written", path.display());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("matrixkv: {error}");
            ExitCode::FAILURE
        }
    }
}

fn make_authority(dir: &Path) -> Result<PathBuf, String> {
    std::fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let path = dir.join("ca.key");
    if path.exists() {
        return Err(format!("{} exists: with another authority all certificates would be worthless", path.display()));
    }
    let key = KeyPair::generate().map_err(refused)?;
    let certificate = authority()?.self_signed(&key).map_err(refused)?;
    write(dir, "ca", &certificate.pem(), &key)
}

fn authority() -> Result<CertificateParams, String> {
    let mut params = params(AUTHORITY, 3650, Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn make(
    dir: &Path,
    days: u32,
    name: &str,
    hosts: Vec<String>,
    uses: &[ExtendedKeyUsagePurpose],
) -> Result<PathBuf, String> {
    if name == "ca" || name == AUTHORITY || name.starts_with('.') || name.contains(['/', '\0']) {
        return Err(format!("{name:?} cannot name the files"));
    }
    let path = dir.join("ca.key");
    let read = std::fs::read_to_string(&path);
    let pem = read.map_err(|error| format!("{}: {error}; `matrixkv cert ca` makes it", path.display()))?;
    let authority_key = KeyPair::from_pem(&pem).map_err(|error| format!("{}: {error}", path.display()))?;
    let authorities = Authorities::read(&dir.join("ca.crt"))?;
    let key = KeyPair::generate().map_err(refused)?;
    let mut params = params(name, days, hosts.clone())?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = uses.to_vec();
    // openssl refuses a certificate that names its authority's key by another identifier than the authority does.
    let identifier = authority()?.key_identifier(&authority_key);
    let has_identifier = |ca: &CertificateDer| ca.windows(identifier.len()).any(|bytes| bytes == identifier);
    params.use_authority_key_identifier_extension = authorities.certificates().iter().any(has_identifier);
    let certificate = params.signed_by(&key, &Issuer::new(authority()?, authority_key)).map_err(refused)?;
    verify(dir, &authorities, certificate.der(), &hosts).map_err(|why| format!("no certificate is made: {why}"))?;
    write(dir, name, &certificate.pem(), &key)
}

/// Checks a new certificate as its peers will. That of a node has `hosts`.
fn verify(dir: &Path, authorities: &Authorities, certificate: &CertificateDer, hosts: &[String]) -> Result<(), String> {
    let is_named = |host: &&String| names_host(certificate, &host.replacen("*.", "any.", 1));
    if let Some(host) = hosts.iter().find(|host| !is_named(host)) {
        return Err(format!("{host:?} is no host name or IP address; write it without a port and without brackets"));
    }
    let (ca, chain) = (dir.join("ca.crt"), std::slice::from_ref(certificate));
    let checked = if hosts.is_empty() { authorities.check_client(chain) } else { authorities.check_node(chain) };
    let end = checked.map_err(|why| {
        format!(
            "{} would not verify it. Either ca.key does not fit that file, or `matrixkv cert ca` has not made this \
             authority: then sign with the tool that has. The check found: {why}",
            ca.display()
        )
    })?;
    if i128::from(end.as_secs()) < OffsetDateTime::now_utc().unix_timestamp().into() {
        return Err(format!(
            "the authority in {} has expired; docs/security.md has the steps to another",
            ca.display()
        ));
    }
    Ok(())
}

fn params(name: &str, days: u32, hosts: Vec<String>) -> Result<CertificateParams, String> {
    let mut params = CertificateParams::new(hosts).map_err(refused)?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    params.not_before = now - CLOCK_MARGIN;
    params.not_after = now + Duration::days(days.into());
    Ok(params)
}

fn refused(error: rcgen::Error) -> String {
    format!("no certificate is made: {error}")
}

/// Writes `NAME.key`, for its owner alone, and `NAME.crt`. They replace earlier ones as whole files, since a node may
/// be reading them.
fn write(dir: &Path, name: &str, certificate: &str, key: &KeyPair) -> Result<PathBuf, String> {
    let put = |ending: &str, mode: u32, text: &str| {
        let path = dir.join(format!("{name}.{ending}"));
        let put = || -> io::Result<()> {
            let new = dir.join(format!("{name}.{ending}.new"));
            let _ = std::fs::remove_file(&new);
            let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&new, &path)
        };
        put().map_err(|error| format!("{}: {error}", path.display())).map(|()| path)
    };
    put("key", 0o600, &key.serialize_pem())?;
    put("crt", 0o644, certificate)
}
