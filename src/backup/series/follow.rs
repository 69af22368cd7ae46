//! `ctl backup --follow` as a service. The command waits until it [leads](super::lead), and then records points as the
//! [`Leader`]. If it cannot go on, it fails, so that a standby takes over and its service manager restarts it.
//!
//! Invariant: while the cluster and the storage work, some command stores points, and a leader that stores none exits
//! (workload `backups`).

use std::{
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv_base::{mutex::lock, probe::probe, types::Instant};
use matrixkv_client::denials::AuthFailureTracker;
use matrixkv_env::{Platform, Signal};
use tokio::sync::oneshot;

use super::{
    failures::{FailureStreak, PAUSE},
    follow_options::FollowOptions,
    full::prune_or_warn,
    lead::{Candidate, Role},
    leader::Leader,
    run::Run,
};
use crate::{Context, Error, ErrorKind, Result, storage::is_remote};

/// The command exits when one step has taken this long, as on a volume that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which a standby lists the queue in an object store, where each listing is a paid request.
const REMOTE_STANDBY_INTERVAL: Duration = Duration::from_secs(4);
/// After a stop request, a last point that fails is retried for the first time, and the command ends within the second.
const LAST_POINT_RETRIES: Duration = Duration::from_secs(4);
const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a command that has ended waits for the removal of its files. Files that stay soon count as stale.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Records points into the series at `root`, until it cannot go on or `stop` is raised. A leader then stores a last
/// point, so that the backup has every write that was acknowledged before.
///
/// The process must exit after this call, because a thread may still be blocked in the storage.
pub async fn follow(context: &Context, root: &Path, options: FollowOptions, stop: Signal) -> Result<()> {
    let env = &context.env;
    let watchdog = Watchdog { env: env.clone(), fed_at: Arc::new(Mutex::new(env.now())) };
    let mut service = Service {
        context: context.clone(),
        root: root.into(),
        options,
        watchdog: watchdog.clone(),
        leader: None,
        candidate: None,
    };
    let (send_outcome, outcome) = oneshot::channel();
    let stopped = stop.clone();
    let worker = env.spawn_thread("continuous backup", async move {
        let outcome = tokio::select! {
            biased;
            () = stopped.raised() => service.record_last_point().await,
            error = Box::pin(service.run()) => Err(error),
        };
        let _ = send_outcome.send(outcome);
        service.resign().await;
    });
    let mut stop_deadline = pin!(async {
        stop.raised().await;
        env.sleep(STOP_TIMEOUT).await;
    });
    let outcome = tokio::select! {
        biased;
        outcome = outcome => outcome.expect("the continuous backup does not panic"),
        () = &mut stop_deadline => {
            return Err(without_last_writes(Error::unavailable("the last point has timed out")));
        }
        () = watchdog.expired() => {
            let message = format!("the backup ends, since its storage has not responded for {} s", HANG_TIMEOUT.as_secs());
            return Err(Error::new(ErrorKind::Storage, message));
        }
    };
    tokio::select! {
        biased;
        () = worker => {}
        () = stop_deadline => {}
        () = env.sleep(CLEANUP_TIMEOUT) => {}
    }
    outcome
}

fn without_last_writes(error: Error) -> Error {
    error.context("the backup ends without the last writes")
}

/// Detects that the thread which records the points is stuck.
#[derive(Clone)]
struct Watchdog {
    env: Platform,
    fed_at: Arc<Mutex<Instant>>,
}

impl Watchdog {
    fn feed(&self) {
        *lock(&self.fed_at) = self.env.now();
    }

    /// Returns the time at which the current step began.
    fn fed_at(&self) -> Instant {
        *lock(&self.fed_at)
    }

    async fn expired(&self) {
        loop {
            let deadline = self.fed_at() + HANG_TIMEOUT;
            let remaining = deadline.since(self.env.now());
            if remaining.is_zero() {
                return;
            }
            self.env.sleep(remaining).await;
        }
    }
}

/// The state of the command. It is kept outside the future of [`Self::run`], which a stop request cancels.
struct Service {
    context: Context,
    root: PathBuf,
    options: FollowOptions,
    watchdog: Watchdog,
    leader: Option<Leader>,
    candidate: Option<Candidate>,
}

impl Service {
    /// Runs until the command cannot go on.
    async fn run(&mut self) -> Error {
        loop {
            if let Err(error) = self.run_term().await {
                return error;
            }
            self.resign().await;
        }
    }

    /// Waits for the lead, and records points until the series must be read again.
    async fn run_term(&mut self) -> Result<()> {
        // This refuses a place that has a single backup, before anything is written there.
        Run::next(&self.context, &self.root, None)?;
        match self.become_leader().await {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                self.make_room().await;
                self.become_leader().await?;
            }
            outcome => outcome?,
        }
        self.record_points().await
    }

    async fn become_leader(&mut self) -> Result<()> {
        let context = &self.context;
        let root = &self.root;
        let interval = if is_remote(root) { REMOTE_STANDBY_INTERVAL } else { PAUSE };
        let mut failures = FailureStreak::default();
        let mut has_waited = false;
        loop {
            self.watchdog.feed();
            let candidate = match &mut self.candidate {
                Some(candidate) => candidate,
                none => none.insert(Candidate::join(context, root)?),
            };
            match candidate.role() {
                Ok(Role::Leader) => break,
                Ok(Role::Standby) => failures = FailureStreak::default(),
                Ok(Role::Evicted) => {
                    self.candidate = None;
                    let error = Error::new(ErrorKind::Storage, "its file in the folder `following` keeps vanishing");
                    failures.add(&error, self.watchdog.fed_at(), context.env.now())?;
                }
                Err(error) if has_waited => failures.add(&error, self.watchdog.fed_at(), context.env.now())?,
                Err(error) => return Err(error),
            }
            if !std::mem::replace(&mut has_waited, true) {
                let root = root.display();
                context.note(format_args!("another `backup --follow` writes to {root}, so this one waits for its end"));
            }
            context.env.sleep(interval).await;
        }
        probe!(Backups, has_waited, "a standby takes over a continuous backup");
        let watchdog = self.watchdog.clone();
        self.leader = Some(Leader::resume(context, root, &self.options, Box::new(move || watchdog.feed()))?);
        Ok(())
    }

    /// Returns `Ok` if another command leads, or if files are missing.
    async fn record_points(&mut self) -> Result<()> {
        let context = self.context.clone();
        let env = &context.env;
        let mut has_recorded = false;
        let mut has_made_room = false;
        let mut denials = AuthFailureTracker::default();
        let mut failures = FailureStreak::default();
        loop {
            let (leader, candidate) = self.leader.as_mut().zip(self.candidate.as_mut()).expect("the command leads");
            self.watchdog.feed();
            let began = env.now();
            leader.poll_full_backup()?;
            if candidate.is_deposed() || leader.has_lost_files() {
                return Ok(());
            }
            let Err(error) = leader.record_point().await else {
                if let Some(since) = std::mem::take(&mut failures).since {
                    context.note(format_args!("points are made again, after {:.1?}", env.now().since(since)));
                }
                has_recorded = true;
                has_made_room = false;
                denials = AuthFailureTracker::default();
                leader.rest_until(began + self.options.point_interval).await?;
                continue;
            };
            // Only a restart reads the file of a token again.
            let is_unauthorized = error.kind() == ErrorKind::Unauthorized;
            let is_token_refused = denials.is_permanent(env, &context.nodes(), is_unauthorized).await;
            if is_token_refused || error.kind() == ErrorKind::AccessDenied && !has_recorded {
                return Err(error);
            }
            if failures.since.is_none() {
                context.warn(format_args!("no point is made for now: {error}"));
            }
            failures.add(&error, self.watchdog.fed_at(), env.now())?;
            if error.kind() == ErrorKind::StorageFull && !std::mem::replace(&mut has_made_room, true) {
                self.make_room().await;
            }
            env.sleep(PAUSE).await;
        }
    }

    /// Prunes now what would otherwise go after the next full backup.
    async fn make_room(&mut self) {
        probe!(Backups, "a continuous backup makes room");
        let Some(cluster) = self.context.cluster_id().await else { return };
        let mut unstarted = None;
        let run = match self.leader.as_mut().and_then(Leader::idle_run) {
            Some(run) => run,
            None => match Run::next(&self.context, &self.root, Some(cluster)) {
                Ok(run) => unstarted.insert(run),
                Err(_) => return,
            },
        };
        run.find_copies(cluster).await;
        let before = run.survey();
        if let Ok(before) = &before {
            run.clean_up_failed_runs(before, cluster);
        }
        prune_or_warn(run, &before, cluster, &self.options);
    }

    /// Stores the point that follows a stop request. A standby leaves that to the leader.
    async fn record_last_point(&mut self) -> Result<()> {
        let Some(leader) = &mut self.leader else { return Ok(()) };
        let env = &self.context.env;
        let retry_until = env.now() + LAST_POINT_RETRIES;
        leader.postpone_full_backup(STOP_TIMEOUT);
        loop {
            match leader.poll_full_backup().and(leader.record_point().await) {
                Ok(()) if leader.is_restorable() => break,
                Ok(()) => {
                    let error = Error::unavailable("the full backup on which the last point builds is not complete");
                    return Err(without_last_writes(error));
                }
                Err(_) if env.now() < retry_until => env.sleep(PAUSE).await,
                Err(error) => return Err(without_last_writes(error)),
            }
        }
        self.context.output("the last point is stored");
        Ok(())
    }

    /// Gives up the lead, after releasing the directory that the next leader will continue.
    async fn resign(&mut self) {
        if let Some(leader) = self.leader.take() {
            leader.close().await;
        }
        self.candidate = None;
    }
}
