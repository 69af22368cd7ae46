//! A file that shows other processes that its holder is alive. A file system has locks for that. In an object store
//! the holder rewrites the file periodically, and a file that has not changed for some time counts as abandoned.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_env::{Lock, Platform, Signal, SignalSender, within};

use super::{Repository, is_remote};
use crate::{ErrorKind, Result};

/// The pause after a heartbeat has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The timing of a held file in an object store, where each write is a paid request.
#[derive(Clone, Copy)]
pub(crate) struct Heartbeat {
    pub interval: Duration,
    /// A file that has not changed for this long belongs to a dead process.
    pub stale_after: Duration,
}

impl Heartbeat {
    /// Returns whether a process may be holding the file at `path`, which was last written `age` ago.
    pub fn is_held(self, repository: &Repository, path: &Path, age: Duration) -> bool {
        if is_remote(path) { age < self.stale_after } else { repository.storage(path).is_locked(path) }
    }
}

/// A held file. Dropping this value removes the file.
pub(crate) struct Hold {
    repository: Repository,
    path: PathBuf,
    /// `None` only during the drop.
    means: Option<Means>,
}

enum Means {
    Lock { _lock: Box<dyn Lock> },
    Heartbeat { _release: SignalSender, ended: Signal },
}

impl Hold {
    /// Creates the file at `path` and its directory.
    pub fn new(env: &Platform, repository: &Repository, path: PathBuf, heartbeat: Heartbeat) -> Result<Hold> {
        let means = if is_remote(&path) {
            let mut renewed_at = env.now();
            repository.storage(&path).touch(&path)?;
            let release = SignalSender::new();
            let end = SignalSender::new();
            let ended = end.signal();
            let released = release.signal();
            let (clock, storage, path) = (env.clone(), repository.storage(&path).clone(), path.clone());
            drop(env.spawn_thread("heartbeat", async move {
                let _end = end;
                let mut pause = (renewed_at + heartbeat.interval).since(clock.now());
                while within(&clock, pause, released.raised()).await.is_none() {
                    let began = clock.now();
                    // Another process may have taken this one for dead, and removed the file. Writing it again would
                    // claim back what that process now has.
                    let is_late = began.since(renewed_at) >= heartbeat.interval + RETRY_PAUSE;
                    if is_late && storage.read(&path, 0, 1).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                        return;
                    }
                    pause = RETRY_PAUSE;
                    if storage.touch(&path).is_ok() {
                        renewed_at = began;
                        pause = (began + heartbeat.interval).since(clock.now());
                    }
                    // The write may have arrived after the holder's removal.
                    if released.is_raised() {
                        let _ = storage.remove(&path);
                    }
                }
            }));
            Means::Heartbeat { _release: release, ended }
        } else {
            Means::Lock { _lock: repository.lock(&path, &|_| true)? }
        };
        Ok(Hold { repository: repository.clone(), path, means: Some(means) })
    }

    /// Creates the file at `path`, in an existing directory that may belong to another user.
    pub fn as_guest(env: &Platform, repository: &Repository, path: PathBuf, heartbeat: Heartbeat) -> Result<Hold> {
        if is_remote(&path) {
            return Hold::new(env, repository, path, heartbeat);
        }
        let means = Means::Lock { _lock: repository.storage(&path).lock_as_guest(&path)? };
        Ok(Hold { repository: repository.clone(), path, means: Some(means) })
    }

    /// Returns whether another process has removed the file while its heartbeat was late.
    pub fn is_lost(&self) -> bool {
        matches!(&self.means, Some(Means::Heartbeat { ended, .. }) if ended.is_raised())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // Stop the heartbeat first, or it would recreate the file. A file that cannot be removed soon counts as stale.
        self.means = None;
        let _ = self.repository.remove(&self.path);
    }
}
