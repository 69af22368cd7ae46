//! Makes the points of a continuous backup, one after the other. The caller keeps the time, and makes the full backups.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::{
    probe::probe,
    types::{ClusterId, Instant},
    wire::ConsistentSnapshotId,
};
use matrixkv_client::api::{
    export::{ExportedMetadata, RevisionsRequest, snapshot_parameter},
    keys::Cut,
};
use matrixkv_env::SignalSender;

use super::{POINTS, catalog::Point, fetch::Fetcher, file::PointWriter, is_made_by_recorder, position::Position};
use crate::{
    Context, Error, ErrorKind, Event, Result, copy::keep_alive::keep_alive, error::parse_response, files::parts::LOCK,
};

/// A consistent snapshot with its position. The stores keep the snapshot until this value is dropped.
pub(crate) struct Snapshot {
    context: Context,
    id: ConsistentSnapshotId,
    taken: ClockReading,
    /// `None` only while the position is being requested.
    position: Option<Position>,
    _keep_alive: SignalSender,
}

/// Both clocks of this machine, just after a snapshot. With an earlier time, a restore could show a write from after
/// the moment that it was asked for.
#[derive(Clone, Copy)]
struct ClockReading {
    monotonic: Instant,
    unix_time: Duration,
}

impl ClockReading {
    /// Returns the latest time that the wall clock may have shown since `earlier`, rounded up to seconds. If the clock
    /// was set back by less than the interval of the points, its own reading would not reveal that, and would date a
    /// point before a time that had already passed.
    fn latest_seconds_since(self, earlier: Option<ClockReading>) -> u64 {
        let without_step = earlier.map(|earlier| earlier.unix_time + self.monotonic.since(earlier.monotonic));
        let time = self.unix_time.max(without_step.unwrap_or_default());
        time.as_secs() + u64::from(time.subsec_nanos() > 0)
    }
}

impl Snapshot {
    /// Returns the id, for a full backup of the same moment.
    pub fn id(&self) -> ConsistentSnapshotId {
        self.id
    }

    /// Returns an instant just after the snapshot was taken.
    pub fn taken_at(&self) -> Instant {
        self.taken.monotonic
    }

    /// Returns the revisions and the locked keys.
    pub fn position(&self) -> &Position {
        self.position.as_ref().expect("a snapshot is given out with its position")
    }
}

impl Drop for Snapshot {
    /// A store keeps few snapshots, so the next ones would be refused until this one has expired.
    fn drop(&mut self) {
        let context = self.context.clone();
        let path = format!("/cuts?{}", snapshot_parameter(&self.id.to_string()));
        self.context.env.spawn("release a snapshot", async move { drop(context.request("DELETE", &path, &[]).await) });
    }
}

/// A point that is durable.
pub(crate) struct Recorded {
    /// If the point has no link, nothing from it on can be restored until a later full backup is complete.
    pub point: Point,
    /// The length of the point's text.
    pub bytes: u64,
}

/// The point to which the next one links.
struct LastPoint {
    snapshot: ConsistentSnapshotId,
    cluster: u64,
    /// `None` if the position cannot be read. The next point then has all rows.
    position: Option<Position>,
}

/// Writes a chain of points.
pub(crate) struct Recorder {
    context: Context,
    page_bytes: u32,
    on_progress: Box<dyn Fn() + Send + Sync>,
    /// The least number of the next point.
    next_number: u64,
    last: Option<LastPoint>,
    /// The time of the last point that this recorder has stored.
    last_reading: Option<ClockReading>,
    /// The JSON of the users and settings in the chain, if this recorder has written them.
    metadata: Option<String>,
    /// The last directory in which the directory for points was created.
    prepared: Option<PathBuf>,
}

impl Recorder {
    /// Creates the recorder of a series without points. It reads pages of about `page_bytes`, and calls `on_progress`
    /// after writing each.
    pub fn new(context: &Context, page_bytes: u32, on_progress: Box<dyn Fn() + Send + Sync>) -> Recorder {
        Recorder {
            context: context.clone(),
            page_bytes,
            on_progress,
            next_number: 1,
            last: None,
            last_reading: None,
            metadata: None,
            prepared: None,
        }
    }

    /// Gives the next points higher numbers than the `newest` one of the series.
    pub fn number_after(&mut self, newest: &Point) {
        self.next_number = newest.number + 1;
    }

    /// Makes the next point link to `point`, if the nodes still belong to its `cluster`.
    pub fn link_to(&mut self, point: &Point, cluster: u64, position: Option<Position>) {
        probe!(Backups, position.is_some(), "a continuous backup goes on from its last point");
        self.last = Some(LastPoint { snapshot: point.snapshot_id, cluster, position });
    }

    /// Makes the next point begin a new chain.
    pub fn unlink(&mut self) {
        self.last = None;
    }

    /// Takes the snapshot for the next point.
    pub async fn take_snapshot(&mut self) -> Result<Snapshot> {
        self.try_snapshot().await.inspect_err(|_| self.context.rotate_nodes())
    }

