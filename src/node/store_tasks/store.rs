//! The task that opens the store and runs its driver.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use matrixkv_base::{
    config::ClusterSettings,
    types::{Instant, ReplicaId},
};
use matrixkv_core::{
    data_dir_lifecycle::CorruptionMarker,
    engine::{Batch, EngineError, FlushLag, LiveDataSize},
    store::{Input, Send, Store, StoreConfig},
};
use matrixkv_env::{DiskSpaceStats, Signal};
use tokio::sync::mpsc;

use super::{
    elections::LeaderChanges, heartbeat::HeartbeatClient, outbox::Outbox, readers::ReaderPool, scans::ScanRunner,
};
use crate::{
    NodeError,
    context::Context,
    corruption::{contacts, disk_requests::DiskRequestHandler, disk_state::DiskState, repair, scrub},
    data::{data_dir::STORE_FILE, fencing_errors},
    driver::{
        drive::{CycleOutput, DrivenMachine, DriverOptions, drive},
        flusher::Flusher,
    },
    monitor::{condition, health_report::HealthReporter},
    txn::Transactions,
};

/// The maximum number of heartbeats that are queued while an earlier one is in flight.
const HEARTBEAT_QUEUE_LEN: usize = 8;
/// The maximum number of queued queries to Prophet.
const QUERY_QUEUE_LEN: usize = 256;

/// The dependencies of the task that runs this node's store, and of its supporting tasks.
pub(crate) struct StoreTask {
    pub heartbeat_client: HeartbeatClient,
    pub disk_requests: DiskRequestHandler,
    pub health_reporter: HealthReporter,
    pub transactions: Arc<Transactions>,
    pub disk_state: Arc<DiskState>,
    /// The contents of the corruption marker file, which lists the read errors that made this node exit before.
    pub corruption_marker: Option<CorruptionMarker>,
    /// Raised once the startup checks have found no sign that the data directory is a stale copy.
    pub startup_checks_passed: Signal,
}

/// Registers the store, opens its replicas and drives them.
pub(crate) async fn run_store(task: StoreTask) -> Result<(), NodeError> {
    let StoreTask {
        heartbeat_client: client,
        disk_requests,
        health_reporter,
        transactions,
        disk_state,
        corruption_marker,
        startup_checks_passed,
    } = task;
    let context = client.context.clone();
    let mailbox = client.store_mailbox.clone();
    startup_checks_passed.raised().await;
    let (cluster, id) = client.register().await?;
    let incarnation = context.identity.get().incarnation;
    let mut config = StoreConfig::new(&context.config, last_known_cluster_settings(&context));
    if let Some(plan) = &context.status().lock_restore_state().persisted_record.plan {
        config.first_replica_id_after_restore = ReplicaId(plan.first_allocated_id());
    }
    let readers = ReaderPool::new(context.clone(), mailbox.clone(), disk_state.clone());
    let scan_runner = ScanRunner::new(
        context.clone(),
        mailbox.clone(),
        disk_state.clone(),
        readers.clone(),
        config.pending_requests_max,
    );
    let mut store = Store::open(id, incarnation, config, context.env.rng(), &context.engine.view())?;
    if let Some(marker) = corruption_marker.filter(CorruptionMarker::must_stop_applying_entries) {
        store.stop_applying_corrupt_shards(marker.shards_with_read_faults(), marker.adjacent_replicas_to_suspend());
    } else {
        // Enable reader threads only if no replica is suspended because of a corrupt page. A reader thread also
        // prefetches the rows of neighbouring shards, so it could hit that page.
        store.enable_readers();
    }
    if !context.env.is_simulated() {
        store.disable_request_tracing();
    }
    store.record_cluster_version(context.address_book().version);
    store.record_store_names(context.address_book().stores.values());
    let (stats_sender, stats_inbox) = mpsc::channel(HEARTBEAT_QUEUE_LEN);
    let (shard_heartbeat_sender, heartbeat_inbox) = mpsc::channel(HEARTBEAT_QUEUE_LEN);
    let (queries, query_inbox) = mpsc::channel(QUERY_QUEUE_LEN);
    transactions.set_incarnation(incarnation);
    context.router.set_store_and_cluster_ids(id, cluster);
    let mut outbox = Outbox {
        context: context.clone(),
        store_mailbox: mailbox.clone(),
        disk_requests,
        health_reporter,
        transactions,
        disk_state: disk_state.clone(),
        stats_sender,
        shard_heartbeat_sender,
        prophet_query_sender: queries,
        leader_changes: LeaderChanges::default(),
        readers,
        scan_runner,
    };
    let mut inbox = mailbox.open(&context.config);
    context.spawn("store heartbeats", client.clone().send_store_heartbeats(stats_inbox));
    context.spawn("shard heartbeats", client.clone().send_shard_heartbeats(heartbeat_inbox));
    context.env.spawn("ask Prophet", client.clone().send_queries(query_inbox));
    context.spawn("watch disk space", client.clone().watch_disk_space());
    context.spawn("users", client.policy_sync.clone().run());
    context.spawn("repair values", repair::run_repair_task(context.clone(), disk_state.clone(), mailbox.clone()));
    context.spawn("scrub", scrub::run(context.clone(), disk_state.clone(), mailbox, client.data_dir.clone()));
    context.spawn("keep contacts", contacts::maintain_peers_file(context.clone()));
    disk_state.on_store_started();
    let (measured, reported) = mpsc::channel(1);
    context.env.spawn("measure delays", condition::sample_node_delays(context.clone(), disk_state.clone(), measured));
    context.env.spawn("report delays", condition::report_condition_to_prophet(context.clone(), reported));
    context.spawn("keep house", client.persist_node_state_periodically());
    let options = DriverOptions {
        tick_interval: context.config.raft.tick_interval,
        watchdog: context.start_watchdog("the store's disk"),
        last_tick: context.status().last_store_tick.clone(),
        data_dir: context.config.dir_data.clone(),
        disk_reserve_bytes: context.config.limits.disk_reserve,
        flusher: Flusher::new(&context.config.dir_data, STORE_FILE, &context.config.limits),
        metrics: context.metrics.clone(),
    };
    let deliver = move |_: &Store, sends| outbox.deliver(sends);
    let mut driver = pin!(drive(context.env.clone(), context.engine.clone(), store, &mut inbox, options, deliver));
    // Measure the time spent polling the driver. It is a single task, so it is saturated when that time reaches 100% of
    // one core.
    let store = poll_fn(|task| {
        // Read the CPU time first and the clock second. The kernel may preempt the thread during the call that reads
        // the CPU time, and in the other order that wait would count as the driver's busy time.
        let cpu_before = context.env.thread_cpu_time();
        let began = context.env.now();
        let polled = driver.as_mut().poll(task);
        context.metrics.record_driver_time(context.env.now().since(began), context.env.thread_cpu_time() - cpu_before);
        polled
    })
    .await?;
    store
        .log_divergence()
        .map_or(Ok(()), |divergence| Err(fencing_errors::forked_log_error(&context.config, divergence)))
}

