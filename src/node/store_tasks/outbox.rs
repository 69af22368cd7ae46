//! Delivers a store's output: messages to other nodes, responses to requests, and jobs for the node's other tasks.

use std::{collections::BTreeMap, sync::Arc};

use matrixkv_base::{
    log,
    probe::probe,
    threshold::{Threshold, threshold},
    types::StoreId,
    wire::{Body, DataReply, RaftMessage, Response, ShardHeartbeat},
};
use matrixkv_core::store::{self, Send, StoreStats};
use matrixkv_env::Channel;
use tokio::sync::mpsc;

use super::{
    elections::LeaderChanges, heartbeat::ProphetQuery, ranges, readers::ReaderPool, scans::ScanRunner, transactions,
};
use crate::{
    context::Context,
    corruption::{disk_requests::DiskRequestHandler, disk_state::DiskState},
    driver::mailbox::StoreMailbox,
    monitor::health_report::HealthReporter,
    txn::Transactions,
};

/// If the store emits at least this many messages at once, its raft messages to the same store are batched into shared
/// envelopes.
const MESSAGES_TO_BATCH_MIN: Threshold<usize> = threshold!("shared-envelope-from", 8);
/// The maximum number of raft messages that are batched into one network message (an envelope), and the maximum size in
/// bytes of each batched message. With these limits, a full batch fits within the lowest limit on the frame size.
const BATCH_MESSAGES_MAX: Threshold<usize> = threshold!("shared-envelope-messages", 64);
const BATCHED_MESSAGE_BYTES_MAX: Threshold<usize> = threshold!("shared-envelope-bytes", 8 << 10);

/// Delivers the messages of a store.
pub(super) struct Outbox {
    pub context: Arc<Context>,
    pub store_mailbox: StoreMailbox,
    pub disk_requests: DiskRequestHandler,
    pub health_reporter: HealthReporter,
    pub transactions: Arc<Transactions>,
    pub disk_state: Arc<DiskState>,
    pub stats_sender: mpsc::Sender<StoreStats>,
    pub shard_heartbeat_sender: mpsc::Sender<Vec<ShardHeartbeat>>,
    pub prophet_query_sender: mpsc::Sender<ProphetQuery>,
    pub leader_changes: LeaderChanges,
    pub readers: ReaderPool,
    pub scan_runner: ScanRunner,
}

impl Outbox {
    pub fn deliver(&mut self, sends: Vec<Send>) {
        // Start a repair if the store has read a corrupt value while producing `sends`.
        if self.context.engine.take_has_new_corruption() {
            self.disk_state.begin_repair();
        }
        let may_batch = sends.len() >= MESSAGES_TO_BATCH_MIN.get();
        let mut batches: BTreeMap<StoreId, Vec<RaftMessage>> = BTreeMap::new();
        for send in sends {
            match send {
                Send::Raft { to, bulk: false, message }
                    if may_batch
                        && message.range.is_none()
                        && message.message.len() <= BATCHED_MESSAGE_BYTES_MAX.get() =>
                {
                    let messages = batches.entry(to).or_default();
                    messages.push(message);
                    if messages.len() == BATCH_MESSAGES_MAX.get() {
                        self.send_raft_batch(to, std::mem::take(messages));
                    }
                }
                send => {
                    // Send the pending batch first, so that the messages to a store stay in order.
                    if let Send::Raft { to, .. }
                    | Send::LeadershipConfirmations { to, .. }
                    | Send::ReplicaRemovedNotice { to, .. } = send
                    {
                        self.send_raft_batch(to, batches.remove(&to).unwrap_or_default());
                    }
                    self.send(send);
                }
            }
        }
        batches.into_iter().for_each(|(to, messages)| self.send_raft_batch(to, messages));
    }

    fn send_raft_batch(&self, to: StoreId, mut messages: Vec<RaftMessage>) {
        probe!(Raft, messages.len() > 1, "raft messages share an envelope");
        match messages.len() {
            0 => {}
            1 => self.send_to_store(Channel::Raft, to, Body::Raft(messages.remove(0))),
            _ => self.send_to_store(Channel::Raft, to, Body::RaftBatch(messages)),
        }
    }

