//! Restores the run's backup into a [second cluster](second) with the product's code, without faults.

use std::{path::Path, pin::pin, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::future::{Either, select};
use matrixkv::{
    client::{Client as Program, api::export::ETCD_ROWS_HEADER, parse_page, token_hash_hex},
    env::Platform,
    etcd_layer::rows::RESERVED_RANGE_START,
    wire::Versioned,
};
use matrixkv_backup::{Backup, Consistency, Mode, RestoreOptions, RetryOptions, Selection, back_up, restore};
use serde_json::{Value, json};

use super::{
    closed,
    content::{Content, Rows, compare, keyspace_rows, name},
    copy::{BACKUP_DIRS, BACKUP_PACE, BACKUP_PREFIX, BackedUp, Source},
    storage::SimStorage,
    ttls::SKEW_MAX,
    undo,
};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::encoded,
        login::{self, with_token},
    },
    knobs::{KeyShape, Knobs, pick, seeded_rng},
    workload::second,
    world::{FIRST_CLIENT, World, client_machine},
};

/// The timeout for the new cluster to start, and to accept a key.
const TIMEOUT: Duration = Duration::from_secs(30);

const RETRY: RetryOptions = RetryOptions { in_flight: 8, give_up: TIMEOUT };

/// The interval for polling whether a node is ready, or serves an unauthenticated client.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An upper bound on the age of the cluster time that a restore reads.
const TIME_AGE_MAX: Duration = Duration::from_millis(500);

/// Possible wall clock errors for one of three nodes, in milliseconds. A restore must ignore that clock.
const CLOCK_ERRORS: [i64; 3] = [0, 3_600_000, -3_600_000];

/// Name and token of the administrator that some new clusters have before the restore.
const OWNER: &str = "owner";

/// Name and token of the administrator that is added after the restore.
const KEEPER: &str = "keeper";

/// Each recovery starts a shard's versions at the next multiple of `2^GENERATION_BIT`.
const GENERATION_BIT: u32 = 44;

/// Restores the backup, and reports how the new cluster differs from it.
pub(super) async fn require_equal_restore(first: &World, backed_up: BackedUp) {
    let content = &backed_up.content;
    let mut rng = seeded_rng(first.knobs().seed, "restore");
    // With users, use at least two nodes, because the second learns of the users later than the first.
    let nodes = if rng.chance(0.3) { 3 } else { 1 + usize::from(!content.users().is_empty()) };
    let knobs = Knobs {
        prophet_nodes: if nodes == 3 { 3 } else { 1 },
        // Use another key shape, because the ordinary workloads expect their keys to be missing at first.
        key_shape: if first.knobs().key_shape == KeyShape::Short { KeyShape::Alike } else { KeyShape::Short },
        has_users: true,
        short_queues: false,
        request_deadline: TIMEOUT / 6,
        links: Knobs::usual().links,
        ..second::knobs(first.knobs(), nodes)
    };
    let longest = content.rows.values().map(|(value, _)| value.len()).max().unwrap_or_default();
    let losses = first.model().shards.iter().map(|shard| shard.epoch.quorum_loss_count()).max().unwrap_or(0);
    // The first cluster could still be recovered, and would then hand out the versions of one more generation.
    let unused_from = (losses + 2) << GENERATION_BIT;
    // Let time pass between the loss of the cluster and the restore, so that some TTLs expire.
    first.sleep(rng.duration(Duration::ZERO, Duration::from_secs(60))).await;
    let story = async |world: World| {
        let all = second::all(&world);
        let is_closed = closed::starts_closed(&world);
        if nodes == 3 {
            world.wall_clock(0).set_error_millis(pick(&mut rng, &CLOCK_ERRORS));
        }
        for &node in &all {
            // Lower the value size limit so that the backup's longest value is exactly at it.
            world.configure(node, move |options| {
                options.config.await_restore = is_closed;
                let limits = &mut options.config.limits;
                limits.body_bytes_max -= limits.value_bytes_max - longest;
                limits.value_bytes_max = longest;
            });
            world.start(node);
        }
        // The backup brings its own settings.
        world.intend(|intents| intents.voters = 0);
        let checking = check(world.clone(), backed_up, rng.chance(0.3), unused_from);
        if let Err(error) = client_machine(0).spawn(checking).await.expect("clients do not die") {
            return second::fail(&world, Invariant::Backup, error);
        }
        world.record().count("backups restored", 1);
        if nodes < 3 {
            return Some(());
        }
        world.wall_clock(0).set_error_millis(0);
        second::stop(&world, &all).await?;
        let unlimited = world.moved(0);
        all.iter().for_each(|node| unlimited.give_data_dir(*node, &world.disk(*node).image(), false));
        second::start(&unlimited, &all);
        second::exercise(&unlimited, second::ORDINARY, &mut rng).await
    };
    second::run(first, "the cluster that is restored from a backup", knobs, story).await;
}

