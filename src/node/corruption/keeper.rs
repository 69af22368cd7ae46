//! Executes the actions of the data directory's [`DataDirLifecycle`] one at a time, and feeds their results back. All
//! decisions are made by that state machine.
//!
//! [`DataDirLifecycleDriver`] opens the engines before the node starts, and then runs as one of the node's tasks.

use std::{future::pending, sync::Arc};

use matrixkv_base::{
    buggify::buggify,
    config::Config,
    planted,
    types::{ClusterId, ClusterVersion, StoreId},
};
use matrixkv_core::{
    data_dir_lifecycle::{
        Action, ClusterSurvey, CorruptionMarker, DataDirLifecycle, DataDirState, DataDirStatus,
        FILE_AND_PEER_POLL_INTERVAL, FileFault, LifecycleEvent, NodeExitAction,
    },
    engine::{EngineError, FailedRead},
};
use matrixkv_env::{Identity, Platform, SharedLock};
use tokio::sync::oneshot;

use super::{disk_state::DiskState, offline_client::NonMemberRpcClient, recheck};
use crate::{
    NodeError, StopSignal,
    context::Context,
    coordinator::{health::HealthChecker, verify::ReplicaVerifier},
    data::{
        corruption_files::MarkerAndQuarantineFiles,
        data_dir::{self, DataDir},
    },
    error::{Error, unavailable},
    router::Router,
};

/// Drives the data directory's lifecycle state machine, and performs the I/O that it requests.
pub(crate) struct DataDirLifecycleDriver {
    env: Platform,
    config: Config,
    files: MarkerAndQuarantineFiles,
    lifecycle: DataDirLifecycle,
    /// The data directory's status when the lifecycle state machine last handled an event.
    status: DataDirStatus,
}

/// A client that asks the other nodes whether the cluster can do without this node's store: whether all shards are
/// healthy without it, and whether the other nodes' data is intact.
struct ClusterHealthPoller {
    router: Router,
    cluster: ClusterId,
    store: StoreId,
}

impl DataDirLifecycleDriver {
    pub fn new(env: &Platform, config: &Config) -> Self {
        let files = MarkerAndQuarantineFiles::new(env, config);
        let lifecycle = DataDirLifecycle::default();
        let status = DataDirStatus::default();
        DataDirLifecycleDriver { env: env.clone(), config: config.clone(), files, lifecycle, status }
    }

    /// Returns the contents of the corruption marker file, which lists the read errors that made this node exit before.
    pub fn corruption_marker(&self) -> Option<&CorruptionMarker> {
        self.lifecycle.corruption_marker()
    }

    /// Opens the data directory. Returns `None` if the node was stopped while it was dealing with a disk error.
    pub async fn open(&mut self, build: ClusterVersion, stop: &StopSignal) -> Result<Option<DataDir>, NodeError> {
        let lock = SharedLock::new(data_dir::lock(self.env.disk(), &self.config.dir_data)?);
        let mut event = LifecycleEvent::ActionCompleted;
        let mut poller = None;
        loop {
            event = match self.step(event, false)? {
                Action::OpenEngines => match DataDir::open(&self.env, &self.config, build, lock.clone()).await {
                    Ok(opened_dir) => {
                        let next = self.step(LifecycleEvent::EnginesOpened(self.files.read_marker()?), false)?;
                        assert!(matches!(next, Action::AwaitStore), "`run` begins with this action, not {next:?}");
                        return Ok(Some(opened_dir));
                    }
                    Err(NodeError::CorruptOrUnreadableFile(fault, read)) => {
                        LifecycleEvent::OpenFailed { fault, message: read.message }
                    }
                    Err(error) => return Err(error),
                },
                action if action.changes_files() => self.execute_file_action(action).await?,
                action => tokio::select! {
                    biased;
                    () = stop.raised() => return Ok(None),
                    event = self.perform_action_without_engines(action, &mut poller) => event,
                },
            };
        }
    }

    /// Drives the data directory's lifecycle while the node runs, and returns only with the error that makes the node
    /// exit. `failure` delivers the first task error that indicates corruption.
    pub async fn run(
        mut self,
        context: Arc<Context>,
        disk_state: Arc<DiskState>,
        failure: oneshot::Receiver<LifecycleEvent>,
    ) -> NodeError {
        let mut action = Action::AwaitStore;
        let mut failure = Some(failure);
        loop {
            let event = if action.changes_files() {
                match self.execute_file_action(action).await {
                    Ok(event) => event,
                    Err(error) => return error,
                }
            } else {
                tokio::select! {
                    biased;
                    event = recv_failure(&mut failure) => event,
                    event = self.perform_action(action, &context, &disk_state) => event,
                }
            };
            action = match self.step(event, disk_state.first_engine_error(&context.engine).is_some()) {
                Ok(action) => action,
                Err(error) => return error,
            };
            // Publish the disk report before executing the action, which may ask the other nodes whether this one can
            // safely abandon its corrupt files. They must already see that intention, or two nodes could abandon their
            // files at once, each relying on the other's replicas.
            self.update_disk_report(&context, &disk_state);
        }
    }

