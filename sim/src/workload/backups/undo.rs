//! In the restored cluster, an administrator deletes and overwrites keys by mistake, and then restores them by prefix.
//! No key outside the prefix may change.

use matrixkv::{
    client::{Client as Program, Keys, http::Connection, key_path},
    config::parse_duration,
    env::Platform,
    types::Instant,
};
use matrixkv_backup::{Backup, Preview, Selection, Tries};

use super::{
    content::{Content, Rows, aged_up_to, compare},
    copy::BACKUP_PREFIX,
};

const TRIES: Tries = Tries { in_flight: 2, give_up: std::time::Duration::from_secs(30) };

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
    let preview = selection.preview(env, &nodes, backup, TRIES, || {}).await.map_err(|error| error.to_string())?;
    let (different, equal) = (is_different.into(), (!is_different).into());
    let expected = Preview { missing: deleted.len() as u64, different, equal, ended: preview.ended };
    if preview != expected {
        return Err(format!("a dry run counts {preview:?}, not {expected:?}"));
    }
    let sums = selection.restore(env, &nodes, backup, false, TRIES, || {}).await.map_err(|error| error.to_string())?;
    if (sums.done, sums.kept) != (expected.missing, 1) {
        return Err(format!("a restore of the {} missing keys of a prefix gives {sums:?}", deleted.len()));
    }
    require_rows(env, node, &wanted, began).await?;

    selection.restore(env, &nodes, backup, true, TRIES, || {}).await.map_err(|error| error.to_string())?;
    selection
        .moved_to(COPIES)
        .restore(env, &nodes, backup, false, TRIES, || {})
        .await
        .map_err(|error| error.to_string())?;
    for key in own {
        wanted.insert(key.clone(), saved.rows[key].clone());
        wanted.insert([COPIES, &key[BACKUP_PREFIX.len()..]].concat(), saved.rows[key].clone());
    }
    require_rows(env, node, &wanted, began).await
}

async fn require_rows(env: &Platform, node: &str, wanted: &Rows, began: Instant) -> Result<(), String> {
    let found = read_rows(env, node).await?;
    compare(&found, wanted, |_| true, aged_up_to(env.now().since(began)))
        .map_err(|why| format!("after the restore of a prefix the cluster {why}"))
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
