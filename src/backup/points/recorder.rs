//! Makes the points of a continuous backup, one after the other. Its caller keeps the time, and makes the full backups.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use matrixkv_base::{probe::probe, types::ClusterId, wire::ConsistentSnapshotId};
use matrixkv_client::{
    Client,
    api::{
        export::{ExportedMetadata, RevisionsRequest, snapshot_parameter},
        keys::Cut,
    },
};
use matrixkv_env::{Platform, SignalSender};

use super::{
    POINTS,
    catalog::Point,
    fetch::{Fetcher, PointError, ask, json},
    file::PointWriter,
    is_made_by_recorder,
    position::Position,
};
use crate::{LOCK, keep_alive::keep_alive, storage::Storage};

/// A cut with its position. The stores keep the cut until this is dropped.
pub struct Snapshot {
    env: Platform,
    client: Client<Platform>,
    cut: ConsistentSnapshotId,
    /// The time since 1970, just after the cut.
    time: Duration,
    /// `None` only while it is asked for.
    position: Option<Position>,
    _keep_alive: SignalSender,
}

impl Snapshot {
    /// Its cut, for a full backup of the same moment.
    pub fn cut(&self) -> ConsistentSnapshotId {
        self.cut
    }

    /// The time since 1970, just after the cut.
    pub fn time(&self) -> Duration {
        self.time
    }

    /// Its revisions and locked keys.
    pub fn position(&self) -> &Position {
        self.position.as_ref().expect("a snapshot is given out with its position")
    }
}

impl Drop for Snapshot {
    /// A store keeps few cuts, so the next ones would be refused until this one has ended by itself.
    fn drop(&mut self) {
        let client = self.client.clone();
        let path = format!("/cuts?{}", snapshot_parameter(&self.cut.to_string()));
        self.env.spawn("end a cut", async move { drop(client.request("DELETE", &path, None, &[]).await) });
    }
}

/// A point that is durable.
pub struct Recorded {
    /// Without a link, nothing from this point on can be restored until a later full backup is complete.
    pub point: Point,
    /// The length of its text.
    pub bytes: u64,
}

/// The point to which the next one links.
struct Last {
    point: Point,
    cluster: u64,
    /// `None` if it cannot be read. The next point then has all rows.
    position: Option<Position>,
}

/// Writes a chain of points.
pub struct Recorder {
    env: Platform,
    /// The first one that can be reached is asked.
    nodes: Vec<String>,
    client: Client<Platform>,
    storage: Arc<dyn Storage>,
    page_bytes: u32,
    /// The least number of the next point.
    next_number: u64,
    last: Option<Last>,
    /// The JSON of the users and settings in the chain, if this recorder has written them.
    metadata: Option<String>,
    /// The last folder in which it has made a folder for points.
    prepared: Option<PathBuf>,
}

impl Recorder {
    /// The recorder of a series without points. It reads pages of about `page_bytes`.
    pub fn new(env: &Platform, nodes: &[String], storage: &(impl Storage + Clone), page_bytes: u32) -> Self {
        Recorder {
            env: env.clone(),
            nodes: nodes.into(),
            client: Client::with_env(env.clone(), nodes),
            storage: Arc::new(storage.clone()),
            page_bytes,
            next_number: 1,
            last: None,
            metadata: None,
            prepared: None,
        }
    }

    /// Goes on after the `newest` point of the series. The next point links to it if it is known to be of this
    /// `cluster`.
    pub fn resume(&mut self, newest: &Point, cluster: Option<u64>, position: Option<Position>) {
        probe!(Backups, position.is_some(), "a continuous backup goes on from its last point");
        self.next_number = newest.number + 1;
        let cluster = position.as_ref().map(Position::cluster).or(cluster);
        self.last = cluster.map(|cluster| Last { point: newest.clone(), cluster, position });
    }

    /// The point to which the next one links.
    pub fn last_point(&self) -> Option<&Point> {
        self.last.as_ref().map(|last| &last.point)
    }

    /// Takes the cut for the next point.
    pub async fn snapshot(&mut self) -> Result<Snapshot, PointError> {
        self.try_snapshot().await.inspect_err(|_| self.turn_to_next_node())
    }

