//! Removes the files that were set aside, once the cluster has all that they had.
//!
//! Invariant: files are removed only if they are of this very cluster, all its data are verified, and no shard has ever
//! gone on without its majority. A healthy cluster alone proves nothing: a recovery makes it healthy by losing writes.

use std::sync::Arc;

use super::{
    NodeError,
    damaged_files::DamagedFiles,
    parts::Parts,
    refill::{LOOK_EVERY, PAUSE_MAX, can_be_spared},
};
use crate::{
    coordinator::{health::HealthChecker, verify::Verifier},
    env::{Backoff, Disk, Env},
    log,
    planted::{Bug, planted},
    probe::probe,
    wire::{Health, Severity},
};

const AFTER_RECOVERY: &str = "they may have the only copy of writes that `ctl recover` has lost";
const OF_UNKNOWN_CLUSTER: &str = "it cannot tell that they are of this cluster";

/// Ends when no files are left. An administrator may remove them too.
pub(super) async fn remove_when_replaced<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&parts.env, &parts.config);
    let (mut backoff, mut next_try) = (Backoff::new(LOOK_EVERY, PAUSE_MAX), parts.env.now());
    let mut is_kept = false;
    while files.has_files_aside()? {
        parts.disk_state.report().has_files_aside = true;
        parts.env.sleep(parts.env.rng().jitter(LOOK_EVERY)).await;
        let has_damage = parts.engine.check().is_err() || parts.disk_state.report().damaged_file.is_some();
        if is_kept || has_damage || parts.env.now() < next_try || !is_refilled(&parts).await {
            continue;
        }
        if Verifier::new(parts.router.clone()).verify_all().await.is_err() {
            next_try = parts.env.now() + backoff.next_delay();
            continue;
        }
        // A new look, since a recovery may have come during the verification.
        let diagnosis = HealthChecker::new(parts.router.clone()).diagnose().await;
        if diagnosis.has_prophet().is_err() || !serves(&diagnosis.health()) {
            continue;
        }
        let was_recovered = diagnosis.was_recovered();
        let was_recovered = if planted(Bug::RemoveFilesAfterRecovery) { false } else { was_recovered };
        if !was_recovered {
            remove_own(&parts, &files).await?;
        }
        is_kept = files.has_files_aside()?;
        if is_kept {
            let why = if was_recovered { AFTER_RECOVERY } else { OF_UNKNOWN_CLUSTER };
            log::warn!(why, "the files that were set aside stay until an administrator removes them");
            parts.disk_state.report().obstacle = Some(why.into());
        }
    }
    parts.disk_state.report().has_files_aside = false;
    Ok(())
}

async fn remove_own<E: Env>(parts: &Parts<E>, files: &DamagedFiles<E::Disk>) -> Result<(), NodeError> {
    for number in files.numbers_aside()? {
        if files.contacts_aside(number).is_some_and(|contacts| contacts.cluster == parts.identity.get().cluster) {
            probe!(Refills, "a node removes its damaged files after it is refilled");
            log::info!("all data are verified: the damaged files that were set aside are removed");
            files.remove_aside(number).await?;
        }
    }
    Ok(())
}

fn serves(health: &Health) -> bool {
    health.replicas > 0 && health.problems.iter().all(|problem| problem.severity != Severity::Outage)
}

/// Whether all shards serve without the files that were set aside.
async fn is_refilled<E: Env>(parts: &Parts<E>) -> bool {
    let health = HealthChecker::new(parts.router.clone()).diagnose().await.health();
    // The old files may take the space that the new replicas need.
    let space = parts.env.disk().space(&parts.config.dir_data);
    let is_short = space.is_ok_and(|space| space.available < 2 * parts.config.limits.disk_reserve);
    health.is_healthy()
        || is_short && serves(&health) && can_be_spared(&parts.router, parts.identity.get().store).await.is_ok()
}
