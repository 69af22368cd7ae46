//! Finds the points of a series, and chooses the one that a restore asks for.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::types::ClusterId;

use super::{
    backup_dir::{BackupDir, Survey},
    sidecars::{format_timestamp, parse_sequence},
};
use crate::{
    Context, Error, ErrorKind, Repository, Result,
    points::{Catalog, Chain, POINTS, Period, Point},
};

/// The point in time of a continuous backup that the user wants to restore or verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTime {
    /// The newest point.
    Latest,
    /// The last point up to this Unix time.
    At(Duration),
}

/// The cluster into which a whole backup is restored.
#[derive(Clone, Copy)]
pub struct RestoreTarget {
    /// The id of the cluster.
    pub cluster: u64,
    /// Whether the restore accepts the cluster if it has keys.
    pub may_have_keys: bool,
}

/// The directories of a series, and their points.
pub(super) struct PointIndex {
    root: PathBuf,
    pub dirs: Vec<BackupDir>,
    pub catalog: Catalog,
    /// The stored bytes of the points in the last directory that has some.
    pub last_bytes: u64,
    /// The directories that may have points which the catalog lacks.
    unlisted: Vec<String>,
    /// The reads that have failed. The catalog may lack points and full backups because of them.
    pub errors: Vec<Error>,
}

impl PointIndex {
    /// Reads the whole series, and warns of the parts that cannot be read.
    pub fn read(context: &Context, root: &Path) -> Result<PointIndex> {
        let index = PointIndex::new(&context.repository, root, Survey::all(&context.repository, root)?);
        index.errors.iter().for_each(|error| context.warn(error));
        Ok(index)
    }

    /// Lists the points in the directories of `survey`.
    pub fn new(repository: &Repository, root: &Path, Survey { dirs, vanishing }: Survey) -> PointIndex {
        let mut errors = Vec::from_iter(dirs.iter().filter_map(|dir| dir.error.clone()));
        // A copy of a directory under another name has the same points again.
        let is_copy = |name: &str| {
            dirs.iter()
                .any(|other| other.sequence.is_some() && other.sequence == parse_sequence(name) && other.name != name)
        };
        let unknown = dirs.iter().filter(|dir| dir.sequence.is_none() && (dir.error.is_some() || dir.has_points));
        let mut unlisted = Vec::from_iter(unknown.map(|dir| dir.name.clone()).filter(|name| !is_copy(name)));
        unlisted.extend(vanishing);
        let mut points = Vec::new();
        let mut roots = BTreeMap::new();
        let mut last_bytes = 0;
        for dir in dirs.iter().filter(|dir| dir.has_points && dir.sequence.is_some()) {
            let path = root.join(&dir.name);
            match repository.list(&path.join(POINTS)) {
                Ok(entries) => {
                    points.extend(entries.iter().filter_map(|entry| Point::named(&path, &entry.name)));
                    last_bytes = entries.iter().map(|entry| entry.bytes).sum();
                    roots.extend(dir.as_root().map(|root| (path, root)));
                }
                Err(error) => {
                    errors.push(error);
                    unlisted.push(dir.name.clone());
                }
            }
        }
        PointIndex { root: root.into(), catalog: Catalog::new(points, &roots), dirs, last_bytes, unlisted, errors }
    }

