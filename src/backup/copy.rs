//! Copies a cluster into a folder, a file for each shard, and its users and settings last. The files get their names in
//! the order of their keys, while the next shards are copied [ahead](super::ahead).
//!
//! The next file begins at the key where the last one ends, whatever shards there are by then. So there is no gap and
//! no overlap, though shards split and move meanwhile.
//!
//! All rows come from one cut. If it ends too early, the backup begins again in a new one. The old files stay until the
//! first page of the new cut has shown that it is of their cluster.

use std::{collections::BTreeMap, path::Path, sync::Mutex, time::Duration};

use futures_util::FutureExt;
use matrixkv_base::{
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
    http::{Answer, RequestError, format_error_response, host_of},
    key_path,
    tool::parse_json_response,
};
use matrixkv_env::{Platform, SignalSender, within};
use matrixkv_etcd::rows::RESERVED_RANGE_START;

use super::{
    ahead::Ahead,
    changes::Changes,
    keep_alive::keep_alive,
    parts::{self, Backup, Link, Writer},
    reader::{Meter, Pace, Reader, Trouble, accepted},
    storage::Place,
};

/// Pauses between two tries, and the number of tries for one shard.
const PAUSE: Duration = Duration::from_secs(1);
const TRIES: u32 = 60;
/// After so many tries the users and settings that a node heard last are good enough.
const TRIES_FOR_FRESH: u32 = 5;
/// After so many tries for one shard a cut counts as over: a store with a part of it may be gone for good.
const TRIES_IN_CUT: u32 = 12;
/// Cuts that one call begins. A backup that takes longer than a cut lasts would begin again for ever.
const CUTS_MAX: u32 = 4;
/// The list of shards is asked for at most once in this time, since a node without Prophet answers slowly.
const BOUNDARIES_INTERVAL: Duration = Duration::from_secs(60);
/// The wait for that list must not outlast a cut or a view.
const BOUNDARIES_TIMEOUT: Duration = Duration::from_secs(3);

/// The moments that a backup is to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moments {
    /// One for all shards, if the cluster has cuts.
    One,
    /// That of this cut. The backup fails if the cut ends first.
    Of(ConsistentSnapshotId),
    /// One for each shard.
    PerShard,
}

