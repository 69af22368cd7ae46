//! Copies a cluster into a directory: one file for each shard, with the users and settings in the last one. The files
//! get their names in the order of their keys, while the next shards are copied [ahead].
//!
//! Each file begins at the key where the last one ends, whatever shards there are by then. So the files have no gap and
//! no overlap, although shards split and move meanwhile.
//!
//! All rows come from one consistent snapshot. If that expires, the backup starts over in a new one. The old files stay
//! until the first page of the new snapshot has shown that it is of their cluster.

mod ahead;
pub mod history;
pub mod keep_alive;
mod reader;

use std::{collections::BTreeMap, path::Path, sync::Mutex, time::Duration};

use futures_util::FutureExt;
use matrixkv_base::{
    mutex::lock,
    probe::probe,
    types::{ClusterId, Instant},
    wire::ConsistentSnapshotId,
};
use matrixkv_client::{
    Client,
    api::{
        cluster::Shards,
        export::{self, ExportedMetadata, Metadata},
        keys::Cut,
    },
    denials::AuthFailureTracker,
    http::{Answer, format_error_response, host_of},
    key_path,
    tool::parse_json_response,
};
use matrixkv_env::{Platform, SignalSender, within};
use matrixkv_etcd::rows::RESERVED_RANGE_START;

use self::{
    ahead::Ahead,
    keep_alive::keep_alive,
    reader::{Meter, Reader},
};
pub use self::{ahead::SHARDS_AT_ONCE, reader::Pace};
use crate::{
    Context, Error, ErrorKind, Event, Result,
    error::parse_response,
    files::{
        changes::Changes,
        parts::{self, Backup, Link},
        writer::Writer,
    },
};

/// The pause between two attempts, and the number of attempts for one shard.
const PAUSE: Duration = Duration::from_secs(1);
const ATTEMPTS_MAX: u32 = 60;
/// After this many attempts, the users and settings that a node heard last are good enough.
const ATTEMPTS_FOR_FRESH_METADATA: u32 = 5;
/// After this many attempts for one shard, a snapshot counts as expired: a store with a part of it may be gone.
const ATTEMPTS_PER_SNAPSHOT: u32 = 12;
/// The number of snapshots that one call takes. A backup that outlasts every snapshot would start over for ever.
const SNAPSHOTS_MAX: u32 = 4;
/// The number of times that a backup writes a shard again after an object store has dropped its upload.
const REWRITES_MAX: u32 = 3;
/// The list of shards is requested at most once in this time, since a node without Prophet responds slowly.
const BOUNDARIES_INTERVAL: Duration = Duration::from_secs(60);
/// The wait for that list must not outlast a snapshot or a read view.
const BOUNDARIES_TIMEOUT: Duration = Duration::from_secs(3);

/// The consistency of a backup across its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All shards are read from one consistent snapshot, which the backup takes itself.
    Snapshot,
    /// All shards are read from this snapshot. The backup fails if the snapshot expires first.
    GivenSnapshot(ConsistentSnapshotId),
    /// Each shard is read at a different time.
    PerShard,
}

/// Copies the cluster into `dir`, or continues the backup that has begun there. With a `base`, the directory gets only
/// the changes since that backup.
pub async fn back_up(
    context: &Context,
    dir: &Path,
    base: Option<&Backup>,
    pace: Pace,
    consistency: Consistency,
) -> Result<Backup> {
    let env = &context.env;
    let began = env.now();
    let since = base.map(Backup::link).transpose()?;
    let _lock = parts::lock(&context.repository, dir)?;
    let mut backup = Backup::begun(&context.repository, dir)?;
    check_resumable(&backup, &since)?;
    backup.since = since;
    probe!(Backups, backup.shards() > 0, "a backup goes on where it has stopped");
    let source = match consistency {
        Consistency::Snapshot => backup.snapshot_id.clone().map_or(Source::NextSnapshot, Source::Snapshot),
        Consistency::GivenSnapshot(snapshot) => Source::Snapshot(snapshot.to_string()),
        Consistency::PerShard => Source::Shards,
    };
    let nodes = context.nodes();
    let meter = Mutex::new(Meter { bytes: 0, due: began });
    let mut copier = Copier {
        context,
        turn: 0,
        client: Client::with_env(env.clone(), [&nodes[0]]),
        nodes,
        base,
        changes: base.map(Changes::new),
        pace,
        meter: &meter,
        ahead: Ahead::new(),
        boundaries_due: began,
        backup,
        keep_alive: source.snapshot().map(|snapshot| keep_alive(context, snapshot)),
        source,
        snapshots: 0,
        is_snapshot_given: matches!(consistency, Consistency::GivenSnapshot(_)),
    };
    let mut rewrites = 0;
    while !copier.backup.is_complete() {
        match copier.copy_shard().await {
            Ok(()) => context.report(Event::FileCopied(&copier.backup.size())),
            Err(error) if error.kind() == ErrorKind::UploadDropped && rewrites < REWRITES_MAX => rewrites += 1,
            Err(error) => return Err(copier.with_advice(error)),
        }
    }
    if let Some(snapshot) = copier.source.snapshot() {
        // The snapshot also expires by itself.
        let path = format!("/cuts?{}", export::snapshot_parameter(snapshot));
        let _ = copier.request("DELETE", &path).await;
    }
    let elapsed = env.now().since(began);
    let mut backup = copier.backup;
    if let Some(base) = base {
        backup.attach_to(base);
    }
    let etcd_keys = backup.count_etcd_keys().unwrap_or_else(|error| {
        context
            .warn(format_args!("the backup's keyspaces cannot be read back, so their keys are not counted: {error}"));
        0
    });
    backup.gaps().iter().for_each(|gap| context.note(gap));
    let read_bytes = lock(&meter).bytes;
    let base = base.map(|base| &*base.dir);
    context.report(Event::BackupCopied { dir, base, size: &backup.size(), etcd_keys, read_bytes, elapsed });
    Ok(backup)
}

