//! The work of the `ctl backup --follow` that leads: it records points, and starts a full backup in a new directory
//! when one is due.
//!
//! Invariant: the cluster hears of a point only if a chain leads to it from a verified full backup
//! (test `points_count_only_behind_a_full_backup`).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::{probe::probe, types::Instant};
use matrixkv_client::api::export::BackupCommand;
use matrixkv_env::{Backoff, within};

use super::{
    audit::{Audit, StoredSize},
    backup_dir::{BackupDir, Survey},
    failures::{FailureStreak, PAUSE},
    follow_options::{FollowOptions, POINT_INTERVAL},
    full::FullBackup,
    point_index::PointIndex,
    run::Run,
    saved_position::SavedPosition,
    sidecars::RUNNING_FILE,
};
use crate::{
    Context, Error, Event, Result,
    points::{Point, Position, Recorded, Recorder, Snapshot},
};

const FULL_INTERVAL: Duration = Duration::from_secs(86_400);
/// A full backup is also due when the points since the last one outweigh both it and this.
const POINT_BYTES_MIN: u64 = 1 << 30;
/// The pause after a full backup has failed.
const FULL_BACKOFF_MIN: Duration = Duration::from_secs(5);
const FULL_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The longest pause before each request of an [`Audit`].
const AUDIT_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The wait for Prophet must not delay the next point.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The directory that gets the points.
struct CurrentDir {
    path: PathBuf,
    cluster: u64,
    stage: Stage,
}

enum Stage {
    /// The next point shares its snapshot with the full backup of this run.
    Begun(Run),
    Copying(FullBackup),
    /// The full backup is verified, or has failed.
    Ended(Run),
}

pub(super) struct Leader {
    context: Context,
    root: PathBuf,
    options: FollowOptions,
    recorder: Recorder,
    /// `Some` if this command cannot read the points of an earlier one.
    saved_position: Option<SavedPosition>,
    dir: Option<CurrentDir>,
    /// The linked points up to the last one, from the last verified full backup or from the last break.
    chain: Vec<Point>,
    /// The size of the verified full backup at the start of `chain`. Without one, the last point cannot be restored.
    base: Option<StoredSize>,
    /// The Unix time at which the last full backup began, unless it has failed, and the bytes of the points since.
    full_began: Option<Duration>,
    point_bytes: u64,
    /// No full backup begins before this time.
    next_full_at: Instant,
    full_backoff: Backoff,
    /// The full backups that have ended without making the points restorable.
    full_failures: FailureStreak,
    audit: Option<Audit>,
    audit_pauses: Backoff,
}

