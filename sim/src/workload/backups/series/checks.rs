//! Checks what restores give. A restore that succeeds must show all keys as they were at one consistent snapshot, which
//! is the newest one for `latest`, and is never later than a named time.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use matrixkv::{
    types::{KeyRange, Rng},
    wire::ConsistentSnapshotId,
};
use matrixkv_backup::{
    Backup, Context, is_file_of_backup,
    points::Point,
    series::{RestoreTime, open_point},
};

use super::{
    keys::KEYS,
    site::{Site, Window},
};
use crate::workload::backups::{
    content::{Content, Rows, compare},
    copy::check_snapshot,
    storage::SimStorage,
    ttls::{self, Clocks},
};

/// The maximum number of points per run that are compared with the model, besides those compared with full backups.
const CHECKED_MAX: usize = 30;
/// The time in the name of a point is rounded up to seconds.
const ROUNDING: Duration = Duration::from_millis(1050);
/// Backups that were made around a step back of the clock may be pruned this much too early.
const RETENTION_SLACK: Duration = Duration::from_secs(4 * 3600);

/// What a restore has read.
pub struct Restored {
    /// The points from the one of the full backup to the one that is restored.
    chain: Vec<Point>,
    pub content: Content,
    pub window: Window,
}

fn point_at(path: &Path) -> Option<Point> {
    Point::named(path.parent()?.parent()?, path.file_name()?.to_str()?)
}

/// Reads all rows of `backup`.
pub fn rows_of(backup: &Backup) -> matrixkv_backup::Result<Rows> {
    let mut rows = Rows::new();
    backup.for_each_row(|key, entry| _ = rows.insert(key, (entry.value, entry.millis.map(Duration::from_millis))))?;
    Ok(rows)
}

impl Site {
    /// Returns all points that were ever stored, by their snapshots.
    fn all_points(&self) -> BTreeMap<ConsistentSnapshotId, Point> {
        self.storage
            .volume()
            .archive
            .keys()
            .filter_map(|path| point_at(path))
            .map(|point| (point.snapshot_id, point))
            .collect()
    }

    fn archived_text(&self, path: &Path) -> String {
        let stored = self.storage.volume().archive[path].clone();
        self.keys.text(&stored)
    }

    /// Restores the point for `time` as `ctl restore --at` does, but into memory.
    pub async fn restore(&self, context: &Context, time: RestoreTime) -> matrixkv_backup::Result<Restored> {
        let (last, backup) = open_point(context, &self.root, time, None, Arc::new(SimStorage::default())).await?;
        let rows = rows_of(&backup)?;
        let points = self.all_points();
        let before = |point: &Point| {
            points.get(&point.since.filter(|_| Some(point.snapshot_id) != backup.snapshot_id())?).cloned()
        };
        let mut chain = Vec::from_iter(std::iter::successors(Some(last.clone()), before));
        let stamp = Content::default().with_files(&self.archived_text(&last.path())).stamp;
        let metadata =
            chain.iter().map(|point| Content::default().with_files(&self.archived_text(&point.path())).metadata);
        let metadata = metadata.into_iter().find(|metadata| !metadata.is_null()).unwrap_or_default();
        chain.reverse();
        let window = self.log().snapshots[&last.snapshot_id].clone();
        Ok(Restored { chain, content: Content { rows, metadata, stamp }, window })
    }

    /// Checks that `restored` is a state that the cluster had, with its TTLs.
    fn check_content(&self, restored: &Restored, clocks: Clocks) -> Result<(), String> {
        let name = restored.chain.last().expect("a chain has a point").name();
        check_snapshot(&self.world, &restored.content, &format!("the backup's point {name}"), restored.window.clone());
        let windows =
            Vec::from_iter(restored.chain.iter().map(|point| self.log().snapshots[&point.snapshot_id].clone()));
        ttls::check(&self.world, clocks, &restored.content, &windows).map_err(|error| format!("{name} {error}"))
    }

