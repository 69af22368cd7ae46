//! The driver of the stores: it gives them inputs, runs their turns, sends their messages, and restarts them. A turn is
//! one cycle of `ready`, commit and `advance`.

use matrixkv::{
    engine::Batch,
    store::{Input, Send, Store},
    types::{ClusterVersion, Incarnation, Instant, Rng, StoreId, TraceEvent},
};

use super::{Cluster, Filter, Kind, disk::Disk, garbled, network::Message, settings::TICK, words};

/// More turns than any story needs. A store that never runs out of work has a bug.
const TURNS_MAX: usize = 2000;
/// More waves of messages than any story needs. A cluster that never stops sending has a bug.
pub(super) const WAVES_MAX: u64 = 2000;

/// The size of each disk.
pub(super) const DISK_BYTES: u64 = 1 << 30;

/// When a store runs its turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// After each input, until it has nothing to do.
    Quick,
    /// Once after each wave of messages, so that a turn has several inputs.
    Busy,
    /// Only when a command requests it, and after each tick in a story with checks.
    Slow,
}

pub(super) struct Node {
    pub disk: Disk,
    pub store: Store,
    pub incarnation: u64,
    pub pace: Pace,
    free_bytes: u64,
    /// Whether `run` skips this store's ticks.
    pub is_paused: bool,
    /// Whether its rows were corrupted, so that they do not match its stats.
    pub is_corrupt: bool,
}

