//! The moments that the points of a series can restore, and the backup that shows one of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use super::{
    member::{Member, Survey},
    run::warn,
};
use crate::{
    backup::{
        Backup, Place, Storage,
        points::{Catalog, Chain, Fold, POINTS, Period, Point, Root},
    },
    cli::ctl::{
        End,
        backup::{BackupArgs, open, report_soundness, shown},
        dated::{Moment, date},
        file,
        marks::Marking,
        storage::{Scratch, Storages, place},
        usage,
    },
    env::Env,
    types::ClusterId,
};

/// Points that are downloaded at once.
const DOWNLOADS: usize = 16;

/// The folders of a series, and their points.
pub(in crate::cli::ctl) struct Restorable {
    root: PathBuf,
    pub(super) members: Vec<Member>,
    pub(super) catalog: Catalog,
    /// The stored bytes of the points in the last folder that has some.
    pub(super) last_bytes: u64,
}

impl Restorable {
    /// It warns of folders that cannot be read.
    pub fn read(storages: &Storages, root: &Path) -> Result<Restorable, String> {
        let members = Survey::of(storages, root).map_err(|error| error.to_string())?.members;
        members.iter().filter_map(Member::why_unreadable).for_each(|why| warn(&why));
        let mut points = Vec::new();
        let mut roots = BTreeMap::new();
        let mut last_bytes = 0;
        // A copy of a folder under another name has the same points again.
        for member in members.iter().filter(|member| member.has_points && member.sequence.is_some()) {
            let folder = root.join(&member.name);
            let entries = storages.entries(&folder.join(POINTS)).inspect_err(|error| warn(error)).unwrap_or_default();
            points.extend(entries.iter().filter_map(|entry| Point::named(&folder, &entry.name)));
            last_bytes = entries.iter().map(|entry| entry.bytes).sum();
            if let Some(verified) = member.verified.as_ref().filter(|_| member.whole_chain(&members).is_some())
                && let Some(Ok(cut)) = verified.cut.as_ref().map(|cut| cut.parse())
            {
                roots.insert(folder, Root { cut, cluster: verified.cluster });
            }
        }
        Ok(Restorable { root: root.into(), catalog: Catalog::new(points, &roots), members, last_bytes })
    }

    /// The points that give `moment`. An error names the nearest periods.
    pub fn chain(&self, moment: Moment) -> Result<Chain, String> {
        let Some(latest) = self.catalog.latest(|_| true) else {
            return Err(match self.catalog.newest() {
                Some(_) => format!(
                    "no point under {} can be restored, since none has a complete full backup",
                    shown(&self.root)
                ),
                None => format!(
                    "{} has no points; --at needs the folder or the URL that `backup --follow` was given",
                    shown(&self.root)
                ),
            });
        };
        let Moment::At(time) = moment else {
            if let Some((newest, None)) = self.catalog.newest() {
                warn(&format!(
                    "the later points, up to {}, lack a complete full backup or a point before them",
                    newest.date()
                ));
            }
            return Ok(latest);
        };
        self.catalog.at(time).ok_or_else(|| self.refusal(time))
    }

    /// As [`Self::chain`], to replace all keys of the cluster `target`. After a disaster the continuous backup goes on with
    /// the new, empty cluster, and its latest point is not the one that is wanted.
    pub fn chain_for(&self, moment: Moment, target: u64, may_have_keys: bool) -> Result<Chain, String> {
        let chain = self.chain(moment)?;
        let of_other = self.catalog.latest(|cluster| cluster != target);
        let Some(of_other) = of_other.filter(|_| moment == Moment::Latest && chain.cluster == target) else {
            return Ok(chain);
        };
        let other = ClusterId(of_other.cluster);
        if may_have_keys {
            return Err(format!(
                "the latest point, {}, is of the cluster into which you restore, and the latest one of the earlier {other} is {}; name one of these times with --at",
                chain.last().date(),
                of_other.last().date()
            ));
        }
        eprintln!("matrixkv: the latest points are of the cluster into which you restore, so those of {other} count");
        Ok(of_other)
    }

    fn refusal(&self, time: Duration) -> String {
        let periods = self.catalog.periods();
        let before = periods.iter().filter(|period| period.to < time).max_by_key(|period| period.to);
        let after = periods.iter().filter(|period| period.from > time).min_by_key(|period| period.from);
        let describe = |period: &Period| format!("from {} to {}", date(period.from), date(period.to));
        let nearest = Vec::from_iter(before.into_iter().chain(after).map(describe));
        let verb = if nearest.len() == 1 { "period is" } else { "periods are" };
        format!("{} cannot be restored; the nearest {verb} {}", date(time), nearest.join(", and "))
    }
}

/// The backup that shows the last point of `chain`. All its files are checked, and its moment is printed.
pub(in crate::cli::ctl) fn open_chain(env: &impl Env, storages: &Storages, chain: &Chain) -> Result<Backup, String> {
    // Pruning knows nothing of the links between points, so each folder gets a mark. The first one keeps its own.
    let later = BTreeSet::from_iter(chain.points.iter().map(|point| &point.folder)).into_iter().skip(1);
    let mark = |folder: &PathBuf| Some(Marking::new(storages)).filter(|marking| marking.names(folder).is_ok());
    let _marks = Vec::from_iter(later.map(mark));
    let full = open(&Marking::new(storages), [&chain.points[0].folder])?;
    let mut fold = Fold::new(full, chain, Place::new(&Scratch::new(env), Path::new("")))?;
    let bar = file::bar(chain.points.len(), "reading points");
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
pub(in crate::cli::ctl) fn verify_moment(env: &impl Env, args: &BackupArgs, moment: Moment) -> End {
    let (root, storages) = match place(&args.dir).and_then(|root| Ok((root, args.storages(env)?))) {
        Ok(both) => both,
        Err(why) => return usage(&why),
    };
    let chain = Restorable::read(&storages, &root).and_then(|restorable| restorable.chain(moment));
    let verified = chain.and_then(|chain| report_soundness(&open_chain(env, &storages, &chain)?));
    verified.map_or_else(|why| file::failed(&why), |()| End::Done)
}