/// Restores the backup into the new cluster, and checks the result. Must run on the first client's machine.
async fn check(world: World, backed_up: BackedUp, has_owner: bool, unused_from: u64) -> Result<(), String> {
    let BackedUp { storage, content: mut saved, source } = backed_up;
    // Ordinary requests do not see the etcd keyspaces, so those are compared separately.
    let keyspaces = keyspace_rows(&saved.rows.split_off(RESERVED_RANGE_START));
    let (env, nodes) = (&world.env(FIRST_CLIENT), world.knobs().nodes);
    let (first, last) = (world.http_address(0), world.http_address(nodes - 1));
    let deadline = env.now() + TIMEOUT;
    // With `peers`, a node serves reads before it accepts writes, so wait for `/ready` too.
    let is_closed = closed::starts_closed(&world);
    let read = if is_closed { "/config" } else { "/get?key=a" };
    for (node, path) in [(&first, "/ready"), (&first, read), (&last, "/ready"), (&last, read)] {
        while request(env, node, "GET", path, "").await.is_err() && env.now() < deadline {
            env.sleep(POLL_INTERVAL).await;
        }
    }
    let owner = [format!("{OWNER}@{first}")];
    if has_owner {
        request(env, &first, "POST", "/users", &put_administrator(OWNER)).await?;
    }

    // Wait until the first node knows all stores. Otherwise its own clock would count as the majority's.
    let has_all_stores = |stores: Value| stores["stores"].as_array().is_some_and(|stores| stores.len() == nodes);
    while !request(env, &owner[0], "GET", "/stores", "").await.is_ok_and(has_all_stores) && env.now() < deadline {
        env.sleep(POLL_INTERVAL).await;
    }

    let began = env.now();
    // The nodes' clocks may be slightly ahead of this client's, or behind it.
    env.sleep(SKEW_MAX).await;
    saved.age_to(env.unix_time());
    let saved = &saved;
    env.sleep(SKEW_MAX + TIME_AGE_MAX).await;
    let backup = match &source {
        Source::Increments(increments) => Backup::open(&storage.repository(), Path::new(BACKUP_DIRS[*increments])),
        Source::Point(point) => point.open(env).await,
    };
    let backup = backup.and_then(|backup| backup.verify().map(|()| backup)).map_err(|error| error.to_string())?;
    if !has_owner && !saved.users().is_empty() {
        let refusal =
            Selection::prefix(BACKUP_PREFIX).restore(env, &owner, &backup, Mode::AddMissing, RETRY, || {}).await;
        if !refusal.is_err_and(|error| error.to_string().contains("open to every client")) {
            return Err("keys of a protected cluster are restored into an open one".into());
        }
    }
    let options = RestoreOptions { overwrite: false, retry: RETRY, token: "the-token-of-the-restore".into() };
    let progress = closed::Progress::default();
    let restoring = restore(env, &owner, &backup, options, progress.on_key());
    let restoring = pin!(closed::beside_client(&world, env, &progress, restoring));
    let restored = match select(restoring, pin!(reads_without_token(env, &last, saved))).await {
        Either::Left((restored, _)) => restored?.map_err(|error| format!("the restore fails: {error}"))?,
        Either::Right(_) => return Err("a stranger reads keys of a protected cluster during the restore".into()),
    };
    if let Some(reason) = restored.refused.iter().chain(&restored.stats.refused).next() {
        return Err(format!("the restore fails: {reason}"));
    }

    // The first cluster's clients must be able to keep using their token.
    let reader = if saved.users().is_empty() { owner[0].clone() } else { with_token(&last) };
    closed::require_service(&world, env, if saved.users().is_empty() { OWNER } else { login::TOKEN }).await?;
    let rows =
        undo::read_rows(env, &reader).await.map_err(|error| format!("the restored cluster cannot be read: {error}"))?;
    let mut found =
        Content { rows, metadata: request(env, &reader, "GET", "/export/metadata", "").await?, stamp: None };
    let users = found.metadata["users"].as_array_mut().ok_or("the restored cluster shows no users")?;
    if users.extract_if(.., |user| user["name"] == OWNER).count() != usize::from(has_owner) {
        return Err("the restore has removed a user of the new cluster".into());
    }
    saved.check_restored(&found, env.now().since(began)).map_err(|error| format!("the restored cluster {error}"))?;
    // Only a backup from a consistent snapshot includes the keyspaces.
    if backup.is_consistent() && !keyspaces.is_empty() {
        require_keyspaces(env, &reader, &keyspaces)
            .await
            .map_err(|error| format!("a restored etcd keyspace {error}"))?;
    }
    require_new_versions(env, &reader, saved, unused_from).await?;
    undo::require_undo(env, &reader, &backup, saved, began).await?;
    let reader = restore_in_use(env, &reader, &backup, saved).await?;
    if let Source::Increments(increments) = source {
        require_refusal(env, &storage, &reader, &backup).await?;
        if increments > 0 && Backup::open(&storage.repository(), Path::new(BACKUP_DIRS[increments])).is_ok() {
            return Err("an increment is opened although its full backup has changed".into());
        }
    }
    request(env, &reader, "POST", "/users", &login::put_user()).await.map(drop)
}

