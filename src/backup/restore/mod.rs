//! Writes a backup into a cluster: first the users, then the settings, and then the keys and keyspaces. With this order
//! no key is ever exposed without authentication, and a cluster that has keys from an earlier attempt already has the
//! users and settings.
//!
//! A cluster that is in use keeps its users and settings. Otherwise a restore of deleted keys would bring back a user
//! that was removed after the backup.
//!
//! A cluster that was founded with `await-restore` is closed to clients, so it is not in use even if it has keys. The
//! restore opens the cluster at the end, unless some part of the backup was rejected.

mod groups;
pub mod keyspace_keys;
pub mod keyspaces;
mod layout;
pub mod load;
mod metadata;
pub mod rescued;
mod rewind;
pub mod saved_keyspace;
pub mod target_clock;
pub mod undo;
pub mod whole_keyspaces;

use std::sync::Arc;

use matrixkv_base::types::KeyRange;
use matrixkv_client::{
    Failure,
    api::{
        Outcome,
        cluster::Prophet,
        export::{BackupCommand, ETCD_ROWS_HEADER},
        keys::Scanned,
        settings::Settings,
        users::{User, Users},
    },
    parse_page,
    row_format::unescape,
    token_hash_hex,
    tool::{Request, ToolClient, parse_json_response},
};
use matrixkv_env::Platform;
use matrixkv_etcd::rows::{Head, RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, RowKeyBuilder};

use self::{
    keyspaces::{InUse, Keyspace, Keyspaces},
    layout::Layout,
    load::{LoadStats, Present, RetryOptions, write_pairs},
    metadata::{Administrator, RESTORER},
    rewind::ExtraKeys,
    whole_keyspaces::{Contents, Restoring},
};
use crate::{Backup, Error, Pairs, Result, files::rows::Rows};

/// The number of positions in a backup from which keys are written concurrently, so that several shards work in
/// parallel.
const READERS: usize = 4;

const STAYS_CLOSED: &str = "the cluster stays closed to clients: repeat the restore with --overwrite, or accept the cluster as it \
    is with `ctl open`";

/// The options of a restore.
pub struct RestoreOptions {
    /// Whether to accept a cluster that already has keys.
    pub overwrite: bool,
    /// The concurrency and the retry timeout of the writes.
    pub retry: RetryOptions,
    /// A secret that the restore uses as its own token if it adds the cluster's first users.
    pub token: String,
}

/// The result of a restore.
pub struct Restored {
    /// The outcomes of the writes.
    pub stats: LoadStats,
    /// Messages for the administrator about users, settings and keyspaces.
    pub notes: Vec<String>,
    /// Messages about users, settings and keyspaces that the cluster has rejected.
    pub refused: Vec<String>,
}

/// The cluster into which a backup is restored.
struct Target {
    /// Whether the backup comes from a different cluster.
    is_new: bool,
    /// The cluster's users. The list is fetched only if the backup has users to add.
    present: Vec<User>,
    /// Whether the restore adds the cluster's first users, because it has none except perhaps [`RESTORER`].
    must_protect: bool,
}

impl Target {
    async fn of(tool: &ToolClient, backup: &Backup) -> Result<Target> {
        let Prophet { cluster_id, .. } = tool.get("/prophet").await?;
        let is_new = backup.cluster != Some(cluster_id);
        let has_users =
            backup.lacks_users || backup.metadata.as_ref().is_some_and(|metadata| !metadata.users.is_empty());
        let present = if is_new && has_users { tool.get::<Users>("/users").await?.users } else { Vec::new() };
        let must_protect = is_new && has_users && present.iter().all(|user| user.name == RESTORER);
        Ok(Target { is_new, present, must_protect })
    }
}

