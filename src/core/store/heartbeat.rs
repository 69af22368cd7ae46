//! Handles ticks, and sends heartbeats to Prophet. A new leader, a changed descriptor, and a replica that has caught up
//! or fallen behind are reported at the next tick. Periodic heartbeats make up for lost reports.

use std::time::Duration;

use super::{
    Send, Store, StoreStats, Ticket,
    lifecycle::replica::{LastShardHeartbeat, OpenReplica, StateKind},
    requests::polls::WatchHistorySources,
    shard_route_of,
    tokens::InternalProposer,
};
use crate::{
    config::ClusterSettings,
    probe::probe,
    raft::{Group, ReplicaStatus},
    shard::KvMachine,
    types::{Instant, NodeComponent, TraceEvent},
    wire::{ShardHeartbeat, StoreHealthReport},
};

/// A quiesced shard sends a heartbeat only once in this many shard heartbeat intervals.
const QUIESCED_HEARTBEAT_INTERVAL_FACTOR: u32 = 8;

/// The times at which the next periodic messages to Prophet are due.
#[derive(Default)]
pub(super) struct HeartbeatTimers {
    pub next_store_heartbeat_at: Instant,
    next_shard_heartbeat_at: Instant,
    next_quiesced_heartbeat_at: Instant,
    pub next_membership_check_at: Instant,
    next_operator_poll_at: Instant,
    /// Until this time, the store asks Prophet at every tick for operator commands, such as membership changes and
    /// leadership transfers.
    pub fast_operator_polling_until: Instant,
}

impl Store {
    pub(super) fn tick(&mut self, now: Instant) {
        self.check_cached_counters();
        self.tick_peer_stores();
        for expired in self.jobs.outgoing_snapshots.tick(&mut self.replicas, &self.cx.config, &self.peers.send_windows)
        {
            self.finish_outgoing_snapshot(expired, false);
        }
        self.tick_readers();
        self.jobs.exports.tick();
        self.jobs.incoming_snapshots.tick(&self.cx.config, &mut self.cx.key_space);
        let mut has_leader_stepped_down = false;
        let ticks = self.peers.liveness.ticks_since_start;
        let lost = self.peers.liveness.silent_stores.clone();
        let mut windows = std::mem::take(&mut self.peers.send_windows);
        self.with_each_active_group(|group| {
            group.tick(now, ticks, &lost);
            group.update_send_window_shares(&mut windows);
            has_leader_stepped_down |= group.take_stepped_down_flag();
            group.has_work()
        });
        windows.end_tick(self.cx.config.group.election_ticks as u64);
        self.peers.send_windows = windows;
        if has_leader_stepped_down {
            self.check_quiesced_leaderships();
        }
        self.jobs.splits.tick(|shard| self.jobs.merges.is_merging(shard), &self.replicas, &mut self.cx);
        self.jobs.merges.tick(&self.replicas, &mut self.cx);
        self.resume_merges_and_deletions();
        self.jobs.load_meter.report(self.shard_heartbeat_interval(), &mut self.replicas, &mut self.cx);
        let sources = WatchHistorySources::new(&self.replicas, self.cx.proposal_tokens.last_issued_token());
        self.jobs.watch_polls.tick(now, &sources, &mut self.cx.pending_output);
        self.jobs.history_budget.drop_idle_backup_histories(&mut self.replicas, now);
        self.tick_ttls();
        self.jobs.lock_scheduler.tick(&mut self.replicas, &mut self.cx);
        if let Some(snapshot_id) = self.jobs.consistent_snapshots.snapshot_with_overdue_pause(now) {
            self.end_write_pause(snapshot_id);
        }
        self.jobs.consistent_snapshots.tick(now, self.is_disk_full(), &mut self.cx.pending_output);
        self.check_membership_with_prophet(now);
        self.tick_disk_space();
        self.tick_garbage_grace_period();
        self.resume_stalled_replicas(ticks.is_multiple_of(self.cx.config.group.election_ticks as u64));
        self.send_store_heartbeats(now);
        self.send_shard_heartbeats(now);
    }

    /// Includes quiesced shards in the next round of shard heartbeats, because a new Prophet leader needs all of them.
    pub(super) fn report_all_shards(&mut self) {
        self.status_reporting_state.timers.next_quiesced_heartbeat_at = self
            .status_reporting_state
            .timers
            .next_quiesced_heartbeat_at
            .min(self.status_reporting_state.timers.next_shard_heartbeat_at);
    }

