//! The points of a series and the links between them, derived from their file names. A listing is therefore enough to
//! find the restorable periods, without a private key or a download.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use matrixkv_base::wire::ConsistentSnapshotId;

use super::POINTS;

const EXTENSION: &str = ".point";
/// Replaces the id of the previous snapshot in the name of a point that has no link.
const NO_LINK: &str = "first";
/// A longer gap between two points ends a period, because the earlier point says little about most of that gap.
const GAP_MAX: Duration = Duration::from_secs(30);

/// A file with the changes between two consistent snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    /// The directory of the full backup with which the point is stored.
    pub dir: PathBuf,
    /// The Unix time in seconds, raised if necessary to exceed the number of the previous point. The numbers thus order
    /// the points of a chain despite clock jumps, and order the points of two writers by time.
    pub number: u64,
    /// The Unix time in whole seconds, which is never earlier than the snapshot.
    pub time: Duration,
    /// The snapshot whose state the point restores.
    pub snapshot_id: ConsistentSnapshotId,
    /// The snapshot of the previous point, or `None` if the changes before this point are unknown.
    pub since: Option<ConsistentSnapshotId>,
}

/// Returns whether `name` is the file name of a point.
pub fn is_point(name: &str) -> bool {
    Point::named(Path::new(""), name).is_some()
}

impl Point {
    /// Parses the file name of a point that belongs to the full backup in `dir`.
    pub fn named(dir: &Path, name: &str) -> Option<Point> {
        let [number, time, snapshot_id, since] = name.strip_suffix(EXTENSION)?.split('-').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let [year, month, day_and_hour, minute, second] =
            [0..4, 4..6, 6..11, 11..13, 13..16].map(|part| time.get(part));
        let time = humantime::parse_rfc3339(&format!("{}-{}-{}:{}:{}", year?, month?, day_and_hour?, minute?, second?));
        let point = Point {
            dir: dir.into(),
            number: number.parse().ok()?,
            time: time.ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?,
            snapshot_id: snapshot_id.parse().ok()?,
            since: if since == NO_LINK { None } else { Some(since.parse().ok()?) },
        };
        Some(point).filter(|point| point.name() == name)
    }

    /// Returns the file name, `NUMBER-TIME-SNAPSHOT-SINCE.point`.
    pub fn name(&self) -> String {
        let since = self.since.map_or(NO_LINK.into(), |snapshot_id| snapshot_id.to_string());
        format!("{:010}-{}-{}-{since}{EXTENSION}", self.number, self.date().replace(['-', ':'], ""), self.snapshot_id)
    }

    /// Formats the point's time as an RFC 3339 timestamp.
    pub fn date(&self) -> String {
        humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + self.time).to_string()
    }

    /// Returns the path of the point's file.
    pub fn path(&self) -> PathBuf {
        self.dir.join(POINTS).join(self.name())
    }
}

/// A complete full backup, at which chains of points begin.
#[derive(Clone, Copy, Debug)]
pub struct Root {
    /// The backup's snapshot, which one point in its directory shares.
    pub snapshot_id: ConsistentSnapshotId,
    /// The cluster id.
    pub cluster: u64,
}

/// A point that can be restored.
#[derive(Clone, Copy)]
struct Restorable {
    /// The index of the previous point, or `None` if this point shares its snapshot with a full backup.
    before: Option<usize>,
    cluster: u64,
    /// Whether the previous point is missing or cannot be restored.
    follows_gap: bool,
}

/// The points needed for a restore, from one that shares its snapshot with a full backup up to the restored one.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The points, oldest first. A chain is never empty.
    pub points: Vec<Point>,
    /// The cluster id.
    pub cluster: u64,
}

impl Chain {
    /// Returns the point that is restored.
    pub fn last(&self) -> &Point {
        self.points.last().expect("a chain has a point")
    }
}

/// A time span in which any moment can be restored, to within the interval between points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// The Unix time of the first point.
    pub from: Duration,
    /// The Unix time of the last point.
    pub to: Duration,
    /// The number of points.
    pub points: usize,
    /// The cluster id.
    pub cluster: u64,
}

/// All points of a series.
pub struct Catalog {
    /// The points, in the order in which they were recorded.
    points: Vec<(Point, Option<Restorable>)>,
}

impl Catalog {
    /// Links the `points`. `roots` maps the directory of each complete full backup to its root.
    pub fn new(mut points: Vec<Point>, roots: &BTreeMap<PathBuf, Root>) -> Catalog {
        points.sort_by_key(|point| (point.number, point.time));
        // A snapshot id is too short to be unique among a week of points, so a link refers to the latest point with
        // that id.
        let mut places: BTreeMap<ConsistentSnapshotId, (usize, u64)> = BTreeMap::new();
        let mut catalog = Catalog { points: Vec::new() };
        for (place, point) in points.into_iter().enumerate() {
            let root = roots.get(&point.dir).filter(|root| root.snapshot_id == point.snapshot_id);
            let before = point.since.and_then(|snapshot_id| places.get(&snapshot_id));
            let follows_gap = point.since.is_some() && before.is_none();
            let restorable = match (root, before) {
                (Some(root), _) => Some(Restorable { before: None, cluster: root.cluster, follows_gap }),
                (None, Some(&(before, cluster))) => Some(Restorable { before: Some(before), cluster, follows_gap }),
                (None, None) => None,
            };
            match restorable {
                Some(Restorable { cluster, .. }) => places.insert(point.snapshot_id, (place, cluster)),
                None => places.remove(&point.snapshot_id),
            };
            catalog.points.push((point, restorable));
        }
        catalog
    }

    /// Returns the point that was made last, whether or not it can be restored.
    pub fn newest(&self) -> Option<&Point> {
        self.points.last().map(|(point, _)| point)
    }

