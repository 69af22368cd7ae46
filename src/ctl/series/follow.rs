//! `ctl backup --follow`: records a point every five seconds, and begins a full backup in a new folder when one is due.
//!
//! Invariant: the cluster hears of a point only if a chain has led to it from a verified full backup
//! (test `points_count_only_behind_a_full_backup`).

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_backup::{
    Storage,
    points::{PointError, Position, Recorded, Recorder, Snapshot},
};
use matrixkv_base::types::Instant;
use matrixkv_client::{
    api::export::{BYTES_MAX, BackupCommand},
    denials::AuthFailureTracker,
};
use matrixkv_env::{Backoff, Platform, within};

use super::{
    full::{Following, FullBackup},
    lead::Candidate,
    member::{Followed, Member},
    moments::Restorable,
    run::{Run, is_full, recipient_of, warn},
    saved_position::SavedPosition,
};
use crate::{
    CommandStatus,
    backup::{BackupArgs, shown},
    interrupt,
    out::print_line,
    progress, send_request,
    show::json,
    sidecars::RUNNING_FILE,
    storage::place,
    usage_error,
};

const POINT_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a point has failed, and between two looks of a command that waits for another one.
const PAUSE: Duration = Duration::from_secs(1);
const FULL_INTERVAL: Duration = Duration::from_secs(86_400);
/// A full backup is also due when the points since the last one outweigh both it and this.
const POINT_BYTES_MIN: u64 = 1 << 30;
/// The pause after a full backup has failed. Each try leaves a folder.
const FULL_BACKOFF_MIN: Duration = Duration::from_secs(5);
const FULL_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The interval of warnings while points fail, and of the looks for another command and for missing files.
const MINUTE: Duration = Duration::from_secs(60);
/// A cluster that has just started may not know its version yet.
const REFUSAL_MAX: Duration = Duration::from_secs(10);
/// The wait for Prophet must not delay the next point.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a signal, a last point that fails is retried for this time.
const LAST_POINT_RETRIES: Duration = Duration::from_secs(4);
/// After a signal, the last point must be stored within this time, which ends before
/// [`interrupt::GRACEFUL_STOP_TIMEOUT`].
const LAST_POINT_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs until a signal comes, unless its start fails or its token is refused. After the signal it makes a last point,
/// so that the backup has every write that was acknowledged before.
pub(crate) async fn follow(env: &Platform, nodes: &[String], args: &BackupArgs) -> CommandStatus {
    let (root, storages) = match place(&args.dir).and_then(|root| Ok((root, args.storages(env)?))) {
        Ok(both) => both,
        Err(why) => return usage_error(&why),
    };
    let following = Following { env: env.clone(), nodes: nodes.into(), storages, args: args.clone() };
    let stopped = interrupt::catch_stop_signals(env, interrupt::GRACEFUL_STOP_TIMEOUT);
    let outcome: Result<(), String> = async {
        // This refuses a place that has a single backup, before anything is written there.
        Run::next(env, &following.storages, &root).map_err(|error| error.to_string())?;
        loop {
            let candidate = Candidate::new(env, &following.storages, &root).map_err(|error| error.to_string())?;
            if !candidate.leads().map_err(|error| error.to_string())? {
                eprintln!(
                    "matrixkv: another `backup --follow` writes to {}, so this one waits for its end",
                    shown(&root)
                );
                while !candidate.leads().unwrap_or(false) {
                    if within(env, PAUSE, stopped.raised()).await.is_some() {
                        return Ok(());
                    }
                }
            }
            let mut continuous = Continuous::resume(&following, &root)?;
            tokio::select! {
                biased;
                () = stopped.raised() => break continuous.record_last().await,
                ended = continuous.run_while_leading(&candidate) => ended?,
            }
        }
    }
    .await;
    if let Err(why) = outcome {
        return progress::failed(&why);
    }
    interrupt::exit_if_signal_caught();
    CommandStatus::Done
}

/// The folder that gets the points.
struct Folder {
    path: PathBuf,
    cluster: u64,
    stage: Stage,
}

enum Stage {
    /// The next point shares its cut with the full backup of this run.
    Begun(Run),
    /// `is_linked` says that the chain has not broken since the cut of this backup.
    Copying { backup: FullBackup, is_linked: bool },
    /// The full backup is verified, or has failed.
    Ended(Run),
}

