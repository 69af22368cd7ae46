//! A full backup of `ctl backup --follow`, and the pruning after it. They take hours and their storage blocks, so they
//! run on a thread of their own while the points go on.

use std::{
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
};

use matrixkv_backup::{Moments, points::Snapshot};
use matrixkv_env::{Platform, SignalSender};
use tokio::runtime::Handle;

use super::{
    prune,
    run::{Run, Seen, warn},
};
use crate::{
    backup::{BackupArgs, copy},
    storage::Storages,
};

/// The things that all parts of the command share.
#[derive(Clone)]
pub(super) struct Following {
    pub env: Platform,
    pub nodes: Vec<String>,
    pub storages: Storages,
    pub args: BackupArgs,
}

impl Following {
    /// Removes the backups and the points that `--keep` allows to go.
    pub fn prune(&self, run: &Run, before: &Seen, cluster: u64) {
        let Some(keep) = self.args.keep else { return };
        let pruned = run.look().and_then(|seen| {
            run.prune(
                before,
                cluster,
                prune::count_for_days(&seen.members, cluster, keep as usize, self.env.unix_time()),
            )
        });
        pruned.unwrap_or_else(|why| warn(&format!("pruning has failed: {why}")));
    }

    async fn back_up(&self, run: &mut Run, snapshot: Snapshot, bytes: &OnceLock<u64>) -> Result<(), String> {
        let Following { env, nodes, storages, args } = self;
        let cluster = snapshot.position().cluster();
        run.find_copies(env, nodes, cluster).await;
        let before = run.look();
        if let Ok(before) = &before
            && run.clear_remains(before, cluster)
        {
            self.prune(run, before, cluster);
        }
        if let Err((why, _)) = copy(env, nodes, storages, &run.folder(), None, Moments::Of(snapshot.cut()), args).await
        {
            // No later try has this cut, and the points need the room.
            prune::remove_rows(storages, &run.folder()).unwrap_or_else(|error| warn(&error));
            return Err(why);
        }
        drop(snapshot);
        let verified = run.verify(&run.folder())?;
        let stored = verified.bytes;
        run.note_verified(env, nodes, verified).await?;
        bytes.get_or_init(|| stored);
        match before {
            Ok(before) => self.prune(run, &before, cluster),
            Err(why) => warn(&format!("pruning has failed: {why}")),
        }
        Ok(())
    }
}

/// A full backup under way. Dropping it interrupts the backup.
pub(super) struct FullBackup {
    thread: Option<JoinHandle<(Run, Result<(), String>)>>,
    stop: SignalSender,
    bytes: Arc<OnceLock<u64>>,
}

impl FullBackup {
    /// Copies `snapshot` into the folder of `run`, which has the point of that snapshot.
    #[allow(clippy::disallowed_methods, reason = "only `ctl` has storages that block, and no simulation")]
    pub fn begin(following: Following, mut run: Run, snapshot: Snapshot) -> FullBackup {
        let stop = SignalSender::new();
        let stopped = stop.signal();
        let bytes = Arc::new(OnceLock::new());
        let completed = bytes.clone();
        let runtime = Handle::current();
        let thread = thread::spawn(move || {
            let outcome = runtime.block_on(async {
                tokio::select! {
                    () = stopped.raised() => Err("it is interrupted".into()),
                    outcome = Box::pin(following.back_up(&mut run, snapshot, &completed)) => outcome,
                }
            });
            (run, outcome)
        });
        FullBackup { thread: Some(thread), stop, bytes }
    }

    /// The stored bytes of the backup, once it is verified. The pruning may still go on.
    pub fn verified_bytes(&self) -> Option<u64> {
        self.bytes.get().copied()
    }

    /// Its run and its outcome, if it has just ended.
    pub fn take_outcome(&mut self) -> Option<(Run, Result<(), String>)> {
        let thread = self.thread.take_if(|thread| thread.is_finished())?;
        Some(thread.join().expect("a backup does not panic"))
    }
}

impl Drop for FullBackup {
    /// It waits until the thread has aborted its upload.
    fn drop(&mut self) {
        self.stop.raise();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
