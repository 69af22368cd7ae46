//! Reads certificates and private keys from PEM files. Every error includes the file's path.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::Path,
};

use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{self, PemObject},
};

use super::TlsError;

/// The maximum size of a PEM file in bytes. A system's bundle of all public CAs is below one megabyte.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads a PEM file and strips byte order marks, which would keep the parser from recognizing the following line.
pub fn read_pem(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| describe_read_error(path, &error))? as u64 > FILE_BYTES_MAX {
        return Err(file_error(path, format!("a PEM file may have at most {}MB", FILE_BYTES_MAX >> 20)));
    }
    Ok(String::from_utf8_lossy_owned(bytes).replace('\u{feff}', "").into_bytes())
}

/// Formats a read error, with a hint for the two mistakes that are common when mounting a file into a container.
fn describe_read_error(path: &Path, error: &io::Error) -> TlsError {
    let hint = match (error.kind(), fs::metadata(path)) {
        (io::ErrorKind::IsADirectory, _) => {
            ". Docker creates a directory if the file that it is told to mount does not exist".into()
        }
        (io::ErrorKind::PermissionDenied, Ok(file)) => format!(
            ". This process runs as user {}, and the file has the owner {}:{} and the mode {:04o}. Make that user its \
             owner, or give it the mode 0644 and keep it in a directory of mode 0700 outside the container",
            rustix::process::geteuid().as_raw(),
            file.uid(),
            file.gid(),
            file.mode() & 0o7777
        ),
        (io::ErrorKind::PermissionDenied, Err(_)) => format!(
            ". This process runs as user {}, who cannot enter the file's directory",
            rustix::process::geteuid().as_raw()
        ),
        _ => String::new(),
    };
    file_error(path, format!("{error}{hint}"))
}

pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(&read_pem(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(file_error(path, "there is no certificate in it in PEM format")),
        read => read.map_err(|error| malformed_pem_error(path, error)),
    }
}

pub(super) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read_pem(path)?).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            file_error(path, "there is no private key in it in PEM format and without a password")
        }
        other => malformed_pem_error(path, other),
    })
}

fn malformed_pem_error(path: &Path, error: pem::Error) -> TlsError {
    match error {
        pem::Error::MissingSectionEnd { .. } => file_error(path, "the file is truncated: an END line is missing"),
        pem::Error::IllegalSectionStart { .. } => file_error(path, "it has a BEGIN line that is not valid PEM"),
        other => file_error(path, format!("it is not valid PEM: {other}")),
    }
}

pub(super) fn file_error(path: &Path, error: impl fmt::Display) -> TlsError {
    TlsError(format!("{}: {error}", path.display()))
}