    /// Returns the points that were recorded after `point`, whether or not they can be restored.
    pub fn after(&self, point: &Point) -> impl Iterator<Item = &Point> {
        self.points.iter().map(|(other, _)| other).skip_while(move |other| *other != point).skip(1)
    }

    fn restorable(&self) -> impl DoubleEndedIterator<Item = (usize, &Point, u64)> {
        let all = self.points.iter().enumerate();
        all.filter_map(|(place, (point, restorable))| Some((place, point, restorable.as_ref()?.cluster)))
    }

    /// Returns the restorable periods in the order in which they were recorded. A new period begins when the clock is
    /// set back, or when a point is missing.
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

    /// Returns the chain of the latest restorable point whose cluster `is_wanted` accepts.
    pub fn latest(&self, is_wanted: impl Fn(u64) -> bool) -> Option<Chain> {
        self.restorable().rfind(|(.., cluster)| is_wanted(*cluster)).map(|(place, ..)| self.chain(place))
    }

    /// Returns the periods in which the clock may have shown `time`. There can be several if the clock was set back.
    pub fn periods_around(&self, time: Duration) -> Vec<Period> {
        let periods = self.periods();
        let has_time = |(index, period): &(usize, &Period)| {
            // The clock kept running between the last point of the period and the moment at which it was set back.
            let is_set_back = periods.get(index + 1).is_some_and(|next| next.from < period.to);
            let end = if is_set_back { period.to + GAP_MAX } else { period.to };
            (period.from..=end).contains(&time)
        };
        periods.iter().enumerate().filter(has_time).map(|(_, period)| *period).collect()
    }

    /// Returns the chain of the last point at or before `time`, or `None` unless exactly one period contains that time.
    pub fn at(&self, time: Duration) -> Option<Chain> {
        let [period] = self.periods_around(time)[..] else { return None };
        if time > period.to {
            return None;
        }
        // Search only this period. A point of another period may have a closer timestamp, but shows a different moment.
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

    /// Builds a catalog. Each point is a directory, a number, a time, a snapshot id, and the previous snapshot id or
    /// zero. Each root is a directory and a snapshot id.
    fn catalog(points: &[(&str, u64, u64, u64, u64)], roots: &[(&str, u64)]) -> Catalog {
        let points = points.iter().map(|&(dir, number, time, snapshot_id, since)| Point {
            dir: dir.into(),
            number,
            time: Duration::from_secs(time),
            snapshot_id: ConsistentSnapshotId(snapshot_id),
            since: (since > 0).then_some(ConsistentSnapshotId(since)),
        });
        let roots = roots.iter().map(|&(dir, snapshot_id)| {
            (dir.into(), Root { snapshot_id: ConsistentSnapshotId(snapshot_id), cluster: 7 })
        });
        Catalog::new(points.collect(), &roots.collect())
    }

    fn snapshot_ids(chain: Option<Chain>) -> Vec<u64> {
        chain.iter().flat_map(|chain| &chain.points).map(|point| point.snapshot_id.0).collect()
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
        // The response for snapshot 2 was lost, and the backup in `b` is not complete.
        let points =
            [("a", 1, 10, 1, 0), ("a", 2, 15, 2, 1), ("a", 2, 16, 3, 1), ("b", 3, 20, 4, 3), ("b", 4, 25, 5, 4)];
        assert_eq!(snapshot_ids(catalog(&points, &[("a", 1)]).latest(|_| true)), [1, 3, 4, 5]);
        assert_eq!(snapshot_ids(catalog(&points, &[("a", 1), ("b", 4)]).latest(|_| true)), [4, 5]);
        assert_eq!(snapshot_ids(catalog(&points, &[("b", 1)]).latest(|_| true)), [0; 0]);
        let without_one = [points[0], points[1], points[3], points[4]];
        assert_eq!(snapshot_ids(catalog(&without_one, &[("a", 1)]).latest(|_| true)), [1, 2]);
    }

    #[test]
    fn a_time_gives_the_last_point_before_it_or_none() {
        let points =
            [("a", 1, 10, 1, 0), ("a", 2, 15, 2, 1), ("a", 3, 90, 3, 2), ("a", 4, 95, 4, 3), ("a", 5, 99, 5, 0)];
        let catalog = catalog(&points, &[("a", 1)]);
        let last = |time| snapshot_ids(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([9, 10, 14, 15, 16, 89, 94, 95, 99].map(last), [0, 1, 1, 2, 0, 0, 3, 4, 0]);
        assert_eq!(Vec::from_iter(catalog.periods().iter().map(|period| period.points)), [2, 2]);
    }

    #[test]
    fn a_time_that_the_clock_has_shown_twice_gives_no_point() {
        let times = [100, 120, 140, 112, 132, 152, 172];
        let points = Vec::from_iter(
            (1..).zip(times).map(|(snapshot_id, time)| ("a", snapshot_id, time, snapshot_id, snapshot_id - 1)),
        );
        let catalog = catalog(&points, &[("a", 1)]);
        let last = |time| snapshot_ids(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([111, 112, 133, 140, 153, 171, 172].map(last), [1, 0, 0, 0, 0, 6, 7]);
    }

    #[test]
    fn a_missing_point_ends_a_period() {
        let points = [("a", 1, 10, 1, 0), ("b", 3, 20, 3, 2), ("b", 4, 25, 4, 3)];
        let catalog = catalog(&points, &[("a", 1), ("b", 3)]);
        let last = |time| snapshot_ids(catalog.at(Duration::from_secs(time))).pop().unwrap_or(0);
        assert_eq!([10, 17, 22].map(last), [1, 0, 3]);
    }
}
