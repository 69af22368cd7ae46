//! Performs the actions of the folder's [`FolderLife`], one at a time, and tells it their results. It decides nothing.
//!
//! It opens the engines before the node starts, and then runs as one of its tasks.

use std::{future::pending, sync::Arc};

use tokio::sync::oneshot;

use super::{disk_state::DiskState, outside::Outside, recheck};
use crate::{
    buggify::buggify,
    config::Config,
    coordinator::{health::HealthChecker, verify::Verifier},
    engine::{BadRead, EngineError},
    env::{Disk, Env, Identity, SharedLock},
    folder_life::{Action, Event, Exit, FileFault, FolderLife, LOOK_EVERY, Local, Mark, State, Survey},
    node::{
        NodeError, Stop,
        context::Context,
        data::{
            damaged_files::DamagedFiles,
            folder::{self, Folder},
        },
    },
    planted,
    router::Router,
    types::{ClusterId, ClusterVersion, StoreId},
};

pub(in crate::node) struct FolderKeeper<E: Env> {
    env: E,
    config: Config,
    files: DamagedFiles<E::Disk>,
    life: FolderLife,
    /// As of the last step.
    local: Local,
}

/// Asks the cluster on behalf of the folder's store.
struct Asker<E: Env> {
    router: Router<E>,
    cluster: ClusterId,
    store: StoreId,
}

impl<E: Env> FolderKeeper<E> {
    pub fn new(env: &E, config: &Config) -> Self {
        let (files, life, local) = (DamagedFiles::new(env, config), FolderLife::default(), Local::default());
        FolderKeeper { env: env.clone(), config: config.clone(), files, life, local }
    }

    /// The errors with which earlier runs have ended.
    pub fn mark(&self) -> Option<&Mark> {
        self.life.mark()
    }

    /// The open folder; `None` if the node was stopped while its disk failed.
    pub async fn open(&mut self, build: ClusterVersion, stop: &Stop) -> Result<Option<Folder>, NodeError> {
        let lock = SharedLock::new(folder::lock(self.env.disk(), &self.config.dir_data)?);
        let (mut event, mut asker) = (Event::Done, None);
        loop {
            event = match self.step(event, false)? {
                Action::Open => match Folder::open(&self.env, &self.config, build, lock.clone()).await {
                    Ok(folder) => {
                        let next = self.step(Event::Opened(self.files.mark()?), false)?;
                        assert!(matches!(next, Action::AwaitStore), "`run` begins with this action, not {next:?}");
                        return Ok(Some(folder));
                    }
                    Err(NodeError::BadFile(fault, read)) => Event::NotOpened { fault, why: read.why },
                    Err(error) => return Err(error),
                },
                action if action.changes_files() => self.change_files(action).await?,
                action => tokio::select! {
                    biased;
                    () = stop.raised() => return Ok(None),
                    event = self.perform_unopened(action, &mut asker) => event,
                },
            };
        }
    }

    /// Ends only with the error that ends the node. `failure` brings the first error of a task that shows damage.
    pub async fn run(
        mut self,
        context: Arc<Context<E>>,
        disk_state: Arc<DiskState>,
        failure: oneshot::Receiver<Event>,
    ) -> NodeError {
        let (mut action, mut failure) = (Action::AwaitStore, Some(failure));
        loop {
            let event = if action.changes_files() {
                match self.change_files(action).await {
                    Ok(event) => event,
                    Err(error) => return error,
                }
            } else {
                tokio::select! {
                    biased;
                    event = take(&mut failure) => event,
                    event = self.perform(action, &context, &disk_state) => event,
                }
            };
            action = match self.step(event, disk_state.first_error(&context.engine).is_some()) {
                Ok(action) => action,
                Err(error) => return error,
            };
            // Before the action: a survey is safe only if the others can see that this node wants to leave.
            self.publish(&context, &disk_state);
        }
    }

    /// Puts the state of the folder into the node's report on its disk.
    pub fn publish(&self, context: &Context<E>, disk_state: &DiskState) {
        let own = self.life.report();
        context.metrics.damaged_files(own.damaged_file.is_some());
        let mut report = disk_state.report();
        report.damaged_file = own.damaged_file;
        report.obstacle = own.obstacle;
        report.is_leaving = own.is_leaving;
        report.has_files_aside = self.local.has_files_aside;
    }

    /// The next action; an exit as an error.
    fn step(&mut self, event: Event, has_failed_engine: bool) -> Result<Action, NodeError> {
        let space = self.env.disk().space(&self.config.dir_data);
        let is_short_of_space = space.is_ok_and(|space| space.available < 2 * self.config.limits.disk_reserve);
        let names = match self.files.look() {
            Ok(names) => names,
            Err(error) if self.life.state() == State::Closed => return Err(error),
            // A lack of file descriptors must not end a node that a majority may need. The names seldom change.
            Err(_) => self.local,
        };
        self.local = Local { has_failed_engine, is_short_of_space, ..names };
        match self.life.step(self.env.now(), event, &self.local) {
            Action::Exit(Exit::Disk(why)) => Err(NodeError::Disk(why)),
            Action::Exit(Exit::Restart(why)) => Err(NodeError::Damaged { why, is_given_up: false }),
            Action::Exit(Exit::GivenUp(why)) => Err(NodeError::Damaged { why, is_given_up: true }),
            action => Ok(action),
        }
    }