    /// Writes the point of `snapshot` beside the full backup in `dir`. `is_root` says that this backup will share the
    /// snapshot. After an error the next point has these changes too.
    pub async fn record(&mut self, snapshot: &Snapshot, dir: &Path, is_root: bool) -> Result<Recorded> {
        self.try_record(snapshot, dir, is_root).await.inspect_err(|error| {
            if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unauthorized | ErrorKind::SnapshotExpired) {
                self.context.rotate_nodes();
            }
        })
    }

    async fn try_snapshot(&self) -> Result<Snapshot> {
        let context = &self.context;
        let began = context.env.now();
        let Cut { cut: name, .. } = parse_response(&context.request("POST", "/cuts", &[]).await?)?;
        let mut snapshot = Snapshot {
            context: context.clone(),
            id: name.parse().map_err(Error::unavailable)?,
            taken: ClockReading { monotonic: context.env.now(), unix_time: context.env.unix_time() },
            position: None,
            _keep_alive: keep_alive(context, &name),
        };
        context.report(Event::SnapshotTaken { id: snapshot.id, elapsed: snapshot.taken_at().since(began) });
        let response = context.post("/export/revisions", RevisionsRequest { cut: name }).await?;
        if response.status == 404 {
            return Err(Error::unavailable(
                "the cluster has no continuous backups until all its nodes run a newer build, and the upgrade is finished",
            ));
        }
        let position: Position = parse_response(&response)?;
        if ClusterId(position.cluster()).is_none() {
            return Err(Error::unavailable("the node does not know its cluster yet"));
        }
        snapshot.position = Some(position);
        Ok(snapshot)
    }

    async fn try_record(&mut self, snapshot: &Snapshot, dir: &Path, is_root: bool) -> Result<Recorded> {
        let repository = &self.context.repository;
        let position = snapshot.position();
        let metadata = self.metadata_of(position.cluster()).await?;
        if self.prepared.as_deref() != Some(dir) {
            repository.lock(&dir.join(POINTS).join(LOCK), &is_made_by_recorder)?;
            self.prepared = Some(dir.into());
        }
        let seconds = snapshot.taken.latest_seconds_since(self.last_reading);
        let mut point = Point {
            dir: dir.into(),
            number: self.next_number.max(seconds),
            time: Duration::from_secs(seconds),
            snapshot_id: snapshot.id,
            since: None,
        };
        // A full backup reads its users and settings at its end, which may be hours after this snapshot.
        let changed_metadata = (is_root || self.metadata.as_ref() != Some(&metadata)).then_some(metadata.as_str());
        let begin_file = |point: &Point, elapsed| {
            PointWriter::new(repository, point, &position.revisions, elapsed, changed_metadata)
        };
        let mut linked = None;
        if let Some(last) = self.last.as_ref().filter(|last| last.cluster == position.cluster()) {
            point.since = Some(last.snapshot);
            let elapsed = last.position.as_ref().and_then(|earlier| position.elapsed_since(earlier));
            let mut writer = begin_file(&point, elapsed)?;
            let fetcher = Fetcher::new(&self.context, snapshot.id, self.page_bytes);
            let write = |lines: &str| writer.write(lines).inspect(|()| (self.on_progress)());
            if fetcher.copy_changes(position, last.position.as_ref(), write).await? {
                linked = Some(writer);
            }
            probe!(Backups, linked.is_none(), "the chain of a continuous backup breaks");
        }
        let writer = match linked {
            Some(writer) => writer,
            None => {
                point.since = None;
                begin_file(&point, None)?
            }
        };
        let bytes = writer.finish(&point)?;
        // Only a durable point advances the position.
        self.next_number = point.number + 1;
        self.last = Some(LastPoint {
            snapshot: point.snapshot_id,
            cluster: position.cluster(),
            position: Some(position.clone()),
        });
        self.last_reading = Some(snapshot.taken);
        self.metadata = Some(metadata);
        Ok(Recorded { point, bytes })
    }

    /// Returns the JSON of the users and settings. Points go on without Prophet, and then keep those that they have.
    async fn metadata_of(&self, cluster: u64) -> Result<String> {
        let known = self.metadata.clone().filter(|_| self.last.as_ref().is_some_and(|last| last.cluster == cluster));
        let metadata = match self.context.get::<ExportedMetadata>("/export/metadata").await {
            Ok(exported) => exported.metadata,
            Err(error) if error.kind() == ErrorKind::Unavailable => return known.ok_or(error),
            Err(error) => return Err(error),
        };
        if metadata.cluster_id != cluster {
            return Err(Error::unavailable("the nodes belong to different clusters"));
        }
        match known {
            Some(known) if !metadata.fresh => Ok(known),
            _ => Ok(serde_json::to_string(&metadata).expect("the types of the API are JSON")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_step_back_does_not_date_a_point_before_a_time_that_has_passed() {
        let reading = |monotonic, unix_time| ClockReading {
            monotonic: Instant::default() + Duration::from_secs(monotonic),
            unix_time: Duration::from_secs(unix_time),
        };
        let next = |unix_time| reading(5, unix_time).latest_seconds_since(Some(reading(0, 100)));
        assert_eq!([105, 102, 900].map(next), [105, 105, 900]);
    }
}
