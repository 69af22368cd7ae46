//! The points of a series and their links, as the names of their files show them. So a listing tells the restorable
//! periods, without a key and without a download.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use matrixkv_base::wire::ConsistentSnapshotId;

use super::POINTS;

const EXTENSION: &str = ".point";
/// In a name, in place of the cut of the point before.
const NO_LINK: &str = "first";
/// A longer time between two points ends a period. The earlier point says little about most of that time.
const GAP_MAX: Duration = Duration::from_secs(30);

/// A file with the changes between two cuts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    /// The folder of the full backup beside which it lies.
    pub folder: PathBuf,
    /// Its seconds since 1970, or more if that is needed to exceed the number of the point before. So the numbers order
    /// the points of a chain through any jump of the clock, and those of two writers by their times.
    pub number: u64,
    /// Whole seconds since 1970, not before its cut.
    pub time: Duration,
    /// The cut that it shows.
    pub cut: ConsistentSnapshotId,
    /// The cut of the point before; `None` if the changes before this point are not known.
    pub since: Option<ConsistentSnapshotId>,
}

/// Whether `name` is that of a point's file.
pub fn is_point(name: &str) -> bool {
    Point::named(Path::new(""), name).is_some()
}

impl Point {
    /// The point with this name in the folder of a full backup.
    pub fn named(folder: &Path, name: &str) -> Option<Point> {
        let [number, time, cut, since] = name.strip_suffix(EXTENSION)?.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let [year, month, day_and_hour, minute, second] =
            [0..4, 4..6, 6..11, 11..13, 13..16].map(|part| time.get(part));
        let time = humantime::parse_rfc3339(&format!("{}-{}-{}:{}:{}", year?, month?, day_and_hour?, minute?, second?));
        let point = Point {
            folder: folder.into(),
            number: number.parse().ok()?,
            time: time.ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?,
            cut: cut.parse().ok()?,
            since: if since == NO_LINK { None } else { Some(since.parse().ok()?) },
        };
        Some(point).filter(|point| point.name() == name)
    }

    /// `NUMBER-TIME-CUT-SINCE.point`.
    pub fn name(&self) -> String {
        let since = self.since.map_or(NO_LINK.into(), |cut| cut.to_string());
        format!("{:010}-{}-{}-{since}{EXTENSION}", self.number, self.date().replace(['-', ':'], ""), self.cut)
    }

    /// Its time in the form of RFC 3339.
    pub fn date(&self) -> String {
        humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + self.time).to_string()
    }

    /// The path of its file.
    pub fn path(&self) -> PathBuf {
        self.folder.join(POINTS).join(self.name())
    }
}

/// A complete full backup, at which chains of points begin.
#[derive(Clone, Copy, Debug)]
pub struct Root {
    /// Its cut, which a point in its folder shares.
    pub cut: ConsistentSnapshotId,
    /// The number of its cluster.
    pub cluster: u64,
}

/// A point that can be restored.
#[derive(Clone, Copy)]
struct Restorable {
    /// The place of the point before it; `None` if it shares its cut with a full backup.
    before: Option<usize>,
    cluster: u64,
    /// Whether the point that was made before it is missing, or cannot be restored.
    follows_gap: bool,
}

/// The points from one that shares its cut with a full backup up to the one that is restored.
#[derive(Clone, Debug)]
pub struct Chain {
    /// At least one.
    pub points: Vec<Point>,
    /// The number of their cluster.
    pub cluster: u64,
}

impl Chain {
    /// The point that is restored.
    pub fn last(&self) -> &Point {
        self.points.last().expect("a chain has a point")
    }
}

/// A time of which each moment can be restored, to within the interval of the points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// The times of its first and its last point.
    pub from: Duration,
    /// See [`Self::from`].
    pub to: Duration,
    /// The number of its points.
    pub points: usize,
    /// The number of its cluster.
    pub cluster: u64,
}

/// All points of a series.
pub struct Catalog {
    /// In the order in which they were made.
    points: Vec<(Point, Option<Restorable>)>,
}

