//! Checks that the files on which the next points build still exist. Otherwise a continuous backup would add points
//! that no restore can use until its next full backup.
//!
//! A day of points has 18 pages of names in S3. The audit lists them on a thread of its own, and pauses before each
//! request, so that it neither delays a point nor adds much to the bill.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_env::{Signal, SignalSender, within};

use crate::{
    Context, DirEntry, ErrorKind,
    files::parts::is_file_of_backup,
    points::{POINTS, Point},
};

/// The number and the stored bytes of a full backup's files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct StoredSize {
    pub files: usize,
    pub bytes: u64,
}

/// An audit in progress. Dropping it ends the audit.
pub(super) struct Audit {
    finds_loss: BoxFuture<'static, Option<bool>>,
    _cancel: SignalSender,
}

impl Audit {
    /// Starts to look for the points of `chain`, and for the full backup of its first point.
    pub fn start(context: &Context, chain: &[Point], full_size: StoredSize, pause: Duration) -> Audit {
        let full_dir = chain[0].dir.clone();
        let mut expected: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
        for point in chain {
            expected.entry(point.dir.join(POINTS)).or_default().insert(point.name());
        }
        let cancel = SignalSender::new();
        let lister = Lister { context: context.clone(), pause, cancelled: cancel.signal() };
        let finds_loss = context.env.spawn_thread("audit of a continuous backup", async move {
            let mut files = lister.list(&full_dir).await?;
            files.retain(|entry| is_file_of_backup(&entry.name));
            if (StoredSize { files: files.len(), bytes: files.iter().map(|file| file.bytes).sum() }) != full_size {
                return Some(true);
            }
            for (dir, mut names) in expected {
                for entry in lister.list(&dir).await? {
                    names.remove(&entry.name);
                }
                if !names.is_empty() {
                    return Some(true);
                }
            }
            Some(false)
        });
        Audit { finds_loss: finds_loss.boxed(), _cancel: cancel }
    }

    /// Returns whether a file is missing, or `None` while the audit runs. A listing that fails proves no loss.
    pub fn poll(&mut self) -> Option<bool> {
        (&mut self.finds_loss).now_or_never().map(|finds_loss| finds_loss == Some(true))
    }
}

struct Lister {
    context: Context,
    pause: Duration,
    cancelled: Signal,
}

impl Lister {
    /// Lists `dir` slowly. Returns `None` if a request fails or the audit is cancelled.
    async fn list(&self, dir: &Path) -> Option<Vec<DirEntry>> {
        let mut entries = Vec::new();
        let mut cursor = None;
        while within(&self.context.env, self.pause, self.cancelled.raised()).await.is_none() {
            let mut page = match self.context.repository.storage(dir).list_page(dir, cursor.as_deref()) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Some(Vec::new()),
                page => page.ok()?,
            };
            entries.append(&mut page.entries);
            cursor = page.next;
            if cursor.is_none() {
                return Some(entries);
            }
        }
        None
    }
}
