//! A node with a damaged page or journal cannot tell which rows, entries or votes it has lost. So it sets its files
//! aside, returns as a new store, and gets its replicas from the others, as after a swapped disk.
//!
//! It gives its files up only when the cluster can spare it, and the other stores have read all their rows and repaired
//! them. Until then it starts again with its old files, and serves as long as it can. An error of the disk may pass, so
//! it counts as damage only when it has come again and again. The files [stay on the disk](super::aside) afterwards.
//!
//! Invariant: of two nodes that want to give up at once, one at most does. Each announces it before it asks the others.

use std::{sync::Arc, time::Duration};

use super::{disk_state::DiskState, recheck};
use crate::{
    coordinator::{health::HealthChecker, verify::Verifier},
    engine::EngineError,
    env::{Backoff, Env, Identity, ReadFault},
    health::REDUNDANT,
    log,
    node::{
        NodeError,
        context::Context,
        data::{
            damaged_files::DamagedFiles,
            mark::{Mark, TRIES},
        },
    },
    planted::{Bug, planted},
    probe::probe,
    router::Router,
    types::StoreId,
    wire::DiskReport,
};

/// The interval at which a node looks at its files and its peers.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The longest pause between two tries that may each make stores read all their data.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(600);
/// A node whose engine has failed asks so often before it starts again. Its shards need time for their elections.
const TRIES_BEFORE_RESTART: u32 = 4;

/// The error with which a node ends after the `error` of one of its tasks. For damage this takes a while, in which the
/// node still passes requests on.
pub(in crate::node) async fn judge<E: Env>(
    context: &Arc<Context<E>>,
    disk_state: &DiskState,
    error: NodeError,
) -> NodeError {
    let (fault, why) = match (error, disk_state.first_error(&context.engine)) {
        (NodeError::BadFile(fault, why), _) => (fault, why),
        // Other tasks see only that redb has failed before.
        (NodeError::Disk(_), Some(EngineError::BadFile(fault, why))) => (fault, why),
        (error, _) => return error,
    };
    let files = DamagedFiles::new(&context.env, &context.config);
    let Ok(mark) = files.mark().map(|mark| mark.unwrap_or_default().with(fault, &why)) else {
        return NodeError::Disk(why);
    };
    if !files.has_peers().unwrap_or(false) || files.save_mark(&mark).await.is_err() {
        return NodeError::Disk(why);
    }
    report_damage(context, disk_state, Some(&why));
    let fault = if planted(Bug::ReadErrorIsDamage) { ReadFault::WrongBytes } else { fault };
    if fault == ReadFault::Unreadable && mark.runs() < TRIES {
        log::error!(why, "the disk cannot read a file: this node starts again, and reads it anew");
        // An error that has come twice gets more time to pass.
        context.env.sleep(LOOK_EVERY * (mark.runs() as u32 - 1)).await;
        return NodeError::Damaged { why, is_given_up: false };
    }
    log::error!(why, "a file is damaged: this node replaces its files as soon as the others can do without it");
    for _ in 0..TRIES_BEFORE_RESTART {
        match may_leave(context, disk_state, &mut false).await {
            Ok(()) => return files.give_up(why).await,
            Err(obstacle) => log::warn!(obstacle, "this node keeps its damaged files"),
        }
        context.env.sleep(context.env.rng().jitter(LOOK_EVERY)).await;
    }
    probe!(Refills, "a node starts again with its damaged files, since the cluster needs it");
    NodeError::Damaged { why, is_given_up: false }
}

fn report_damage<E: Env>(context: &Context<E>, disk_state: &DiskState, why: Option<&str>) {
    let mut report = disk_state.report();
    (report.damaged_file, report.obstacle) = (why.map(String::from), None);
    context.metrics.damaged_files(why.is_some());
}