    /// Restores `latest` with `context`. Returns the error of the restore, if it is refused.
    pub async fn check_latest(&self, context: &Context, clocks: Clocks) -> Result<Result<Restored, String>, String> {
        let newest = self.log().announced.iter().rfind(|announced| !announced.is_contested).copied();
        let restored = match self.restore(context, RestoreTime::Latest).await {
            Ok(restored) => restored,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let newest = newest.map(|newest| *self.log().snapshots[&newest.id].start());
        if let Some(newest) = newest.filter(|newest| restored.window.end() < newest) {
            let given = restored.window.end();
            return Err(format!("gives a state of {given:?} for `latest`, although it has a point of {newest:?}"));
        }
        self.check_content(&restored, clocks)?;
        Ok(Ok(restored))
    }

    /// Restores the time of a random point with `context`. The restore may be refused.
    pub async fn check_named_time(&self, context: &Context, clocks: Clocks, rng: &mut Rng) -> Result<(), String> {
        let announced = self.log().announced.clone();
        let Some(wanted) = announced.get(rng.below(announced.len().max(1) as u64) as usize) else { return Ok(()) };
        let point = &self.all_points()[&wanted.id];
        let Ok(restored) = self.restore(context, RestoreTime::At(point.time)).await else { return Ok(()) };
        self.check_content(&restored, clocks)?;
        let window = self.log().snapshots[&point.snapshot_id].clone();
        let given = restored.chain.last().expect("a chain has a point");
        // Nothing shows that the clock has shown a time twice if the first point of that time is gone, or if the step
        // was exactly as long as the pause between two points.
        let is_step_between =
            self.log().steps_back.iter().any(|(at, _)| (window.start()..restored.window.end()).contains(&at));
        if !self.can_restore(point) || is_step_between && given.since == Some(point.snapshot_id) {
            return Ok(());
        }
        self.world.record().count("restores to a named time", 1);
        if *restored.window.start() > *window.end() + ROUNDING {
            let later = restored.window.start();
            return Err(format!(
                "gives a state of {later:?} for {}, which the clock showed at {:?}",
                point.date(),
                window.end()
            ));
        }
        Ok(())
    }

    /// Returns whether the storage still has `point`, the points before it, and a verified full backup for them.
    fn can_restore(&self, point: &Point) -> bool {
        let points = self.all_points();
        let volume = self.storage.volume();
        let has_full_backup = |point: &&Point| {
            let mut files = volume.archive.keys().filter(|path| path.parent() == Some(&point.dir));
            let verified = volume.archive.get(&point.dir.join("verified.json"));
            verified.is_some_and(|json| String::from_utf8_lossy(json).contains(&point.snapshot_id.to_string()))
                && files.all(|path| volume.exists(path))
        };
        let chain = std::iter::successors(Some(point), |point| points.get(&point.since?));
        chain.take_while(|point| volume.exists(&point.path())).any(|point| has_full_backup(&point))
    }

    /// Checks that pruning has spared the points of the last `days`.
    pub fn check_retention(&self, days: Option<usize>) -> Result<(), String> {
        let highest = self.log().steps_back.iter().map(|(_, shown)| *shown).fold(self.env.unix_time(), Duration::max);
        let since =
            days.map_or(Duration::ZERO, |days| highest - Duration::from_secs(86_400) * days as u32 + RETENTION_SLACK);
        let points = self.all_points();
        let announced = self.log().announced.clone();
        let mut wanted = announced.iter().map(|announced| &points[&announced.id]).filter(|point| point.time > since);
        // Pruning removes whole directories, so the first and the last point of each are enough.
        let mut last_dir = None;
        let last = wanted.next_back();
        match wanted
            .filter(|point| last_dir.replace(&point.dir) != last_dir)
            .chain(last)
            .find(|point| !self.can_restore(point))
        {
            Some(lost) => Err(format!("has pruned what {} needs", lost.path().display())),
            None => Ok(()),
        }
    }

    /// Returns a storage with all files that were ever written up to `point`, except those that `is_hidden`.
    fn storage_up_to(&self, point: &Point, is_hidden: impl Fn(&Path) -> bool) -> SimStorage {
        let is_wanted = |path: &PathBuf| match point_at(path) {
            Some(other) => other.number < point.number || other == *point,
            None => path.starts_with(&self.root) && path.parent() <= Some(&point.dir) && !is_hidden(path),
        };
        let volume = self.storage.volume();
        SimStorage::with_files(
            volume.archive.iter().filter(|(path, _)| is_wanted(path)).map(|(path, bytes)| (path, &**bytes)),
        )
    }

    /// Checks that the points which reach a full backup from an earlier one give the same rows as that backup.
    pub async fn compare_with_full_backups(&self, clocks: Clocks) -> Result<(), String> {
        let points = self.all_points();
        let files = Vec::from_iter(self.storage.volume().archive.keys().cloned());
        for verified in files.iter().filter(|path| path.starts_with(&self.root) && path.ends_with("verified.json")) {
            let json: serde_json::Value = serde_json::from_str(&self.archived_text(verified)).unwrap_or_default();
            let Some(point) = json["cut"].as_str().and_then(|snapshot_id| points.get(&snapshot_id.parse().ok()?))
            else {
                continue;
            };
            let reader = self.reader(&self.storage_up_to(point, |path| path == verified), 0..KEYS);
            let Ok(restored) = self.restore(&reader, RestoreTime::Latest).await else { continue };
            let is_row_file = |path: &&PathBuf| {
                path.parent() == verified.parent()
                    && path.file_name().is_some_and(|name| is_file_of_backup(&name.to_string_lossy()))
            };
            let text = String::from_iter(files.iter().filter(is_row_file).map(|path| self.archived_text(path)));
            let full = Content::default().with_files(&text);
            let began = *self.log().snapshots[&restored.chain[0].snapshot_id].start();
            let is_calm = clocks.are_right && self.world.model().is_calm_since(began);
            // Allow an error: each point ages keys by the smallest clock advance of any shard, and the stores do not
            // take their snapshots at the same time.
            let passed = restored.window.end().saturating_sub(began);
            let ttl_error_max = if is_calm { passed / 4 + Duration::from_millis(500) } else { Duration::MAX };
            let ttl_fits = |ttl, left: Option<Duration>| left.is_some_and(|left| left.abs_diff(ttl) <= ttl_error_max);
            let ranges = full.without_dead_rows(KeyRange::all());
            let is_live = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
            compare(&restored.content.rows, &full.rows, is_live, ttl_fits).map_err(|error| {
                format!("{} differs from the full backup of its snapshot: it {error}", point.name())
            })?;
            self.world.record().count("points compared with a full backup", 1);
        }
        Ok(())
    }

    /// Checks random points that were reported as restorable, even if they have been pruned since. Returns the content
    /// of one, and a storage in which that point is the latest.
    pub async fn check_announced_points(&self, clocks: Clocks, rng: &mut Rng) -> Result<(SimStorage, Content), String> {
        let points = self.all_points();
        let mut announced = self.log().announced.clone();
        let mut last = None;
        for _ in 0..CHECKED_MAX.min(announced.len()) {
            let point = &points[&announced.swap_remove(rng.below(announced.len() as u64) as usize).id];
            let storage = self.storage_up_to(point, |_| false);
            let restored = self.restore(&self.reader(&storage, 0..KEYS), RestoreTime::Latest).await;
            let restored = restored.map_err(|error| format!("cannot restore {}: {error}", point.name()))?;
            self.check_content(&restored, clocks)?;
            last = Some((storage, restored.content));
        }
        Ok(last.expect("a point was reported"))
    }

    /// Checks that the series can still be restored after all its files were encrypted again for `key`.
    pub async fn check_reencrypted(&self, key: usize, clocks: Clocks) -> Result<(), String> {
        let files = Vec::from_iter(
            self.storage.volume().files().map(|(path, bytes)| (path.clone(), self.keys.reencrypt(bytes, key))),
        );
        let storage = SimStorage::with_files(files.iter().map(|(path, bytes)| (path, &bytes[..])));
        let restored = self.check_latest(&self.reader(&storage, [key]), clocks).await?;
        restored.map(drop).map_err(|error| format!("cannot be restored after a change of its key: {error}"))
    }
}
