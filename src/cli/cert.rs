//! `matrixkv secret` and `matrixkv cert`: create the secret and the certificates that secure a cluster and its clients.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, Subcommand};
use matrixkv_base::text::expand_home;
use matrixkv_env::real::{CertificateAuthorities, TlsFiles};
use rcgen::KeyPair;
use time::{Duration, OffsetDateTime};

use super::security::{
    authority::{self, AUTHORITY_NAME, CertificateSubject, IssuedCertificate},
    secret::{self, Secret},
};

/// How far a new certificate is backdated, to tolerate clock skew.
const CLOCK_SKEW_MARGIN: Duration = Duration::HOUR;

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
    /// Make the certificate authority, which signs node and client certificates. Keep `ca.key` away from the nodes
    Ca,
    /// Make the certificate of a node
    Node {
        /// Host names and IP addresses at which others reach the node; the certificate and key files are named after
        /// the first
        #[arg(required = true)]
        hosts: Vec<String>,
    },
    /// Make the certificate of a client
    Client {
        /// The client's name
        name: String,
        /// Sign with the cluster secret in FILE instead of `ca.key`, and also write `ca.crt`
        #[arg(long, value_name = "FILE")]
        secret: Option<PathBuf>,
    },
}

/// Runs `matrixkv secret`.
pub fn run_secret_command(path: &Path) -> ExitCode {
    let path = expand_home(path);
    let next = "Copy it to each node, and start them with --secret. Whoever has it can read and write all data";
    print_outcome(secret::create_file(&path).map(|()| format!("{} is written. {next}", path.display())))
}

/// Runs `matrixkv cert`.
pub fn run_cert_command(args: CertArgs) -> ExitCode {
    let CertArgs { dir, days, command } = args;
    let made = match command {
        CertCommand::Ca => create_authority(&dir),
        CertCommand::Node { hosts } => {
            issue_certificate(&dir, days, &CertificateSubject { name: hosts[0].clone(), hosts }, None)
        }
        CertCommand::Client { name, secret } => issue_certificate(
            &dir,
            days,
            &CertificateSubject { name, hosts: Vec::new() },
            secret.as_deref().map(expand_home),
        ),
    };
    print_outcome(made.map(|path| format!("{} and its key are written", path.display())))
}

fn print_outcome(outcome: Result<String>) -> ExitCode {
    match outcome {
        Ok(done) => {
            println!("{done}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("matrixkv: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn create_authority(dir: &Path) -> Result<PathBuf> {
    // Refuse if either file exists. The certificate alone shows that a CA is in use, since its key may be stored
    // elsewhere.
    if let Some(path) = ["ca.key", "ca.crt"].map(|name| dir.join(name)).iter().find(|path| path.exists()) {
        bail!("{} exists: replacing the CA would invalidate all certificates that it has signed", path.display());
    }
    write_cert_and_key(dir, "ca", &authority::create_ca_certificate()?)
}

/// Issues a certificate for `subject`, signed by the CA in `secret` or else by `ca.key` in `dir`. Returns its path.
fn issue_certificate(dir: &Path, days: u32, subject: &CertificateSubject, secret: Option<PathBuf>) -> Result<PathBuf> {
    let name = &subject.name;
    if name == "ca" || name == AUTHORITY_NAME || name.starts_with('.') || name.contains(['/', '\0']) {
        bail!("{name:?} cannot be used as the name of a certificate file");
    }
    let now = OffsetDateTime::now_utc();
    let validity = now - CLOCK_SKEW_MARGIN..now + Duration::days(days.into());
    let ca = dir.join("ca.crt");
    let Some(secret) = secret else {
        return write_cert_and_key(dir, name, &authority::issue(&ca, &read_authority_key(dir)?, subject, validity)?);
    };
    let issued = authority::issue(&secret, &Secret::read(&secret)?.authority_key, subject, validity)?;
    if ca.exists() {
        let verified =
            authority::verify(&ca, &CertificateAuthorities::read(&ca)?, issued.certificate.der(), &subject.hosts);
        verified.map_err(|_| anyhow!("{} belongs to another CA than the secret; use another --dir", ca.display()))?;
    } else {
        replace_file(&ca, 0o644, &TlsFiles { ca: secret, own: None }.ca_pem()?)?;
    }
    write_cert_and_key(dir, name, &issued)
}

fn read_authority_key(dir: &Path) -> Result<KeyPair> {
    let path = dir.join("ca.key");
    let read = matrixkv_base::text::read(&path);
    let pem = read.map_err(|error| anyhow!("{}: {error}; `matrixkv cert ca` makes it", path.display()))?;
    KeyPair::from_pem(&pem).with_context(|| path.display().to_string())
}

/// Writes `NAME.key`, readable only by its owner, and `NAME.crt`. Returns the path of the certificate.
fn write_cert_and_key(dir: &Path, name: &str, issued: &IssuedCertificate) -> Result<PathBuf> {
    let certificate = dir.join(format!("{name}.crt"));
    replace_file(&dir.join(format!("{name}.key")), 0o600, &issued.key.serialize_pem())?;
    replace_file(&certificate, 0o644, &issued.certificate.pem())?;
    Ok(certificate)
}

/// Replaces a file atomically, because a node may be reading it.
fn replace_file(path: &Path, mode: u32, text: &str) -> Result<()> {
    let write = || -> io::Result<()> {
        fs::create_dir_all(path.parent().expect("the file is in --dir"))?;
        let new = path.with_added_extension("new");
        let _ = fs::remove_file(&new);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().with_context(|| path.display().to_string())
}
