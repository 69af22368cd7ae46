//! Handles ticks, and sends heartbeats to Prophet. A new leader, a changed descriptor, and a replica that has caught up
//! or fallen behind are reported at the next tick. Periodic heartbeats make up for lost reports.

use std::time::Duration;

use super::{
    Send, Store, StoreStats, Ticket,
    feature::context,
    lifecycle::replica::{Announced, Open, State},
    requests::polls::Sources,
    route,
    tokens::Proposer,
};
use crate::{
    config::ClusterSettings,
    probe::probe,
    raft::{Group, Status},
    shard::KvMachine,
    types::{Fact, Instant, Part},
    wire::{ShardHeartbeat, StoreCheckup},
};

/// A quiesced shard sends a heartbeat only once in this many shard heartbeat intervals.
const QUIET_HEARTBEATS: u32 = 8;

/// The times at which the next periodic messages to Prophet are due.
#[derive(Default)]
pub(super) struct Due {
    pub store_heartbeat: Instant,
    shard_heartbeat: Instant,
    quiet_heartbeat: Instant,
    pub membership_ask: Instant,
    fetch: Instant,
    /// Until this time, the store polls Prophet for orders at every tick.
    pub busy_until: Instant,
}

impl Store {
    pub(super) fn tick(&mut self, now: Instant) {
        self.check_counts();
        self.tick_peer_stores();
        for late in self.features.sending.tick(&mut self.replicas, &self.config, &self.windows) {
            self.end_snapshot(late, false);
        }
        self.tick_readers();
        self.features.exports.tick();
        self.features.receiving.tick(&self.config, &mut self.keys);
        let mut one_gave_up = false;
        let (ticks, lost) = (self.peers.ticks, self.peers.lost.clone());
        let mut windows = std::mem::take(&mut self.windows);
        self.with_each_active_group(|group| {
            group.tick(now, ticks, &lost);
            group.share_windows(&mut windows);
            one_gave_up |= group.take_gave_up();
            group.has_work()
        });
        windows.end_tick(self.config.group.election_ticks as u64);
        self.windows = windows;
        if one_gave_up {
            self.check_leaderships();
        }
        self.features.splits.tick(|shard| self.features.merges.has(shard), &mut context!(self));
        self.features.merges.tick(&mut context!(self));
        self.settle_shards();
        self.features.activity.report(self.shard_heartbeat_interval(), &mut context!(self));
        let sources = Sources::new(&self.replicas, &self.features.histories, self.tokens.last());
        self.features.polls.tick(now, &sources, &mut self.out);
        self.features.histories.tick(now);
        self.tick_ttls();
        self.features.locks.tick(&mut context!(self));
        if let Some(cut) = self.features.cuts.late_pause(now) {
            self.end_pause(cut);
        }
        self.features.cuts.tick(now, self.is_disk_full(), &mut self.out);
        self.ask_membership(now);
        self.tick_disk_space();
        self.tick_garbage();
        self.resume_stalled(ticks.is_multiple_of(self.config.group.election_ticks as u64));
        self.send_store_heartbeats(now);
        self.send_shard_heartbeats(now);
    }

    /// Includes quiesced shards in the next round of shard heartbeats, because a new Prophet leader needs all of them.
    pub(super) fn report_all(&mut self) {
        self.due.quiet_heartbeat = self.due.quiet_heartbeat.min(self.due.shard_heartbeat);
    }

    fn send_store_heartbeats(&mut self, now: Instant) {
        if now < self.due.store_heartbeat {
            return;
        }
        // Send heartbeats more often while there are orphaned ranges. Proving that one can be deleted takes two
        // heartbeats, and it occupies disk space until then.
        let interval = if self.keys.remnants.is_empty() {
            self.store_heartbeat_interval()
        } else {
            self.store_heartbeat_interval().min(self.shard_heartbeat_interval())
        };
        self.due.store_heartbeat = now + interval;
        self.recoveries.forget_caught_up(&self.replicas);
        self.out.facts.push(Fact::Unfinished { part: Part::Store, counts: self.unfinished() });
        self.out.send_before_commit.push(Send::StoreHeartbeat(StoreStats {
            shard_count: self.replicas.durable_count() as u64,
            quarantined: self.replicas.quarantined_reported(),
            leaderless: self.for_recoveries(),
            remnants: self.keys.remnants.reports(),
            without: self.recoveries.sought().iter().copied().filter(|shard| !self.has_data(*shard)).collect(),
            leader_count: self.replicas.groups().filter(|(_, group)| group.leads()).count() as u64,
            stored_bytes: self.replicas.groups().filter_map(|(_, group)| Some(group.machine()?.bytes())).sum(),
            capacity: self.disk_space.capacity,
            available: self.disk_space.beyond(self.config.disk_reserve),
            heartbeat: self.store_heartbeat_interval(),
        }));
    }

