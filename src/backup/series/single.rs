//! A backup into a directory that the user has named, and the plain header with which a series can place an encrypted
//! backup that it cannot open.

use std::path::{Path, PathBuf};

use super::{
    open::{ensure_not_series, open_backup},
    sidecars::{HEADER_FILE, write_sidecar},
};
use crate::{
    Backup, Consistency, Context, Error, Formats, Pace, Result, back_up,
    files::{
        header::Header,
        parts::{LOCK, is_file_of_backup, is_made_by_backup},
    },
};

/// Copies the cluster into `dir`, or continues the backup there. Unless `since` is empty, the backup is an increment on
/// the chain in those directories, the oldest first.
pub async fn back_up_to_dir(
    context: &Context,
    dir: &Path,
    since: &[PathBuf],
    pace: Pace,
    consistency: Consistency,
) -> Result<()> {
    ensure_not_series(&context.repository, dir)?;
    let base = (!since.is_empty()).then(|| open_backup(context, since)).transpose()?;
    copy_with_header(context, dir, base.as_ref(), pace, consistency).await?;
    context.announce_backup().await;
    Ok(())
}

/// Runs [`back_up`] after writing [`HEADER_FILE`] for a new encrypted backup. Refuses to mix encrypted files with plain
/// ones.
pub(super) async fn copy_with_header(
    context: &Context,
    dir: &Path,
    base: Option<&Backup>,
    pace: Pace,
    consistency: Consistency,
) -> Result<()> {
    let repository = &context.repository;
    let encrypts = repository.formats().recipients_fingerprint().is_some();
    // Without any key an encrypted file cannot be read, so the backup could not continue it anyway.
    if encrypts || repository.formats().has_identity() {
        let names = repository.names_if_exists(dir)?;
        if let Some(first) = names.iter().find(|name| is_file_of_backup(name)) {
            if Formats::encryption_header_bytes(&**repository.storage(dir), &dir.join(first))?.is_some() != encrypts {
                let how = if encrypts { "without" } else { "with" };
                let dir = dir.display();
                return Err(Error::refused(format_args!(
                    "{dir} has a backup that was begun {how} --encrypt-to; name another folder"
                )));
            }
        } else if encrypts {
            let header = Header { cluster: context.cluster_id().await, since: base.map(Backup::link).transpose()? };
            let _lock = repository.lock(&dir.join(LOCK), &is_made_by_backup)?;
            if names.iter().any(|name| name == HEADER_FILE) {
                repository.remove(&dir.join(HEADER_FILE))?;
            }
            write_sidecar(repository, &dir.join(HEADER_FILE), &header)?;
        }
    }
    back_up(context, dir, base, pace, consistency).await.map(drop)
}
