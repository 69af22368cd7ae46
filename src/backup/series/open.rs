//! Opens a backup or a point for reading. Each directory of a series that is read gets a mark, which holds back its
//! pruning until the [`Backup`] is dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use matrixkv_env::SignalSender;

use super::{
    backup_dir::BackupDir,
    point_index::{PointIndex, RestoreTarget, RestoreTime},
    sidecars::{BEGUN_FILE, PRUNING_HEARTBEAT, READING_PREFIX, format_timestamp, parse_sequence},
};
use crate::{
    Backup, Context, Error, Event, Repository, Result, Storage,
    files::parts::is_file_of_backup,
    points::{Fold, Point},
    storage::{Hold, is_remote},
};

/// The number of points that are downloaded at once.
const DOWNLOADS: usize = 16;

/// Opens the backup in the last of `dirs`, as [`Backup::open_chain`] does.
pub fn open_backup(context: &Context, dirs: &[PathBuf]) -> Result<Backup> {
    // A series needs only a single mark: a chain is opened from its end, and pruning spares the bases of a marked
    // backup.
    let mut marks = BTreeMap::new();
    let opened = Backup::open_chain(&context.repository, dirs, &mut |dir| {
        if let Some(series) = dir.parent().filter(|_| is_dir_of_run(&context.repository, dir)) {
            marks.entry(series.to_owned()).or_insert_with(|| mark(context, dir));
        }
    });
    let series_error = || dirs.iter().find_map(|dir| ensure_not_series(&context.repository, dir).err());
    let mut backup = opened.map_err(|error| series_error().unwrap_or(error))?;
    backup.read_marks.extend(marks.into_values().flatten());
    Ok(backup)
}

fn is_dir_of_run(repository: &Repository, dir: &Path) -> bool {
    let is_dated = dir.file_name().is_some_and(|name| parse_sequence(&name.to_string_lossy()).is_some());
    is_dated && repository.names(dir).is_ok_and(|names| names.iter().any(|name| name == BEGUN_FILE))
}

fn mark(context: &Context, dir: &Path) -> Option<Hold> {
    let path = dir.join(format!("{READING_PREFIX}{:016x}", context.env.rng().nonzero_id()));
    let hold = Hold::as_guest(&context.env, &context.repository, path, PRUNING_HEARTBEAT);
    let dir = dir.display();
    let warn = |error: &Error| {
        context.warn(format_args!(
            "a run of `backup --keep` may prune {dir} while it is read, since it cannot be marked: {error}"
        ));
    };
    hold.inspect_err(warn).ok()
}

/// Fails if `dir` holds a series of backups, where the caller expects a single backup.
pub(super) fn ensure_not_series(repository: &Repository, dir: &Path) -> Result<()> {
    let names = match repository.names(dir) {
        // Return an S3 error now, so that the rejected request is not repeated. Ignore local errors: the directory may
        // not exist yet, and the code that uses it reports any other failure.
        Err(error) if is_remote(dir) => return Err(error),
        names => names.unwrap_or_default(),
    };
    if names.iter().any(|name| parse_sequence(name).is_some()) && !names.iter().any(|name| is_file_of_backup(name)) {
        return Err(Error::refused(format_args!(
            "{} has a series of backups: `ctl backups` lists their folders, and --keep adds one. If `backup --follow` has \
             made it, add `--at latest` or `--at TIME` to restore or verify it",
            dir.display()
        )));
    }
    Ok(())
}

impl Backup {
    /// Tells the user how far a restore of this backup goes back in time.
    pub fn report_age(&self, context: &Context) {
        let Some(BackupDir { time, .. }) = BackupDir::read_at(&context.repository, &self.dir) else { return };
        let minutes = context.env.unix_time().saturating_sub(time).as_secs() / 60;
        let age = humantime::format_duration(Duration::from_secs(60 * minutes));
        let age = if minutes == 0 { "less than a minute".into() } else { age.to_string() };
        context.note(format_args!("the backup is of {}, {age} ago", format_timestamp(time)));
    }
}

/// Returns the point for `time` in the series at `root`, as a backup whose files have all been checked. `target` is the
/// cluster of a whole restore, and `scratch` takes the temporary files.
pub async fn open_point(
    context: &Context,
    root: &Path,
    time: RestoreTime,
    target: Option<RestoreTarget>,
    scratch: Arc<dyn Storage>,
) -> Result<(Point, Backup)> {
    let chain = PointIndex::read(context, root)?.chain(context, time, target)?;
    // Pruning knows nothing of the links between points, so each directory gets a mark.
    let dirs = BTreeSet::from_iter(chain.points.iter().map(|point| &point.dir));
    let marks = Vec::from_iter(dirs.into_iter().filter_map(|dir| mark(context, dir)));
    let full = Backup::open(&context.repository, &chain.points[0].dir)?;
    let mut fold = Fold::new(full, &chain, Repository::plain(scratch))?;

    let cancel = SignalSender::new();
    let downloads = chain.points.iter().cloned().map({
        let env = context.env.clone();
        let repository = context.repository.clone().interrupted_by(cancel.signal());
        move |point| {
            let repository = repository.clone();
            env.spawn_thread("download a point", async move { Fold::first_piece(&repository, &point) })
        }
    });
    let mut downloads = stream::iter(downloads).buffered(DOWNLOADS);
    for (done, point) in chain.points.iter().enumerate() {
        let piece = downloads.next().await.expect("each point has a download");
        piece.and_then(|piece| fold.add(&context.repository, point, piece)).map_err(|error| match done {
            0 => error,
            _ => error
                .with_message(format_args!("{error}; the points up to {} can be read", chain.points[done - 1].date())),
        })?;
        context.report(Event::PointsRead { done: done + 1, total: chain.points.len() });
    }
    let mut backup = fold.finish()?;
    backup.read_marks = marks;

    let point = chain.last();
    let age = Duration::from_secs(context.env.unix_time().saturating_sub(point.time).as_secs());
    context.note(format_args!("the point shows the moment {}, {} ago", point.date(), humantime::format_duration(age)));
    Ok((point.clone(), backup))
}
