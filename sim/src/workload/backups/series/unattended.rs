//! Gives a continuous backup a lasting problem, with the product's own timing, on a cluster that is healthy again. The
//! backup must go on if it can, and must exit if it cannot, each within the time that the manual states.

use std::time::Duration;

use matrixkv::{client::Client as Program, types::Rng};
use matrixkv_backup::series::POINT_INTERVAL;
use serde::{Deserialize, Serialize};

use super::{
    keys::KeyOptions,
    process::HUNG_NODE,
    site::{FollowArgs, Follower, Site},
};
use crate::{cluster::Cluster, workload::backups::copy::nodes_in_turn, world::World};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for a first point. It covers the snapshots that earlier commands have left, and retries of the full backup.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const DAY: i64 = 86_400;

/// A problem that lasts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LastingProblem {
    #[default]
    Nothing,
    /// The first node hangs, and listings are slow. The command must keep its pace, and its budget of requests.
    SlowListings,
    /// The leader reaches the storage but no node, so its standby must take over.
    CutOffLeader,
    /// The storage refuses the command's credentials.
    ExpiredCredentials,
    /// All requests to the storage fail.
    StorageDown,
    /// Requests to the storage never return.
    StorageHangs,
    /// The storage is full, and a backup may be pruned.
    StorageFull,
}

impl LastingProblem {
    /// Draws a problem. A storage that hangs takes five minutes, so it comes less often.
    pub fn draw(rng: &mut Rng) -> LastingProblem {
        use LastingProblem::*;
        let usual = [SlowListings, CutOffLeader, ExpiredCredentials, StorageDown, StorageFull];
        if rng.chance(0.05) { StorageHangs } else { usual[rng.below(usual.len() as u64) as usize] }
    }
}

/// Gives a new continuous backup `problem`, and checks its reaction. Must run on the watcher's machine.
pub async fn check_lasting_problem(world: World, problem: LastingProblem, mut rng: Rng) -> Result<(), String> {
    let is_remote =
        matches!(problem, LastingProblem::SlowListings | LastingProblem::ExpiredCredentials) || rng.chance(0.5);
    let site = &Site::new(&world, is_remote, &mut rng);
    let args = FollowArgs {
        nodes: nodes_in_turn(&world, &mut rng),
        keys: KeyOptions { compress: true, recipients: vec![0], identities: Vec::new() },
        keep: Some(1),
        point_interval: POINT_INTERVAL,
        has_state_dir: false,
    };
    match problem {
        LastingProblem::Nothing => return Ok(()),
        LastingProblem::SlowListings => require_steady_points(site, args).await?,
        LastingProblem::CutOffLeader => {
            let mut leader = site.start_follower(&FollowArgs { nodes: vec![HUNG_NODE.into()], ..args.clone() });
            world.sleep(Duration::from_secs(1)).await;
            let _standby = site.start_follower(&args);
            require_failure(site, &mut leader, Duration::from_secs(90), "reaches no node").await?;
            require_point(site, START_TIMEOUT, "after its leader has given up").await?;
        }
        LastingProblem::ExpiredCredentials | LastingProblem::StorageDown | LastingProblem::StorageHangs => {
            let mut follower = site.start_follower(&args);
            require_point(site, START_TIMEOUT, "at its start").await?;
            let timeout = {
                let conditions = &mut site.storage.volume().conditions;
                match problem {
                    LastingProblem::ExpiredCredentials => {
                        conditions.credentials += 1;
                        Duration::from_secs(30)
                    }
                    LastingProblem::StorageDown => {
                        conditions.failure_chance = 1.0;
                        conditions.retry_time = Duration::from_secs(if is_remote { 60 } else { 0 });
                        Duration::from_secs(90)
                    }
                    _ => {
                        conditions.latency_max = Duration::from_secs(u32::MAX.into());
                        Duration::from_secs(330)
                    }
                }
            };
            require_failure(site, &mut follower, timeout, "cannot use its storage").await?;
        }
        LastingProblem::StorageFull => {
            let _follower = site.start_follower(&args);
            require_point(site, START_TIMEOUT, "at its start").await?;
            site.step_clock(DAY + 60);
            let verified = || site.storage.volume().files().filter(|(path, _)| path.ends_with("verified.json")).count();
            if !wait_until(site, START_TIMEOUT, || verified() == 2).await {
                return Err(format!("makes no full backup after a day: {}", site.log().last_problem));
            }
            require_point(site, START_TIMEOUT, "after its second full backup").await?;
            let used = site.storage.volume().used();
            site.storage.volume().conditions.files_max = Some(used);
            site.step_clock(DAY + 60);
            require_point(site, START_TIMEOUT, "on a full storage that it may prune").await?;
        }
    }
    world.record().count("lasting problems of a continuous backup", 1);
    Ok(())
}

async fn wait_until(site: &Site, timeout: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let deadline = site.world.now() + timeout;
    while !is_done() {
        if site.world.now() >= deadline {
            return false;
        }
        site.world.sleep(POLL_INTERVAL).await;
    }
    true
}

async fn require_point(site: &Site, timeout: Duration, when: &str) -> Result<(), String> {
    let known = site.log().announced.len();
    if wait_until(site, timeout, || site.log().announced.len() > known).await {
        return Ok(());
    }
    Err(format!("makes no point for {timeout:?} {when}: {}", site.log().last_problem))
}

async fn require_failure(site: &Site, follower: &mut Follower, timeout: Duration, reason: &str) -> Result<(), String> {
    if wait_until(site, timeout, || follower.exit().is_some_and(|outcome| outcome.is_err())).await {
        return Ok(());
    }
    Err(format!("{reason}, and has not exited with an error after {timeout:?}"))
}

async fn require_steady_points(site: &Site, mut args: FollowArgs) -> Result<(), String> {
    let world = &site.world;
    let program = Program::with_env(site.env.clone(), &args.nodes);
    args.nodes.insert(0, HUNG_NODE.into());
    site.storage.volume().page_entries = 8;
    let _follower = site.start_follower(&args);
    require_point(site, START_TIMEOUT, "beside a node that hangs").await?;
    site.storage.volume().conditions.full_page_time = Duration::from_secs(20);
    // The checks for other commands and for missing files are more frequent at first.
    world.sleep(Duration::from_secs(80)).await;
    let began = world.now();
    let requests_before = site.storage.volume().requests;
    world.sleep(Duration::from_secs(60)).await;

    let requests = site.storage.volume().requests - requests_before;
    let times = Vec::from_iter(site.log().announced.iter().map(|announced| announced.at).filter(|at| *at >= began));
    let times = [&[began][..], &times, &[world.now()]].concat();
    let gap = times.array_windows().map(|[earlier, later]| *later - *earlier).max().unwrap_or_default();
    if gap > 4 * POINT_INTERVAL {
        return Err(format!("makes no point for {gap:?} while listings are slow: {}", site.log().last_problem));
    }
    if requests > 2 * Duration::from_secs(60).div_duration_f64(POINT_INTERVAL) as u64 {
        return Err(format!("sends {requests} requests in an idle minute"));
    }
    let status = program.request("GET", "/status", None, &[]).await.map_err(|error| error.to_string())?;
    let status: serde_json::Value = serde_json::from_slice(&status.body).unwrap_or_default();
    let last_point = &status["last-point"];
    let began_by_cluster = status["last-backup"].as_u64().unwrap_or_default();
    if last_point.as_u64().is_none_or(|last_point| last_point < began_by_cluster + 60) {
        return Err(format!("has not told the cluster of its points, which knows of one at {last_point}"));
    }
    Ok(())
}