impl Leader {
    /// Continues the series at `root`. `on_progress` is called whenever a point has grown.
    pub fn resume(
        context: &Context,
        root: &Path,
        options: &FollowOptions,
        on_progress: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Leader> {
        let repository = &context.repository;
        let PointIndex { dirs, catalog, last_bytes, errors, .. } =
            PointIndex::new(repository, root, Survey::latest(repository, root)?);
        for error in errors {
            // The points that could not be listed may have higher numbers than the next one would get.
            if !error.is_permanent() {
                return Err(error);
            }
            context.warn(error);
        }
        // In S3 the file of a killed command would keep the next full backup from pruning.
        for dir in dirs.iter().filter(|dir| dir.follows.is_some() && dir.heartbeat.is_some()) {
            repository.remove(&root.join(&dir.name).join(RUNNING_FILE))?;
        }
        let recipients = repository.formats().recipients_fingerprint();
        let cannot_read_points = recipients.is_some() && !repository.formats().has_identity();
        let mut leader = Leader {
            context: context.clone(),
            root: root.into(),
            options: options.clone(),
            recorder: Recorder::new(context, options.pace.page_bytes, on_progress),
            saved_position: cannot_read_points.then(|| SavedPosition::new(context, options.state_dir.as_deref(), root)),
            dir: None,
            chain: Vec::new(),
            base: None,
            full_began: None,
            point_bytes: last_bytes,
            next_full_at: context.env.now(),
            full_backoff: Backoff::new(FULL_BACKOFF_MIN, FULL_BACKOFF_MAX),
            full_failures: FailureStreak::default(),
            audit: None,
            audit_pauses: Backoff::new(POINT_INTERVAL, AUDIT_PAUSE_MAX),
        };
        let Some(newest) = catalog.newest() else { return Ok(leader) };
        leader.recorder.number_after(newest);

        let dir_of = |point: &Point| dirs.iter().find(|dir| point.dir.ends_with(&dir.name));
        // The earlier key may be lost, which is why there is another one.
        let has_same_keys = |dir: &BackupDir| dir.follows.is_some_and(|followed| followed.recipient == recipients);
        let chain = catalog.latest(|_| true).filter(|chain| chain.last() == newest);
        let Some(chain) = chain.filter(|_| dir_of(newest).is_some_and(has_same_keys)) else { return Ok(leader) };
        let position = match &leader.saved_position {
            Some(saved) => saved.read(context, newest),
            None => match Position::read(repository, newest) {
                Ok(position) => Some(position),
                // No chain through this point may be readable.
                Err(error) if error.is_permanent() => {
                    context.warn(error.context("the backup begins anew"));
                    return Ok(leader);
                }
                Err(error) => return Err(error),
            },
        };
        leader.recorder.link_to(newest, chain.cluster, position);
        leader.base = dir_of(&chain.points[0]).map(|dir| StoredSize { files: dir.files, bytes: dir.bytes });
        // Behind a later backup, the directory could be pruned while it gets points.
        let last = dirs.last().filter(|last| newest.dir.ends_with(&last.name) && last.counts(&dirs, chain.cluster));
        if let Some(last) = last {
            let run = Run::resume(context, root, last)?;
            leader.dir = Some(CurrentDir { path: run.dir(), cluster: chain.cluster, stage: Stage::Ended(run) });
            leader.full_began = Some(last.time);
            context.output(format_args!("the backup goes on after the point of {}", newest.date()));
        }
        leader.chain = chain.points;
        Ok(leader)
    }

    /// Returns whether the last point can be restored.
    pub fn is_restorable(&self) -> bool {
        self.base.is_some()
    }

    /// Returns the run of the current directory, unless its full backup is in progress.
    pub fn idle_run(&mut self) -> Option<&mut Run> {
        match &mut self.dir.as_mut()?.stage {
            Stage::Begun(run) | Stage::Ended(run) => Some(run),
            Stage::Copying(_) => None,
        }
    }

    /// Begins no full backup within `delay`, unless the points have no directory yet.
    pub fn postpone_full_backup(&mut self, delay: Duration) {
        self.next_full_at = self.context.env.now() + delay;
    }

    /// Returns whether an audit has missed a file of the chain, and otherwise keeps one running.
    pub fn has_lost_files(&mut self) -> bool {
        let Some(base) = self.base else { return false };
        match self.audit.as_mut().map(Audit::poll) {
            Some(None) => false,
            Some(Some(true)) => {
                probe!(Backups, "a continuous backup misses one of its files");
                self.audit = None;
                self.context.warn("files of the backup are missing, so it begins anew");
                true
            }
            Some(Some(false)) | None => {
                self.audit = Some(Audit::start(&self.context, &self.chain, base, self.audit_pauses.next_delay()));
                false
            }
        }
    }

    /// Waits for the next point, unless a full backup becomes due or makes the chain restorable.
    pub async fn rest_until(&mut self, due: Instant) -> Result<()> {
        let env = self.context.env.clone();
        let was_restorable = self.is_restorable();
        while env.now() < due && !self.is_full_backup_due() && self.is_restorable() == was_restorable {
            env.sleep(due.since(env.now()).min(PAUSE)).await;
            self.poll_full_backup()?;
        }
        Ok(())
    }

    /// Takes a snapshot, and stores its point.
    pub async fn record_point(&mut self) -> Result<()> {
        let snapshot = self.recorder.take_snapshot().await?;
        let cluster = snapshot.position().cluster();
        if let Some(earlier) = self.dir.take_if(|dir| dir.cluster != cluster) {
            self.context.warn(
                "the nodes now belong to another cluster. The backups of the earlier one stay, and are never pruned",
            );
            self.forget_chain();
            earlier.close().await;
        }
        if self.is_full_backup_due() {
            match self.begin_dir(cluster) {
                Ok(dir) => self.dir = Some(dir),
                // The points go on in the last directory.
                Err(error) if self.dir.is_some() => self.on_full_backup_failed(&error)?,
                Err(error) => return Err(error),
            }
        }
        let dir = self.dir.as_ref().expect("a full backup is due without a directory");
        let is_root = matches!(dir.stage, Stage::Begun(_));
        if is_root && self.base.is_none() {
            // No restore could use the changes since the last point.
            self.recorder.unlink();
        }
        let Recorded { point, bytes } = self.recorder.record(&snapshot, &dir.path, is_root).await?;
        if let Some(saved) = &mut self.saved_position {
            saved.write(&self.context, &point, snapshot.position());
        }
        self.point_bytes += bytes;
        if point.since.is_none() {
            if self.is_restorable() {
                self.context.warn(
                    "too many changes are unknown, so later moments can be restored only after the next full backup",
                );
            }
            self.forget_chain();
        }
        let id = point.snapshot_id;
        self.chain.push(point);
        let taken_at = snapshot.taken_at();
        if is_root {
            self.start_full_backup(snapshot);
        } else {
            drop(snapshot);
        }
        if self.is_restorable() {
            self.context.report(Event::PointRestorable { id });
            let env = &self.context.env;
            let command = BackupCommand::Point { age_ms: env.now().since(taken_at).as_millis() as u64 };
            // If this fails, the alert for old points says so.
            within(env, ANNOUNCE_TIMEOUT, self.context.post("/backups", command)).await;
        }
        Ok(())
    }

    fn forget_chain(&mut self) {
        self.chain.clear();
        self.base = None;
        self.audit = None;
    }

    fn is_full_backup_due(&self) -> bool {
        let env = &self.context.env;
        let Some(dir) = &self.dir else { return true };
        // A clock that was set back by more than a day must not put the next full backup off.
        let is_old = self.full_began.is_none_or(|began| env.unix_time().abs_diff(began) >= FULL_INTERVAL);
        let is_base_useful = self.base.is_some_and(|base| self.point_bytes <= base.bytes.max(POINT_BYTES_MIN));
        matches!(dir.stage, Stage::Ended(_)) && env.now() >= self.next_full_at && (is_old || !is_base_useful)
    }

    fn begin_dir(&self, cluster: u64) -> Result<CurrentDir> {
        let mut run = Run::next(&self.context, &self.root, Some(cluster))?;
        run.begin()?;
        Ok(CurrentDir { path: run.dir(), cluster, stage: Stage::Begun(run) })
    }

    fn start_full_backup(&mut self, snapshot: Snapshot) {
        let Some(CurrentDir { path, cluster, stage: Stage::Begun(run) }) = self.dir.take() else {
            unreachable!("only the first point of a directory is a root");
        };
        self.context.output(format_args!("a full backup begins in {}", path.display()));
        self.full_began = Some(self.context.env.unix_time());
        self.point_bytes = 0;
        let stage = Stage::Copying(FullBackup::start(run, snapshot, self.options.clone()));
        self.dir = Some(CurrentDir { path, cluster, stage });
    }

    /// Takes note of the progress of the full backup. Fails if the command must exit.
    pub fn poll_full_backup(&mut self) -> Result<()> {
        let Some(CurrentDir { path, stage, .. }) = &mut self.dir else { return Ok(()) };
        let Stage::Copying(backup) = stage else { return Ok(()) };
        // Take the outcome first, since the backup may be verified and end between these two calls.
        let outcome = backup.poll();
        // The first point of the directory shares its snapshot with the backup. Any later one has a link, unless the
        // chain has broken there.
        let root = self.chain.iter().position(|point| point.dir == *path);
        let root = root.filter(|root| self.chain[*root].snapshot_id == backup.snapshot_id);
        if let Some((size, root)) = backup.verified_size().zip(root)
            && (root > 0 || self.base.is_none())
        {
            if self.base.replace(size).is_none() {
                let seconds = POINT_INTERVAL.as_secs();
                self.context
                    .output(format_args!("the points can be restored, and a new one follows every {seconds} s"));
            }
            self.chain.drain(..root);
            self.audit = None;
            self.full_failures = FailureStreak::default();
        }
        let Some((run, outcome)) = outcome else { return Ok(()) };
        *stage = Stage::Ended(run);
        match outcome {
            Ok(()) if self.is_restorable() => {
                self.full_backoff.reset();
                Ok(())
            }
            Ok(()) => self.on_full_backup_failed(&Error::unavailable("the chain of points has broken meanwhile")),
            Err(error) => {
                self.full_began = None;
                self.on_full_backup_failed(&error)
            }
        }
    }

    /// Schedules another attempt. While the points build on an earlier full backup, the command need not exit.
    fn on_full_backup_failed(&mut self, error: &Error) -> Result<()> {
        let now = self.context.env.now();
        if !self.is_restorable() {
            self.full_failures.add(error, now, now)?;
        }
        let pause = self.full_backoff.next_delay();
        self.next_full_at = now + pause;
        self.context
            .warn(format_args!("the full backup has failed, and is tried again in {} s: {error}", pause.as_secs()));
        Ok(())
    }

    /// Aborts a full backup, and releases the current directory.
    pub async fn close(self) {
        if let Some(dir) = self.dir {
            dir.close().await;
        }
    }
}

impl CurrentDir {
    async fn close(self) {
        if let Stage::Copying(backup) = self.stage {
            backup.abort().await;
        }
    }
}