/// Checks that the cluster's [`keyspace_rows`] equal `wanted`. No node of this cluster serves etcd's API, so no lease
/// expires and no log is applied.
async fn require_keyspaces(env: &Platform, node: &str, wanted: &Rows) -> Result<(), String> {
    let program = Program::with_env(env.clone(), [node]);
    let mut found = Rows::new();
    let mut next = Some(RESERVED_RANGE_START.to_vec());
    while let Some(start) = next {
        let path = format!("/scan?consistent=false&start-base64={}", encoded(&BASE64_STANDARD.encode(start)));
        let response = program.request("GET", &path, Some(ETCD_ROWS_HEADER), &[]).await;
        let page = response.as_ref().ok().filter(|it| it.status == 200).and_then(|it| parse_page(&it.body));
        let page = page.ok_or_else(|| format!("cannot be read: {response:?}"))?;
        found.extend(page.rows.iter().map(|(key, value)| (key.to_vec(), (value.to_vec(), None))));
        next = page.next.map(Vec::from);
    }
    compare(&keyspace_rows(&found), wanted, |_| true, |_, _| false)
}

/// Checks that no restored key has a version that the first cluster has handed out, or still could.
async fn require_new_versions(env: &Platform, node: &str, saved: &Content, unused_from: u64) -> Result<(), String> {
    let program = Program::with_env(env.clone(), [node]);
    for key in saved.rows.keys() {
        let found = program.get(key).await.map_err(|error| format!("the restored cluster cannot be read: {error}"))?;
        if let Some(Versioned { version, .. }) = found.filter(|found| found.version < unused_from) {
            let key = name(key);
            return Err(format!(
                "the restored cluster gives {key} the version {version}, which is below {unused_from}"
            ));
        }
    }
    Ok(())
}