/// The state of a command that leads.
struct Continuous<'a> {
    following: &'a Following,
    root: &'a Path,
    recorder: Recorder,
    /// `Some` if this command cannot read the points of an earlier one.
    saved_position: Option<SavedPosition>,
    folder: Option<Folder>,
    /// Whether the last point can be restored.
    is_restorable: bool,
    /// The start of the last full backup since 1970, unless it has failed; its bytes; and those of the points since.
    full_began: Option<Duration>,
    full_bytes: u64,
    point_bytes: u64,
    /// No full backup begins earlier.
    retry_at: Instant,
    backoff: Backoff,
}

impl<'a> Continuous<'a> {
    /// Goes on where the series ends.
    fn resume(following: &'a Following, root: &'a Path) -> Result<Self, String> {
        let Following { env, nodes, storages, args } = following;
        let Restorable { members, catalog, last_bytes, .. } =
            Restorable::read_latest(storages, root).map_err(|error| error.to_string())?;
        // In S3 the file of a killed command would keep the next full backup from pruning.
        for member in members.iter().filter(|member| member.follows.is_some() && member.heartbeat.is_some()) {
            storages.remove_file(&root.join(&member.name).join(RUNNING_FILE)).map_err(|error| error.to_string())?;
        }
        let mut continuous = Continuous {
            following,
            root,
            recorder: Recorder::new(env, nodes, storages, BYTES_MAX),
            saved_position: (args.encrypt_to.is_some() && args.identity.is_none()).then(|| SavedPosition::of(root)),
            folder: None,
            is_restorable: false,
            full_began: None,
            full_bytes: 0,
            point_bytes: last_bytes,
            retry_at: env.now(),
            backoff: Backoff::new(FULL_BACKOFF_MIN, FULL_BACKOFF_MAX),
        };
        let Some((newest, cluster)) = catalog.newest() else { return Ok(continuous) };
        // The last key may be lost, which is why there is another one.
        let has_same_key =
            |member: &Member| member.follows.is_some_and(|followed| followed.recipient == recipient_of(args));
        let own = members.iter().find(|member| newest.folder.ends_with(&member.name));
        let cluster = cluster.filter(|_| own.is_some_and(has_same_key));
        let position = match &continuous.saved_position {
            _ if cluster.is_none() => None,
            Some(saved) => saved.read(env, newest),
            None => match Position::read(storages, newest) {
                Ok(position) => Some(position),
                Err(why) => {
                    // No chain through this point may be readable.
                    warn(&format!("the backup begins anew: {why}"));
                    continuous.recorder.resume(newest, None, None);
                    return Ok(continuous);
                }
            },
        };
        continuous.recorder.resume(newest, cluster, position);
        continuous.is_restorable = cluster.is_some();
        // Behind a later backup, the folder could be pruned while it gets points.
        let last = members.last().filter(|last| newest.folder.ends_with(&last.name));
        if let Some((last, cluster)) = last.zip(cluster).filter(|(last, cluster)| last.counts(&members, *cluster)) {
            let run = Run::resume(storages, root, last).map_err(|error| error.to_string())?;
            continuous.folder = Some(Folder { path: run.folder(), cluster, stage: Stage::Ended(run) });
            continuous.full_began = Some(last.time);
            continuous.full_bytes = last.bytes;
            print_line!("the backup goes on after the point of {}", newest.date());
        }
        Ok(continuous)
    }