/// Returns the cluster settings that this node last received. If it has received none, returns those from its own
/// configuration, with an unlimited shard capacity so that no shard is split for its size.
fn last_known_cluster_settings(context: &Context) -> ClusterSettings {
    let known = context.address_book().settings.clone();
    known.unwrap_or_else(|| ClusterSettings { shard_capacity: u64::MAX, ..context.config.cluster.clone() })
}

impl DrivenMachine for Store {
    type Input = Input;
    type Send = Send;
    const CAN_WORK_DURING_SYNC: bool = true;

    fn tick() -> Input {
        Input::Tick
    }

    fn has_stopped(&self) -> bool {
        self.log_divergence().is_some()
    }

    /// Returns the input that tells the store its free disk space. The store needs this after every commit, because a
    /// single commit may use up most of that space.
    fn disk_space_input(
        DiskSpaceStats { capacity_bytes: capacity, available_bytes: available }: DiskSpaceStats,
    ) -> Option<Input> {
        Some(Input::DiskSpace { capacity, available })
    }

    fn deduct_queue_time(input: &mut Input, clock: Instant) {
        input.deduct_queue_time(clock);
    }

    fn set_clocks(&mut self, now: Instant, unix_time: Duration, stall: Duration) {
        Store::set_clocks(self, now, unix_time, stall);
    }

    fn step(&mut self, now: Instant, input: Input) {
        Store::step(self, now, input);
    }

    fn has_work(&self) -> bool {
        Store::has_work(self)
    }

    fn ready(&mut self, batch: &mut Batch) -> Result<CycleOutput<Send>, EngineError> {
        let ready = Store::ready(self, batch)?;
        Ok(CycleOutput {
            send_before_commit: ready.send_before_commit,
            send_after_commit: ready.send_after_commit,
            trace_events: ready.trace_events,
        })
    }

    fn advance(&mut self) -> Vec<Send> {
        Store::advance(self)
    }

    fn advance_before_sync(&mut self, batch: u64) -> Vec<Send> {
        Store::advance_with_unsynced_batch(self, batch)
    }

    fn on_batch_synced(&mut self, batch: u64) {
        Store::on_batch_synced(self, batch);
    }

    fn set_background_io_paused(&mut self, is_paused: bool) -> bool {
        Store::set_background_io_paused(self, is_paused)
    }

    fn has_background_work_while_serving(&self) -> bool {
        Store::has_bulk_writes_under_load(self)
    }

    fn throttle_writes(&mut self, now: Instant, lag: FlushLag) -> usize {
        Store::throttle_writes(self, now, lag)
    }

    fn has_throttled_writes(&self) -> bool {
        Store::has_throttled_writes(self)
    }

    fn live_bytes(&self) -> Option<LiveDataSize> {
        Some(Store::live_bytes(self))
    }

    fn report_reclaimable_space(&mut self, bytes: u64, flush_bytes: u64) {
        self.set_bytes_needed_for_flush(flush_bytes);
        Store::set_reusable_bytes(self, bytes);
    }
}
