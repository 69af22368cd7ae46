//! Removes the files that were set aside, once the cluster has all that they had.
//!
//! Invariant: files are removed only if they are of this very cluster, all its data are verified, and no shard has ever
//! gone on without its majority. A healthy cluster alone proves nothing: a recovery makes it healthy by losing writes.

use std::sync::Arc;

use super::{
    disk_state::DiskState,
    refill::{LOOK_EVERY, PAUSE_MAX, can_be_spared},
};
use crate::{
    coordinator::{health::HealthChecker, verify::Verifier},
    env::{Backoff, Disk, Env},
    log,
    node::{NodeError, context::Context, data::damaged_files::DamagedFiles},
    planted::{Bug, planted},
    probe::probe,
    wire::{Health, Severity},
};

const AFTER_RECOVERY: &str = "they may have the only copy of writes that `ctl recover` has lost";
const OF_UNKNOWN_CLUSTER: &str = "it cannot tell that they are of this cluster";

/// Ends when no files are left. An administrator may remove them too.
pub(in crate::node) async fn remove_when_replaced<E: Env>(
    context: Arc<Context<E>>,
    disk_state: Arc<DiskState>,
) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&context.env, &context.config);
    let (mut backoff, mut next_try) = (Backoff::new(LOOK_EVERY, PAUSE_MAX), context.env.now());
    let mut is_kept = false;
    while files.has_files_aside()? {
        disk_state.report().has_files_aside = true;
        context.env.sleep(context.env.rng().jitter(LOOK_EVERY)).await;
        let has_damage = context.engine.check().is_err() || disk_state.has_damaged_file();
        if is_kept || has_damage || context.env.now() < next_try || !is_refilled(&context).await {
            continue;
        }
        if Verifier::new(context.router.clone()).verify_all().await.is_err() {
            next_try = context.env.now() + backoff.next_delay();
            continue;
        }
        // A new look, since a recovery may have come during the verification.
        let diagnosis = HealthChecker::new(context.router.clone()).diagnose().await;
        if diagnosis.has_prophet().is_err() || !serves(&diagnosis.health()) {
            continue;
        }
        let was_recovered = diagnosis.was_recovered();
        let was_recovered = if planted(Bug::RemoveFilesAfterRecovery) { false } else { was_recovered };
        if !was_recovered {
            remove_own(&context, &files).await?;
        }
        is_kept = files.has_files_aside()?;
        if is_kept {
            let why = if was_recovered { AFTER_RECOVERY } else { OF_UNKNOWN_CLUSTER };
            log::warn!(why, "the files that were set aside stay until an administrator removes them");
            disk_state.report().obstacle = Some(why.into());
        }
    }
    disk_state.report().has_files_aside = false;
    Ok(())
}

async fn remove_own<E: Env>(context: &Context<E>, files: &DamagedFiles<E::Disk>) -> Result<(), NodeError> {
    for number in files.numbers_aside()? {
        if files.contacts_aside(number).is_some_and(|contacts| contacts.cluster == context.identity.get().cluster) {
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
async fn is_refilled<E: Env>(context: &Context<E>) -> bool {
    let health = HealthChecker::new(context.router.clone()).diagnose().await.health();
    // The old files may take the space that the new replicas need.
    let space = context.env.disk().space(&context.config.dir_data);
    let is_short = space.is_ok_and(|space| space.available < 2 * context.config.limits.disk_reserve);
    health.is_healthy()
        || is_short && serves(&health) && can_be_spared(&context.router, context.identity.get().store).await.is_ok()
}
