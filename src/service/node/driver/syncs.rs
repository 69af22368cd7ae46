//! Syncs the staged batches of a driver beside its turns, and holds back what depends on them.
//!
//! Invariant: a message that must follow a commit leaves when all batches before it that need a sync have had one
//! (asserted in `driver/drive.rs`, check D).

use std::{collections::VecDeque, future::pending, path::Path};

use futures_util::future::BoxFuture;

use crate::{
    engine::{Engine, EngineError},
    env::{Disk, Env, Space},
    planted,
    types::{Fact, Instant},
};

/// The result of a sync: the disk's free space afterwards.
pub(super) type Synced = Result<Option<Space>, EngineError>;

/// The output of a turn that waits for a batch.
pub(super) struct Held<S> {
    pub batch: u64,
    pub sends: Vec<S>,
    pub facts: Vec<Fact>,
}

struct UnderWay {
    work: BoxFuture<'static, Synced>,
    began: Instant,
    /// The batch that it makes durable at least.
    covers: u64,
}

/// The syncs of one driver.
pub(super) struct Syncs<S> {
    /// The last staged batch that needs a sync.
    needed: u64,
    /// The last batch that has had one.
    pub durable: u64,
    under_way: Option<UnderWay>,
    ended: Option<(Synced, Instant)>,
    held: VecDeque<Held<S>>,
}

impl<S> Syncs<S> {
    pub fn new() -> Syncs<S> {
        Syncs { needed: 0, durable: 0, under_way: None, ended: None, held: VecDeque::new() }
    }

    /// This staged batch needs a sync.
    pub fn need(&mut self, batch: u64) {
        self.needed = batch;
    }

    /// A commit has synced all batches.
    pub fn committed(&mut self) {
        self.durable = self.durable.max(self.needed);
    }

    /// Begins a sync if one is needed and none is under way. With `writes_all`, batches that need none are written too.
    pub fn begin<E: Env>(&mut self, env: &E, engine: &Engine, folder: &Path, writes_all: bool) {
        let must_sync = self.needed > self.durable;
        if self.under_way.is_some() || self.ended.is_some() || !(must_sync || writes_all && engine.has_staged()) {
            return;
        }
        let (engine, disk, folder) = (engine.clone(), env.disk().clone(), folder.to_owned());
        let work = env.disk().offload(move || engine.sync(must_sync).map(|()| disk.space(&folder).ok()));
        self.under_way = Some(UnderWay { work: Box::pin(work), began: env.now(), covers: self.needed });
    }

    /// The beginning of the sync under way.
    pub fn began(&self) -> Option<Instant> {
        self.under_way.as_ref().map(|sync| sync.began)
    }

    /// Resolves when a sync has ended, and never without one. It may be dropped at any time.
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

    /// The result of the sync that has ended, with its beginning.
    pub fn take_ended(&mut self, engine: &Engine) -> Option<(Synced, Instant)> {
        let ended = self.ended.take()?;
        // It has covered the batches that were staged while it waited for its thread.
        self.durable = self.durable.max(engine.last_durable());
        Some(ended)
    }

    /// Holds this output of the last turn back.
    pub fn hold(&mut self, sends: Vec<S>, facts: Vec<Fact>) {
        if !sends.is_empty() || !facts.is_empty() {
            self.held.push_back(Held { batch: self.needed, sends, facts });
        }
    }

    /// The next output that may leave.
    pub fn release(&mut self) -> Option<Held<S>> {
        planted!(AcknowledgeBeforeSync, return self.held.pop_front());
        self.held.pop_front_if(|held| held.batch <= self.durable)
    }
}
