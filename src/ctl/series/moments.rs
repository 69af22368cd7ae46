//! The moments that the points of a series can restore, and the backup that shows one of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use matrixkv_backup::{
    Backup, Place, Storage,
    points::{Catalog, Chain, Fold, POINTS, Period, Point, Root},
};
use matrixkv_base::types::ClusterId;
use matrixkv_env::Platform;

use super::{
    member::{Member, Survey},
    run::warn,
};
use crate::{
    CommandStatus,
    backup::{BackupArgs, open, report_soundness, shown},
    dated::{RestoreTime, format_timestamp, parse_sequence},
    markers::MarkingStorage,
    progress,
    storage::{Scratch, Storages, place},
    usage_error,
};

/// Points that are downloaded at once.
const DOWNLOADS: usize = 16;

/// The folders of a series, and their points.
pub(crate) struct Restorable {
    root: PathBuf,
    pub(super) members: Vec<Member>,
    pub(super) catalog: Catalog,
    /// The stored bytes of the points in the last folder that has some.
    pub(super) last_bytes: u64,
    /// The names of the folders that may have points which the catalog lacks.
    unlisted: Vec<String>,
}

/// The cluster into which all keys are restored.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub cluster: u64,
    /// Whether the restore accepts it with keys.
    pub may_have_keys: bool,
}

/// `None` unless points can build on the full backup of `member`.
fn root_in(member: &Member, members: &[Member]) -> Option<Root> {
    let verified = member.verified.as_ref().filter(|_| member.whole_chain(members).is_some())?;
    Some(Root { cut: verified.cut.as_ref()?.parse().ok()?, cluster: verified.cluster })
}

impl Restorable {
    /// It warns of folders that cannot be read.
    pub fn read(storages: &Storages, root: &Path) -> Result<Restorable, String> {
        let members = Survey::of(storages, root).map_err(|error| error.to_string())?.members;
        members.iter().filter_map(Member::why_unreadable).for_each(|why| warn(&why));
        Ok(Restorable::of(storages, root, members, 0))
    }

    /// As [`Self::read`], with only the points from the last complete full backup on. A week has 120 pages of names in
    /// S3.
    pub(super) fn read_latest(storages: &Storages, root: &Path) -> io::Result<Restorable> {
        let members = Survey::of(storages, root)?.members;
        let first = members.iter().rposition(|member| root_in(member, &members).is_some()).unwrap_or_default();
        Ok(Restorable::of(storages, root, members, first))
    }

    fn of(storages: &Storages, root: &Path, members: Vec<Member>, first: usize) -> Restorable {
        let mut points = Vec::new();
        let mut roots = BTreeMap::new();
        let mut last_bytes = 0;
        let is_known =
            |name: &str| members.iter().any(|other| other.sequence == parse_sequence(name) && other.sequence.is_some());
        let unknown = members.iter().filter(|member| member.error.is_some() || member.has_points);
        let mut unlisted = Vec::from_iter(unknown.map(|member| member.name.clone()).filter(|name| !is_known(name)));
        // A copy of a folder under another name has the same points again.
        for member in members[first..].iter().filter(|member| member.has_points && member.sequence.is_some()) {
            let folder = root.join(&member.name);
            let Ok(entries) = storages.entries(&folder.join(POINTS)).inspect_err(|error| warn(error)) else {
                unlisted.push(member.name.clone());
                continue;
            };
            points.extend(entries.iter().filter_map(|entry| Point::named(&folder, &entry.name)));
            last_bytes = entries.iter().map(|entry| entry.bytes).sum();
            roots.extend(root_in(member, &members).map(|root| (folder, root)));
        }
        Restorable { root: root.into(), catalog: Catalog::new(points, &roots), members, last_bytes, unlisted }
    }

    /// The points that give `moment`. An error names the nearest periods. `target` is the cluster of a whole restore.
    pub fn chain(&self, moment: RestoreTime, target: Option<Target>) -> Result<Chain, String> {
        let root = shown(&self.root);
        let Some(latest) = self.catalog.latest(|_| true) else {
            return Err(match self.catalog.newest() {
                _ if !self.unlisted.is_empty() => format!("the points in {} cannot be read", self.unlisted.join(", ")),
                Some(_) => format!("no point under {root} can be restored, since none has a complete full backup"),
                None => {
                    format!("{root} has no points; --at needs the folder or the URL that `backup --follow` was given")
                }
            });
        };
        match moment {
            RestoreTime::At(time) => self.catalog.at(time).ok_or_else(|| self.refusal(time)),
            RestoreTime::Latest => {
                let chain = self.wanted_by_latest(latest, target)?;
                self.demand_newest(&chain, target)?;
                Ok(chain)
            }
        }
    }

