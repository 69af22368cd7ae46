//! The task of the store.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use tokio::sync::mpsc;

use super::{
    NodeError, aside, condition, contacts,
    damaged_files::DamagedFiles,
    drive::{Driven, DriverSetup, Turn, drive},
    elections::Elections,
    flusher::Flusher,
    folder::STORE_FILE,
    heartbeat::HeartbeatClient,
    outbox::Outbox,
    parts::Parts,
    refill, repair,
    scans::Scans,
    scrub, users,
};
use crate::{
    engine::{Batch, EngineError, Live},
    env::{Env, Space},
    store::{Input, Send, Store, StoreConfig},
    types::Instant,
};

/// Heartbeats that may wait for the answer to the one before.
const HEARTBEATS_WAITING: usize = 8;
/// Questions to Prophet that may wait.
const ASKS_WAITING: usize = 256;

/// Registers the store, opens its replicas and drives them.
pub(super) async fn run_store<E: Env>(parts: Arc<Parts<E>>) -> Result<(), NodeError> {
    let client = HeartbeatClient { parts: parts.clone() };
    parts.may_start.raised().await;
    let (cluster, id) = client.register().await?;
    let incarnation = parts.identity.get().incarnation;
    let config = StoreConfig::new(&parts.config, parts.last_settings());
    let scans = Scans::new(parts.clone(), config.requests_max);
    let mut store = Store::open(id, incarnation, config, parts.env.rng(), &parts.engine.view())?;
    let mark = DamagedFiles::new(&parts.env, &parts.config).mark()?;
    if let Some(mark) = mark.as_ref().filter(|mark| mark.needs_witnesses()) {
        store.avoid_damaged_pages(mark.shards());
    } else {
        // A read beside the turns passes over the witnesses, and its error names no shard to make one of.
        store.let_driver_read_ahead();
        store.let_driver_scan();
        parts.disk_state.may_read_ahead.store(true, Ordering::Release);
    }
    if !E::OBSERVES {
        store.omit_proofs();
    }
    store.learn_version(parts.address_book.lock().expect("no holder panics").version);
    store.learn_names(parts.address_book.lock().expect("no holder panics").stores.values());
    let (stats_sender, stats_inbox) = mpsc::channel(HEARTBEATS_WAITING);
    let (heartbeats, heartbeat_inbox) = mpsc::channel(HEARTBEATS_WAITING);
    let (asks, ask_inbox) = mpsc::channel(ASKS_WAITING);
    parts.transactions.set_incarnation(incarnation);
    parts.router.set_store(id, cluster);
    let mut outbox =
        Outbox { parts: parts.clone(), stats_sender, heartbeats, asks, elections: Elections::default(), scans };
    let (sender, inbox) = parts.new_inbox();
    assert!(parts.inboxes.store.set(sender).is_ok(), "the store is started once");
    parts.spawn("store heartbeats", client.clone().send_store_heartbeats(stats_inbox));
    parts.spawn("shard heartbeats", client.clone().send_shard_heartbeats(heartbeat_inbox));
    parts.env.spawn("ask Prophet", client.clone().ask(ask_inbox));
    parts.spawn("watch disk space", client.clone().watch_disk_space());
    parts.spawn("users", users::keep(parts.clone()));
    parts.spawn("repair values", repair::run(parts.clone()));
    parts.spawn("scrub", scrub::run(parts.clone()));
    parts.spawn("keep contacts", contacts::keep(parts.clone()));
    parts.spawn("remove files that were set aside", aside::remove_when_replaced(parts.clone()));
    if let Some(mark) = mark {
        parts.spawn("mend damaged files", refill::mend(parts.clone(), mark));
    }
    let (measured, reported) = mpsc::channel(1);
    parts.env.spawn("measure delays", condition::measure(parts.clone(), measured));
    parts.env.spawn("report delays", condition::report(parts.clone(), reported));
    parts.spawn("keep house", client.keep_house());
    let setup = DriverSetup {
        tick_interval: parts.config.raft.tick_interval,
        watch: parts.watched("the store's disk"),
        folder: parts.config.dir_data.clone(),
        disk_reserve: parts.config.limits.disk_reserve,
        flush: Flusher::new(&parts.config.dir_data, STORE_FILE, &parts.config.limits),
        metrics: parts.metrics.clone(),
    };
    let deliver = move |_: &Store, sends| outbox.deliver(sends);
    let mut driver = pin!(drive(parts.env.clone(), parts.engine.clone(), store, inbox, setup, deliver));
    // The driver is one task, so the time within its polls is the share of one core that it cannot exceed.
    poll_fn(|context| {
        // The CPU time comes first: the kernel may preempt a thread in that call, and the wait would count as busy.
        let (cpu_before, began) = (parts.env.thread_cpu_time(), parts.env.now());
        let polled = driver.as_mut().poll(context);
        parts.metrics.driver_ran(parts.env.now().since(began), parts.env.thread_cpu_time() - cpu_before);
        polled
    })
    .await?;
    Ok(())
}

impl Driven for Store {
    type Input = Input;
    type Send = Send;
    const MAY_STAGE: bool = true;

    fn tick() -> Input {
        Input::Tick
    }

    /// One commit may use up most of the free space.
    fn space(Space { capacity, available }: Space) -> Option<Input> {
        Some(Input::Space { capacity, available })
    }

    fn deduct_wait(input: &mut Input, clock: Instant) {
        input.deduct_wait(clock);
    }

    fn step(&mut self, now: Instant, input: Input) {
        Store::step(self, now, input);
    }

    fn has_work(&self) -> bool {
        Store::has_work(self)
    }

    fn ready(&mut self, batch: &mut Batch) -> Result<Turn<Send>, EngineError> {
        let ready = Store::ready(self, batch)?;
        Ok(Turn {
            send_before_commit: ready.send_before_commit,
            send_after_commit: ready.send_after_commit,
            facts: ready.facts,
        })
    }

    fn advance(&mut self) -> Vec<Send> {
        Store::advance(self)
    }

    fn advance_staged(&mut self, batch: u64) -> Vec<Send> {
        Store::advance_staged(self, batch)
    }

    fn synced(&mut self, batch: u64) {
        Store::synced(self, batch);
    }

    fn pause_copying(&mut self, is_paused: bool) -> bool {
        Store::pause_copying(self, is_paused)
    }

    fn copies_beside_clients(&self) -> bool {
        Store::copies_beside_clients(self)
    }

    fn throttle_writes(&mut self, now: Instant, is_on: bool) -> usize {
        Store::throttle_writes(self, now, is_on)
    }

    fn has_throttled_writes(&self) -> bool {
        Store::has_throttled_writes(self)
    }

    fn live_bytes(&self) -> Option<Live> {
        Some(Store::live_bytes(self))
    }

    fn set_slack(&mut self, bytes: u64, flush_bytes: u64) {
        self.set_flush_bytes(flush_bytes);
        Store::set_slack(self, bytes);
    }
}