impl Catalog {
    /// `roots` has the complete full backups by their folders.
    pub fn new(mut points: Vec<Point>, roots: &BTreeMap<PathBuf, Root>) -> Catalog {
        points.sort_by_key(|point| (point.number, point.time));
        // The id of a cut is too short to be unique among the points of a week, so the last point with it counts.
        let mut places: BTreeMap<ConsistentSnapshotId, (usize, u64)> = BTreeMap::new();
        let mut catalog = Catalog { points: Vec::new() };
        for (place, point) in points.into_iter().enumerate() {
            let root = roots.get(&point.folder).filter(|root| root.cut == point.cut);
            let before = point.since.and_then(|cut| places.get(&cut));
            let follows_gap = point.since.is_some() && before.is_none();
            let restorable = match (root, before) {
                (Some(root), _) => Some(Restorable { before: None, cluster: root.cluster, follows_gap }),
                (None, Some(&(before, cluster))) => Some(Restorable { before: Some(before), cluster, follows_gap }),
                (None, None) => None,
            };
            match restorable {
                Some(Restorable { cluster, .. }) => places.insert(point.cut, (place, cluster)),
                None => places.remove(&point.cut),
            };
            catalog.points.push((point, restorable));
        }
        catalog
    }

    /// Returns the point that was made last, whether or not it can be restored.
    pub fn newest(&self) -> Option<&Point> {
        self.points.last().map(|(point, _)| point)
    }

    /// The points that were made after `point`, whether or not they can be restored.
    pub fn after(&self, point: &Point) -> impl Iterator<Item = &Point> {
        self.points.iter().map(|(other, _)| other).skip_while(move |other| *other != point).skip(1)
    }

    fn restorable(&self) -> impl DoubleEndedIterator<Item = (usize, &Point, u64)> {
        let all = self.points.iter().enumerate();
        all.filter_map(|(place, (point, restorable))| Some((place, point, restorable.as_ref()?.cluster)))
    }

    /// In the order in which they were recorded. A clock that was set back begins a new period, and so does a missing
    /// point.
    pub fn periods(&self) -> Vec<Period> {
        let mut periods: Vec<Period> = Vec::new();
        for (place, &Point { time, .. }, cluster) in self.restorable() {
            let follows_gap = self.points[place].1.is_some_and(|restorable| restorable.follows_gap);
            match periods.last_mut().filter(|_| !follows_gap) {
                Some(last) if last.cluster == cluster && (last.to..=last.to + GAP_MAX).contains(&time) => {
                    last.to = time;
                    last.points += 1;
                }
                _ => periods.push(Period { from: time, to: time, points: 1, cluster }),
            }
        }
        periods
    }

    /// The chain of the last point that can be restored, among those whose cluster `is_wanted`.
    pub fn latest(&self, is_wanted: impl Fn(u64) -> bool) -> Option<Chain> {
        self.restorable().rfind(|(.., cluster)| is_wanted(*cluster)).map(|(place, ..)| self.chain(place))
    }

    /// The periods in which the clock may have shown `time`. There are several if it was set back.
    pub fn periods_around(&self, time: Duration) -> Vec<Period> {
        let periods = self.periods();
        let has_time = |(index, period): &(usize, &Period)| {
            // The clock ran on between the last point of a period and its step.
            let is_set_back = periods.get(index + 1).is_some_and(|next| next.from < period.to);
            let end = if is_set_back { period.to + GAP_MAX } else { period.to };
            (period.from..=end).contains(&time)
        };
        periods.iter().enumerate().filter(has_time).map(|(_, period)| *period).collect()
    }

    /// The chain of the last point up to `time`; `None` unless exactly one period has that time.
    pub fn at(&self, time: Duration) -> Option<Chain> {
        let [period] = self.periods_around(time)[..] else { return None };
        if time > period.to {
            return None;
        }
        // Points of other periods may be nearer to `time`, and yet show another moment.
        let skipped = self.periods().iter().take_while(|other| **other != period).map(|other| other.points).sum();
        let own = self.restorable().skip(skipped).take(period.points);
        own.take_while(|(_, point, _)| point.time <= time).last().map(|(place, ..)| self.chain(place))
    }

