//! A run makes one backup in a new directory of a series, and cleans up the other directories.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::probe::probe;

use super::{
    backup_dir::{BackupDir, Begun, Followed, Survey, Verified, payload_bytes},
    origin::Origin,
    prune::{self, Retention},
    sidecars::{
        BEGUN_FILE, PRUNING_HEARTBEAT, RUNNING_FILE, VERIFIED_FILE, parse_sequence, run_dir_name, write_sidecar,
    },
};
use crate::{
    Backup, Context, Error, ErrorKind, Result,
    files::parts::{LOCK, is_file_of_backup},
    points::{POINTS, Point},
    storage::Hold,
};

/// One run. Other runs see it from [`Self::begin`] until it is dropped.
pub(super) struct Run {
    pub context: Context,
    root: PathBuf,
    name: String,
    time: Duration,
    hold: Option<Hold>,
    /// The cluster whose points the directory gets, if the run belongs to a continuous backup.
    followed_cluster: Option<u64>,
    /// The names of the backups that a [copy](super::origin) of the cluster has made.
    of_copies: BTreeSet<String>,
}

/// The series as a run has seen it.
pub(super) struct SeriesView {
    pub dirs: Vec<BackupDir>,
    has_other_run: bool,
    /// The time by the clock of the storage, which may differ from that of this machine.
    now: Duration,
}

impl Run {
    /// Chooses the directory of the next run under `root`, without writing anything.
    pub fn next(context: &Context, root: &Path, followed_cluster: Option<u64>) -> Result<Run> {
        let names = context.repository.names_if_exists(root)?;
        // A restore of `root` would take that backup, however old it is.
        if names.iter().any(|name| is_file_of_backup(name)) {
            let root = root.display();
            return Err(Error::refused(format_args!("{root} has a single backup; a series needs another place")));
        }
        let last = names.iter().filter_map(|name| parse_sequence(name)).max().unwrap_or_default();
        let time = context.env.unix_time();
        let name = run_dir_name(last.saturating_add(1), time, context.env.rng().nonzero_id() as u16);
        let context = context.clone();
        Ok(Run { context, root: root.into(), name, time, hold: None, followed_cluster, of_copies: BTreeSet::new() })
    }

    /// Takes over the directory of an earlier run, in order to add points to it.
    pub fn resume(context: &Context, root: &Path, dir: &BackupDir) -> Result<Run> {
        let mut run = Run {
            context: context.clone(),
            root: root.into(),
            name: dir.name.clone(),
            time: dir.time,
            hold: None,
            followed_cluster: dir.cluster(),
            of_copies: BTreeSet::new(),
        };
        run.hold_dir()?;
        Ok(run)
    }

    fn hold_dir(&mut self) -> Result<()> {
        let Context { env, repository, .. } = &self.context;
        if self.hold.is_none() {
            self.hold = Some(Hold::new(env, repository, self.dir().join(RUNNING_FILE), PRUNING_HEARTBEAT)?);
        }
        Ok(())
    }

    /// Creates the run's directory. The call can be repeated after a failure.
    pub fn begin(&mut self) -> Result<()> {
        self.hold_dir()?;
        let recipient = self.context.repository.formats().recipients_fingerprint();
        let follows = self.followed_cluster.map(|cluster| Followed { cluster, recipient });
        let begun = Begun { name: self.name.clone(), time: self.time.as_secs(), follows, recipient };
        write_sidecar(&self.context.repository, &self.dir().join(BEGUN_FILE), &begun)
    }