    /// Returns when the series must be read again: another command leads, or files are missing.
    async fn run_while_leading(&mut self, candidate: &Candidate) -> Result<(), String> {
        let env = &self.following.env;
        let mut has_recorded = false;
        let mut denials = AuthFailureTracker::default();
        // The time of the first failure in a row, and of the last warning.
        let mut failing: Option<(Instant, Instant)> = None;
        // Two commands that start together may both have found no other, so the first looks come sooner.
        let mut looks = Backoff::new(POINT_INTERVAL, MINUTE);
        let mut look_at = env.now() + looks.next_delay();
        loop {
            let began = env.now();
            if began >= look_at {
                if !candidate.leads().unwrap_or(true) || self.has_lost_chain() {
                    return Ok(());
                }
                look_at = began + looks.next_delay();
            }
            let error = match self.record().await {
                Ok(()) => {
                    has_recorded = true;
                    denials = AuthFailureTracker::default();
                    if let Some((since, _)) = failing.take() {
                        eprintln!("matrixkv: points are made again, after {:.1?}", env.now().since(since));
                    }
                    self.rest_until(began + POINT_INTERVAL).await;
                    continue;
                }
                Err(error) => error,
            };
            let since = failing.map_or(began, |(since, _)| since);
            let is_denied = matches!(error, PointError::Denied(_));
            let is_denial_final = denials.is_permanent(env, &self.following.nodes, is_denied).await;
            let must_end = match &error {
                PointError::Nodes(_) => false,
                // Only a restart reads the file of a token again.
                PointError::Denied(_) => is_denial_final,
                PointError::Unsupported => !has_recorded && began.since(since) >= REFUSAL_MAX,
                PointError::Storage(error) => !has_recorded && !is_full(error.kind()),
            };
            if must_end {
                return Err(error.to_string());
            }
            if failing.is_none_or(|(_, warned)| began.since(warned) >= MINUTE) {
                warn(&format!("no point is made for now: {error}"));
                failing = Some((since, began));
                if matches!(&error, PointError::Storage(error) if is_full(error.kind())) {
                    self.make_room();
                }
            }
            env.sleep(PAUSE).await;
        }
    }