    fn chain(&self, last: usize) -> Chain {
        let link = |place: usize| self.points[place].1.expect("the points of a chain can be restored");
        let places = std::iter::successors(Some(last), |place| link(*place).before);
        let mut points = Vec::from_iter(places.map(|place| self.points[place].0.clone()));
        points.reverse();
        Chain { points, cluster: link(last).cluster }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each point has a folder, a number, a time, a cut, and the cut before it or zero. `roots` have a folder and a
    /// cut.
    fn catalog(points: &[(&str, u64, u64, u64, u64)], roots: &[(&str, u64)]) -> Catalog {
        let points = points.iter().map(|&(folder, number, time, cut, since)| Point {
            folder: folder.into(),
            number,
            time: Duration::from_secs(time),
            cut: ConsistentSnapshotId(cut),
            since: (since > 0).then_some(ConsistentSnapshotId(since)),
        });
        let roots =
            roots.iter().map(|&(folder, cut)| (folder.into(), Root { cut: ConsistentSnapshotId(cut), cluster: 7 }));
        Catalog::new(points.collect(), &roots.collect())
    }

    fn cuts(chain: Option<Chain>) -> Vec<u64> {
        chain.iter().flat_map(|chain| &chain.points).map(|point| point.cut.0).collect()
    }

    #[test]
    fn a_name_is_read_as_it_was_written() {
        let name = "0000000017-20270104T125003Z-00000000000000ab-first.point";
        let point = Point::named(Path::new("b"), name).unwrap();
        assert_eq!((point.number, point.date(), point.since), (17, "2027-01-04T12:50:03Z".into(), None));
        assert!(!is_point(&name.replace("Z", "Z (copy)")) && !is_point(&name.replace("0000000017", "17")));
    }

    #[test]
    fn a_chain_follows_links_to_the_nearest_complete_backup() {
        // The answer for cut 2 was lost, and the backup in `b` is not complete.
        let points =
            [("a", 1, 10, 1, 0), ("a", 2, 15, 2, 1), ("a", 2, 16, 3, 1), ("b", 3, 20, 4, 3), ("b", 4, 25, 5, 4)];
        assert_eq!(cuts(catalog(&points, &[("a", 1)]).latest(|_| true)), [1, 3, 4, 5]);
        assert_eq!(cuts(catalog(&points, &[("a", 1), ("b", 4)]).latest(|_| true)), [4, 5]);
        assert_eq!(cuts(catalog(&points, &[("b", 1)]).latest(|_| true)), [0; 0]);
        let without_one = [points[0], points[1], points[3], points[4]];
        assert_eq!(cuts(catalog(&without_one, &[("a", 1)]).latest(|_| true)), [1, 2]);
    }

    #[test]
    fn a_time_gives_the_last_point_before_it_or_none() {
        let points =
            [("a", 1, 10, 1, 0), ("a", 2, 15, 2, 1), ("a", 3, 90, 3, 2), ("a", 4, 95, 4, 3), ("a", 5, 99, 5, 0)];
        let catalog = catalog(&points, &[("a", 1)]);
        let last = |time| cuts(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([9, 10, 14, 15, 16, 89, 94, 95, 99].map(last), [0, 1, 1, 2, 0, 0, 3, 4, 0]);
        assert_eq!(Vec::from_iter(catalog.periods().iter().map(|period| period.points)), [2, 2]);
    }

    #[test]
    fn a_time_that_the_clock_has_shown_twice_gives_no_point() {
        let times = [100, 120, 140, 112, 132, 152, 172];
        let points = Vec::from_iter((1..).zip(times).map(|(cut, time)| ("a", cut, time, cut, cut - 1)));
        let catalog = catalog(&points, &[("a", 1)]);
        let last = |time| cuts(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([111, 112, 133, 140, 153, 171, 172].map(last), [1, 0, 0, 0, 0, 6, 7]);
    }

    #[test]
    fn a_missing_point_ends_a_period() {
        let points = [("a", 1, 10, 1, 0), ("b", 3, 20, 3, 2), ("b", 4, 25, 4, 3)];
        let catalog = catalog(&points, &[("a", 1), ("b", 3)]);
        let last = |time| cuts(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([10, 17, 22].map(last), [1, 0, 3]);
    }
}
