//! A node with a damaged page or journal cannot tell which rows, entries or votes it has lost. So it sets its files
//! aside, returns as a new store, and gets its replicas from the others, as after a swapped disk.
//!
//! It gives its files up only when the cluster can spare it, and the other stores have read all their rows and repaired
//! them. Until then it starts again with its old files, and serves as long as it can. The files stay on the disk until
//! the cluster is healthy and verified again.
//!
//! Invariant: of two nodes that want to give up at once, one at most does. Each announces it before it asks the others.

use std::{sync::Arc, time::Duration};

use super::{NodeError, damaged_files::DamagedFiles, parts::Parts};
use crate::{
    coordinator::{health::HealthChecker, verify::Verifier},
    env::{Backoff, DAMAGED, Disk, Env},
    health::REDUNDANT,
    log,
    planted::{Bug, planted},
    probe::probe,
    types::ClusterVersion,
    wire::{DiskReport, Severity},
};

/// The interval at which a node looks at its files and its peers.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The longest pause between two tries to give up or to remove files. Each may make all stores read their data.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// A node whose engine has failed asks so often before it starts again. Its shards need time for their elections.
const TRIES_BEFORE_RESTART: u32 = 4;

/// The error with which a node ends after the `error` of one of its tasks. For damage this takes a while, in which the
/// node still passes requests on.
pub(super) async fn judge<E: Env>(parts: &Arc<Parts<E>>, error: NodeError) -> NodeError {
    let NodeError::Disk(reported) = &error else { return error };
    // Other tasks see only that redb has failed before.
    let first = parts.engine.check().err().map_or_else(|| reported.clone(), |first| first.to_string());
    let Some(why) = [reported.clone(), first].into_iter().find(|why| why.contains(DAMAGED)) else { return error };
    let files = DamagedFiles::new(&parts.env, &parts.config);
    if !files.has_peers().unwrap_or(false) || files.note_damage(why.clone()).await.is_err() {
        return NodeError::Disk(why);
    }
    log::error!(why, "a file is damaged: this node replaces its files as soon as the others can do without it");
    note_damage(parts, why.clone());
    for _ in 0..TRIES_BEFORE_RESTART {
        match may_leave(parts, &mut false).await {
            Ok(()) => return files.give_up(why).await,
            Err(obstacle) => log::warn!(obstacle, "this node keeps its damaged files"),
        }
        parts.env.sleep(parts.env.rng().jitter(LOOK_EVERY)).await;
    }
    probe!("a node starts again with its damaged files, since the cluster needs it");
    NodeError::Damaged { why, is_given_up: false }
}

fn note_damage<E: Env>(parts: &Parts<E>, why: String) {
    parts.disk_state.report().damaged_file = Some(why);
    parts.metrics.damaged_files(true);
}

/// Keeps the [files that remember damage](super::damaged_files) up to date, and acts on them.
pub(super) async fn tend_files<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&parts.env, &parts.config);
    let (mut has_peers, mut has_files_aside) = (files.has_peers()?, files.has_files_aside()?);
    let damage = files.known_damage()?.map(|errors| errors.lines().next().unwrap_or(DAMAGED).to_owned());
    damage.iter().for_each(|why| note_damage(&parts, why.clone()));
    let (mut backoff, mut next_try) = (Backoff::new(LOOK_EVERY, PAUSE_MAX), parts.env.now());
    loop {
        parts.disk_state.report().has_files_aside = has_files_aside;
        if let Some(now) = can_be_refilled(&parts).filter(|now| *now != has_peers) {
            files.set_has_peers(now).await?;
            has_peers = now;
        }
        parts.env.sleep(parts.env.rng().jitter(LOOK_EVERY)).await;
        // After a failure of the engine, `judge` does this.
        if parts.env.now() < next_try || parts.engine.check().is_err() {
            continue;
        }
        let mut has_verified = false;
        if let Some(why) = damage.as_ref().filter(|_| has_peers) {
            match may_leave(&parts, &mut has_verified).await {
                Ok(()) => return Err(files.give_up(why.clone()).await),
                Err(obstacle) => log::debug!(obstacle, "this node keeps its damaged files"),
            }
        } else if has_files_aside && is_refilled(&parts).await {
            has_verified = true;
            if Verifier::new(parts.router.clone()).verify_all().await.is_ok() {
                probe!("a node removes its damaged files after it is refilled");
                log::info!("all data are verified: the damaged files that were set aside are removed");
                files.remove_files_aside().await?;
                has_files_aside = false;
            }
        }
        if has_verified {
            next_try = parts.env.now() + backoff.next_delay();
        }
    }
}

