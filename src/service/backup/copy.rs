//! Copies a cluster into a folder, one shard after the other, and its users and settings last.
//!
//! The next file begins at the key where the last one ends, whatever shards there are by then. So there is no gap and
//! no overlap, though shards split and move meanwhile.
//!
//! All rows come from one cut. If it ends too early, the backup begins again in a new one. The old files stay until the
//! first page of the new cut has shown that it is of their cluster.

use std::{collections::BTreeMap, io, path::Path, time::Duration};

use super::{
    PATH_BYTES_MAX,
    changes::{Changes, all_rows},
    parts::{self, Backup, Exported, Link, Writer},
};
use crate::{
    api::{
        cluster::Prophet,
        export::{ETCD_ROWS, ExportedMetadata, Next, Page},
        keys::Cut,
    },
    buggify::buggify,
    client::{
        Client,
        http::{Answer, RequestError, host_of, reason},
        key_path,
        sessions::version_in,
        tool::parse,
    },
    env::{Disk, Env},
    etcd_layer::rows::RESERVED,
    http::{export, rows::unescape},
    probe::probe,
    types::{ClusterId, ClusterVersion, Instant},
    wire::Refusal,
};

const MB: u64 = 1 << 20;
/// Pauses between two tries, and the number of tries for one shard.
const PAUSE: Duration = Duration::from_secs(1);
const TRIES: u32 = 60;
/// After so many tries the users and settings that a node heard last are good enough.
const TRIES_FOR_FRESH: u32 = 5;
/// After so many tries for one shard a cut counts as over: a store with a part of it may be gone for good.
const TRIES_IN_CUT: u32 = 12;
/// Cuts that one call begins. A backup that takes longer than a cut lasts would begin again for ever.
const CUTS_MAX: u32 = 4;
/// A store waits ten seconds for the next question.
const REST_MAX: Duration = Duration::from_secs(5);

/// How fast a backup reads.
#[derive(Clone, Copy)]
pub struct Pace {
    /// Megabytes a second at the most.
    pub rate: Option<u64>,
    /// Bytes of a page, up to [`export::BYTES_MAX`].
    pub page_bytes: u32,
}