    pub fn dir(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    /// Reads the series, and finds out which of its directories other processes are using.
    pub fn survey(&self) -> Result<SeriesView> {
        let Survey { mut dirs, vanishing } = Survey::all(&self.context.repository, &self.root)?;
        let now = dirs.iter().find(|dir| dir.name == self.name).and_then(|own| own.heartbeat).unwrap_or_default();
        for dir in &mut dirs {
            dir.is_in_use = self.is_in_use(dir, now);
            dir.is_of_copy = self.of_copies.contains(&dir.name);
        }
        // A run locks its file before it gets a sequence number, so testing the lock cannot make that fail.
        let is_running = |dir: &BackupDir| {
            let is_held = |heartbeat| self.is_held(dir, RUNNING_FILE, now.saturating_sub(heartbeat));
            dir.sequence.is_some() && dir.name != self.name && dir.heartbeat.is_some_and(is_held)
        };
        // A whole run may have passed before the first survey of this one. A continuous backup has later directories
        // of its own.
        let has_begun_since = |dir: &BackupDir| {
            self.followed_cluster.is_none() && dir.name != self.name && dir.sequence >= parse_sequence(&self.name)
        };
        let has_other_run = !vanishing.is_empty() || dirs.iter().any(|dir| is_running(dir) || has_begun_since(dir));
        Ok(SeriesView { dirs, has_other_run, now })
    }

    fn is_held(&self, dir: &BackupDir, file: &str, age: Duration) -> bool {
        PRUNING_HEARTBEAT.is_held(&self.context.repository, &self.root.join(&dir.name).join(file), age)
    }

    fn is_in_use(&self, dir: &BackupDir, now: Duration) -> bool {
        dir.read_marks.iter().any(|(file, changed)| self.is_held(dir, file, now.saturating_sub(*changed)))
    }

    /// Reads the backup in `dir` back from its storage, with its chain.
    pub fn verify(&self, dir: &Path) -> Result<Verified> {
        let repository = &self.context.repository;
        let backup = Backup::open(repository, dir)?;
        backup.verify()?;
        let entries = repository.list(dir)?;
        let files = Vec::from_iter(entries.iter().filter(|entry| is_file_of_backup(&entry.name)));
        let has_points = entries.iter().any(|entry| entry.name == POINTS);
        Ok(Verified {
            cluster: backup.cluster().ok_or_else(|| Error::corrupt("the backup does not name its cluster"))?,
            digest: backup.digest(),
            files: files.len(),
            bytes: files.iter().map(|file| file.bytes).sum(),
            payload_bytes: payload_bytes(repository, dir, &files)?,
            keys: backup.keys(),
            etcd_keys: backup.count_etcd_keys()?,
            consistent: backup.is_consistent(),
            is_damaged: false,
            origin: None,
            cut: backup.snapshot_id().filter(|_| has_points).map(|snapshot_id| snapshot_id.to_string()),
        })
    }

    /// Reads all backups that count, and marks the corrupt ones, so that they never displace a good one.
    pub fn mark_corrupt_backups(&self, dirs: &[BackupDir], cluster: u64) {
        let repository = &self.context.repository;
        for dir in dirs.iter().filter(|dir| dir.counts(dirs, cluster)) {
            let path = self.root.join(&dir.name);
            let is_corrupt = Backup::open(repository, &path).is_err_and(|error| error.proves_loss());
            if let Some(verified) = dir.verified.clone().filter(|_| is_corrupt) {
                // If only the removal succeeds, the backup does not count either.
                let path = path.join(VERIFIED_FILE);
                let corrupt = Verified { is_damaged: true, ..verified };
                let marked = repository.remove(&path).and_then(|()| write_sidecar(repository, &path, &corrupt));
                marked.unwrap_or_else(|error| self.context.warn(error));
            }
        }
    }

    /// Cleans up after the runs that have ended early, whose files take the room of the next backup. A complete backup
    /// is verified. The others are removed, since no run continues them, and `cluster` has just responded with its id.
    /// Returns whether there was such a run, whose pruning is then due.
    pub fn clean_up_failed_runs(&self, view: &SeriesView, cluster: u64) -> bool {
        if view.has_other_run {
            return false;
        }
        let earlier = view.dirs.iter().filter(|dir| dir.name != self.name && dir.may_be_pruned(cluster));
        let mut has_found = earlier.clone().next_back().is_some_and(|last| last.heartbeat.is_some());
        for dir in earlier.filter(|dir| dir.verified.is_none() && dir.error.is_none()) {
            let cleaned = if dir.has_points && dir.files == 0 {
                self.remove_unreachable_points(dir)
            } else {
                has_found = true;
                self.verify_or_remove(dir, &view.dirs, cluster)
            };
            if let Err(error) = cleaned {
                self.context.warn(format_args!("the unverified backup {} stays: {error}", dir.name));
            }
        }
        has_found
    }

    fn verify_or_remove(&self, dir: &BackupDir, dirs: &[BackupDir], cluster: u64) -> Result<()> {
        let repository = &self.context.repository;
        let path = self.root.join(&dir.name);
        // The lock keeps out a `ctl backup` that continues this directory by hand.
        let Ok(_lock) = repository.lock(&path.join(LOCK), &|_| false) else { return Ok(()) };
        let error = match self.verify(&path) {
            Ok(verified) => return write_sidecar(repository, &path.join(VERIFIED_FILE), &verified),
            Err(error) => error,
        };
        // Without the key nothing shows whether an encrypted backup is complete, so it goes only if another one counts.
        let is_replaceable = error.kind() == ErrorKind::NoKey && dirs.iter().any(|other| other.counts(dirs, cluster));
        if !(error.proves_loss() || is_replaceable) || dirs.iter().any(|other| other.needs(dir)) {
            return Err(error);
        }
        probe!(Backups, "a run removes the backup of a run that ended early");
        let path_shown = path.display();
        // The points build on those of the directory before, and later points build on them.
        if dir.has_points {
            prune::remove_rows(repository, &path)?;
            self.context
                .note(format_args!("the full backup in {path_shown} is removed, since its run has ended early"));
        } else {
            prune::remove_dir(repository, &path)?;
            self.context.note(format_args!("{path_shown} is removed, since its run has ended early"));
        }
        Ok(())
    }

    /// Removes a directory without a full backup if its first point has no link either, so that no chain can ever reach
    /// its points. A command whose full backups keep failing would otherwise leave a directory for each attempt.
    fn remove_unreachable_points(&self, dir: &BackupDir) -> Result<()> {
        let path = self.root.join(&dir.name);
        let names = self.context.repository.names(&path.join(POINTS))?;
        if names.iter().find_map(|name| Point::named(&path, name)).is_some_and(|first| first.since.is_some()) {
            return Ok(());
        }
        prune::remove_dir(&self.context.repository, &path)
    }

    /// Removes the backups that `retention` allows to go. `before` is the series at the start of the run.
    pub fn prune(&self, before: &SeriesView, cluster: u64, retention: Retention) -> Result<()> {
        let Context { env, repository, .. } = &self.context;
        let after = self.survey()?;
        // A short run may have begun and ended between the two surveys.
        let is_new = |dir: &BackupDir| {
            dir.sequence.is_some()
                && dir.name != self.name
                && before.dirs.iter().all(|old| old.name != dir.name || old.sequence.is_none())
        };
        if before.has_other_run || after.has_other_run || after.dirs.iter().any(is_new) {
            self.context.note("nothing is pruned, since another run has overlapped this one");
            return Ok(());
        }
        prune::warnings(&after.dirs, cluster).iter().for_each(|warning| self.context.warn(warning));
        for dir in prune::surplus(&after.dirs, cluster, retention.count(&after.dirs, cluster, env.unix_time()))? {
            let path = self.root.join(&dir.name);
            // This run does not know for how many days the points are wanted.
            if dir.has_points && matches!(retention, Retention::Backups(_)) {
                let name = &dir.name;
                self.context.warn(format_args!(
                    "{name} has the points of a continuous backup, which only `backup --follow` prunes"
                ));
                continue;
            }
            // A reader may have come while the later backups were removed. It may need any of the earlier ones too.
            if BackupDir::read_at(repository, &path).is_some_and(|now| self.is_in_use(&now, after.now)) {
                self.context.note(format_args!("pruning ends for now, since {} is being read", path.display()));
                break;
            }
            prune::remove_dir(repository, &path)?;
            probe!(Backups, "a run prunes a backup");
            self.context.output(format_args!("{} is pruned", path.display()));
        }
        Ok(())
    }

    /// Finds the backups that a [copy](super::origin) of `cluster` has made.
    pub async fn find_copies(&mut self, cluster: u64) {
        if let Some(origin) = Origin::query(&self.context).await
            && let Ok(Survey { dirs, .. }) = Survey::all(&self.context.repository, &self.root)
        {
            let of_cluster = dirs.iter().filter(|dir| dir.cluster() == Some(cluster));
            let origins = of_cluster.filter_map(|dir| Some((&dir.name, dir.verified.as_ref()?.origin.as_ref()?)));
            self.of_copies = origin.backups_of_copies(&self.context.env, cluster, &Vec::from_iter(origins)).await;
        }
    }

    /// Tells the cluster and the series that the backup of this run is verified.
    pub async fn commit(&self, verified: Verified) -> Result<()> {
        self.context.announce_backup().await;
        let verified = Verified { origin: Origin::query(&self.context).await, ..verified };
        write_sidecar(&self.context.repository, &self.dir().join(VERIFIED_FILE), &verified)?;
        self.context.output("the backup is sound");
        Ok(())
    }

    /// A cluster that refuses every night would otherwise leave a directory each time.
    fn remove_if_empty(&self) -> Result<()> {
        let names = self.context.repository.names_if_exists(&self.dir())?;
        if names.iter().any(|name| is_file_of_backup(name) || name == POINTS) {
            return Ok(());
        }
        prune::remove_dir(&self.context.repository, &self.dir())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if self.hold.take().is_some() {
            self.remove_if_empty().unwrap_or_else(|error| self.context.warn(error));
        }
    }
}