/// Resolves if a client without a token gets a key although the backup has users.
async fn reads_without_token(env: &Platform, node: &str, saved: &Content) {
    let has_row = |scan: Value| !scan["rows"][0].is_null();
    while saved.users().is_empty() || !request(env, node, "GET", "/scan?limit=1", "").await.is_ok_and(has_row) {
        env.sleep(POLL_INTERVAL / 5).await;
    }
}

/// Checks that a non-empty cluster accepts a restore only with `overwrite`, and that users removed since the backup do
/// not come back. Returns the node's address with the token of the remaining administrator.
async fn restore_in_use(env: &Platform, node: &str, backup: &Backup, saved: &Content) -> Result<String, String> {
    request(env, node, "POST", "/users", &put_administrator(KEEPER)).await?;
    let nodes = [format!("{KEEPER}@{}", node.rsplit('@').next().unwrap_or_default())];
    let [node] = &nodes;
    for user in saved.users() {
        request(env, node, "POST", "/users", &json!({ "command": "remove", "name": user["name"] }).to_string()).await?;
    }
    request(env, node, "POST", "/set", r#"{"key":"in use","value":""}"#).await?;
    let users = request(env, node, "GET", "/users", "").await?;
    for overwrite in [false, true] {
        let options = RestoreOptions { overwrite, retry: RETRY, token: "another-token".into() };
        let refusal = restore(env, &nodes, backup, options, || {}).await.err();
        if refusal.is_none() != overwrite {
            return Err(format!("a restore into a cluster in use, with overwrite = {overwrite}, gives {refusal:?}"));
        }
    }
    if request(env, node, "GET", "/users", "").await?["users"] != users["users"] {
        return Err("a restore into a cluster in use changes its users".into());
    }
    Ok(node.clone())
}

/// Returns the command that adds an administrator whose token is its name.
fn put_administrator(name: &str) -> String {
    json!({ "command": "put", "name": name, "role": "admin", "token-sha256": token_hash_hex(name.as_bytes()) })
        .to_string()
}

/// Checks that backups of two clusters cannot be mixed. The new cluster must not supply an increment on top of `last`,
/// nor complete the full backup once its last file has been removed.
async fn require_refusal(env: &Platform, storage: &SimStorage, node: &str, last: &Backup) -> Result<(), String> {
    let context = storage.context(env, &[node.to_owned()]);
    let increment = back_up(&context, Path::new("/foreign"), Some(last), BACKUP_PACE, Consistency::PerShard).await;
    if !increment.is_err_and(|error| error.to_string().contains("another cluster")) {
        return Err("an increment is made since the backup of another cluster".into());
    }
    let dir = Path::new(BACKUP_DIRS[0]);
    let files = Backup::open(&storage.repository(), dir).map_err(|error| error.to_string())?.shards();
    storage.volume().remove(&dir.join(format!("{files:06}.rows")));
    match back_up(&context, dir, None, BACKUP_PACE, Consistency::PerShard).await {
        Ok(_) if files == 1 => Ok(()),
        Ok(_) => Err("a backup is continued with the keys of another cluster".into()),
        Err(error) if files > 1 && error.to_string().contains("another cluster") => Ok(()),
        Err(error) => Err(format!("a backup of the restored cluster fails: {error}")),
    }
}

/// Sends a request and returns the JSON body of the response. Fails unless the status is 200.
async fn request(env: &Platform, node: &str, method: &str, path: &str, body: &str) -> Result<Value, String> {
    let program = Program::with_env(env.clone(), [node]);
    let response = program.request(method, path, None, body.as_bytes()).await.map_err(|error| error.to_string())?;
    let json = serde_json::from_slice(&response.body).ok().filter(|_| response.status == 200);
    json.ok_or_else(|| format!("{method} {path}: {} {}", response.status, String::from_utf8_lossy(&response.body)))
}