    fn send_store_heartbeats(&mut self, now: Instant) {
        if now < self.status_reporting_state.timers.next_store_heartbeat_at {
            return;
        }
        // Send heartbeats more often while the store has orphaned ranges, whose rows occupy disk space. Freeing them
        // takes two heartbeats: one reports the ranges, and Prophet's response to the next lists those that live shards
        // have served since.
        let interval = if self.cx.key_space.orphaned_ranges.is_empty() {
            self.store_heartbeat_interval()
        } else {
            self.store_heartbeat_interval().min(self.shard_heartbeat_interval())
        };
        self.status_reporting_state.timers.next_store_heartbeat_at = now + interval;

        self.cx.pending_output.trace_events.push(TraceEvent::PendingWorkCounts {
            component: NodeComponent::Store,
            counts: self.pending_work_counts(),
        });
        self.cx.pending_output.send_before_commit.push(Send::StoreHeartbeat(StoreStats {
            shard_count: self.replicas.persisted_replica_count() as u64,
            quarantined_replicas: self.replicas.quarantined_for_heartbeat(),
            leaderless_replicas: self.recovery_candidates(),
            orphaned_ranges: self.cx.key_space.orphaned_ranges.former_replicas_to_report(),
            recovering_shards_without_data: self
                .jobs
                .quorum_loss_recoveries
                .shards_without_quorum()
                .iter()
                .copied()
                .filter(|shard| !self.may_have_replica_data(*shard))
                .collect(),
            leader_count: self.replicas.groups().filter(|(_, group)| group.is_leader()).count() as u64,
            stored_bytes: self.replicas.groups().filter_map(|(_, group)| Some(group.machine()?.size_bytes())).sum(),
            disk_capacity_bytes: self.disk_state.space.capacity_bytes,
            available_disk_bytes: self.disk_state.space.writable_bytes(self.cx.config.disk_reserve),
            heartbeat_interval: self.store_heartbeat_interval(),
        }));
    }

    /// Responds with a health report of the store's current state, without waking any quiesced shard.
    pub(super) fn send_health_report(&mut self, ticket: Ticket) {
        let led = self.replicas.groups().filter(|(_, group)| group.is_leader());
        let report = Box::new(StoreHealthReport {
            id: self.cx.store_id,
            led_shards: led.filter_map(|(_, group)| heartbeat(group)).collect(),
            leaderless_shards: self.leaderless_replicas().into_iter().map(|replica| replica.shard).collect(),
            quarantined_shards: self.replicas.quarantined_for_heartbeat().into_iter().map(|(shard, _)| shard).collect(),
            neighbour_reachability: self.peers.liveness.reachability(),
            available_disk_bytes: (self.disk_state.space.capacity_bytes > 0)
                .then(|| self.disk_state.space.writable_bytes(self.cx.config.disk_reserve)),
        });
        self.cx.pending_output.send_before_commit.push(Send::HealthReport { ticket, report });
    }

    /// Applies the cluster settings that Prophet sent. A shorter heartbeat interval takes effect immediately. A longer
    /// one takes effect only after the next heartbeat, because Prophet still expects that heartbeat at the old
    /// interval.
    pub(super) fn apply_settings(&mut self, settings: ClusterSettings) {
        if self.cx.config.settings == settings {
            return;
        }
        probe!(
            Prophet,
            self.cx.config.settings.shard_capacity != u64::MAX,
            "a store learns that a setting has changed"
        );
        self.cx.config.settings = settings;
        self.status_reporting_state.timers.next_store_heartbeat_at = self
            .status_reporting_state
            .timers
            .next_store_heartbeat_at
            .min(self.cx.now + self.store_heartbeat_interval());
        self.status_reporting_state.timers.next_shard_heartbeat_at = self
            .status_reporting_state
            .timers
            .next_shard_heartbeat_at
            .min(self.cx.now + self.shard_heartbeat_interval());
    }

    fn store_heartbeat_interval(&self) -> Duration {
        self.cx.config.settings.heartbeat_interval(self.cx.config.store_heartbeat_interval)
    }

    pub(super) fn shard_heartbeat_interval(&self) -> Duration {
        self.cx.config.settings.heartbeat_interval(self.cx.config.shard_heartbeat_interval)
    }

