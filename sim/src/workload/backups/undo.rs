//! In the restored cluster, an administrator deletes and overwrites keys by mistake, and then restores them by prefix.
//! A rewind must also delete the keys that were created later. No key outside the prefix may change.

use std::collections::BTreeSet;

use matrixkv::{
    client::{Client as Program, Keys, http::Connection, key_path},
    config::parse_duration,
    env::Platform,
    types::{Instant, KeyRange},
};
use matrixkv_backup::{Backup, Mode, Preview, RetryOptions, Selection};

use super::{
    content::{Content, Rows, aged_up_to, compare},
    copy::BACKUP_PREFIX,
};

const RETRY: RetryOptions = RetryOptions { in_flight: 2, give_up: std::time::Duration::from_secs(30) };

/// The prefix under which copies of the keys are restored.
const COPIES: &[u8] = b"\0\0copy/";

/// Overwrites and deletes keys, and checks that restoring their prefix undoes that. `saved` is the content of `backup`,
/// and `began` is when its full restore through `node` started.
pub(super) async fn require_undo(
    env: &Platform,
    node: &str,
    backup: &Backup,
    saved: &Content,
    began: Instant,
) -> Result<(), String> {
    let is_own = |key: &Vec<u8>| key.starts_with(BACKUP_PREFIX);
    let own: Vec<_> = saved.rows.keys().filter(|key| is_own(key)).collect();
    let Some((changed, deleted)) = own.split_first() else { return Ok(()) };
    let (program, nodes) = (Program::with_env(env.clone(), [node]), [node.to_owned()]);
    let mut wanted = saved.rows.clone();
    // Write an empty value, which fits any size limit. The key's value may already be empty.
    let is_different = !saved.rows[*changed].0.is_empty();
    for key in saved.rows.keys().find(|key| !is_own(key)).into_iter().chain([*changed]) {
        program.set(key, b"").await.map_err(|failure| failure.to_string())?;
        wanted.insert(key.clone(), (Vec::new(), None));
    }
    for key in deleted {
        program.delete(key).await.map_err(|failure| failure.to_string())?;
    }

    let selection = Selection::prefix(BACKUP_PREFIX);
    let preview = selection
        .preview(env, &nodes, backup, Mode::AddMissing, RETRY, || {})
        .await
        .map_err(|error| error.to_string())?;
    let (different, equal) = (is_different.into(), (!is_different).into());
    let expected = Preview { missing: deleted.len() as u64, different, equal, ended: preview.ended, extra: 0 };
    if preview != expected {
        return Err(format!("a dry run counts {preview:?}, not {expected:?}"));
    }
    let stats = selection
        .restore(env, &nodes, backup, Mode::AddMissing, RETRY, || {})
        .await
        .map_err(|error| error.to_string())?;
    if (stats.done, stats.kept) != (expected.missing, 1) {
        return Err(format!("a restore of the {} missing keys of a prefix gives {stats:?}", deleted.len()));
    }
    require_rows(env, node, &wanted, began).await?;

    selection.restore(env, &nodes, backup, Mode::Overwrite, RETRY, || {}).await.map_err(|error| error.to_string())?;
    selection
        .moved_to(COPIES)
        .restore(env, &nodes, backup, Mode::AddMissing, RETRY, || {})
        .await
        .map_err(|error| error.to_string())?;
    for key in own {
        wanted.insert(key.clone(), saved.rows[key].clone());
        wanted.insert([COPIES, &key[BACKUP_PREFIX.len()..]].concat(), saved.rows[key].clone());
    }
    require_rows(env, node, &wanted, began).await?;
    require_rewind(env, node, backup, wanted, began).await
}

/// Creates keys in the prefix and beside it, and checks that a rewind deletes only the former. `wanted` are the keys of
/// the cluster, which are as in the backup within the prefix.
async fn require_rewind(
    env: &Platform,
    node: &str,
    backup: &Backup,
    mut wanted: Rows,
    began: Instant,
) -> Result<(), String> {
    let program = Program::with_env(env.clone(), [node]);
    let nodes = [node.to_owned()];
    let selection = Selection::prefix(BACKUP_PREFIX);
    if !backup.is_consistent() {
        let rewound = selection.restore(env, &nodes, backup, Mode::Rewind, RETRY, || {}).await;
        return if rewound.is_ok() { Err("keys are rewound to a per-shard backup".into()) } else { Ok(()) };
    }
    let range = KeyRange::of_prefix(BACKUP_PREFIX);
    let mut extra = BTreeSet::from([BACKUP_PREFIX.to_vec(), [BACKUP_PREFIX, b"\xff later"].concat()]);
    // The keys whose TTL has ended before the restore come back without one, so only the rewind removes them.
    backup
        .for_each_row(|key, entry| {
            if range.contains(&key) && entry.millis.is_some() {
                extra.insert(key);
            }
        })
        .map_err(|error| error.to_string())?;
    extra.retain(|key| !wanted.contains_key(key));
    for key in extra.iter().chain([&range.end]) {
        program.set(key, b"").await.map_err(|failure| failure.to_string())?;
    }
    wanted.insert(range.end.clone(), (Vec::new(), None));
    let lasting = wanted.iter().find(|(key, (_, ttl))| range.contains(key) && ttl.is_none());
    if let Some((key, _)) = lasting {
        program.delete(key).await.map_err(|failure| failure.to_string())?;
    }

    // A key whose TTL ends just now may still be in the cluster, and then counts too.
    let expiring = wanted.iter().filter(|(key, (_, ttl))| range.contains(key) && ttl.is_some()).count();
    let expected = extra.len() as u64..=(extra.len() + expiring) as u64;
    let preview = selection.preview(env, &nodes, backup, Mode::Rewind, RETRY, || {}).await;
    let stats = selection.restore(env, &nodes, backup, Mode::Rewind, RETRY, || {}).await;
    let counts = [preview.map(|preview| preview.extra), stats.map(|stats| stats.deleted)];
    if !counts.iter().all(|count| count.as_ref().is_ok_and(|count| expected.contains(count))) {
        return Err(format!("a dry run and a rewind count the deletions {counts:?}, not {expected:?}"));
    }
    require_rows(env, node, &wanted, began).await
}

async fn require_rows(env: &Platform, node: &str, wanted: &Rows, began: Instant) -> Result<(), String> {
    let found = read_rows(env, node).await?;
    compare(&found, wanted, |_| true, aged_up_to(env.now().since(began)))
        .map_err(|error| format!("after the restore of a prefix the cluster {error}"))
}

/// Reads all keys with their TTLs. It uses ordinary client requests, so as not to depend on the export code.
pub(super) async fn read_rows(env: &Platform, node: &str) -> Result<Rows, String> {
    let mut scan = Program::with_env(env.clone(), [node]).rows(Keys::prefix(""));
    let mut connection = Connection::open(env, node).await.map_err(|error| error.to_string())?;
    let mut rows = Rows::new();
    while let Some((key, value)) = scan.row().await.map_err(|failure| failure.to_string())? {
        let head = connection.exchange("HEAD", &key_path(&key), &[], &[]).await.map_err(|error| error.to_string())?;
        let ttl = head.headers().get("ttl").and_then(|ttl| parse_duration(ttl.to_str().ok()?));
        // The key may have expired since the scan.
        if head.status() != 404 {
            rows.insert(key.to_vec(), (value.to_vec(), ttl));
        }
    }
    Ok(rows)
}