/// Returns whether a [`restore`] of `backup` would invalidate the token in the addresses of `nodes`.
pub async fn locks_out(env: &Platform, nodes: &[String], backup: &Backup, retry: RetryOptions) -> bool {
    let token = nodes.iter().find_map(|node| node.rsplit_once('@')).map(|(token, _)| token);
    let Some((token, metadata)) = token.filter(|token| !token.is_empty()).zip(backup.metadata.as_ref()) else {
        return false;
    };
    let hash = token_hash_hex(token.as_bytes());
    if metadata.users.iter().any(|user| user.token_hash == hash) {
        return false;
    }
    // Ignore an unreachable cluster here, because the restore itself reports it.
    let tool = ToolClient::new(env, nodes, retry.give_up);
    tool.check_reachable().await.is_ok() && Target::of(&tool, backup).await.is_ok_and(|target| target.must_protect)
}

/// Writes `backup` through all `nodes`. `on_key` is called for each key.
pub async fn restore(
    env: &Platform,
    nodes: &[String],
    backup: &Backup,
    RestoreOptions { overwrite, retry, token }: RestoreOptions,
    on_key: impl Fn() + Clone + Send + 'static,
) -> Result<Restored> {
    let tool = Arc::new(ToolClient::for_restore(env, nodes, retry.give_up));
    tool.check_reachable().await?;
    let mut admin = Administrator { tool, timeout: retry.give_up, notes: Vec::new(), refused: Vec::new() };
    let Settings { closed: is_closed, .. } = admin.get("/config").await?;
    let existing = ExistingKeys::of(&admin.tool).await?;
    if let ExistingKeys::OnlyInKeyspaces(used) = &existing
        && !overwrite
        && !is_closed
    {
        return Err(keyspaces_in_use_error(used));
    }
    let has_keys = !matches!(existing, ExistingKeys::None);
    if has_keys && !overwrite {
        let message = "the cluster has keys, perhaps of a restore that ended early. With --overwrite the backup's values \
                   replace those of the same keys. --prefix brings back only some keys, and --keyspace one of etcd's API";
        return Err(Error::refused(message));
    }
    let Target { is_new, present, must_protect } = Target::of(&admin.tool, backup).await?;
    let metadata = backup.metadata.as_ref().filter(|_| is_new);
    if must_protect && backup.lacks_users {
        let message = "the backup is of a cluster with users, which an older build did not export. Its keys would be open \
                   to every client: add an administrator first (`ctl user add NAME --role admin`)";
        return Err(Error::refused(message));
    }
    if must_protect && metadata.is_some_and(|metadata| metadata.users.iter().all(|user| user.name == RESTORER)) {
        return Err(Error::refused(format_args!(
            "the only user of the backup is {RESTORER}, which is not restored. Its keys would be open to every client: \
             add an administrator first (`ctl user add NAME --role admin`)"
        )));
    }
    let is_in_use = has_keys && !is_closed;
    let gets_users = is_new && !is_in_use || must_protect;
    let gets_settings = is_new && !is_in_use;
    if backup.metadata.is_some() && !gets_settings {
        let kept = if gets_users { "settings" } else { "users and settings" };
        admin.notes.push(format!("the cluster keeps its {kept}, since it is in use"));
    }

    // Read these first. If the restore is killed between `protect` and `add_users`, nobody has a token.
    let saved_keyspaces = Contents::read(backup)?;
    if is_new {
        admin.skip_versions(backup.metadata.as_ref().map_or(0, |metadata| metadata.generation)).await?;
    }
    if must_protect && present.is_empty() {
        admin.protect(nodes, &token).await?;
    }
    let tool = admin.tool.clone();
    let written = async {
        if is_closed && has_keys {
            close_restored_keyspaces(&tool, backup).await?;
        }
        // Close the keyspaces before adding the users, whose clients may be waiting to sign in and write.
        let keyspaces = Restoring::close(&tool, saved_keyspaces, InUse::Refuse).await;
        if let Some(metadata) = metadata.filter(|_| gets_users) {
            admin.add_users(&metadata.users, &present).await?;
        }
        if let Some(reason) = admin.refused.first().filter(|_| must_protect) {
            return Err(Error::refused(reason));
        }
        if let Some(metadata) = metadata.filter(|_| gets_settings) {
            admin.set_settings(&metadata.settings).await?;
        }
        let stats = write_keys(&admin.tool, backup, retry.in_flight, on_key).await?;
        // An earlier attempt may have restored another point. Its keys must not mix with these, and no client can have
        // written any of them.
        if is_closed && has_keys && stats.refused.is_empty() {
            let extra = ExtraKeys::new(&tool, backup, &KeyRange::all(), stats.ended_until);
            match extra.delete(retry.in_flight).await? {
                0 => {}
                deleted => admin.notes.push(format!("{deleted} keys of an earlier restore are deleted")),
            }
        }
        if !stats.has_given_up {
            for outcome in keyspaces.fill(backup).await {
                match outcome {
                    Ok(note) => admin.notes.push(note),
                    Err(error) => admin.refused.push(error.to_string()),
                }
            }
        }
        Ok(stats)
    };
    let mut stats = written.await;
    // Open the cluster before the restore's own user is removed, since the command may need that user's token.
    if is_closed {
        match &stats {
            Ok(stats) if !stats.has_given_up && stats.refused.is_empty() && admin.refused.is_empty() => {
                match open_to_clients(&tool).await {
                    Ok(()) => admin.notes.push("the cluster is open to clients now".into()),
                    Err(error) => {
                        admin.refused.push(format!("all is restored, but the cluster may need `ctl open`: {error}"));
                    }
                }
            }
            Ok(_) => admin.refused.push(STAYS_CLOSED.into()),
            Err(error) => stats = Err(error.with_message(format_args!("{error}; {STAYS_CLOSED}"))),
        }
    }
    if must_protect {
        let removed = admin.remove_restorer().await;
        admin.refused.extend(removed.err().map(|error| format!("the restore's own user is not removed: {error}")));
        stats = stats.map_err(|error| {
            error.with_message(format_args!(
                "{error}. Another try may need the token of one of the backup's administrators"
            ))
        });
    }
    Ok(Restored { stats: stats?, notes: admin.notes, refused: admin.refused })
}