    /// Updates the node's disk report with whether the data directory has corrupt or quarantined files, and whether a
    /// quarantine is pending or refused.
    pub fn update_disk_report(&self, context: &Context, disk_state: &DiskState) {
        let own = self.lifecycle.report();
        context.metrics.set_has_corrupt_file(own.corrupt_file.is_some());
        let mut report = disk_state.lock_report();
        report.corrupt_file = own.corrupt_file;
        report.quarantine_refusal_reason = own.reason_to_keep_files;
        report.is_quarantine_pending = own.is_leaving;
        report.has_quarantined_files = self.status.has_quarantined_files;
    }

    /// Feeds `event` to the state machine, and returns the next action. An exit action is returned as an error.
    fn step(&mut self, event: LifecycleEvent, has_failed_engine: bool) -> Result<Action, NodeError> {
        let space = self.env.disk().space(&self.config.dir_data);
        let is_short_of_space = space.is_ok_and(|space| space.available_bytes < 2 * self.config.limits.disk_reserve);
        let listed = match self.files.status() {
            Ok(listed) => listed,
            Err(error) if self.lifecycle.state() == DataDirState::Closed => return Err(error),
            // Listing the data directory failed, so reuse the previous listing: the file names rarely change. A failure
            // such as running out of file descriptors must not stop a node that a quorum may need.
            Err(_) => self.status,
        };
        self.status = DataDirStatus { has_failed_engine, is_short_of_space, ..listed };
        match self.lifecycle.step(self.env.now(), event, &self.status) {
            Action::Exit(NodeExitAction::DiskError(reason)) => Err(NodeError::Disk(reason)),
            Action::Exit(NodeExitAction::Restart(reason)) => Err(NodeError::Corrupt { reason, is_abandoned: false }),
            Action::Exit(NodeExitAction::RestartToQuarantineFiles(reason)) => {
                Err(NodeError::Corrupt { reason, is_abandoned: true })
            }
            action => Ok(action),
        }
    }

    async fn execute_file_action(&self, action: Action) -> Result<LifecycleEvent, NodeError> {
        buggify!(QuarantineRecovery, "file-change-late");
        match action {
            // If the corruption marker file cannot be written, the node exits. Report the original corruption as the
            // cause of that exit, rather than the write error.
            Action::SaveMarker(marker) => self
                .files
                .save_marker(&marker)
                .await
                .map_err(|error| self.lifecycle.report().corrupt_file.map_or(error, NodeError::Disk))?,
            Action::ClearCorruptionMarker(permit) => self.files.remove_marker(permit).await?,
            Action::AbandonFiles(permit) => self.files.abandon(permit).await?,
            Action::QuarantineFiles(permit) => {
                data_dir::free_ballast_if_full(&self.env, &self.config)?;
                self.files.quarantine(permit).await?;
            }
            Action::RemoveQuarantinedFiles(permit) => self.files.remove_quarantined_files(permit).await?,
            action => unreachable!("{action:?} changes no file"),
        }
        Ok(LifecycleEvent::ActionCompleted)
    }

    /// Executes an action that `DataDirLifecycle` requests while the storage engines cannot be opened. `poller` is the
    /// client for querying the other nodes. It is created on first use, and reused by later calls.
    async fn perform_action_without_engines(
        &self,
        action: Action,
        poller: &mut Option<ClusterHealthPoller>,
    ) -> LifecycleEvent {
        if let Action::Sleep(pause) = action {
            self.env.sleep(pause).await;
            return LifecycleEvent::ActionCompleted;
        }
        let poller = match poller {
            Some(poller) => poller,
            // If this node cannot connect to the other nodes, report that as an incomplete survey of the cluster's
            // health, which makes the node exit. `DataDirLifecycle` expects exactly that kind of event here, because
            // the survey is always the first of its actions that needs a connection.
            None => match self.connect_to_peers().await {
                Ok(connected) => poller.insert(connected),
                Err(error) => {
                    return LifecycleEvent::ClusterHealthSurveyed(ClusterSurvey::incomplete(error.to_string()));
                }
            },
        };
        poller.perform_action(action).await
    }