    /// Responds with a health report of the store's current state, without waking any quiesced shard.
    pub(super) fn check_up(&mut self, ticket: Ticket) {
        let led = self.replicas.groups().filter(|(_, group)| group.leads());
        let checkup = Box::new(StoreCheckup {
            id: self.id,
            led: led.filter_map(|(_, group)| heartbeat(group)).collect(),
            leaderless: self.leaderless().into_iter().map(|replica| replica.shard).collect(),
            quarantined: self.replicas.quarantined_reported().into_iter().map(|(shard, _)| shard).collect(),
            neighbours: self.peers.heard(),
            available: (self.disk_space.capacity > 0).then(|| self.disk_space.beyond(self.config.disk_reserve)),
        });
        self.out.send_before_commit.push(Send::Checkup { ticket, checkup });
    }

    /// Applies the cluster settings that Prophet sent. A shorter heartbeat interval takes effect immediately. A longer
    /// one takes effect only after the next heartbeat, which Prophet already expects.
    pub(super) fn apply_settings(&mut self, settings: ClusterSettings) {
        if self.config.settings == settings {
            return;
        }
        probe!(Prophet, self.config.settings.shard_capacity != u64::MAX, "a store learns that a setting has changed");
        self.config.settings = settings;
        self.due.store_heartbeat = self.due.store_heartbeat.min(self.now + self.store_heartbeat_interval());
        self.due.shard_heartbeat = self.due.shard_heartbeat.min(self.now + self.shard_heartbeat_interval());
    }

    fn store_heartbeat_interval(&self) -> Duration {
        self.config.settings.heartbeat(self.config.store_heartbeat)
    }

    pub(super) fn shard_heartbeat_interval(&self) -> Duration {
        self.config.settings.heartbeat(self.config.shard_heartbeat)
    }

    /// Returns the number of pending items for each kind of work, omitting the kinds with none.
    fn unfinished(&self) -> Vec<(&'static str, u64)> {
        let machines = || self.unsettled.iter().filter_map(|shard| self.replicas.group(*shard)?.machine());
        let unsettled = |is_so: fn(&KvMachine) -> bool| machines().filter(|machine| is_so(machine)).count();
        let counts = [
            ("requests", self.waiting.len()),
            ("requests in groups", self.replicas.groups().map(|(_, group)| group.waiting()).sum()),
            ("reserved ranges", self.keys.reserved().len()),
            ("snapshots received", self.features.receiving.len()),
            ("snapshots sent", self.features.sending.len()),
            ("exports", self.features.exports.len()),
            ("held keys", self.features.locks.len()),
            ("cuts", self.features.cuts.len()),
            ("snapshots installed", self.replicas.in_state(State::Installing).len()),
            ("replicas to be created", self.creations.len() + self.replicas.in_state(State::Creating).len()),
            ("replicas to be destroyed", self.replicas.removed().count()),
            ("splits", self.features.splits.len()),
            ("merges", self.features.merges.len() + self.features.absorptions.len()),
            ("frozen replicas", unsettled(KvMachine::is_frozen)),
            ("grown replicas", unsettled(KvMachine::is_grown)),
            ("replicas with deleted ranges", unsettled(KvMachine::has_deleted_ranges)),
            ("removals of expired keys", self.tokens.pending(Proposer::Expiry).count()),
            ("recoveries", self.recoveries.len()),
            ("remnants", self.keys.remnants.len()),
        ];
        counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, count)| (what, count as u64)).collect()
    }

    fn send_shard_heartbeats(&mut self, now: Instant) {
        let all = now >= self.due.shard_heartbeat;
        if all {
            self.due.shard_heartbeat = now + self.shard_heartbeat_interval();
        }
        let quiet_too = now >= self.due.quiet_heartbeat;
        if quiet_too {
            self.due.quiet_heartbeat = now + self.shard_heartbeat_interval() * QUIET_HEARTBEATS;
        }
        let mut heartbeats = Vec::new();
        for (_, Open { group, announced }) in self.replicas.all_active() {
            if !group.leads() {
                *announced = None;
                continue;
            }
            // Skip quiesced shards: nothing changes in them, and the store heartbeat shows that their leader is alive.
            let is_quiet = group.is_quiet();
            if is_quiet && !quiet_too && announced.as_ref().is_some_and(|announced| announced.is_quiet) {
                continue;
            }
            let Some(epoch) = group.machine().map(|machine| machine.shard().epoch) else { continue };
            let Status { term, caught_up, .. } = group.status();
            let news = (term, epoch, caught_up);
            let is_due = all || quiet_too || announced.as_ref().is_none_or(|announced| announced.news != news);
            if is_due {
                heartbeats.extend(heartbeat(group));
            }
            // Treat a shard as quiesced only once it was reported in that state. It may wake and quiesce again between
            // two periodic heartbeats, and Prophet still needs its new size.
            *announced = Some(Announced { news, is_quiet: is_quiet && is_due });
        }
        // Send the message even without heartbeats, to poll Prophet for orders.
        let is_due = now >= self.due.fetch || now < self.due.busy_until;
        if !heartbeats.is_empty() || is_due {
            self.due.fetch = now + self.shard_heartbeat_interval() / 4;
            self.out.send_before_commit.push(Send::ShardHeartbeats(heartbeats));
        }
    }
}

fn heartbeat(group: &Group<KvMachine>) -> Option<ShardHeartbeat> {
    let status = group.status();
    Some(ShardHeartbeat {
        route: route(group)?,
        caught_up: status.caught_up,
        down: status.silent,
        size: group.machine()?.bytes(),
    })
}
