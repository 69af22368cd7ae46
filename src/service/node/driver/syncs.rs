//! Syncs a driver's staged batches in the background, and holds back the messages that depend on them.
//!
//! Invariant: a message that must follow a commit is sent only after all earlier batches that need a sync have been
//! synced (asserted in `driver/drive.rs`, check D).

use std::{collections::VecDeque, future::pending, path::Path};

use futures_util::future::BoxFuture;

use crate::{
    engine::{Engine, EngineError},
    env::{Disk, Env, Space},
    planted,
    types::{Fact, Instant},
};

/// The result of a sync, with the free disk space measured afterwards.
pub(super) type Synced = Result<Option<Space>, EngineError>;

/// The output of a turn, held back until `batch` is durable.
pub(super) struct Held<S> {
    pub batch: u64,
    pub sends: Vec<S>,
    pub facts: Vec<Fact>,
}

struct UnderWay {
    work: BoxFuture<'static, Synced>,
    began: Instant,
    /// The last batch that this sync is guaranteed to make durable.
    covers: u64,
}

/// A driver's background syncs, and the output that waits for them. At most one sync is in flight.
pub(super) struct Syncs<S> {
    /// The last staged batch that needs a sync.
    needed: u64,
    /// The last batch that has been synced.
    pub durable: u64,
    under_way: Option<UnderWay>,
    ended: Option<(Synced, Instant)>,
    held: VecDeque<Held<S>>,
}

impl<S> Syncs<S> {
    pub fn new() -> Syncs<S> {
        Syncs { needed: 0, durable: 0, under_way: None, ended: None, held: VecDeque::new() }
    }

    /// Records that the staged `batch` needs a sync.
    pub fn need(&mut self, batch: u64) {
        self.needed = batch;
    }

    /// Records that a synchronous commit has made all staged batches durable.
    pub fn committed(&mut self) {
        self.durable = self.durable.max(self.needed);
    }

    /// Starts a sync if one is needed and none is in flight. With `writes_all`, staged batches that need no sync are
    /// written out as well.
    pub fn begin<E: Env>(&mut self, env: &E, engine: &Engine, folder: &Path, writes_all: bool) {
        let must_sync = self.needed > self.durable;
        if self.under_way.is_some() || self.ended.is_some() || !(must_sync || writes_all && engine.has_staged()) {
            return;
        }
        let (engine, disk, folder) = (engine.clone(), env.disk().clone(), folder.to_owned());
        let work = env.disk().offload(move || engine.sync(must_sync).map(|()| disk.space(&folder).ok()));
        self.under_way = Some(UnderWay { work: Box::pin(work), began: env.now(), covers: self.needed });
    }

    /// Returns the start time of the sync in flight, if there is one.
    pub fn began(&self) -> Option<Instant> {
        self.under_way.as_ref().map(|sync| sync.began)
    }

    /// Resolves when a sync has completed, and never resolves if there is no sync. Cancel-safe.
    pub async fn ended(&mut self) {
        match &mut self.under_way {
            Some(UnderWay { work, began, covers }) => {
                self.ended = Some((work.await, *began));
                planted!(SyncCoversLater, *covers = self.needed);
                self.durable = self.durable.max(*covers);
                self.under_way = None;
            }
            None if self.ended.is_some() => {}
            None => pending().await,
        }
    }

    /// Takes the result and the start time of the completed sync, if there is one.
    pub fn take_ended(&mut self, engine: &Engine) -> Option<(Synced, Instant)> {
        let ended = self.ended.take()?;
        // The sync has also covered the batches that were staged while it waited for a thread.
        self.durable = self.durable.max(engine.last_durable());
        Some(ended)
    }

    /// Holds the last turn's messages and trace events until every batch that needs a sync so far is durable.
    pub fn hold(&mut self, sends: Vec<S>, facts: Vec<Fact>) {
        if !sends.is_empty() || !facts.is_empty() {
            self.held.push_back(Held { batch: self.needed, sends, facts });
        }
    }

    /// Returns the oldest held output if its batch is durable.
    pub fn release(&mut self) -> Option<Held<S>> {
        planted!(AcknowledgeBeforeSync, return self.held.pop_front());
        self.held.pop_front_if(|held| held.batch <= self.durable)
    }
}