    /// Returns the points that restore `time`. An error names the nearest periods.
    pub fn chain(&self, context: &Context, time: RestoreTime, target: Option<RestoreTarget>) -> Result<Chain> {
        // The points that could not be read may include a better one, or show that the clock has shown `time` twice.
        if let Some(error) = self.errors.iter().find(|error| !error.is_permanent() && !self.is_manual(error)) {
            return Err(error.with_message(format_args!("the points cannot all be listed, so try again: {error}")));
        }
        let root = self.root.display();
        let Some(latest) = self.catalog.latest(|_| true) else {
            let message = match self.catalog.newest() {
                _ if !self.unlisted.is_empty() => format!("the points in {} cannot be read", self.unlisted.join(", ")),
                Some(_) => format!("no point under {root} can be restored, since none has a complete full backup"),
                None => {
                    format!("{root} has no points; --at needs the folder or the URL that `backup --follow` was given")
                }
            };
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        match time {
            RestoreTime::At(time) => self.catalog.at(time).ok_or_else(|| Error::refused(self.explain_missing(time))),
            RestoreTime::Latest => {
                let chain = self.choose_cluster(context, latest, target)?;
                self.require_newest(&chain, target)?;
                Ok(chain)
            }
        }
    }

    /// Returns whether `error` belongs to a directory whose name no run has chosen.
    fn is_manual(&self, error: &Error) -> bool {
        self.dirs.iter().any(|dir| dir.error.as_ref() == Some(error) && parse_sequence(&dir.name).is_none())
    }

    /// Fails if the series has, or may have, a later state than `chain` gives. The states of an empty `target` do not
    /// count.
    fn require_newest(&self, chain: &Chain, target: Option<RestoreTarget>) -> Result<()> {
        let last = chain.last();
        let skipped = target.filter(|target| !target.may_have_keys && target.cluster != chain.cluster);
        let of_target =
            self.dirs.iter().filter(|dir| skipped.is_some_and(|target| dir.cluster() == Some(target.cluster)));
        let of_target = BTreeSet::from_iter(of_target.map(|dir| self.root.join(&dir.name)));
        let sequence = last.dir.file_name().and_then(|name| parse_sequence(name.to_str()?));
        let is_later = |name: &&String| parse_sequence(name) >= sequence && !of_target.contains(&self.root.join(name));
        let is_newer_backup = |dir: &&BackupDir| {
            dir.verified.is_some() && !dir.has_points && dir.time > last.time && is_later(&&dir.name)
        };
        let reason = if let Some(name) = self.unlisted.iter().find(is_later) {
            format!("the latest point is not known, since the points in {name} cannot be read")
        } else if let Some(newest) = self.catalog.after(last).filter(|point| !of_target.contains(&point.dir)).last() {
            format!(
                "the latest point, of {}, lacks a complete full backup or a point before it, or these cannot be read",
                newest.date()
            )
        } else if let Some(dir) = self.dirs.iter().rfind(is_newer_backup) {
            format!("the backup in {} is newer than the last point, and is restored without --at", dir.name)
        } else {
            return Ok(());
        };
        Err(Error::refused(format_args!("{reason}. Try again, or accept an earlier state with `--at {}`", last.date())))
    }

    /// After a disaster the continuous backup goes on with the new cluster, which is empty or half restored. So the
    /// `latest` point of a series with several clusters may not be the one that is wanted.
    fn choose_cluster(&self, context: &Context, mut latest: Chain, target: Option<RestoreTarget>) -> Result<Chain> {
        let mut ends: BTreeMap<u64, Duration> =
            self.catalog.periods().iter().map(|period| (period.cluster, period.to)).collect();
        let own = target.filter(|target| target.cluster == latest.cluster);
        if let Some(RestoreTarget { cluster, may_have_keys: false }) = own
            && let Some(earlier) = self.catalog.latest(|other| other != cluster)
        {
            context.note("the latest points are of the cluster into which you restore, so they are passed over");
            ends.remove(&cluster);
            latest = earlier;
        }
        let has_keys = |dir: &BackupDir| {
            dir.verified.as_ref().is_some_and(|verified| verified.cluster == latest.cluster && verified.all_keys() > 0)
        };
        let is_new = !self.dirs.iter().any(has_keys) || target.is_some_and(|target| target.cluster == latest.cluster);
        if ends.len() == 1 || !is_new {
            return Ok(latest);
        }
        let ends = ends.iter().map(|(cluster, end)| format!("{} of {}", format_timestamp(*end), ClusterId(*cluster)));
        Err(Error::refused(format_args!(
            "the series has several clusters, and the latest one may be empty or half restored. Their last points are {}; name \
             one of these times with --at",
            Vec::from_iter(ends).join(", and ")
        )))
    }

    /// Explains why no point restores `time`.
    fn explain_missing(&self, time: Duration) -> String {
        let describe =
            |period: &Period| format!("from {} to {}", format_timestamp(period.from), format_timestamp(period.to));
        if let meanings @ [_, _, ..] = &self.catalog.periods_around(time)[..] {
            return format!(
                "{} may mean several moments, since the clock of the backup was set back. The periods {} overlap; name a \
                 time that only one of them has",
                format_timestamp(time),
                Vec::from_iter(meanings.iter().map(describe)).join(" and ")
            );
        }
        let periods = self.catalog.periods();
        let before = periods.iter().filter(|period| period.to < time).max_by_key(|period| period.to);
        let after = periods.iter().filter(|period| period.from > time).min_by_key(|period| period.from);
        let nearest = Vec::from_iter(before.into_iter().chain(after).map(describe));
        let verb = if nearest.len() == 1 { "period is" } else { "periods are" };
        let hint = if after.is_none() { ". `--at latest` gives the last point" } else { "" };
        format!("{} cannot be restored; the nearest {verb} {}{hint}", format_timestamp(time), nearest.join(", and "))
    }
}