/// Fails unless the files of `backup` are the beginning of a backup with the link `since`.
fn check_resumable(backup: &Backup, since: &Option<Link>) -> Result<()> {
    let dir = backup.dir.display();
    let digest = |link: &Option<Link>| link.as_ref().map(|link| link.digest);
    let message = if backup.shards() == 0 {
        return Ok(());
    } else if backup.is_complete() {
        format!("{dir} has a complete backup already; name another folder")
    } else if backup.cluster.is_none() {
        format!("{dir}: an older build has begun this backup, and has not noted of which cluster; name another folder")
    } else if digest(&backup.since) != digest(since) {
        let kind =
            backup.since.as_ref().map_or("a full backup".into(), |link| format!("an increment since {}", link.folder));
        format!("{dir} has the beginning of {kind}; go on with that, or name another folder")
    } else {
        return Ok(());
    };
    Err(Error::refused(message))
}

struct Copier<'a> {
    context: &'a Context,
    nodes: Vec<String>,
    /// The index in `nodes` of the node that is read.
    turn: usize,
    /// A client of that node alone. With failover, the pages of a shard could come from a node of an unchecked cluster.
    client: Client<Platform>,
    /// The backup on which an increment builds, and the comparison with it.
    base: Option<&'a Backup>,
    changes: Option<Changes<'a>>,
    pace: Pace,
    meter: &'a Mutex<Meter>,
    ahead: Ahead<'a, Writer, Error>,
    /// The time from which the list of shards may be requested again.
    boundaries_due: Instant,
    backup: Backup,
    source: Source,
    /// The number of snapshots that this call has taken.
    snapshots: u32,
    /// Whether the caller has named the snapshot, so that no other one will do.
    is_snapshot_given: bool,
    keep_alive: Option<SignalSender>,
}

/// Where the next page is read.
enum Source {
    /// At the leader of its shard.
    Shards,
    Snapshot(String),
    /// In a snapshot that has yet to be taken.
    NextSnapshot,
}

impl Source {
    fn snapshot(&self) -> Option<&str> {
        if let Source::Snapshot(snapshot) = self { Some(snapshot) } else { None }
    }
}

/// The failed attempts of one step.
#[derive(Default)]
struct Attempts {
    count: u32,
    denials: AuthFailureTracker,
    /// The last error of each node, by its index. A node that is down must not hide why the others refuse.
    errors: BTreeMap<usize, String>,
}

impl Attempts {
    /// Lists each error once, after those of `nodes` that had it.
    fn describe(&self, nodes: &[String]) -> String {
        let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (index, error) in &self.errors {
            hosts.entry(error).or_default().push(host_of(&nodes[*index]));
        }
        Vec::from_iter(hosts.iter().map(|(error, hosts)| format!("{}: {error}", hosts.join(", ")))).join("; ")
    }
}

impl<'a> Copier<'a> {
    /// Takes `&mut self` because the copies ahead are not `Sync`, and a backup's future must be `Send`.
    async fn request(&mut self, method: &str, path: &str) -> Result<Answer> {
        Ok(self.client.request(method, path, None, &[]).await?)
    }

    fn host(&self) -> &str {
        host_of(&self.nodes[self.turn])
    }

