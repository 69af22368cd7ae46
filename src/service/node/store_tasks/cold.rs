//! Reads rows that are not in memory on other threads, before their input reaches the store. The store then finds them
//! in a cache, so one read from the disk does not hold up all shards, and several can be under way at once.
//!
//! That costs time where the rows are in memory anyway. So it begins when a read has had to wait for the disk. A node
//! that has met a bad page reads nothing here: its witnesses stay clear of that page, and these reads would end it.

use std::{sync::Arc, time::Duration};

use tokio::sync::Semaphore;

use crate::{
    budget::semaphore,
    buggify::buggify,
    engine::ColdReads,
    env::{Disk, Env},
    node::{context::Context, damage::disk_state::DiskState, driver::mailbox::StoreMailbox},
    probe::probe,
    store::{self, Input},
    types::{Instant, KeyRange},
    wire::{RaftMessage, SnapshotId},
};

/// After a cold read, so many requests are looked at. Each look costs as much as a read, and the system may drop a page
/// from its cache at any time.
const WARY_REQUESTS: u32 = 256;
/// The B-tree counts as cold while one in so many inputs reads a page from the disk. Flushes read some too.
const INPUTS_PER_COLD_PAGE: u64 = 16;
/// The time over which that is counted.
const PERIOD: Duration = Duration::from_millis(500);
/// Reads at once, and inputs that wait for theirs. Further inputs go to the store as they are.
const THREADS_MAX: usize = 32;
const WAITING_MAX: usize = 512;
/// An input with more bytes takes longer to copy than its rows take to read.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// The knowledge of whether rows are cold, and the reads under way.
pub(in crate::node) struct Cold<E: Env> {
    context: Arc<Context<E>>,
    store: StoreMailbox<E>,
    disk_state: Arc<DiskState>,
    /// Requests that are still to be looked at.
    wary_for: u32,
    is_tree_cold: bool,
    /// The counts at the beginning of the period.
    seen: (Instant, ColdReads),
    inputs: u64,
    threads: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl<E: Env> Cold<E> {
    pub fn new(context: Arc<Context<E>>, store: StoreMailbox<E>, disk_state: Arc<DiskState>) -> Self {
        let threads = semaphore("running cold reads", THREADS_MAX);
        let waiting = semaphore("waiting cold reads", WAITING_MAX);
        let seen = (context.env.now(), context.engine.cold_reads());
        Cold { context, store, disk_state, wary_for: 0, is_tree_cold: false, seen, inputs: 0, threads, waiting }
    }

    /// Gives a request to `deliver`, when its rows are in memory.
    pub fn pass(&mut self, request: Input, deliver: fn(&StoreMailbox<E>, Input)) {
        let Input::Request { arrived: now, .. } = request else { unreachable!("only a request can wait") };
        if !self.disk_state.may_read_ahead() {
            return deliver(&self.store, request);
        }
        self.count(now);
        let is_wary = self.wary_for > 0;
        self.wary_for -= u32::from(is_wary);
        let is_cold = self.is_tree_cold || is_wary && !store::has_values_cached(&self.context.engine.view(), &request);
        if is_cold { self.read(request, deliver) } else { deliver(&self.store, request) }
    }

    /// Reads the rows that the entries of a raft message will need. The message itself must keep its order.
    pub fn read_ahead(&mut self, message: &RaftMessage) {
        self.inputs += 1;
        if self.inputs.is_multiple_of(INPUTS_PER_COLD_PAGE) {
            self.count(self.context.env.now());
        }
        let may_read = || self.disk_state.may_read_ahead();
        if self.is_tree_cold && may_read() && store::may_bring_writes(message) {
            self.read(Input::Raft(message.clone()), |_, _| {});
        }
    }

    fn count(&mut self, now: Instant) {
        let (found, (began, before)) = (self.context.engine.cold_reads(), &mut self.seen);
        self.inputs += 1;
        if found.values > before.values {
            (self.wary_for, before.values) = (WARY_REQUESTS, found.values);
        }
        if now.since(*began) >= PERIOD {
            self.is_tree_cold = (found.pages - before.pages) * INPUTS_PER_COLD_PAGE > self.inputs;
            (self.seen, self.inputs) = ((now, found), 0);
        }
    }

    fn read(&self, input: Input, deliver: fn(&StoreMailbox<E>, Input)) {
        let place = self.waiting.clone().try_acquire_owned().ok();
        let Some(place) = place.filter(|_| input.bytes() <= INPUT_BYTES_MAX) else {
            return deliver(&self.store, input);
        };
        probe!(Overload, "rows are read from the disk before their input reaches the store");
        let (own, store, threads) = (self.context.clone(), self.store.clone(), self.threads.clone());
        self.context.env.spawn("read cold rows", async move {
            let (_place, _thread, engine) = (place, threads.acquire().await, own.engine.clone());
            buggify!(E, Overload, "cold-read-late");
            let read = move || {
                // The store meets an error again, or the engine has kept it.
                let _ = store::read_rows_of(&engine.view(), &input);
                input
            };
            deliver(&store, own.env.disk().offload_read(read).await);
        });
    }
}

/// Reads the next rows of a snapshot, and tells the store. Few of them have changed since the snapshot's own view.
pub(super) fn read_chunk<E: Env>(
    context: &Arc<Context<E>>,
    store: &StoreMailbox<E>,
    id: SnapshotId,
    range: KeyRange,
    bytes: u64,
) {
    let (own, store, engine) = (context.clone(), store.clone(), context.engine.clone());
    context.env.spawn("read cold rows", async move {
        let _ = own.env.disk().offload(move || store::read_chunk_ahead(&engine.view(), &range, bytes as usize)).await;
        buggify!(E, Snapshots, "snapshot-read-late");
        store.send(Input::ReadAhead(id));
    });
}