    /// Fails if the series has, or may have, a later state than `chain` gives. Those of an empty `target` do not count.
    fn demand_newest(&self, chain: &Chain, target: Option<Target>) -> Result<(), String> {
        let last = chain.last();
        let passed_over = target.filter(|it| !it.may_have_keys && it.cluster != chain.cluster).map(|it| it.cluster);
        let own = self.members.iter().filter(|member| passed_over.is_some() && member.cluster() == passed_over);
        let own = BTreeSet::from_iter(own.map(|member| self.root.join(&member.name)));
        let sequence = last.folder.file_name().and_then(|name| parse_sequence(name.to_str()?));
        let is_later = |name: &&String| parse_sequence(name) >= sequence && !own.contains(&self.root.join(name));
        let is_newer_backup = |member: &&Member| {
            member.verified.is_some() && !member.has_points && member.time > last.time && is_later(&&member.name)
        };
        let why = if let Some(name) = self.unlisted.iter().find(is_later) {
            format!("the latest point is not known, since the points in {name} cannot be read")
        } else if let Some(newest) = self.catalog.after(last).filter(|point| !own.contains(&point.folder)).last() {
            format!(
                "the latest point, of {}, lacks a complete full backup or a point before it, or these cannot be read",
                newest.date()
            )
        } else if let Some(member) = self.members.iter().rfind(is_newer_backup) {
            format!("the backup in {} is newer than the last point, and is restored without --at", member.name)
        } else {
            return Ok(());
        };
        Err(format!("{why}. Try again, or accept an earlier state with `--at {}`", last.date()))
    }

    /// After a disaster the continuous backup goes on with the new cluster, which is empty or half restored. So the
    /// `latest` point of a series with several clusters may not be the one that is wanted.
    fn wanted_by_latest(&self, mut latest: Chain, target: Option<Target>) -> Result<Chain, String> {
        let mut ends: BTreeMap<u64, Duration> =
            self.catalog.periods().iter().map(|period| (period.cluster, period.to)).collect();
        let own = target.filter(|target| target.cluster == latest.cluster);
        if let Some(Target { cluster, may_have_keys: false }) = own
            && let Some(earlier) = self.catalog.latest(|other| other != cluster)
        {
            eprintln!("matrixkv: the latest points are of the cluster into which you restore, so they are passed over");
            ends.remove(&cluster);
            latest = earlier;
        }
        let has_keys =
            |member: &Member| member.verified.as_ref().is_some_and(|it| it.cluster == latest.cluster && it.keys > 0);
        let is_new =
            !self.members.iter().any(has_keys) || target.is_some_and(|target| target.cluster == latest.cluster);
        if ends.len() == 1 || !is_new {
            return Ok(latest);
        }
        let ends = Vec::from_iter(
            ends.iter().map(|(cluster, end)| format!("{} of {}", format_timestamp(*end), ClusterId(*cluster))),
        );
        Err(format!(
            "the series has several clusters, and the latest one may be empty or half restored. Their last points are {}; name \
             one of these times with --at",
            ends.join(", and ")
        ))
    }

    fn refusal(&self, time: Duration) -> String {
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

/// The backup that shows the last point of `chain`. All its files are checked, and its moment is printed.
pub(crate) fn open_chain(env: &Platform, storages: &Storages, chain: &Chain) -> Result<Backup, String> {
    // Pruning knows nothing of the links between points, so each folder gets a mark. The first one keeps its own.
    let later = BTreeSet::from_iter(chain.points.iter().map(|point| &point.folder)).into_iter().skip(1);
    let mark = |folder: &PathBuf| Some(MarkingStorage::new(storages)).filter(|marking| marking.names(folder).is_ok());
    let _marks = Vec::from_iter(later.map(mark));
    let full = open(&MarkingStorage::new(storages), [&chain.points[0].folder])?;
    let mut fold = Fold::new(full, chain, Place::new(&Scratch::new(env), Path::new("")))?;
    let bar = progress::new_progress_bar(chain.points.len(), "reading points");
    let mut last_sound: Option<&Point> = None;
    for points in chain.points.chunks(DOWNLOADS) {
        for (point, piece) in points.iter().zip(first_pieces(storages, points)) {
            if let Err(why) = piece.and_then(|piece| fold.add(storages, point, piece)) {
                bar.finish_and_clear();
                let remedy = last_sound.map(|sound| format!("; the points up to {} can be read", sound.date()));
                return Err(why + &remedy.unwrap_or_default());
            }
            last_sound = Some(point);
            bar.inc(1);
        }
    }
    bar.finish_and_clear();
    let backup = fold.finish()?;
    let age =
        humantime::format_duration(Duration::from_secs(env.unix_time().saturating_sub(chain.last().time).as_secs()));
    eprintln!("matrixkv: the point shows the moment {}, {age} ago", chain.last().date());
    Ok(backup)
}

#[allow(clippy::disallowed_methods, reason = "the calls of a storage block, and only `ctl` has remote ones")]
fn first_pieces(storages: &Storages, points: &[Point]) -> Vec<Result<Vec<u8>, String>> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(points.iter().map(|point| scope.spawn(|| Fold::first_piece(storages, point))));
        threads.into_iter().map(|thread| thread.join().expect("a download does not panic")).collect()
    })
}

/// `ctl backup --verify --at`.
pub(crate) fn verify_moment(env: &Platform, args: &BackupArgs, moment: RestoreTime) -> CommandStatus {
    let (root, storages) = match place(&args.dir).and_then(|root| Ok((root, args.storages(env)?))) {
        Ok(both) => both,
        Err(why) => return usage_error(&why),
    };
    let chain = Restorable::read(&storages, &root).and_then(|restorable| restorable.chain(moment, None));
    let verified = chain.and_then(|chain| report_soundness(&open_chain(env, &storages, &chain)?));
    verified.map_or_else(|why| progress::failed(&why), |()| CommandStatus::Done)
}