/// The moments that a backup is to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moments {
    /// One for all shards, if the cluster has cuts.
    One,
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
pub async fn back_up<E: Env>(
    env: &E,
    nodes: &[String],
    folder: &Path,
    pace: Pace,
    moments: Moments,
    on_progress: impl FnMut(Progress<'_>),
) -> Result<Copied, String> {
    back_up_since(env, nodes, folder, None, pace, moments, on_progress).await
}

/// As [`back_up`]. With a `base` the folder gets only the changes since that backup.
pub async fn back_up_since<E: Env>(
    env: &E,
    nodes: &[String],
    folder: &Path,
    base: Option<&Backup>,
    pace: Pace,
    moments: Moments,
    on_progress: impl FnMut(Progress<'_>),
) -> Result<Copied, String> {
    let since = base.map(Backup::link).transpose()?;
    let _lock = parts::lock(env.disk(), folder)?;
    let mut backup = Backup::begun(env.disk(), folder)?;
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
        Moments::PerShard => Source::Shards,
    };
    let client = Client::with_env(env.clone(), [&nodes[0]]);
    let (changes, due) = (base.map(|base| Changes::new(env.disk(), base)), env.now());
    let mut copier = Copier {
        env,
        nodes,
        turn: 0,
        client,
        base,
        changes,
        pace,
        due,
        bytes: 0,
        backup,
        source,
        cuts: 0,
        on_progress,
    };
    while !copier.backup.is_complete() {
        copier.copy_shard().await?;
        (copier.on_progress)(Progress::File(&copier.backup));
    }
    if let Some(cut) = copier.source.cut() {
        // The cut also ends by itself.
        let _ = copier.ask("DELETE", &format!("/cuts?{}", export::cut_parameter(cut))).await;
    }
    Ok(Copied { backup: copier.backup, bytes: copier.bytes })
}

struct Copier<'a, E: Env, P> {
    env: &'a E,
    nodes: &'a [String],
    /// The place among `nodes` of the node that is asked.
    turn: usize,
    /// A client of that node alone. With failover, the pages of a shard could come from a node of an unchecked cluster.
    client: Client<E>,
    /// The backup on which an increment builds, and the comparison with it.
    base: Option<&'a Backup>,
    changes: Option<Changes<'a, E::Disk>>,
    pace: Pace,
    /// The next page may be read then.
    due: Instant,
    bytes: u64,
    backup: Backup,
    source: Source,
    /// The cuts that were begun.
    cuts: u32,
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

/// Why a step was not done.
enum Trouble {
    /// Another try may do.
    Nodes(String),
    /// The nodes do not have the cut any more.
    CutIsOver(String),
    /// No replica can read a value, or the earlier backup cannot be read.
    Lost(String),
    /// The folder takes no more: another try would fail as well.
    Disk(io::Error),
    /// The node is of this cluster, and the files are of another one.
    Cluster(u64),
    /// Likewise for the earlier backup, which is in this folder and of the second cluster.
    ForeignBase(u64, String, u64),
}

impl From<RequestError> for Trouble {
    fn from(error: RequestError) -> Trouble {
        Trouble::Nodes(error.to_string())
    }
}

impl<E: Env, P: FnMut(Progress<'_>)> Copier<'_, E, P> {
    async fn ask(&self, method: &str, path: &str) -> Result<Answer, RequestError> {
        self.client.request(method, path, None, &[]).await
    }

    fn host(&self) -> &str {
        host_of(&self.nodes[self.turn])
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
        let last = if writer.end.is_empty() { Some(self.metadata().await?) } else { None };
        let finished = writer.finish(self.env.disk(), &mut self.backup, last);
        finished.map_err(|error| self.words(Trouble::Disk(error)))
    }

    async fn metadata(&mut self) -> Result<Exported, String> {
        let mut tries = Tries::default();
        loop {
            match self.try_metadata(tries.count < TRIES_FOR_FRESH).await {
                Ok(exported) => return Ok(exported),
                Err(trouble) => self.back_off(trouble, &mut tries).await?,
            }
        }
    }

    /// Prepares the next try, at another node. Fails if there is to be none.
    async fn back_off(&mut self, trouble: Trouble, tries: &mut Tries) -> Result<(), String> {
        if matches!(trouble, Trouble::CutIsOver(_)) && self.cuts < CUTS_MAX {
            self.source = Source::NextCut;
            return Ok(());
        }
        let Trouble::Nodes(why) = trouble else { return Err(self.words(trouble)) };
        tries.count += 1;
        tries.errors.insert(self.turn, why.clone());
        if tries.count == TRIES {
            return Err(self.words(Trouble::Nodes(tries.describe(self.nodes))));
        }
        if tries.count.is_multiple_of(TRIES_IN_CUT) && self.source.cut().is_some() && self.cuts < CUTS_MAX {
            self.source = Source::NextCut;
        }
        if tries.count == 1 && matches!(self.source, Source::NextCut) {
            (self.on_progress)(Progress::Note(&format!("the backup waits for a cut: {why}")));
        }
        self.turn = (self.turn + 1) % self.nodes.len();
        self.client = Client::with_env(self.env.clone(), [&self.nodes[self.turn]]);
        self.env.sleep(PAUSE).await;
        Ok(())
    }

    fn words(&self, trouble: Trouble) -> String {
        let folder = self.backup.folder.display();
        let rest = match self.source {
            Source::Shards => "the same command continues the backup",
            Source::Cut(_) | Source::NextCut => "the same command tries again, and --per-shard goes on without a cut",
        };
        let keeps = format!("The complete files stay in {folder}; {rest}");
        match trouble {
            Trouble::CutIsOver(why) => format!("{CUTS_MAX} cuts have ended before the backup did: {why}. {keeps}"),
            Trouble::Nodes(why) => format!("{why}. {keeps}"),
            Trouble::Lost(why) => format!("{why}. The complete files stay in {folder}"),
            Trouble::Disk(error) => format!("{error}. {keeps}"),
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

    async fn try_shard(&mut self) -> Result<Writer<<E::Disk as Disk>::File>, Trouble> {
        if matches!(self.source, Source::NextCut) {
            self.source = self.begin_cut().await?;
        }
        let is_other_moment = self.source.cut().is_some_and(|cut| self.backup.cut.as_deref() != Some(cut));
        let from = if is_other_moment { String::new() } else { self.backup.end.clone() };
        let mut page = self.page(&from, None).await?;
        let cluster = self.check_cluster(page.cluster_id).await?;
        let disk = self.env.disk();
        if is_other_moment && self.backup.shards() > 0 {
            let note = "the moment of the files so far is over, so the backup begins again in a new cut";
            (self.on_progress)(Progress::Note(note));
            self.backup.discard(disk).map_err(Trouble::Disk)?;
        }
        let writer = Writer::new(disk, &self.backup, cluster, self.source.cut(), &page.end);
        let mut writer = writer.map_err(Trouble::Disk)?;
        if let Some(changes) = &mut self.changes {
            changes.begin_file(&from).map_err(Trouble::Lost)?;
        }
        loop {
            let lines = match &mut self.changes {
                Some(changes) => changes.of_page(&page).map_err(Trouble::Lost)?,
                None => all_rows(&page),
            };
            let keys = page.rows.bytes().filter(|byte| *byte == b'\n').count();
            writer.add(&lines, keys, page.ttls.is_some()).map_err(Trouble::Disk)?;
            writer.count_etcd_rows(&page.rows);
            let Some(Next { from, view }) = page.next else { return Ok(writer) };
            buggify!(E, Backups, "backup-page-refused", return Err(Trouble::Nodes("a simulated refusal".into())));
            page = self.page(&from, Some(&view)).await?;
        }
    }

    async fn begin_cut(&mut self) -> Result<Source, Trouble> {
        let answer = self.ask("POST", "/cuts").await?;
        if answer.status == 404 {
            (self.on_progress)(Progress::Note("the cluster has no cuts until all its nodes run a newer build"));
            return Ok(Source::Shards);
        }
        let Cut { cut, .. } = parse(&answer).map_err(Trouble::Nodes)?;
        self.cuts += 1;
        Ok(Source::Cut(cut))
    }

    async fn try_metadata(&mut self, must_be_fresh: bool) -> Result<Exported, Trouble> {
        let answer = self.ask("GET", "/export/metadata").await?;
        if answer.status == 404 {
            let stranger = Client::with_env(self.env.clone(), [self.host()]);
            let has_users = stranger.request("GET", "/version", None, &[]).await?.status == 401;
            return Ok(Exported::Nothing { has_users });
        }
        let ExportedMetadata { metadata, .. } = parse(&answer).map_err(Trouble::Nodes)?;
        self.check_cluster(Some(metadata.cluster_id)).await?;
        if must_be_fresh && !metadata.fresh {
            return Err(Trouble::Nodes("Prophet does not answer".into()));
        }
        if self.source.cut().is_none() {
            self.backup.lacks_etcd_rows = self.is_reserved().await?;
        }
        Ok(Exported::Metadata(metadata))
    }

    /// Whether the cluster has reserved the range of the etcd layer.
    async fn is_reserved(&self) -> Result<bool, Trouble> {
        let answer = self.ask("GET", &key_path(RESERVED)).await?;
        if answer.status == 503 {
            // A cluster from before that layer has no such range, and may refuse this kind of read for good.
            let version = version_in(&self.ask("GET", "/version").await?).map_err(Trouble::Nodes)?;
            if version >= ClusterVersion::ETCD {
                return Err(Trouble::Nodes(reason(answer.status, &answer.body)));
            }
        }
        // Only a reserved range has a key that an administrator may not read.
        Ok(answer.status == 403)
    }

    /// The cluster of the node that has answered, if it is that of the backup. An older build has not `named` it.
    async fn check_cluster(&mut self, named: Option<u64>) -> Result<u64, Trouble> {
        let cluster = match named {
            Some(cluster) => cluster,
            None => parse::<Prophet>(&self.ask("GET", "/prophet").await?).map_err(Trouble::Nodes)?.cluster_id,
        };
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

    /// Asks for a page. `cut` is empty, or the parameter that names a cut.
    async fn export(&self, from: &str, view: Option<&str>, cut: &str) -> Result<Answer, RequestError> {
        let bytes_max = self.pace.page_bytes;
        // The rows of a keyspace fit together only if they are of one moment.
        let header = (!cut.is_empty()).then_some(ETCD_ROWS);
        let path = export::path(from, view, bytes_max) + cut;
        if path.len() > PATH_BYTES_MAX {
            let path = export::path_without_key(view, bytes_max) + cut;
            let answer = self.client.request("POST", &path, header, &unescape(from).unwrap_or_default()).await?;
            if !matches!(answer.status, 404 | 405) {
                return Ok(answer);
            }
        }
        self.client.request("GET", &path, header, &[]).await
    }

    /// Reads a page, and waits as long as the rate demands.
    async fn page(&mut self, from: &str, view: Option<&str>) -> Result<Page, Trouble> {
        let cut = self.source.cut().map_or_else(String::new, |cut| format!("&{}", export::cut_parameter(cut)));
        let view = view.filter(|_| cut.is_empty());
        let answer = self.export(from, view, &cut).await?;
        if answer.status == 400 && !cut.is_empty() {
            return Err(Trouble::CutIsOver(reason(answer.status, &answer.body)));
        }
        let trouble = |why: String| match Refusal::parse_lost(&why) {
            Some(Refusal::Lost(why)) => Trouble::Lost(why),
            _ => Trouble::Nodes(why),
        };
        let page: Page = parse(&answer).map_err(trouble)?;
        self.bytes += page.rows.len() as u64;
        if let Some(rate) = self.pace.rate {
            let now = self.env.now();
            self.due = self.due.max(now) + Duration::from_secs_f64(page.rows.len() as f64 / (rate * MB) as f64);
            self.env.sleep(self.due.since(now).min(REST_MAX)).await;
        }
        Ok(page)
    }
}