impl Cluster {
    pub(super) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("there is no store {id}"))
    }

    /// Returns the ids of all stores.
    pub fn stores(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns when store `id` runs its turns.
    pub fn pace(&self, id: u64) -> Pace {
        self.nodes[&id].pace
    }

    /// Returns whether `run` skips the ticks of store `id`.
    pub fn is_paused(&self, id: u64) -> bool {
        self.nodes[&id].is_paused
    }

    pub(super) fn add(&mut self, id: u64) {
        let history_bytes = self.settings.config.watch_history_bytes_max as u64;
        self.checks.iter().for_each(|checks| checks.observer.set_retention(history_bytes, None));
        let disk = Disk::new(self.settings.loses_unsynced);
        let store = self.open(id, 1, &disk);
        self.nodes.insert(
            id,
            Node {
                disk,
                store,
                incarnation: 1,
                pace: Pace::Quick,
                free_bytes: DISK_BYTES,
                is_paused: false,
                is_corrupt: false,
            },
        );
    }

    fn open(&self, id: u64, incarnation: u64, disk: &Disk) -> Store {
        let config = self.settings.config(self.checks.is_some());
        let rng = Rng::new(id + 100 * self.settings.seed);
        let mut store = Store::open(StoreId(id), Incarnation(incarnation), config, rng, &disk.view()).unwrap();
        store.record_cluster_version(ClusterVersion::NEWEST_SUPPORTED);
        store
    }

    pub(super) fn restart(&mut self, id: u64) {
        self.restart_with(id, |_| {});
    }

    /// As [`Self::restart`]. `prepare` gets the store before its first turn.
    pub(super) fn restart_with(&mut self, id: u64, prepare: impl FnOnce(&mut Store)) {
        let incarnation = self.node(id).incarnation + 1;
        let mut store = self.open(id, incarnation, &self.nodes[&id].disk);
        prepare(&mut store);
        let node = self.node(id);
        node.disk.sync();
        (node.store, node.incarnation) = (store, incarnation);
        self.requests.give_up(id);
        self.checks.iter().for_each(|checks| checks.observer.started(id as usize, self.now()));
        self.turn_if_quick(id);
    }

    /// Crashes and restarts the store in the middle of a turn: its early messages are sent, but nothing of the turn is
    /// committed.
    pub(super) fn die(&mut self, id: u64) {
        self.begin_last_turn(id);
        self.restart(id);
    }

    /// As [`Self::die`], and the commits since the last sync are lost too.
    pub(super) fn blackout(&mut self, id: u64) {
        self.begin_last_turn(id);
        self.node(id).disk.lose_power();
        self.restart(id);
    }

    fn begin_last_turn(&mut self, id: u64) {
        let node = self.node(id);
        let ready = node.store.ready(&mut Batch::new(node.disk.view())).unwrap();
        ready
            .trace_events
            .iter()
            .filter(|event| event.is_visible_before_batch_commit())
            .for_each(|event| self.observe(id, event));
        ready.send_before_commit.into_iter().for_each(|send| self.dispatch(id, send));
    }

    pub(super) fn set_pace(&mut self, id: u64, pace: Pace) {
        self.node(id).pace = pace;
        self.turn_if_quick(id);
    }

    pub(super) fn set_free_bytes(&mut self, id: u64, available: u64) {
        self.node(id).free_bytes = available;
        self.input(id, Input::DiskSpace { capacity: DISK_BYTES, available });
    }

    /// Gives a store an input.
    pub fn input(&mut self, id: u64, input: Input) {
        self.now += 1;
        self.step(id, input);
        self.turn_if_quick(id);
    }

    pub(super) fn step(&mut self, id: u64, input: Input) {
        let now = self.clock(id);
        self.call(id, |node| node.store.step(now, input));
    }

    /// Returns the time on the clock of store `id`.
    pub(super) fn clock(&self, id: u64) -> Instant {
        Instant(self.now + id * self.settings.skew * 1_000_000)
    }

    /// Ticks store `id`. A real driver runs a turn after each tick, however slow it is, so a story with checks does
    /// too.
    pub(super) fn tick(&mut self, id: u64) {
        self.input(id, Input::Tick);
        if self.checks.is_some() {
            self.turn(id);
        }
    }

    fn turn_if_quick(&mut self, id: u64) {
        if self.pace(id) == Pace::Quick {
            assert!((0..TURNS_MAX).any(|_| !self.turn(id)), "store {id} has work for ever");
        }
    }

    pub(super) fn turn_by_hand(&mut self, id: u64, turns: u64) {
        if !(0..turns).all(|_| self.turn(id)) {
            self.write_line(|| format!("{id} has nothing to do"));
        }
    }

    /// Runs one turn of store `id`. Returns false if the store has nothing to do.
    fn turn(&mut self, id: u64) -> bool {
        // A garbled entry may split a shard with arbitrary stats, so they are not checked.
        let is_garbled = self.network.garble.is_some();
        let node = self.node(id);
        if !node.store.has_work() {
            return false;
        }
        let before = node.disk.view();
        let mut batch = Batch::new(before.clone());
        let ready = self.call(id, |node| node.store.ready(&mut batch)).unwrap();
        let node = self.node(id);
        let has_changes = !batch.is_empty();
        let is_synced = batch.must_sync();
        if has_changes {
            node.disk.commit(batch);
        }
        let released = node.store.advance();
        if has_changes && !is_garbled && !node.is_corrupt {
            self.recount(id);
            self.check_orphaned_rows(id, &before, &ready.trace_events);
        }
        // New entries count as durable only if their batch was synced, whatever the store believes.
        for event in ready
            .trace_events
            .iter()
            .filter(|event| is_synced || !matches!(event, TraceEvent::LogPersisted { is_new: true, .. }))
        {
            self.write_lines(|| words::of_event(id, event));
            self.observe(id, event);
        }
        for send in ready.send_before_commit.into_iter().chain(ready.send_after_commit).chain(released) {
            self.dispatch(id, send);
        }
        if has_changes && self.checks.is_some() {
            // A real driver reports the free space after each commit. That input also gives a new store its first clock
            // reading.
            let available = self.node(id).free_bytes;
            self.step(id, Input::DiskSpace { capacity: DISK_BYTES, available });
        }
        true
    }

    fn dispatch(&mut self, id: u64, mut send: Send) {
        if let Send::ConsistentSnapshotResponse { ticket, reply } = &mut send {
            // The output shows the snapshot's id instead of the ticket.
            ticket.0 = self.requests.snapshots.take_reply(*ticket, reply, self.now).0;
        }
        if !self.is_hushed || !matches!(send, Send::Raft { .. } | Send::LeadershipConfirmations { .. }) {
            self.write_lines(|| words::of_send(id, &send));
        }
        let (to, input) = match send {
            Send::Raft { to, message, .. } => (to, Input::Raft(message)),
            Send::SnapshotChunk { to, chunk } => (to, Input::SnapshotChunk(chunk)),
            Send::SnapshotChunkAck { to, ack } => (to, Input::SnapshotChunkAck(ack)),
            Send::ReplicaRemovedNotice { to, removal } => (to, Input::RemovedByPeer(removal)),
            // Stories without checks drop these messages. They tick only some stores at a time, and show what quiesced
            // groups do without them.
            Send::StoreAlive { to, without, wall_clock } if self.checks.is_some() => {
                (to, Input::StoreAlive { store: StoreId(id), without, wall_clock })
            }
            Send::DiskFullness { to, fullness } => (to, Input::PeerDiskFullness(StoreId(id), fullness)),
            Send::LeadershipConfirmations { to, confirmations } => {
                (to, Input::LeadershipConfirmations { store: StoreId(id), confirmations })
            }
            Send::Reply { ticket, reply } => return self.take_response(ticket, reply),
            Send::OverdueLocks(overdue) => return self.requests.coordinators.take_overdue(*overdue),
            Send::WatchPollResponse { ticket, polled: Ok(polled) } => {
                let now = self.now();
                return self.requests.watches.take_news(ticket, &polled, now);
            }
            other => return self.send_to_prophet(id, other),
        };
        self.network.send(id, to.0, input);
    }

    /// Advances time by `ticks` ticks, and delivers messages. Stops early when a message of a kind in `until` is in
    /// flight.
    pub(super) fn run(&mut self, ticks: u64, until: &[Kind]) {
        for _ in 0..ticks {
            if self.deliver(WAVES_MAX, until) {
                return;
            }
            self.now += TICK.as_nanos() as u64;
            for id in self.stores() {
                if !self.is_paused(id) {
                    self.tick(id);
                }
            }
            if self.network.is_moving(until) {
                return;
            }
        }
        self.deliver(WAVES_MAX, until);
    }

    /// Delivers messages in waves: first those in flight, then those that they caused, and so on. Returns true if it
    /// stops early because a message of a kind in `until` is in flight.
    pub(super) fn deliver(&mut self, waves: u64, until: &[Kind]) -> bool {
        for _ in 0..waves {
            let messages = self.network.take_wave();
            let mut has_moved = !messages.is_empty();
            messages.into_iter().for_each(|message| self.travel(message));
            for id in self.stores() {
                has_moved |= self.pace(id) == Pace::Busy && self.turn(id);
            }
            if !has_moved || self.network.is_moving(until) {
                return has_moved;
            }
        }
        assert!(waves < WAVES_MAX, "the cluster talks for ever");
        false
    }

    fn travel(&mut self, message: Message) {
        if let Some(what) = self.network.loses(&message.input) {
            self.write_line(|| format!("the {what} is lost"));
        } else if !self.is_cut(message.from) && !self.is_cut(message.to) {
            self.arrive(message);
        }
    }

    fn arrive(&mut self, message: Message) {
        // A removed replica no longer knows its own store, so replies to it have no valid destination. Drop them.
        if !self.nodes.contains_key(&message.to) {
            return;
        }
        let garbled = self.network.garble.as_mut().map(|rng| garbled::copies(&message.input, rng)).unwrap_or_default();
        garbled.into_iter().for_each(|copy| self.input(message.to, copy));
        self.network.record(&message);
        self.input(message.to, message.input);
    }

    /// Delivers the `nth` matching message ahead of all others, even if it is held or its link is cut.
    pub(super) fn pass(&mut self, filter: Filter, nth: u64) {
        if let Some(message) = self.network.take_one(filter, nth) {
            self.arrive(message);
        }
    }

    /// Delivers the matching recorded messages again, or only the `nth` of them, even if their link is cut.
    pub(super) fn repeat(&mut self, filter: Filter, nth: Option<u64>) {
        for (number, message) in (1..).zip(self.network.copies(filter)) {
            if nth.is_none_or(|nth| nth == number) {
                self.input(message.to, message.input);
            }
        }
    }
}