    /// Whether a file of the last point's chain was removed, so that no further point could be restored.
    fn has_lost_chain(&self) -> bool {
        let is_lost = match Restorable::read_latest(&self.following.storages, self.root) {
            Ok(series) => {
                self.is_restorable && self.recorder.last_point().is_some_and(|last| !series.catalog.can_restore(last))
            }
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        // After a signal all reads fail, which makes the files seem to be missing.
        let is_lost = is_lost && interrupt::fail_if_interrupted().is_ok();
        if is_lost {
            warn(&"files of the backup are missing, so it begins anew");
        }
        is_lost
    }

    /// Waits for the next point, unless a full backup has become due or has made the chain restorable.
    async fn rest_until(&mut self, due: Instant) {
        let env = &self.following.env;
        let was_restorable = self.is_restorable;
        while env.now() < due && !self.is_full_due() && self.is_restorable == was_restorable {
            env.sleep(due.since(env.now()).min(PAUSE)).await;
            self.look_at_full_backup();
        }
    }

    /// Makes the point that follows a signal.
    async fn record_last(&mut self) -> Result<(), String> {
        let env = &self.following.env;
        let began = env.now();
        // A full backup could not finish any more.
        self.retry_at = began + LAST_POINT_TIMEOUT;
        let why = loop {
            let left = (began + LAST_POINT_TIMEOUT).since(env.now());
            match within(env, left, self.record()).await {
                Some(Ok(())) if self.is_restorable => {
                    print_line!("the last point is stored");
                    return Ok(());
                }
                Some(Ok(())) => break "the full backup on which the last point builds is not complete".into(),
                Some(Err(_)) if env.now() < began + LAST_POINT_RETRIES => env.sleep(PAUSE).await,
                Some(Err(error)) => break error.to_string(),
                None => break "the last point has timed out".into(),
            }
        };
        Err(format!("the backup ends without the last writes: {why}"))
    }

    /// Makes one point.
    async fn record(&mut self) -> Result<(), PointError> {
        self.look_at_full_backup();
        let snapshot = self.recorder.snapshot().await?;
        let cluster = snapshot.position().cluster();
        if self.folder.take_if(|folder| folder.cluster != cluster).is_some() {
            warn(&"the nodes now belong to another cluster. The backups of the earlier one stay, and are never pruned");
            self.is_restorable = false;
        }
        if self.is_full_due() {
            match self.begin_folder(cluster) {
                Ok(folder) => self.folder = Some(folder),
                // The points go on in the last folder.
                Err(error) if self.folder.is_some() => self.note_failure(&error.to_string()),
                Err(error) => return Err(error.into()),
            }
        }
        let folder = self.folder.as_ref().expect("a full backup is due without one");
        let is_root = matches!(folder.stage, Stage::Begun(_));
        let Recorded { point, bytes } = self.recorder.record(&snapshot, &folder.path, is_root).await?;
        if let Some(saved) = &mut self.saved_position {
            saved.write(&self.following.storages, &point, snapshot.position());
        }
        self.point_bytes += bytes;
        if point.since.is_none() {
            self.note_break();
        }
        let time = snapshot.time();
        if is_root {
            self.begin_full_backup(snapshot);
        } else {
            drop(snapshot);
        }
        if self.is_restorable {
            let Following { env, nodes, .. } = self.following;
            let command =
                json(BackupCommand::Point { age_ms: env.unix_time().saturating_sub(time).as_millis() as u64 });
            // If this fails, the alert says so.
            within(env, NOTE_TIMEOUT, send_request(env, nodes, "POST", "/backups", command.as_bytes())).await;
        }
        Ok(())
    }

    fn is_full_due(&self) -> bool {
        let env = &self.following.env;
        let Some(folder) = &self.folder else { return true };
        // A clock that was set back by more than a day must not put the next one off.
        let is_old = self.full_began.is_none_or(|began| env.unix_time().abs_diff(began) >= FULL_INTERVAL);
        let is_outweighed = self.point_bytes > self.full_bytes.max(POINT_BYTES_MIN);
        matches!(folder.stage, Stage::Ended(_))
            && env.now() >= self.retry_at
            && (!self.is_restorable || is_old || is_outweighed)
    }

    fn begin_folder(&self, cluster: u64) -> io::Result<Folder> {
        let mut run = Run::next(&self.following.env, &self.following.storages, self.root)?;
        run.recipient = recipient_of(&self.following.args);
        run.follows = Some(Followed { cluster, recipient: run.recipient });
        run.begin()?;
        Ok(Folder { path: run.folder(), cluster, stage: Stage::Begun(run) })
    }

    fn begin_full_backup(&mut self, snapshot: Snapshot) {
        let Some(Folder { path, cluster, stage: Stage::Begun(run) }) = self.folder.take() else {
            unreachable!("only the first point of a folder is a root");
        };
        print_line!("a full backup begins in {}", shown(&path));
        self.full_began = Some(snapshot.time());
        self.point_bytes = 0;
        let backup = FullBackup::begin(self.following.clone(), run, snapshot);
        self.folder = Some(Folder { path, cluster, stage: Stage::Copying { backup, is_linked: true } });
    }

    fn look_at_full_backup(&mut self) {
        let Some(Folder { stage, .. }) = &mut self.folder else { return };
        let Stage::Copying { backup, is_linked } = stage else { return };
        // The outcome is taken first, since the backup may be verified and end between these two looks.
        let outcome = backup.take_outcome();
        if let Some(bytes) = backup.verified_bytes() {
            self.full_bytes = bytes;
            if *is_linked && !std::mem::replace(&mut self.is_restorable, true) {
                print_line!("the points can be restored, and a new one follows every {} s", POINT_INTERVAL.as_secs());
            }
        }
        let Some((run, outcome)) = outcome else { return };
        *stage = Stage::Ended(run);
        match outcome {
            Ok(()) => self.backoff = Backoff::new(FULL_BACKOFF_MIN, FULL_BACKOFF_MAX),
            Err(why) => {
                self.full_began = None;
                self.note_failure(&why);
            }
        }
    }

    fn note_failure(&mut self, why: &str) {
        let pause = self.backoff.next_delay();
        self.retry_at = self.following.env.now() + pause;
        warn(&format!("the full backup has failed, and is tried again in {} s: {why}", pause.as_secs()));
    }

    fn note_break(&mut self) {
        if std::mem::take(&mut self.is_restorable) {
            warn(&"too many changes are unknown, so later moments can be restored only after the next full backup");
        }
        if let Some(Folder { stage: Stage::Copying { is_linked, .. }, .. }) = &mut self.folder {
            *is_linked = false;
        }
    }

    /// Prunes now what would otherwise go after the next full backup.
    fn make_room(&self) {
        if let Some(Folder { cluster, stage: Stage::Begun(run) | Stage::Ended(run), .. }) = &self.folder
            && let Ok(seen) = run.look()
        {
            self.following.prune(run, &seen, *cluster);
        }
    }
}