    fn send(&mut self, send: Send) {
        match send {
            Send::Raft { to, bulk, message } => {
                self.send_to_store(if bulk { Channel::Bulk } else { Channel::Raft }, to, Body::Raft(message));
            }
            Send::SnapshotChunk { to, chunk } => self.send_to_store(Channel::Bulk, to, Body::SnapshotChunk(chunk)),
            Send::SnapshotChunkAck { to, ack } => self.send_to_store(Channel::Raft, to, Body::ChunkAck(ack)),
            Send::Reply { ticket: store::Ticket(ticket), reply } => self.reply(ticket, reply),
            Send::HealthReport { ticket, report: health_report } => {
                self.health_reporter.respond_with_report(ticket.0, Some(*health_report))
            }
            // A full queue means that Prophet is slow. Dropping either kind of heartbeat is fine, since it is soon sent
            // again.
            Send::StoreHeartbeat(stats) => {
                let StoreStats {
                    shard_count,
                    leader_count,
                    disk_capacity_bytes: capacity,
                    available_disk_bytes: available,
                    ..
                } = stats;
                self.context.metrics.set_replica_counts(
                    shard_count,
                    leader_count,
                    stats.quarantined_replicas.len() as u64,
                );
                self.context.metrics.set_disk_usage(capacity, available);
                self.context.metrics.set_stored_bytes(stats.stored_bytes);
                let _ = self.stats_sender.try_send(stats);
                self.log_elections();
            }
            Send::ShardHeartbeats(heartbeats) => drop(self.shard_heartbeat_sender.try_send(heartbeats)),
            Send::CheckMembership(queries) => {
                drop(self.prophet_query_sender.try_send(ProphetQuery::Membership(queries)))
            }
            Send::RequestSplitIds { shard, replicas } => {
                drop(self.prophet_query_sender.try_send(ProphetQuery::SplitIds { shard, replicas }))
            }
            Send::ReplicaRemovedNotice { to, removal } => {
                self.send_to_store(Channel::Raft, to, Body::ReplicaRemoved(removal))
            }
            Send::StoreAlive { to, without: excluded_shards, wall_clock } => {
                let body = match wall_clock {
                    Some(unix_millis) => Body::AliveWithWallClock { excluded_shards, unix_millis },
                    None => Body::StoreAlive { excluded_shards },
                };
                self.send_to_store(Channel::Raft, to, body);
            }
            Send::DiskFullness { to, fullness } => self.send_to_store(Channel::Raft, to, Body::DiskFullness(fullness)),
            Send::LeadershipConfirmations { to, confirmations } => {
                self.send_to_store(Channel::Raft, to, Body::LeadershipChecks(confirmations))
            }
            Send::RunReadJob(job) => self.readers.spawn_job(job),
            Send::RunOffloadedScan(scan) => self.scan_runner.begin(scan),
            Send::OverdueLocks(overdue) => {
                transactions::resolve_overdue_txn(&self.context, &self.transactions, *overdue)
            }
            Send::ConsistentSnapshotResponse { ticket, reply } => {
                self.store_mailbox.respond(ticket.0, Response::ConsistentSnapshot(reply));
            }
            Send::WatchPollResponse { ticket, polled } => {
                self.store_mailbox.respond(ticket.0, Response::WatchUpdates(polled));
            }
            Send::DiskResponse { ticket, reply } => self.disk_requests.respond(ticket.0, reply),
            Send::LoadReport(activity) => {
                drop(self.prophet_query_sender.try_send(ProphetQuery::ActivityReport(activity)))
            }
            Send::AbsorbRequest { shard, start, right, is_status_check } => {
                ranges::spawn_merge(&self.context, &self.store_mailbox, shard, &start, *right, is_status_check)
            }
            Send::ReplicaStatusChanges(change) => {
                self.leader_changes.record(&change);
                self.context.router.update_local_replicas(
                    change.changed_routes,
                    &change.removed_shards,
                    change.quarantined,
                );
            }
        }
    }

    /// Logs the elections since the store's last heartbeat.
    fn log_elections(&mut self) {
        let address_book = self.context.address_book();
        if let Some(shards) = self.leader_changes.take_summary(&address_book) {
            log::info!(shards, "new leaders were elected");
        }
    }

    fn reply(&self, ticket: u64, reply: DataReply) {
        self.store_mailbox.respond(ticket, Response::Data(reply));
    }

    /// Sends `body` to another store, or drops it if the store's address is unknown.
    fn send_to_store(&self, channel: Channel, store: StoreId, body: Body) {
        let address_book = self.context.address_book();
        let address = address_book.stores.get(&store).map(|store| store.raft_address.clone());
        drop(address_book);
        if let Some(address) = address {
            self.context.network.send(channel, &address, body);
        }
    }
}