/// The keys that a cluster has before the restore.
enum ExistingKeys {
    None,
    /// Only these keyspaces of etcd's API have been written.
    OnlyInKeyspaces(Vec<Keyspace>),
    /// The cluster has ordinary keys.
    Ordinary,
}

impl ExistingKeys {
    async fn of(tool: &ToolClient) -> Result<ExistingKeys, Failure> {
        let request = Request { headers: &[ETCD_ROWS_HEADER], ..Request::get("/scan?limit=1&consistent=false") };
        let response = tool.send_read_with_retries(request).await?;
        let scanned = parse_json_response::<Scanned>(&response).map_err(|error| Failure::Invalid(error.to_string()))?;
        let first = parse_page(&response.body).and_then(|page| page.rows.into_iter().next());
        if first.is_some_and(|(key, value)| key == RESERVED_RANGE_START && value == RESERVED_RANGE_MARKER_VALUE) {
            let mut used = Keyspaces::of(tool).list().await?;
            used.retain(|keyspace| !keyspace.is_free());
            return Ok(if used.is_empty() { ExistingKeys::None } else { ExistingKeys::OnlyInKeyspaces(used) });
        }
        Ok(if scanned.rows.is_empty() { ExistingKeys::None } else { ExistingKeys::Ordinary })
    }
}

/// Returns the refusal of a cluster that is empty except for the keyspaces `used`.
fn keyspaces_in_use_error(used: &[Keyspace]) -> Error {
    let titles: Vec<_> = used.iter().map(Keyspace::title).collect();
    let commands: Vec<_> = titles.iter().map(|title| format!("`ctl etcd delete {title} --yes`")).collect();
    Error::refused(format_args!(
        "the cluster has keys in the etcd keyspace {}, perhaps from a client that still runs. If they are not needed, \
         stop that client, run {}, and restore again. Or start a new cluster with --await-restore, which keeps clients \
         out until it is restored. --keyspace NAME --overwrite replaces only one keyspace",
        titles.join(" and "),
        commands.join(" and ")
    ))
}