    async fn connect_to_peers(&self) -> Result<ClusterHealthPoller, Error> {
        let peers = self.files.read_peer_addresses().ok_or_else(|| unavailable(
            "it cannot read the addresses of its peers either; if `ctl status` shows that all shards serve, move its data \
             folder away",
        ))?;
        let client = NonMemberRpcClient::connect(&self.env, &self.config, peers.cluster)
            .await
            .map_err(|error| unavailable(error.to_string()))?;
        let (knowledge, _) = client.fetch_inventories(&peers.addresses).await;
        if knowledge.members.is_empty() {
            return Err(unavailable("no node that knows the cluster responds"));
        }
        let router = client.router(&self.config, knowledge, peers.store);
        Ok(ClusterHealthPoller { router, cluster: peers.cluster, store: peers.store })
    }

    /// Executes an action that the data directory's lifecycle state machine has requested while the node is running,
    /// such as waiting or rereading the data files. The action must be one that changes no file. Returns the event that
    /// reports its result.
    async fn perform_action(&self, action: Action, context: &Context, disk_state: &DiskState) -> LifecycleEvent {
        match action {
            Action::AwaitStore => disk_state.store_started.notified().await,
            Action::Idle => pending::<()>().await,
            Action::WaitPollInterval => self.env.sleep(self.env.rng().jitter(FILE_AND_PEER_POLL_INTERVAL)).await,
            Action::Sleep(pause) => self.env.sleep(pause).await,
            Action::RecheckDataFiles { counts_wrong_bytes } => {
                match recheck::find_persistent_read_fault(context, disk_state, counts_wrong_bytes).await {
                    Ok(fault) => return LifecycleEvent::DataFilesRechecked(fault),
                    // Send the error to the node's channel for fatal errors, as any other task would. An error that
                    // indicates corruption is passed back to this task as a failed read. Any other error makes the node
                    // exit.
                    Err(error) => drop(context.fatal_error_sender.try_send(error)),
                }
                pending::<()>().await;
            }
            action => {
                let Identity { cluster, store, .. } = context.identity.get();
                let poller = ClusterHealthPoller { router: context.router.clone(), cluster, store };
                planted!(QuarantineNeedsOpenStore, let store = context.router.own_store_id());
                // The router calls Prophet only once it knows this node's store id. Set the id here, because the
                // corruption may have kept the store from opening, and thus from setting it.
                context.router.set_store_and_cluster_ids(store, cluster);
                return poller.perform_action(action).await;
            }
        }
        LifecycleEvent::ActionCompleted
    }
}

impl ClusterHealthPoller {
    async fn perform_action(&self, action: Action) -> LifecycleEvent {
        match action {
            Action::SurveyClusterHealth => {
                let diagnosis = HealthChecker::new(self.router.clone()).diagnose().await;
                buggify!(QuarantineRecovery, "survey-answer-late", diagnosis);
                LifecycleEvent::ClusterHealthSurveyed(ClusterSurvey::new(&diagnosis, self.cluster, self.store))
            }
            Action::VerifyAllStores => {
                LifecycleEvent::StoresVerified(ReplicaVerifier::new(self.router.clone()).verify_all().await)
            }
            action => unreachable!("{action:?} does not query other nodes"),
        }
    }
}

/// Converts a task's `error` to a lifecycle event if it indicates corruption. Any other error is returned unchanged,
/// and makes the node exit.
pub(crate) fn corruption_event_from_error(
    context: &Context,
    disk_state: &DiskState,
    error: NodeError,
) -> Result<LifecycleEvent, NodeError> {
    let (fault, FailedRead { message, is_block_zeroed: is_zeroed, shard }) =
        match (error, disk_state.first_engine_error(&context.engine)) {
            (NodeError::CorruptOrUnreadableFile(fault, read), _) => (fault, read),
            // If a task reports a generic disk error, use the first error that the engine recorded instead. Only that
            // one identifies the corruption: tasks that use redb afterwards learn only that it has already failed.
            (NodeError::Disk(_), Some(EngineError::CorruptFile(fault, read))) => (fault, read),
            (error, _) => return Err(error),
        };
    let file_fault = FileFault { message: message.clone(), kind: fault, is_block_zeroed: is_zeroed, shard };
    Ok(LifecycleEvent::ReadFailed { fault, line: file_fault, message })
}

/// Waits for the failure event from the one-shot channel `failure`, and then clears the channel so that later calls
/// never resolve. Also never resolves if the sender is dropped.
async fn recv_failure(failure: &mut Option<oneshot::Receiver<LifecycleEvent>>) -> LifecycleEvent {
    let Some(receiver) = failure else { return pending().await };
    let event = receiver.await;
    *failure = None;
    match event {
        Ok(event) => event,
        Err(_) => pending().await,
    }
}
