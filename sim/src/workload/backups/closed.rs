//! Checks that a cluster which is founded with `await-restore` serves no client before its restore has written all
//! keys, and serves them on every node afterwards. All functions must run on the first client's machine.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::{Either, select};
use matrixkv::{client::Client as Program, env::Platform};

use crate::{client::Client, cluster::login::with_token, knobs::seeded_rng, workload::second, world::World};

/// The interval at which a client tries the cluster during the restore.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Requests that leave no trace if they are served, as method, path and body.
const HARMLESS: [(&str, &str, &str); 4] = [
    ("GET", "/get?key=intruder", ""),
    ("GET", "/scan?limit=1", ""),
    ("POST", "/delete", r#"{"key":"intruder"}"#),
    ("GET", "/export/metadata", ""),
];

/// A write that no backup has, so the comparison with the backup finds it if it takes effect.
const INTRUSION: (&str, &str, &str) = ("POST", "/set", r#"{"key":"intruder","value":"1"}"#);

/// Returns whether the restored cluster `world` is founded with `await-restore`.
pub(super) fn starts_closed(world: &World) -> bool {
    seeded_rng(world.knobs().seed, "closed cluster").chance(0.4)
}

/// Counts the keys that a restore has written.
#[derive(Clone, Default)]
pub(super) struct Progress(Arc<AtomicUsize>);

impl Progress {
    /// Returns the callback for the restore.
    pub(super) fn on_key(&self) -> impl Fn() + Clone + Send + Sync + 'static + use<> {
        let keys = self.0.clone();
        move || _ = keys.fetch_add(1, Relaxed)
    }
}

/// Runs `restore`, which reports to `progress`, beside a client that tries all nodes. In a cluster that is not closed it
/// only runs `restore`.
pub(super) async fn beside_client<T>(
    world: &World,
    env: &Platform,
    progress: &Progress,
    restore: impl Future<Output = T>,
) -> Result<T, String> {
    if !starts_closed(world) {
        return Ok(restore.await);
    }
    require_refusals(world, env).await.map_err(|error| format!("before the restore of a closed cluster, {error}"))?;
    let mut first_served = None;
    let trying = async {
        let served = until_served(world, env).await;
        first_served = Some((served, progress.0.load(Relaxed)));
        pending::<T>().await
    };
    let restored = match select(pin!(restore), pin!(trying)).await {
        Either::Left((restored, _)) | Either::Right((restored, _)) => restored,
    };
    let keys = progress.0.load(Relaxed);
    match first_served {
        Some((served, written)) if written < keys => {
            Err(format!("after {written} of {keys} keys of the restore of a closed cluster, {served}"))
        }
        _ => Ok(restored),
    }
}

/// Checks that every node of a cluster that was closed serves the user with `token` as soon as the restore has ended.
pub(super) async fn require_service(world: &World, env: &Platform, token: &str) -> Result<(), String> {
    if !starts_closed(world) {
        return Ok(());
    }
    for node in second::all(world) {
        let address = format!("{token}@{}", world.http_address(node));
        for request @ (method, path, _) in HARMLESS {
            let status = status_of(env, &address, request).await?;
            if status != 200 {
                return Err(format!("after the restore, node{node} responds with {status} to {method} {path}"));
            }
        }
    }
    world.record().count("closed clusters restored", 1);
    Ok(())
}

/// Checks that every node gives HTTP and Redis clients an error that they retry, with and without a token.
async fn require_refusals(world: &World, env: &Platform) -> Result<(), String> {
    let client = Client::new(world.clone(), 0);
    for node in second::all(world) {
        let address = world.http_address(node);
        for address in [with_token(&address), address] {
            for request @ (method, path, _) in HARMLESS.into_iter().chain([INTRUSION, ("POST", "/cuts", "")]) {
                let status = status_of(env, &address, request).await?;
                if status != 503 {
                    return Err(format!("node{node} responds with {status} to {method} {path}"));
                }
            }
        }
        let failed = |error| format!("the Redis port of node{node} fails: {error:?}");
        let mut connection = client.connect_redis(node).await.map_err(failed)?;
        for command in [&["GET", "intruder"][..], &["SET", "intruder", "1"]] {
            let reply = connection.exchange(command).await.map_err(failed)?;
            if reply.error_code() != Some("LOADING") {
                return Err(format!("node{node} replies {reply} to {command:?}"));
            }
        }
    }
    Ok(())
}

/// Resolves once any node responds to a client with another status than 503, and describes that response.
async fn until_served(world: &World, env: &Platform) -> String {
    loop {
        for request @ (method, path, _) in HARMLESS {
            for node in second::all(world) {
                let status = status_of(env, &with_token(&world.http_address(node)), request).await;
                if let Some(status) = status.ok().filter(|status| *status != 503) {
                    return format!("node{node} responds with {status} to {method} {path}");
                }
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }
}

async fn status_of(env: &Platform, address: &str, (method, path, body): (&str, &str, &str)) -> Result<u16, String> {
    let program = Program::with_env(env.clone(), [address]);
    let response = program.request(method, path, None, body.as_bytes()).await;
    response.map(|response| response.status).map_err(|error| format!("{method} {path} fails: {error}"))
}