/// Closes and empties the keyspaces of `backup` that an earlier attempt has completed, which would otherwise be refused
/// as in use. The cluster must be closed, which proves that no client has written to them.
async fn close_restored_keyspaces(tool: &ToolClient, backup: &Backup) -> Result<()> {
    if !backup.has_keyspaces() {
        return Ok(());
    }
    let keyspaces = Keyspaces::of(tool);
    for keyspace in keyspaces.list().await?.iter().filter(|keyspace| !keyspace.is_free()) {
        let head_key = RowKeyBuilder::for_keyspace(&keyspace.name).head_row_key();
        let mut rows = Rows::new(backup, &head_key);
        while rows.next_if(|key| *key < *head_key)?.is_some() {}
        let Some((_, head)) = rows.next_if(|key| *key == *head_key)? else { continue };
        // The restore refills only a keyspace that was open and in use when it was copied.
        let head = Head::decode_row(Some(&head.value.into()));
        if head.is_ok_and(|head| !head.is_closed && !head.is_open_and_never_written()) {
            keyspaces.take(&keyspace.name, InUse::Replace).await?;
        }
    }
    Ok(())
}

/// Opens a cluster that was founded with `await-restore`.
async fn open_to_clients(tool: &ToolClient) -> Result<()> {
    let body = serde_json::to_vec(&BackupCommand::Open {}).expect("a command is JSON");
    // The command is idempotent, even if it arrives late, so it is retried like a read.
    let response =
        tool.send_read_with_retries(Request { method: "POST", body: &body, ..Request::get("/backups") }).await?;
    parse_json_response::<Outcome>(&response)?;
    Ok(())
}

/// Writes the keys outside the etcd layer. A permanently rejected key does not affect the others. If the cluster is
/// unavailable, the remaining batches are skipped.
async fn write_keys(
    tool: &Arc<ToolClient>,
    backup: &Backup,
    in_flight: usize,
    on_key: impl Fn() + Clone + Send + 'static,
) -> Result<LoadStats> {
    // An increment's files hold only changes, so use those of the full backup to estimate the distribution of the data.
    let full = backup.earlier.first().unwrap_or(backup);
    let starts: Vec<_> = full
        .starts
        .iter()
        .map(|start| unescape(start))
        .collect::<Option<_>>()
        .ok_or_else(|| Error::corrupt("the first key of a file is damaged"))?;
    let pieces: Vec<_> = starts.iter().map(Vec::as_slice).zip(full.sizes.iter().copied()).collect();
    let mut layout = Layout::read(tool).await;
    if let Some(layout) = &mut layout {
        layout.prepare(tool, &pieces).await;
    }
    let end = backup.end_of_keys();
    let starts = &starts[..starts.partition_point(|start| end.is_empty() || **start < *end)];
    let firsts: Vec<_> = starts.chunks(starts.len().div_ceil(READERS)).map(|files| &files[0][..]).collect();
    let ends = firsts.iter().skip(1).copied().chain([end]);
    let mut readers: Vec<_> = firsts.iter().map(|first| Rows::new(backup, first)).zip(ends).collect();
    let mut read_batch = || {
        let mut pairs = Pairs::new();
        for (rows, end) in &mut readers {
            pairs.append(&mut rows.share_of_batch(end, firsts.len())?);
        }
        Ok::<_, Error>(pairs)
    };
    let mut stats = LoadStats::default();
    let mut pairs = read_batch()?;
    while !stats.has_given_up && !pairs.is_empty() {
        // Write this batch in another task, while this task reads the next batch.
        let (done, written) = tokio::sync::oneshot::channel();
        let own_tool = tool.clone();
        let on_key = on_key.clone();
        tool.env().spawn("load", async move {
            let stats =
                write_pairs(&own_tool, pairs, Present::Replace, layout.as_mut(), in_flight, stats, on_key).await;
            let _ = done.send((stats, layout));
        });
        let next = read_batch();
        (stats, layout) = written.await.map_err(|_| Error::refused("the restore is interrupted"))?;
        pairs = next?;
    }
    Ok(stats)
}