/// News of a backup under way.
pub enum Progress<'a> {
    /// It has one more file.
    File(&'a Backup),
    /// A sentence for the administrator.
    Note(&'a str),
}

/// A backup that was completed.
pub struct Copied {
    /// Its files.
    pub backup: Backup,
    /// The bytes that this call has read.
    pub bytes: u64,
}

/// Copies the cluster of `nodes` into `folder` on the Env's disk, or goes on with the backup that has begun there.
pub async fn back_up(
    env: &Platform,
    nodes: &[String],
    folder: &Path,
    pace: Pace,
    moments: Moments,
    on_progress: impl FnMut(Progress<'_>),
) -> Result<Copied, String> {
    back_up_since(env, nodes, Place::new(&env.shared_disk(), folder), None, pace, moments, on_progress).await
}

/// As [`back_up`], in any storage. With a `base` the folder gets only the changes since that backup.
pub async fn back_up_since(
    env: &Platform,
    nodes: &[String],
    place: Place,
    base: Option<&Backup>,
    pace: Pace,
    moments: Moments,
    on_progress: impl FnMut(Progress<'_>),
) -> Result<Copied, String> {
    let since = base.map(Backup::link).transpose()?;
    let _lock = parts::lock(&place)?;
    let mut backup = Backup::begun(place.clone())?;
    let folder = &place.folder;
    if backup.is_complete() {
        return Err(format!("{} has a complete backup already; name another folder", folder.display()));
    }
    if backup.shards() > 0 && backup.cluster.is_none() {
        let why = "an older build has begun this backup, and has not noted of which cluster; name another folder";
        return Err(format!("{}: {why}", folder.display()));
    }
    let digest = |link: &Option<Link>| link.as_ref().map(|link| link.digest);
    if backup.shards() > 0 && digest(&backup.since) != digest(&since) {
        let kind = backup.since.map_or("a full backup".into(), |link| format!("an increment since {}", link.folder));
        return Err(format!(
            "{} has the beginning of {kind}; go on with that, or name another folder",
            folder.display()
        ));
    }
    backup.since = since;
    probe!(Backups, backup.shards() > 0, "a backup goes on where it has stopped");
    let source = match moments {
        Moments::One => backup.cut.clone().map_or(Source::NextCut, Source::Cut),
        Moments::Of(cut) => Source::Cut(cut.to_string()),
        Moments::PerShard => Source::Shards,
    };
    let client = Client::with_env(env.clone(), [&nodes[0]]);
    let changes = base.map(Changes::new);
    let meter = Mutex::new(Meter { bytes: 0, due: env.now() });
    let mut copier = Copier {
        env,
        nodes,
        turn: 0,
        client,
        base,
        changes,
        pace,
        meter: &meter,
        ahead: Ahead::new(),
        boundaries_due: env.now(),
        backup,
        source,
        cuts: 0,
        is_cut_given: matches!(moments, Moments::Of(_)),
        keep_alive: None,
        on_progress,
    };
    copier.keep_cut_alive();
    while !copier.backup.is_complete() {
        copier.copy_shard().await?;
        (copier.on_progress)(Progress::File(&copier.backup));
    }
    if let Some(cut) = copier.source.cut() {
        // The cut also ends by itself.
        let path = format!("/cuts?{}", export::snapshot_parameter(cut));
        let _ = copier.ask("DELETE", &path).await;
    }
    let bytes = meter.lock().expect("no holder panics").bytes;
    Ok(Copied { backup: copier.backup, bytes })
}

struct Copier<'a, P> {
    env: &'a Platform,
    nodes: &'a [String],
    /// The place among `nodes` of the node that is asked.
    turn: usize,
    /// A client of that node alone. With failover, the pages of a shard could come from a node of an unchecked cluster.
    client: Client<Platform>,
    /// The backup on which an increment builds, and the comparison with it.
    base: Option<&'a Backup>,
    changes: Option<Changes<'a>>,
    pace: Pace,
    meter: &'a Mutex<Meter>,
    ahead: Ahead<'a, Writer, Trouble>,
    /// The list of shards may be asked for again then.
    boundaries_due: Instant,
    backup: Backup,
    source: Source,
    /// The cuts that were begun.
    cuts: u32,
    /// Whether the caller has named the cut, so that no other one will do.
    is_cut_given: bool,
    /// See [`Self::keep_cut_alive`].
    keep_alive: Option<SignalSender>,
    on_progress: P,
}

/// The origin of the next page.
enum Source {
    /// The leader of its shard.
    Shards,
    Cut(String),
    /// A cut that has yet to begin.
    NextCut,
}

impl Source {
    fn cut(&self) -> Option<&str> {
        if let Source::Cut(cut) = self { Some(cut) } else { None }
    }
}

/// The failed tries of one step.
#[derive(Default)]
struct Tries {
    count: u32,
    denials: AuthFailureTracker,
    /// The last error of each node, by its place in the list. A node that is down must not hide why the others refuse.
    errors: BTreeMap<usize, String>,
}

impl Tries {
    /// Each error once, behind those of `nodes` that had it.
    fn describe(&self, nodes: &[String]) -> String {
        let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (place, why) in &self.errors {
            hosts.entry(why).or_default().push(host_of(&nodes[*place]));
        }
        Vec::from_iter(hosts.iter().map(|(why, hosts)| format!("{}: {why}", hosts.join(", ")))).join("; ")
    }
}

impl<'a, P: FnMut(Progress<'_>)> Copier<'a, P> {
    /// It takes `&mut self` since the copies ahead are not `Sync`, and a backup's future must be `Send`.
    async fn ask(&mut self, method: &str, path: &str) -> Result<Answer, RequestError> {
        self.client.request(method, path, None, &[]).await
    }

    fn host(&self) -> &str {
        host_of(&self.nodes[self.turn])
    }

    /// Keeps the present cut alive instead of the last one, if this backup or its chain is in a remote storage.
    fn keep_cut_alive(&mut self) {
        let folders = self.base.map(Backup::folders).unwrap_or_default();
        let is_remote =
            folders.into_iter().chain([&*self.backup.folder]).any(|folder| self.backup.storage.is_remote(folder));
        self.keep_alive = self.source.cut().filter(|_| is_remote).map(|cut| keep_alive(self.env, self.nodes, cut));
    }

    /// Copies the shard that has the first key behind the files.
    async fn copy_shard(&mut self) -> Result<(), String> {
        let mut tries = Tries::default();
        let writer = loop {
            match self.try_shard().await {
                Ok(writer) => break writer,
                Err(trouble) => self.back_off(trouble, &mut tries).await?,
            }
        };
        let mut last = None;
        if writer.end.is_empty() {
            // A copy that is left began at an outdated boundary, or in a range that the backup leaves out.
            self.ahead.clear();
            last = Some(self.metadata().await?);
        }
        let finished = writer.finish(&mut self.backup, last);
        finished.map_err(|error| self.words(Trouble::Disk(error)))
    }

    async fn metadata(&mut self) -> Result<Metadata, String> {
        let mut tries = Tries::default();
        loop {
            match self.try_metadata(tries.count < TRIES_FOR_FRESH).await {
                Ok(metadata) => return Ok(metadata),
                Err(trouble) => self.back_off(trouble, &mut tries).await?,
            }
        }
    }

    /// Prepares the next try, at another node. Fails if there is to be none.
    async fn back_off(&mut self, trouble: Trouble, tries: &mut Tries) -> Result<(), String> {
        if matches!(trouble, Trouble::CutIsOver(_)) && self.may_begin_cut() {
            self.source = Source::NextCut;
            return Ok(());
        }
        let is_denied = matches!(trouble, Trouble::Denied(_));
        let is_final = tries.denials.is_permanent(self.env, &self.nodes[self.turn..=self.turn], is_denied).await;
        let why = match trouble {
            Trouble::Nodes(why) => why,
            Trouble::Denied(why) if !is_final => why,
            _ => return Err(self.words(trouble)),
        };
        tries.count += 1;
        tries.errors.insert(self.turn, why.clone());
        if tries.count == if self.is_cut_given { TRIES_IN_CUT } else { TRIES } {
            return Err(self.words(Trouble::Nodes(tries.describe(self.nodes))));
        }
        if tries.count.is_multiple_of(TRIES_IN_CUT) && self.source.cut().is_some() && self.may_begin_cut() {
            self.source = Source::NextCut;
        }
        if tries.count == 1 && matches!(self.source, Source::NextCut) {
            (self.on_progress)(Progress::Note(&format!("the backup waits for a cut: {why}")));
        }
        // A store may have refused because these copies pin all the views that it allows. They must not use up the
        // tries.
        self.ahead.finish_all().await;
        self.turn_to_next_node();
        self.env.sleep(PAUSE).await;
        Ok(())
    }

    fn may_begin_cut(&self) -> bool {
        self.cuts < CUTS_MAX && !self.is_cut_given
    }

    fn turn_to_next_node(&mut self) {
        self.turn = (self.turn + 1) % self.nodes.len();
        self.client = Client::with_env(self.env.clone(), [&self.nodes[self.turn]]);
    }

    fn words(&self, trouble: Trouble) -> String {
        let folder = self.backup.folder.display();
        let rest = match self.source {
            Source::Shards => "the same command continues the backup",
            Source::Cut(_) | Source::NextCut => "the same command tries again, and --per-shard goes on without a cut",
        };
        let keeps = format!("The complete files stay in {folder}; {rest}");
        match trouble {
            Trouble::CutIsOver(why) | Trouble::Nodes(why) | Trouble::Lost(why) if self.is_cut_given => why,
            Trouble::Disk(error) if self.is_cut_given => error.to_string(),
            Trouble::CutIsOver(why) => format!("{CUTS_MAX} cuts have ended before the backup did: {why}. {keeps}"),
            Trouble::Nodes(why) => format!("{why}. {keeps}"),
            Trouble::Denied(why) => format!("the backup is refused: {why}"),
            Trouble::Lost(why) => format!("{why}. The complete files stay in {folder}"),
            Trouble::Disk(error) => {
                format!("{error}. The complete files stay in {folder}; the same command tries again")
            }
            Trouble::ForeignBase(other, base, cluster) => format!(
                "{base} is a backup of {}, and {} belongs to another cluster, {}; make a full backup of that one",
                ClusterId(cluster),
                self.host(),
                ClusterId(other)
            ),
            Trouble::Cluster(other) => format!(
                "{folder} has the beginning of a backup of {}, and {} belongs to another cluster, {}; name another folder",
                ClusterId(self.backup.cluster.unwrap_or_default()),
                self.host(),
                ClusterId(other)
            ),
        }
    }

    fn reader(&self) -> Reader<'a> {
        let cut = self.source.cut().map(String::from);
        Reader { env: self.env, client: self.client.clone(), cut, pace: self.pace, meter: self.meter }
    }

    async fn try_shard(&mut self) -> Result<Writer, Trouble> {
        if matches!(self.source, Source::NextCut) {
            // These copies show the moment of the last cut.
            self.ahead.clear();
            self.source = self.begin_cut().await?;
            self.keep_cut_alive();
        }
        let is_other_moment = self.source.cut().is_some_and(|cut| self.backup.cut.as_deref() != Some(cut));
        let from = if is_other_moment { String::new() } else { self.backup.end.clone() };
        if self.ahead.has(&from) {
            probe!(Backups, "a backup has begun to copy a shard before its turn");
            self.copy_ahead_of(&from);
            return self.ahead.take(&from).await;
        }
        let reader = self.reader();
        let page = self.ahead.beside(reader.page(&from, None)).await?;
        let cluster = self.check_cluster(page.cluster_id)?;
        if is_other_moment && self.backup.shards() > 0 {
            let note = "the moment of the files so far is over, so the backup begins again in a new cut";
            (self.on_progress)(Progress::Note(note));
            self.backup.discard().map_err(Trouble::Disk)?;
        }
        let writer = Writer::new(&self.backup, cluster, self.source.cut(), &page.end).map_err(Trouble::Disk)?;
        // The other copies begin after the first page, so that they cannot take the view that this shard needs.
        // A remote storage needs the name of a file from its start, which only the next file knows.
        if !page.end.is_empty() && !self.backup.storage.is_remote(&self.backup.folder) {
            self.learn_boundaries(&page.end).await;
            self.copy_ahead_of(&from);
        }
        self.ahead.beside(reader.copy_pages(&from, page, writer, self.changes.as_mut())).await
    }

    /// Asks for the shards, unless the escaped key `next` is a known boundary. A failure costs only time.
    async fn learn_boundaries(&mut self, next: &str) {
        if self.ahead.knows(next) || self.env.now() < self.boundaries_due {
            return;
        }
        self.boundaries_due = self.env.now() + BOUNDARIES_INTERVAL;
        let asking = within(self.env, BOUNDARIES_TIMEOUT, self.client.request("GET", "/shards", None, &[]));
        if let Some(Ok(answer)) = self.ahead.beside(asking).await
            && let Ok(shards) = parse_json_response::<Shards>(&answer)
        {
            self.ahead.boundaries = shards.all().iter().map(|shard| shard.range.start_key()).collect();
        }
    }

    /// Begins to copy the shards behind the one that has the escaped key `from`.
    fn copy_ahead_of(&mut self, from: &str) {
        let cluster = self.backup.cluster.expect("the first page of this call has been checked");
        let reader = self.reader();
        self.ahead.fill(from, self.pace.shards_at_once() - 1, |start, slot| {
            reader.clone().copy_ahead(self.backup.continued_to(start), slot, cluster, self.base).boxed()
        });
    }

    async fn begin_cut(&mut self) -> Result<Source, Trouble> {
        let answer = self.ask("POST", "/cuts").await?;
        let Cut { cut, .. } = accepted(&answer)?;
        self.cuts += 1;
        Ok(Source::Cut(cut))
    }

    async fn try_metadata(&mut self, must_be_fresh: bool) -> Result<Metadata, Trouble> {
        let answer = self.ask("GET", "/export/metadata").await?;
        let ExportedMetadata { metadata, .. } = accepted(&answer)?;
        self.check_cluster(metadata.cluster_id)?;
        if must_be_fresh && !metadata.fresh {
            return Err(Trouble::Nodes("Prophet does not answer".into()));
        }
        if self.source.cut().is_none() {
            self.backup.lacks_etcd_rows = self.is_reserved().await?;
        }
        Ok(metadata)
    }

    /// Whether the cluster has reserved the range of the etcd layer.
    async fn is_reserved(&mut self) -> Result<bool, Trouble> {
        let answer = self.ask("GET", &key_path(RESERVED_RANGE_START)).await?;
        if answer.status == 503 {
            return Err(Trouble::Nodes(format_error_response(answer.status, &answer.body)));
        }
        // Only a reserved range has a key that an administrator may not read.
        Ok(answer.status == 403)
    }

    /// Fails unless `cluster`, that of the node which has answered, is the cluster of the backup.
    fn check_cluster(&mut self, cluster: u64) -> Result<u64, Trouble> {
        if ClusterId(cluster).is_none() {
            return Err(Trouble::Nodes(format!("{} does not know its cluster yet", self.host())));
        }
        if let Some(Backup { cluster: Some(of_base), folder, .. }) = self.base
            && *of_base != cluster
        {
            return Err(Trouble::ForeignBase(cluster, folder.display().to_string(), *of_base));
        }
        if *self.backup.cluster.get_or_insert(cluster) == cluster {
            Ok(cluster)
        } else {
            Err(Trouble::Cluster(cluster))
        }
    }
}