    /// Copies the shard that has the first key after the files.
    async fn copy_shard(&mut self) -> Result<()> {
        let mut attempts = Attempts::default();
        let writer = loop {
            // The writes of the copies ahead block this task. On a slow disk they may have caused the timeout.
            match self.try_shard(attempts.count == 0).await {
                Ok(writer) => break writer,
                Err(error) => self.back_off(error, &mut attempts).await?,
            }
        };
        let mut metadata = None;
        if writer.end.is_empty() {
            // A copy that is left began at an outdated boundary, or in a range that the backup leaves out.
            self.ahead.clear();
            metadata = Some(self.metadata().await?);
        }
        writer.finish(&mut self.backup, metadata)
    }

    async fn metadata(&mut self) -> Result<Metadata> {
        let mut attempts = Attempts::default();
        loop {
            match self.try_metadata(attempts.count < ATTEMPTS_FOR_FRESH_METADATA).await {
                Ok(metadata) => return Ok(metadata),
                Err(error) => self.back_off(error, &mut attempts).await?,
            }
        }
    }

    /// Prepares the next attempt, at another node. Fails if there is to be none.
    async fn back_off(&mut self, error: Error, attempts: &mut Attempts) -> Result<()> {
        let env = &self.context.env;
        if error.kind() == ErrorKind::SnapshotExpired && self.may_take_snapshot() {
            self.source = Source::NextSnapshot;
            return Ok(());
        }
        let is_unauthorized = error.kind() == ErrorKind::Unauthorized;
        let is_final = attempts.denials.is_permanent(env, &self.nodes[self.turn..=self.turn], is_unauthorized).await;
        if is_final || !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unauthorized) {
            return Err(error);
        }
        attempts.count += 1;
        attempts.errors.insert(self.turn, error.to_string());
        if attempts.count == if self.is_snapshot_given { ATTEMPTS_PER_SNAPSHOT } else { ATTEMPTS_MAX } {
            return Err(Error::unavailable(attempts.describe(&self.nodes)));
        }
        let is_snapshot_stuck =
            attempts.count.is_multiple_of(ATTEMPTS_PER_SNAPSHOT) && self.source.snapshot().is_some();
        if is_snapshot_stuck && self.may_take_snapshot() {
            self.source = Source::NextSnapshot;
        }
        if attempts.count == 1 && matches!(self.source, Source::NextSnapshot) {
            self.context.note(format_args!("the backup waits for a snapshot: {error}"));
        }
        // A store may have refused because these copies pin all the views that it allows. They must not use up the
        // attempts.
        self.ahead.finish_all().await;
        self.turn = (self.turn + 1) % self.nodes.len();
        self.client = Client::with_env(env.clone(), [&self.nodes[self.turn]]);
        env.sleep(PAUSE).await;
        Ok(())
    }

    fn may_take_snapshot(&self) -> bool {
        self.snapshots < SNAPSHOTS_MAX && !self.is_snapshot_given
    }

    /// Adds to the error that ends the backup what the user can do next.
    fn with_advice(&self, error: Error) -> Error {
        let kept = format!("The complete files stay in {}", self.backup.dir.display());
        let retry = match self.source {
            Source::Shards => "the same command continues the backup",
            _ => "the same command tries again, and --per-shard goes on without a snapshot",
        };
        let message = match error.kind() {
            _ if self.is_snapshot_given => return error,
            ErrorKind::Unauthorized | ErrorKind::Refused => return error,
            ErrorKind::SnapshotExpired => {
                format!(
                    "{SNAPSHOTS_MAX} snapshots have expired before the backup was complete: {error}. {kept}; {retry}"
                )
            }
            ErrorKind::Unavailable => format!("{error}. {kept}; {retry}"),
            ErrorKind::NotFound | ErrorKind::Corrupt | ErrorKind::NoKey => format!("{error}. {kept}"),
            _ => format!("{error}. {kept}; the same command tries again"),
        };
        error.with_message(message)
    }

    fn reader(&self) -> Reader<'a> {
        let snapshot = self.source.snapshot().map(String::from);
        Reader { env: &self.context.env, client: self.client.clone(), snapshot, pace: self.pace, meter: self.meter }
    }

    async fn try_shard(&mut self, may_copy_ahead: bool) -> Result<Writer> {
        if matches!(self.source, Source::NextSnapshot) {
            // These copies show the moment of the last snapshot.
            self.ahead.clear();
            let Cut { cut: snapshot_id, .. } = parse_response(&self.request("POST", "/cuts").await?)?;
            self.snapshots += 1;
            self.keep_alive = Some(keep_alive(self.context, &snapshot_id));
            self.source = Source::Snapshot(snapshot_id);
        }
        let is_other_snapshot =
            self.source.snapshot().is_some_and(|snapshot| self.backup.snapshot_id.as_deref() != Some(snapshot));
        let from = if is_other_snapshot { String::new() } else { self.backup.end.clone() };
        if self.ahead.has(&from) {
            probe!(Backups, "a backup has begun to copy a shard before its turn");
            self.copy_ahead_of(&from);
            return self.ahead.take(&from).await;
        }
        let reader = self.reader();
        let page = self.ahead.beside(reader.page(&from, None)).await?;
        let cluster = self.check_cluster(page.cluster_id)?;
        if is_other_snapshot && self.backup.shards() > 0 {
            self.context.note("the snapshot of the files so far has expired, so the backup begins again in a new one");
            self.backup.discard()?;
        }
        let writer = Writer::new(&self.backup, cluster, self.source.snapshot(), &page.end)?;
        // The other copies begin after the first page, so that they cannot take the view that this shard needs.
        // An object store needs the name of a file from its start, which only the next file knows.
        if may_copy_ahead && !page.end.is_empty() && !crate::is_remote(&self.backup.dir) {
            self.learn_boundaries(&page.end).await;
            self.copy_ahead_of(&from);
        }
        self.ahead.beside(reader.copy_pages(&from, page, writer, self.changes.as_mut())).await
    }

    /// Requests the list of shards, unless the escaped key `next` is a known boundary. A failure costs only time.
    async fn learn_boundaries(&mut self, next: &str) {
        let env = &self.context.env;
        if self.ahead.knows(next) || env.now() < self.boundaries_due {
            return;
        }
        self.boundaries_due = env.now() + BOUNDARIES_INTERVAL;
        let request = within(env, BOUNDARIES_TIMEOUT, self.client.request("GET", "/shards", None, &[]));
        if let Some(Ok(response)) = self.ahead.beside(request).await
            && let Ok(shards) = parse_json_response::<Shards>(&response)
        {
            self.ahead.boundaries = shards.all().iter().map(|shard| shard.range.start_key()).collect();
        }
    }

    /// Begins to copy the shards after the one that has the escaped key `from`.
    fn copy_ahead_of(&mut self, from: &str) {
        let cluster = self.backup.cluster.expect("the first page of this call has been checked");
        let reader = self.reader();
        self.ahead.fill(from, self.pace.shards_at_once() - 1, |start, slot| {
            reader.clone().copy_ahead(self.backup.continued_to(start), slot, cluster, self.base).boxed()
        });
    }

    async fn try_metadata(&mut self, must_be_fresh: bool) -> Result<Metadata> {
        let ExportedMetadata { metadata, .. } = parse_response(&self.request("GET", "/export/metadata").await?)?;
        self.check_cluster(metadata.cluster_id)?;
        if must_be_fresh && !metadata.fresh {
            return Err(Error::unavailable("Prophet does not answer"));
        }
        if self.source.snapshot().is_none() {
            self.backup.lacks_etcd_rows = self.is_etcd_range_reserved().await?;
        }
        Ok(metadata)
    }

    async fn is_etcd_range_reserved(&mut self) -> Result<bool> {
        let response = self.request("GET", &key_path(RESERVED_RANGE_START)).await?;
        if response.status == 503 {
            return Err(Error::unavailable(format_error_response(response.status, &response.body)));
        }
        // Only a reserved range has a key that an administrator may not read.
        Ok(response.status == 403)
    }

    /// Fails unless `cluster`, that of the node which has responded, is the cluster of the backup and of its base.
    fn check_cluster(&mut self, cluster: u64) -> Result<u64> {
        if ClusterId(cluster).is_none() {
            return Err(Error::unavailable(format_args!("{} does not know its cluster yet", self.host())));
        }
        let foreign = format!("{} belongs to another cluster, {}", self.host(), ClusterId(cluster));
        if let Some(Backup { cluster: Some(of_base), dir, .. }) = self.base
            && *of_base != cluster
        {
            let base = dir.display();
            let of_base = ClusterId(*of_base);
            let message = format!("{base} is a backup of {of_base}, and {foreign}; make a full backup of that one");
            return Err(Error::refused(message));
        }
        let of_files = *self.backup.cluster.get_or_insert(cluster);
        if of_files != cluster {
            let dir = self.backup.dir.display();
            let of_files = ClusterId(of_files);
            let message =
                format!("{dir} has the beginning of a backup of {of_files}, and {foreign}; name another folder");
            return Err(Error::refused(message));
        }
        Ok(cluster)
    }
}
