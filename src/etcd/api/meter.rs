//! Measures a keyspace. That passes all its rows, though not their values, so the last result serves for a while.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::types::Instant;
use tokio::sync::Notify;

use crate::{
    format::{Error, rows::Rows},
    mvcc::Shared,
};

/// A result serves for so many times as long as its measurement has taken.
const LASTS_TIMES: u32 = 50;
/// The time for which a caller waits for a new result, before it takes the last one.
const WAIT: Duration = Duration::from_millis(500);

/// The sizes of a keyspace, in one replica.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Of its keys with their present values.
    pub key_bytes: u64,
    /// Of the history that is not removed yet.
    pub history_bytes: u64,
    /// The number of its leases.
    pub leases: u64,
}

#[derive(Default)]
struct State {
    last: Option<Sizes>,
    due: Instant,
    is_running: bool,
}

pub(crate) struct Meter {
    shared: Arc<Shared>,
    rows: Rows,
    state: Mutex<State>,
    ended: Notify,
}

impl Meter {
    pub fn new(shared: Arc<Shared>, name: &str) -> Meter {
        Meter { shared, rows: Rows::of(name), state: Mutex::default(), ended: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    /// The last result. A new measurement begins if that is due.
    pub fn last(self: &Arc<Self>) -> Option<Sizes> {
        let (now, mut state) = (self.shared.host.now(), self.lock());
        if !state.is_running && now >= state.due {
            state.is_running = true;
            self.shared.host.spawn("measure an etcd keyspace", Box::pin(self.clone().run(now)));
        }
        state.last
    }

    /// As [`Self::last`], but it waits a moment for a measurement that is under way.
    pub async fn fresh(self: &Arc<Self>) -> Option<Sizes> {
        let ended = self.ended.notified();
        self.last();
        if self.lock().is_running {
            self.shared.host.within(WAIT, ended).await;
        }
        self.lock().last
    }

    async fn run(self: Arc<Self>, began: Instant) {
        let (sizes, now) = (self.measure().await.ok(), self.shared.host.now());
        // A measurement that has failed has mostly waited.
        let lasts = if sizes.is_some() { now.since(began) * LASTS_TIMES } else { WAIT };
        let mut state = self.lock();
        *state = State { last: sizes.or(state.last), due: now + lasts, is_running: false };
        self.ended.notify_waiters();
    }

    async fn measure(&self) -> Result<Sizes, Error> {
        let storage = &self.shared.storage;
        let [log, parts] = self.rows.history();
        Ok(Sizes {
            key_bytes: storage.size(self.rows.keys()).await?,
            history_bytes: storage.size(log).await? + storage.size(parts).await?,
            leases: storage.count(self.rows.leases()).await?,
        })
    }
}