/// Ends the `mark` of an earlier run: removes it if the files turn out to be sound, and gives them up otherwise.
pub(in crate::node) async fn mend<E: Env>(
    context: Arc<Context<E>>,
    disk_state: Arc<DiskState>,
    mark: Mark,
) -> Result<(), NodeError> {
    let files = DamagedFiles::new(&context.env, &context.config);
    report_damage(&context, &disk_state, Some(mark.why()));
    let (mut next_check, mut next_try) = (context.env.now(), context.env.now());
    let [mut check_pauses, mut try_pauses] = [(); 2].map(|()| Backoff::new(LOOK_EVERY, PAUSE_MAX));
    let mut failed_checks = 0;
    loop {
        context.env.sleep(context.env.rng().jitter(LOOK_EVERY)).await;
        // After a failure of the engine, `judge` does this.
        if context.engine.check().is_err() {
            continue;
        }
        if context.env.now() >= next_check {
            let fault = recheck::fault_left(&mark, &context, &disk_state).await?;
            let fault = if planted(Bug::KeepDamageMark) { Some(ReadFault::WrongBytes) } else { fault };
            failed_checks = match fault {
                None => return unmark(&context, &disk_state, &files, &mark).await,
                Some(ReadFault::Unreadable) => failed_checks + 1,
                Some(ReadFault::WrongBytes) => TRIES,
            };
            next_check = context.env.now() + check_pauses.next_delay();
        }
        if failed_checks < TRIES || context.env.now() < next_try || !files.has_peers()? {
            continue;
        }
        let mut has_verified = false;
        match may_leave(&context, &disk_state, &mut has_verified).await {
            Ok(()) => return Err(files.give_up(mark.why().into()).await),
            Err(obstacle) => log::debug!(obstacle, "this node keeps its damaged files"),
        }
        if has_verified {
            next_try = context.env.now() + try_pauses.next_delay();
        }
    }
}

async fn unmark<E: Env>(
    context: &Context<E>,
    disk_state: &DiskState,
    files: &DamagedFiles<E::Disk>,
    mark: &Mark,
) -> Result<(), NodeError> {
    // `judge` may have added an error during the check.
    if disk_state.first_error(&context.engine).is_some() {
        return Ok(());
    }
    log::warn!(was = mark.why(), "all files were read again and are sound: they no longer count as damaged");
    files.remove_mark().await?;
    if mark.needs_witnesses() {
        let why = "its files are sound again, and only a start lets its witnesses apply".into();
        return Err(NodeError::Damaged { why, is_given_up: false });
    }
    report_damage(context, disk_state, None);
    Ok(())
}

/// Fails with the reason why this node must keep its files for now. `has_verified` is set if all stores had to read
/// their data for that.
async fn may_leave<E: Env>(
    context: &Context<E>,
    disk_state: &DiskState,
    has_verified: &mut bool,
) -> Result<(), String> {
    if planted(Bug::LeaveWithoutAsking) {
        return Ok(());
    }
    let left = prepare_to_leave(context, disk_state, has_verified).await;
    disk_state.report().obstacle = left.clone().err();
    left
}

async fn prepare_to_leave<E: Env>(
    context: &Context<E>,
    disk_state: &DiskState,
    has_verified: &mut bool,
) -> Result<(), String> {
    let Identity { cluster, store: own, .. } = context.identity.get();
    // The damage may have kept the store from opening, and a router without a store does not ask Prophet.
    let store = own;
    let store = if planted(Bug::RefillNeedsStore) { context.router.store() } else { store };
    context.router.set_store(store, cluster);
    can_be_spared(&context.router, own).await?;
    *has_verified = true;
    Verifier::new(context.router.clone()).verify_all().await?;
    disk_state.report().is_leaving = true;
    let spared = can_be_spared(&context.router, own).await;
    disk_state.report().is_leaving = spared.is_ok();
    spared
}

/// Whether all shards and Prophet keep a majority without the store `own`, and no other store needs a value from it.
pub(super) async fn can_be_spared<E: Env>(router: &Router<E>, own: StoreId) -> Result<(), String> {
    let diagnosis = HealthChecker::new(router.clone()).diagnose().await;
    diagnosis.has_prophet()?;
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