    async fn change_files(&self, action: Action) -> Result<Event, NodeError> {
        buggify!(E, Refills, "file-change-late");
        match action {
            // The damage is the cause of the exit, also if the disk then refuses the mark.
            Action::SaveMark(mark) => self
                .files
                .save_mark(&mark)
                .await
                .map_err(|error| self.life.report().damaged_file.map_or(error, NodeError::Disk))?,
            Action::Unmark(proof) => self.files.remove_mark(proof).await?,
            Action::GiveUp(proof) => self.files.give_up(proof).await?,
            Action::SetAside(proof) => {
                folder::make_room(&self.env, &self.config)?;
                self.files.set_aside(proof).await?;
            }
            Action::Remove(proof) => self.files.remove_aside(proof).await?,
            action => unreachable!("{action:?} changes no file"),
        }
        Ok(Event::Done)
    }

    /// Performs an action of a node whose engines do not open. It keeps its connections in `asker`.
    async fn perform_unopened(&self, action: Action, asker: &mut Option<Asker<E>>) -> Event {
        if let Action::Sleep(pause) = action {
            self.env.sleep(pause).await;
            return Event::Done;
        }
        let asker = match asker {
            Some(asker) => asker,
            // The first question is a survey, and one that is blind ends the run.
            None => match self.connect().await {
                Ok(connected) => asker.insert(connected),
                Err(why) => return Event::Surveyed(Survey::blind(why)),
            },
        };
        asker.perform(action).await
    }

    async fn connect(&self) -> Result<Asker<E>, String> {
        let contacts = self.files.contacts().ok_or(
            "it cannot read the addresses of its peers either; if `ctl status` shows that all shards serve, move its data \
             folder away",
        )?;
        let outside = Outside::connect(&self.env, &self.config, contacts.cluster).await?;
        let (knowledge, _) = outside.ask_all(&contacts.addresses).await;
        if knowledge.members.is_empty() {
            return Err("no node that knows the cluster answers".into());
        }
        let router = outside.router(&self.config, knowledge, contacts.store);
        Ok(Asker { router, cluster: contacts.cluster, store: contacts.store })
    }

    /// Performs an action of a running node that changes no file.
    async fn perform(&self, action: Action, context: &Context<E>, disk_state: &DiskState) -> Event {
        match action {
            Action::AwaitStore => disk_state.store_started.notified().await,
            Action::Idle => pending::<()>().await,
            Action::Look => self.env.sleep(self.env.rng().jitter(LOOK_EVERY)).await,
            Action::Sleep(pause) => self.env.sleep(pause).await,
            Action::Recheck { counts_wrong_bytes } => {
                match recheck::fault_left(context, disk_state, counts_wrong_bytes).await {
                    Ok(fault) => return Event::Rechecked(fault),
                    // As the error of any other task, it ends the node or comes back as a failure.
                    Err(error) => drop(context.fatal.try_send(error)),
                }
                pending::<()>().await;
            }
            action => {
                let Identity { cluster, store, .. } = context.identity.get();
                let asker = Asker { router: context.router.clone(), cluster, store };
                planted!(RefillNeedsStore, let store = context.router.store());
                // The damage may have kept the store from opening, and a router without a store does not ask Prophet.
                context.router.set_store(store, cluster);
                return asker.perform(action).await;
            }
        }
        Event::Done
    }
}

impl<E: Env> Asker<E> {
    async fn perform(&self, action: Action) -> Event {
        match action {
            Action::Survey => {
                let diagnosis = HealthChecker::new(self.router.clone()).diagnose().await;
                buggify!(E, Refills, "survey-answer-late", diagnosis);
                Event::Surveyed(Survey::new(&diagnosis, self.cluster, self.store))
            }
            Action::Verify => Event::Verified(Verifier::new(self.router.clone()).verify_all().await),
            action => unreachable!("{action:?} asks no other node"),
        }
    }
}

/// The event for the `error` of a task, if it shows damage. Any other error ends the node as it is.
pub(in crate::node) fn failure<E: Env>(
    context: &Context<E>,
    disk_state: &DiskState,
    error: NodeError,
) -> Result<Event, NodeError> {
    let (fault, BadRead { why, is_zeroed, shard }) = match (error, disk_state.first_error(&context.engine)) {
        (NodeError::BadFile(fault, read), _) => (fault, read),
        // Other tasks see only that redb has failed before.
        (NodeError::Disk(_), Some(EngineError::BadFile(fault, read))) => (fault, read),
        (error, _) => return Err(error),
    };
    let line = FileFault { line: why.clone(), fault, is_zeroed, shard };
    Ok(Event::Failed { fault, line, why })
}

/// Resolves with the event of `failure`, and never again after that.
async fn take(failure: &mut Option<oneshot::Receiver<Event>>) -> Event {
    let Some(receiver) = failure else { return pending().await };
    let event = receiver.await;
    *failure = None;
    match event {
        Ok(event) => event,
        Err(_) => pending().await,
    }
}
