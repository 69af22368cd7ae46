//! A full backup of `ctl backup --follow`, and the pruning after it. These can take hours and their storage calls
//! block, so they run on a thread of their own while the points go on.

use std::sync::{Arc, OnceLock};

use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_base::wire::ConsistentSnapshotId;
use matrixkv_env::SignalSender;

use super::{
    audit::StoredSize,
    follow_options::FollowOptions,
    prune::{self, Retention},
    run::{Run, SeriesView},
    single::copy_with_header,
};
use crate::{Consistency, Error, ErrorKind, Result, points::Snapshot};

/// A full backup in progress. Dropping it interrupts the backup.
pub(super) struct FullBackup {
    pub snapshot_id: ConsistentSnapshotId,
    outcome: BoxFuture<'static, (Run, Result<()>)>,
    interrupt: SignalSender,
    verified: Arc<OnceLock<StoredSize>>,
}

impl FullBackup {
    /// Starts to copy `snapshot` into the directory of `run`, which has the point of that snapshot.
    pub fn start(mut run: Run, snapshot: Snapshot, options: FollowOptions) -> FullBackup {
        let snapshot_id = snapshot.id();
        let interrupt = SignalSender::new();
        let interrupted = interrupt.signal();
        let verified = Arc::new(OnceLock::new());
        let on_verified = verified.clone();
        let env = run.context.env.clone();
        let outcome = env.spawn_thread("full backup", async move {
            let repository = run.context.repository.clone();
            run.context.repository = repository.clone().interrupted_by(interrupted.clone());
            let outcome = tokio::select! {
                biased;
                () = interrupted.raised() => Err(Error::refused("it is interrupted")),
                outcome = Box::pin(back_up(&mut run, snapshot, &options, &on_verified)) => outcome,
            };
            run.context.repository = repository;
            (run, outcome)
        });
        FullBackup { snapshot_id, outcome: outcome.boxed(), interrupt, verified }
    }

    /// Returns the size of the backup once it is verified. The pruning may still be going on.
    pub fn verified_size(&self) -> Option<StoredSize> {
        self.verified.get().copied()
    }

    /// Returns the run and its outcome if the backup has ended. The value must not be polled again after that.
    pub fn poll(&mut self) -> Option<(Run, Result<()>)> {
        (&mut self.outcome).now_or_never()
    }

    /// Interrupts the backup, and waits until it has aborted its upload and released its directory.
    pub async fn abort(self) {
        self.interrupt.raise();
        drop(self.outcome.await);
    }
}

async fn back_up(
    run: &mut Run,
    snapshot: Snapshot,
    options: &FollowOptions,
    on_verified: &OnceLock<StoredSize>,
) -> Result<()> {
    let cluster = snapshot.position().cluster();
    run.find_copies(cluster).await;
    let before = run.survey();
    if before.as_ref().is_ok_and(|before| run.clean_up_failed_runs(before, cluster)) {
        prune_or_warn(run, &before, cluster, options);
    }
    let copied =
        copy_with_header(&run.context, &run.dir(), None, options.pace, Consistency::GivenSnapshot(snapshot.id())).await;
    drop(snapshot);
    if let Err(error) = copied {
        // No later attempt has this snapshot, and the points need the room.
        prune::remove_rows(&run.context.repository, &run.dir()).unwrap_or_else(|error| run.context.warn(error));
        if error.kind() == ErrorKind::StorageFull {
            prune_or_warn(run, &before, cluster, options);
        }
        return Err(error);
    }
    let verified = run.verify(&run.dir())?;
    let size = StoredSize { files: verified.files, bytes: verified.bytes };
    run.commit(verified).await?;
    on_verified.get_or_init(|| size);
    prune_or_warn(run, &before, cluster, options);
    Ok(())
}

/// Removes the backups and the points that `--keep` allows to go.
pub(super) fn prune_or_warn(run: &Run, before: &Result<SeriesView>, cluster: u64, options: &FollowOptions) {
    let Some(keep) = options.keep else { return };
    let before = before.as_ref().map_err(Error::clone);
    if let Err(error) = before.and_then(|before| run.prune(before, cluster, Retention::Days(keep))) {
        run.context.warn(error.context("pruning has failed"));
    }
}