/// Whether the cluster is built to survive the loss of this node; `None` while that is not known.
fn can_be_refilled<E: Env>(parts: &Parts<E>) -> Option<bool> {
    let (book, own) = (parts.address_book.lock().expect("no holder panics"), parts.identity.get().node);
    let replicas = book.settings.as_ref().filter(|_| book.version >= ClusterVersion::REPAIRS)?.max_replicas;
    let stores = book.stores.values().filter(|store| !store.state.is_gone()).count();
    let voters = || book.members.iter().filter(|member| member.voter);
    let can_spare_member = voters().count() >= REDUNDANT || voters().all(|member| member.node != own);
    Some(replicas >= REDUNDANT && stores >= REDUNDANT && can_spare_member)
}

/// Fails with the reason why this node must keep its files for now. `has_verified` is set if all stores had to read
/// their data for that.
async fn may_leave<E: Env>(parts: &Parts<E>, has_verified: &mut bool) -> Result<(), String> {
    if planted(Bug::LeaveWithoutAsking) {
        return Ok(());
    }
    let left = prepare_to_leave(parts, has_verified).await;
    parts.disk_state.report().obstacle = left.clone().err();
    left
}

async fn prepare_to_leave<E: Env>(parts: &Parts<E>, has_verified: &mut bool) -> Result<(), String> {
    can_be_spared(parts).await?;
    *has_verified = true;
    Verifier::new(parts.router.clone()).verify_all().await?;
    parts.disk_state.report().is_leaving = true;
    let spared = can_be_spared(parts).await;
    parts.disk_state.report().is_leaving = spared.is_ok();
    spared
}

/// Whether all shards and Prophet keep a majority without this node, and no other store needs a value from it.
async fn can_be_spared<E: Env>(parts: &Parts<E>) -> Result<(), String> {
    let (diagnosis, own) = (HealthChecker::new(parts.router.clone()).diagnose().await, parts.identity.get().store);
    let obstacles = diagnosis.obstacles(&own.to_string()).ok_or("the cluster does not know this node")?;
    obstacles.into_iter().next().map_or(Ok(()), Err)?;
    if let Some(store) = diagnosis.stores_without_disk_report().find(|store| *store != own) {
        return Err(format!("{store} does not report on its disk"));
    }
    let others = || diagnosis.disks().filter(|report| report.store != own);
    if let Some(DiskReport { store, .. }) = others().find(|report| report.is_leaving || report.damaged > 0) {
        return Err(format!("{store} has damage of its own, and comes first"));
    }
    // A store with a damaged file cannot verify its rows, and each shard needs one replica that has.
    if others().filter(|report| report.damaged_file.is_some()).count() + 1 >= REDUNDANT {
        return Err("two other stores have damaged files too".into());
    }
    Ok(())
}

/// Whether all shards can do without the files that were set aside.
async fn is_refilled<E: Env>(parts: &Parts<E>) -> bool {
    let health = HealthChecker::new(parts.router.clone()).diagnose().await.health();
    // The old files may take the space that the new replicas need.
    let space = parts.env.disk().space(&parts.config.dir_data);
    let is_short = space.is_ok_and(|space| space.available < 2 * parts.config.limits.disk_reserve);
    let serves = health.replicas > 0 && health.problems.iter().all(|problem| problem.severity != Severity::Outage);
    health.is_healthy() || is_short && serves && can_be_spared(parts).await.is_ok()
}