    /// Returns the number of pending items for each kind of work, omitting the kinds with none.
    fn pending_work_counts(&self) -> Vec<(&'static str, u64)> {
        let machines = || {
            self.jobs
                .shards_merging_or_deleting_ranges
                .iter()
                .filter_map(|shard| self.replicas.group(*shard)?.machine())
        };
        let count_machines =
            |predicate: fn(&KvMachine) -> bool| machines().filter(|machine| predicate(machine)).count();
        let counts = [
            ("requests", self.cx.pending_requests.len()),
            ("requests in groups", self.replicas.groups().map(|(_, group)| group.pending_request_count()).sum()),
            ("reserved ranges", self.cx.key_space.shards_with_snapshot_reservations().len()),
            ("snapshots received", self.jobs.incoming_snapshots.len()),
            ("snapshots sent", self.jobs.outgoing_snapshots.len()),
            ("exports", self.jobs.exports.len()),
            ("held keys", self.replicas.iter().map(|replica| replica.lock_queues().count()).sum()),
            ("cuts", self.jobs.consistent_snapshots.len()),
            ("snapshots installed", self.replicas.in_state(StateKind::Installing).len()),
            (
                "replicas to be created",
                self.replica_lifecycle.pending_creations.len() + self.replicas.in_state(StateKind::Creating).len(),
            ),
            ("replicas to be destroyed", self.replicas.removed().count()),
            ("splits", self.jobs.splits.len()),
            ("merges", self.jobs.merges.len() + self.jobs.replicas_awaiting_merge.len()),
            ("frozen replicas", count_machines(KvMachine::is_frozen)),
            ("grown replicas", count_machines(KvMachine::has_unconfirmed_merge)),
            ("replicas with deleted ranges", count_machines(KvMachine::has_deleted_ranges)),
            (
                "removals of expired keys",
                self.cx.proposal_tokens.shards_awaiting_outcome(InternalProposer::KeyExpiry).count(),
            ),
            ("recoveries", self.jobs.quorum_loss_recoveries.len()),
            ("remnants", self.cx.key_space.orphaned_ranges.len()),
        ];
        counts.into_iter().filter(|(_, count)| *count > 0).map(|(kind, count)| (kind, count as u64)).collect()
    }

    fn send_shard_heartbeats(&mut self, now: Instant) {
        let all = now >= self.status_reporting_state.timers.next_shard_heartbeat_at;
        if all {
            self.status_reporting_state.timers.next_shard_heartbeat_at = now + self.shard_heartbeat_interval();
        }
        let include_quiesced = now >= self.status_reporting_state.timers.next_quiesced_heartbeat_at;
        if include_quiesced {
            self.status_reporting_state.timers.next_quiesced_heartbeat_at =
                now + self.shard_heartbeat_interval() * QUIESCED_HEARTBEAT_INTERVAL_FACTOR;
        }
        let mut heartbeats = Vec::new();
        for (_, OpenReplica { group, last_heartbeat }) in self.replicas.all_active() {
            if !group.is_leader() {
                *last_heartbeat = None;
                continue;
            }
            // Skip quiesced shards: nothing changes in them, and the store heartbeat shows that their leader is alive.
            let is_quiesced = group.is_quiesced();
            if is_quiesced
                && !include_quiesced
                && last_heartbeat.as_ref().is_some_and(|announced| announced.is_quiesced)
            {
                continue;
            }
            let Some(epoch) = group.machine().map(|machine| machine.shard().epoch) else { continue };
            let ReplicaStatus { term, caught_up_replicas, .. } = group.status();
            let reported_raft_state = (term, epoch, caught_up_replicas);
            let is_due = all
                || include_quiesced
                || last_heartbeat.as_ref().is_none_or(|announced| announced.reported_raft_state != reported_raft_state);
            if is_due {
                heartbeats.extend(heartbeat(group));
            }
            // A shard that is recorded as quiesced gets fewer heartbeats, so record that only when a heartbeat is sent
            // for the quiesced shard. Otherwise a shard that wakes, changes and quiesces again between two periodic
            // heartbeats would be late to report its new size to Prophet.
            *last_heartbeat = Some(LastShardHeartbeat { reported_raft_state, is_quiesced: is_quiesced && is_due });
        }
        // Send the message even if it contains no shard heartbeats, because Prophet delivers its scheduling orders in
        // the response.
        let is_due = now >= self.status_reporting_state.timers.next_operator_poll_at
            || now < self.status_reporting_state.timers.fast_operator_polling_until;
        if !heartbeats.is_empty() || is_due {
            self.status_reporting_state.timers.next_operator_poll_at = now + self.shard_heartbeat_interval() / 4;
            self.cx.pending_output.send_before_commit.push(Send::ShardHeartbeats(heartbeats));
        }
    }
}

fn heartbeat(group: &Group<KvMachine>) -> Option<ShardHeartbeat> {
    let status = group.status();
    Some(ShardHeartbeat {
        route: shard_route_of(group)?,
        caught_up_replicas: status.caught_up_replicas,
        down_replicas: status.unresponsive_replicas,
        size_bytes: group.machine()?.size_bytes(),
    })
}