    /// Writes the point of `snapshot` beside the full backup in `folder`. `is_root` says that this backup will share
    /// the cut. After an error the next point has these changes too.
    pub async fn record(&mut self, snapshot: &Snapshot, folder: &Path, is_root: bool) -> Result<Recorded, PointError> {
        self.try_record(snapshot, folder, is_root).await.inspect_err(|_| self.turn_to_next_node())
    }

    fn turn_to_next_node(&mut self) {
        self.nodes.rotate_left(1);
        self.client = Client::with_env(self.env.clone(), &self.nodes);
    }

    async fn try_snapshot(&self) -> Result<Snapshot, PointError> {
        let Cut { cut: name, .. } = ask(&self.client, "POST", "/cuts", &[]).await?;
        let mut snapshot = Snapshot {
            env: self.env.clone(),
            client: self.client.clone(),
            cut: name.parse::<ConsistentSnapshotId>().map_err(|error| PointError::Nodes(error.to_string()))?,
            // With an earlier time a restore could show a write from after the moment that it was asked for.
            time: self.env.unix_time(),
            position: None,
            _keep_alive: keep_alive(&self.env, &self.nodes, &name),
        };
        let position: Position =
            ask(&self.client, "POST", "/export/revisions", &json(&RevisionsRequest { cut: name })).await?;
        if ClusterId(position.cluster()).is_none() {
            return Err(PointError::Nodes("the node does not know its cluster yet".into()));
        }
        snapshot.position = Some(position);
        Ok(snapshot)
    }

    async fn try_record(&mut self, snapshot: &Snapshot, folder: &Path, is_root: bool) -> Result<Recorded, PointError> {
        let position = snapshot.position();
        let metadata = self.metadata_of(position.cluster()).await?;
        if self.prepared.as_deref() != Some(folder) {
            self.storage.lock_folder(&folder.join(POINTS).join(LOCK), &is_made_by_recorder)?;
            self.prepared = Some(folder.into());
        }
        let seconds = snapshot.time.as_secs() + u64::from(snapshot.time.subsec_nanos() > 0);
        let mut point = Point {
            folder: folder.into(),
            number: self.next_number.max(seconds),
            time: Duration::from_secs(seconds),
            cut: snapshot.cut,
            since: None,
        };
        // A full backup reads its users and settings at its end, which may be hours after this cut.
        let changed_metadata = (is_root || self.metadata.as_ref() != Some(&metadata)).then_some(metadata.as_str());
        let begin_file = |point: &Point, elapsed| {
            PointWriter::new(&*self.storage, point, &position.revisions, elapsed, changed_metadata)
        };
        let mut linked = None;
        if let Some(last) = self.last.as_ref().filter(|last| last.cluster == position.cluster()) {
            point.since = Some(last.point.cut);
            let elapsed = last.position.as_ref().and_then(|earlier| position.elapsed_since(earlier));
            let mut writer = begin_file(&point, elapsed)?;
            let fetcher = Fetcher { client: &self.client, cut: snapshot.cut, position, page_bytes: self.page_bytes };
            if fetcher.copy_changes(last.position.as_ref(), &mut writer).await? {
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
        self.last = Some(Last { point: point.clone(), cluster: position.cluster(), position: Some(position.clone()) });
        self.metadata = Some(metadata);
        Ok(Recorded { point, bytes })
    }

    /// The JSON of the users and settings. Points go on without Prophet, and then keep those that they have.
    async fn metadata_of(&self, cluster: u64) -> Result<String, PointError> {
        let known = self.metadata.clone().filter(|_| self.last.as_ref().is_some_and(|last| last.cluster == cluster));
        let answer = ask::<ExportedMetadata>(&self.client, "GET", "/export/metadata", &[]).await;
        match (answer.map(|answer| answer.metadata), known) {
            (Ok(metadata), _) if metadata.cluster_id != cluster => {
                Err(PointError::Nodes("the nodes belong to different clusters".into()))
            }
            (Ok(metadata), known) if metadata.fresh || known.is_none() => {
                Ok(serde_json::to_string(&metadata).expect("the types of the API are JSON"))
            }
            (Ok(_) | Err(PointError::Nodes(_)), Some(known)) => Ok(known),
            (Err(error), _) => Err(error),
            (Ok(_), None) => unreachable!("any users and settings are better than none"),
        }
    }
}
