//! The main loop interface of a store: `step`, `ready` and `advance`. Each turn fills one write batch for all shards
//! that have work.

use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::{
    Input, Send, Store, StoreReady,
    contained::contained_rows,
    copying::Commit,
    damage, disk_space,
    feature::{Conditions, context},
    lifecycle::replica::State,
    readers::job::Done,
    requests::polls::Sources,
};
use crate::{
    engine::{Batch, EngineError, Patience, View},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, GroupReady, Outgoing},
    shard::{Event, Reply, ShardView},
    threshold::{Threshold, threshold},
    types::{Fact, Instant, ShardId},
    wire::RaftMessage,
};

/// The maximum bytes of old log entries that one turn reads for lagging followers, across all shards.
const LOG_BYTES_READ: Threshold<u64> = threshold!("turn-log-bytes", 2 << 20);
/// The maximum bytes of existing rows that one turn reads to apply entries, across all shards. This also bounds the
/// batch, which may receive a copy of each row.
const ROW_BYTES_READ: Threshold<u64> = threshold!("turn-row-bytes", 2 << 20);
/// A turn reads at most this many times `raft.batch-bytes-max` of existing rows, so a small setting keeps turns short.
const ROW_BYTES_ENTRIES: u64 = 64;

/// State that is carried between the phases of a turn, and from one turn to the next.
#[derive(Default)]
pub(super) struct Turns {
    /// Shards whose raft group wrote to the current batch. Empty between `advance` and the next `ready`.
    turned: Vec<ShardId>,
    /// Shards whose raft group wrote to the last committed batch.
    last_turned: Vec<ShardId>,
    /// Entries that local leaders have appended but that are not durable yet. Each item holds the batch number, the
    /// shard, and the term and index of the last entry.
    unsynced: VecDeque<(u64, ShardId, (u64, u64))>,
    /// The remaining bytes of existing rows that this turn may read to apply entries.
    row_bytes_left: u64,
    /// The shard that exhausted the row read budget in the last turn. The next turn starts with the shards after it, so
    /// that no shard starves.
    used_up_by: Option<ShardId>,
}

impl Store {
    /// Handles one input. Never blocks and never reads the disk.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.now = now;
        match input {
            Input::Tick => self.tick(now),
            Input::Raft(message) => self.step_raft(message),
            Input::Rafts(messages) => messages.into_iter().for_each(|message| self.step_raft(message)),
            Input::Chunk(chunk) => self.step_chunk(*chunk),
            Input::ChunkAck(ack) => self.chunk_ack(ack),
            Input::Request { ticket, request, .. } => self.request(ticket, request),
            Input::Rescan(ticket, request) => self.rescan(ticket, *request),
            Input::StoreOrders(orders) => {
                self.learn_names(&orders.stores);
                self.learn_version(orders.version);
                self.apply_settings(*orders.settings);
                orders.create.into_iter().for_each(|shard| self.create_first(shard));
                self.recoveries.seek(orders.seek);
                orders.recover.into_iter().for_each(|recovery| self.recover(recovery));
            }
            Input::ShardOrders(orders) => self.follow_orders(orders),
            Input::SplitIds { shard, ids } => self.features.splits.take_ids(shard, ids, &mut context!(self)),
            Input::Removed(removal) => self.hear_removal_from_peer(removal),
            Input::NoMember(removal) => self.hear_removal(removal, None),
            Input::Served(served) => self.keys.served.extend(served),
            Input::Alive { store, without, wall_clock } => self.hear_alive(store, without, wall_clock),
            Input::Fullness(store, fullness) => self.full_peers.hear(store, fullness, self.peers.ticks),
            Input::Confirm { store, confirmations } => self.take_confirmations(store, confirmations),
            Input::Read(result) => self.take_read(*result),
            Input::Cut(ticket, cut, step) => self.step_cut(ticket, cut, *step),
            Input::CutTime { cut, is_over } => {
                let must_end = self.features.cuts.note_time(cut, is_over);
                if must_end {
                    self.end_pause(cut);
                }
            }
            Input::Poll(ticket, poll) => {
                let sources = Sources::new(&self.replicas, &self.features.histories, self.tokens.last());
                self.features.polls.poll(ticket, *poll, &sources, &mut context!(self));
            }
            Input::Boundaries(orders) => orders.into_iter().for_each(|order| self.move_boundary(order)),
            Input::Absorbed { shard, answer } => self.hear_absorbed(shard, answer.map(|answer| *answer)),
            Input::Checkup(ticket) => self.check_up(ticket),
            Input::Damage(values) => self.learn_damage(values),
            Input::Miscounted(shard) => self.quarantine(shard, "its rows are not those that it has counted".into()),
            Input::Examine(ticket, wants_hashes) => self.examine(ticket, wants_hashes),
            Input::ReportAll => self.report_all(),
            Input::Unreachable(store) => self.unreachable(store),
            Input::Gone(store) => self.gone(store),
            Input::Space { capacity, available } => self.set_disk_space(capacity, available),
            Input::HandOver => {
                self.features.ttls.demand_times();
                self.tick_ttls();
                self.with_each_active_group(|group| {
                    group.hand_over();
                    true
                });
            }
            Input::KeepHandingOver => {
                planted!(KeepLeaderships, return);
                self.with_each_active_group(|group| group.keep_handing_over());
            }
        }
    }

    /// Passes a raft message to its replica. A message for a replica id that is not on this store may instead create
    /// that replica, or remove an outdated one.
    fn step_raft(&mut self, message: RaftMessage) {
        let Ok(inner) = Message::parse_from_carllerche_bytes(&message.message) else { return };
        let is_append = inner.get_msg_type() == MessageType::MsgAppend;
        if is_append && self.must_throttle_append(|| disk_space::brings_commands(&inner)) {
            return self.throttle_append(message);
        }
        self.step_decoded(message, inner);
    }

    /// Passes an append to its replica after it was throttled to wait for a flush. Unlike [`Self::step_raft`], this
    /// does not throttle it again.
    pub(super) fn step_throttled(&mut self, message: RaftMessage) {
        let inner = Message::parse_from_carllerche_bytes(&message.message).expect("it was decoded when it came");
        self.step_decoded(message, inner);
    }

    #[inline]
    fn step_decoded(&mut self, message: RaftMessage, mut inner: Message) {
        let shard = message.shard;
        // Ignore a bare `MsgSnapshot`. That message travels in the header of each chunk, and the group receives it only
        // once all rows are installed.
        let is_snapshot = inner.get_msg_type() == MessageType::MsgSnapshot;
        if !self.admit_message(&message) || self.replicas.is(shard, State::Installing) || is_snapshot {
            return;
        }
        // Dropping entries on a full disk is safe, because the leader resends them.
        if self.must_drop(&inner) {
            probe!(Commits, "a follower on a full disk drops entries");
            self.note_dropped_entry(shard);
            return;
        }
        if inner.get_msg_type() == MessageType::MsgRequestVote && self.features.ttls.has_clock(shard) {
            // If the candidate wins, it may need the wall clocks of its voters before it can serve requests.
            self.send_wall_clock(message.from.store);
        }
        self.features.absorptions.hear(&message);
        self.features.ttls.pass_time(shard, &mut inner, &mut context!(self));
        let now = self.now;
        let mut fork = None;
        let has_work = self.with_group(shard, |group| {
            invariant!(group.replica() == message.to.replica, "{shard}: a replica takes the message of another one");
            group.note_arrival(&inner, now);
            group.step_decoded(&message, inner);
            fork = group.fork();
            group.has_work()
        });
        self.fork = self.fork.or(fork);
        // A shard with TTLs needs a turn even without raft work, to check for expired keys.
        if has_work == Some(true) || self.features.ttls.has_clock(shard) {
            self.dirty.insert(shard);
        }
    }

    /// Returns whether a call to [`Self::ready`] would have any work to do.
    pub fn has_work(&self) -> bool {
        !self.dirty.is_empty()
            || !self.confirmations.is_empty()
            || !self.creations.is_empty()
            || !self.replicas.in_state(State::Creating).is_empty()
            || self.replicas.removed().next().is_some()
            || !self.keys.served.is_empty()
            || self.recoveries.has_orders_for_remnants()
            || !self.copying.is_paused() && self.has_rows_to_copy()
            || self.features.has_work(&Conditions {
                config: &self.config,
                replicas: &self.replicas,
                keys: &self.keys,
                recoveries: &self.recoveries,
                readers: &self.readers,
                are_writes_paused: self.features.cuts.is_paused(),
            })
            || self.readers.has_work()
            || !self.out.is_empty()
    }

    /// Returns whether any leader that took part in the last turn has entries that a quorum has not acknowledged yet.
    pub fn awaits_followers(&self) -> bool {
        self.turns
            .last_turned
            .iter()
            .filter_map(|shard| self.replicas.group(*shard))
            .any(|group| group.awaits_followers())
    }

    /// Runs one turn: fills `batch` and returns the messages to send. The caller must commit the batch and call
    /// [`Self::advance`] before the next input.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<StoreReady, EngineError> {
        assert!(self.turns.turned.is_empty(), "ready before advance");
        self.check_readers()?;
        let patience = if self.readers.is_enabled() { Patience::Undecided } else { Patience::Waits };
        patience.run(|| self.run_phases(batch))?;
        self.send_jobs();
        Ok(std::mem::take(&mut self.out))
    }

    fn run_phases(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.answered_bytes = 0;

        // 1. Open and create replicas. A replica is opened from the view, so open those that the last batch created
        //    before this batch creates more.
        self.open_created(batch.view())?;
        let view = batch.view().clone();
        self.write_creations(batch)?;

        // 2. Run the features that propose commands, or compare the view with the in-memory state machines. The view
        //    and the state machines agree only until phase 4 applies entries; that phase also appends these proposals.
        //    Consistent snapshots run first, because a shard with a pending proposal cannot join one.
        self.work_on_cuts(&view)?;
        if !self.features.cuts.is_paused() {
            self.work_on_locks(&view)?;
            self.work_on_splits(&view)?;
        }
        self.work_on_merges(&view)?;
        for order in self.features.last_copies.work(&view, &mut self.readers, &context!(self))? {
            self.follow_order(order);
        }
        self.work_on_ttls(&view)?;
        // Confirm reads only after expired keys have fenced them, so that no read index precedes an overdue removal.
        self.confirm();

        // 3. Prepare the rows that raft groups are waiting for. When a snapshot finishes installing, or a merge is
        //    granted its keys, the group must run in this same batch.
        self.copy(batch, Store::work_on_receiving)?;
        let mut installed = Vec::new();
        self.copy(batch, |store, batch| {
            installed = store.work_on_installing(batch)?;
            Ok(Commit::Deferred)
        })?;
        self.work_on_claims(batch)?;

        // 4. Run the raft groups, which append and apply entries and respond to requests.
        let read_bytes_max = LOG_BYTES_READ.get() / self.dirty.len().max(1) as u64;
        self.turns.row_bytes_left =
            ROW_BYTES_READ.get().min(ROW_BYTES_ENTRIES * self.config.group.batch_bytes_max.max(1));
        if let Some(last) = self.turns.used_up_by.take() {
            for shard in self.dirty.split_off(&ShardId(last.0 + 1)) {
                self.turn(shard, read_bytes_max, batch)?;
            }
        }
        while let Some(shard) = self.dirty.pop_first() {
            self.turn(shard, read_bytes_max, batch)?;
        }

        // 5. Send raft snapshots and exports. This follows phase 4, which starts new snapshots, and whose reads have
        //    priority for the response memory.
        let broken = self.features.sending.work(&self.config, &mut self.readers, &mut self.out)?;
        self.quarantine_all(broken);
        while self.may_read_page()
            && let Some((export, pinned)) = self.features.exports.next_asked()
        {
            planted!(ExportFromNewest, let pinned = view.clone());
            let page = self.features.exports.begin_page(export, pinned, &context!(self));
            self.read_page(page.shard(), || Done::ExportPage(page.read()))?;
        }
        // Release a snapshot's key reservation only here, once raft has accepted the snapshot and the replica owns the
        // keys.
        self.acknowledge_installed(installed, batch);

        // 6. Remove replicas and rows. This follows the raft groups, which would otherwise write rows of an erased
        //    replica. Recoveries run first, to take over their rows before those can become garbage. A recovery may
        //    block on the disk: it counts rows only if it divides a shard, and a shard without a quorum serves nothing
        //    anyway.
        Patience::Waits.run(|| self.work_on_recoveries(batch))?;
        self.destroy_removed(batch)?;
        self.drop_served_keys(batch);
        self.copy(batch, |store, batch| store.sweep_garbage(batch).map(|()| Commit::Deferred))?;

        // 7. Report the results of the earlier phases. Read confirmations are sent after the appends, so that a
        //    follower already has the entries up to its read index.
        let sources = Sources::new(&self.replicas, &self.features.histories, self.tokens.last());
        self.features.polls.work(&sources, &mut self.out);
        self.send_confirmations();
        self.status.report(&self.replicas, &mut self.out);
        Ok(())
    }

    /// Runs the raft group of `shard`, and tags a corrupt page error with that shard. The tag covers the whole run,
    /// because serving a read can hit a corrupt page just as applying an entry can.
    fn turn(&mut self, shard: ShardId, read_bytes_max: u64, batch: &mut Batch) -> Result<(), EngineError> {
        self.run_group(shard, read_bytes_max, batch).map_err(|error| damage::blame(error, shard))
    }

    fn run_group(&mut self, shard: ShardId, read_bytes_max: u64, batch: &mut Batch) -> Result<(), EngineError> {
        let Some(group) = self.replicas.active_mut(shard) else { return Ok(()) };
        group.ask_directly(|store, question| self.confirmations.outgoing.entry(store).or_default().push(question));
        if let Some(reads) = group.take_reads_alone() {
            if let Some(why) = self.answer_reads(shard, reads, batch.view(), true)? {
                self.quarantine(shard, why);
            }
            return Ok(());
        }
        group.limit_log_reads(read_bytes_max);
        group.limit_row_reads(self.turns.row_bytes_left);
        group.set_has_observer(self.has_observer);
        if self.readers.is_enabled() {
            group.put_off_cold_entries();
        }
        // Write into a separate part of the batch, so that the changes can be discarded if the group fails.
        batch.begin_part();
        let ready = contained_rows(|| group.has_work().then(|| group.ready(batch)).transpose())?;
        batch.end_part(ready.is_ok());
        match ready {
            Ok(None) => {}
            Ok(Some(ready)) => {
                if group.row_bytes_left() == 0 && self.turns.row_bytes_left > 0 {
                    self.turns.used_up_by = Some(shard);
                }
                self.turns.row_bytes_left = group.row_bytes_left();
                if group.take_has_news() {
                    self.status.touch(shard);
                }
                self.turns.turned.push(shard);
                let has_claim = group.claim().is_some();
                let (miss, log_miss) = (group.take_miss(), group.take_log_miss());
                if group.stalled_at().is_some() {
                    self.damage.stalled.insert(shard);
                }
                if let Some(machine) = group.machine_mut() {
                    self.unsettled.extend(machine.is_unsettled().then_some(shard));
                    let news = machine.take_news();
                    if news.len() > 0 {
                        self.copying.note_client(self.now);
                    }
                    self.features.histories.record(shard, news, &self.config);
                }
                if has_claim {
                    self.features.absorptions.note_claim(shard);
                }
                if let Some(miss) = miss {
                    self.prefetch_entries(shard, miss, batch.view());
                }
                if let Some(miss) = log_miss {
                    self.prefetch_log(shard, miss, read_bytes_max, batch.view());
                }
                self.features.polls.stir(shard);
                self.collect(shard, ready, batch)?;
            }
            Err(why) => self.quarantine(shard, why),
        }
        Ok(())
    }

    /// Processes the output of the raft group of `shard`: messages, confirmed reads, proposal outcomes and events.
    fn collect(
        &mut self,
        shard: ShardId,
        ready: GroupReady<Reply, Event>,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut snapshots = Vec::new();
        for outgoing in ready.send_before_commit {
            match outgoing.is_snapshot {
                true => snapshots.push(outgoing),
                false => self.out.send_before_commit.push(send(outgoing)),
            }
        }
        self.out.send_after_commit.extend(ready.send_after_commit.into_iter().map(send));
        if let Some(entry) = ready.timed {
            self.features.ttls.set_clock(shard, entry, &self.replicas, self.now);
        }
        self.features.ttls.close_gap(shard, &context!(self));
        let damage = self.answer_reads(shard, ready.reads, batch.view(), false)?;
        for token in ready.refused_reads {
            let answer = self.answer_refused_read(token);
            self.out.send_before_commit.extend(answer);
        }
        // These entries are durable on a quorum, so responses may be sent before this node persists the applied rows.
        // If the shard itself changed, respond only after the commit: the next request may depend on the new replicas.
        for (token, outcome) in ready.outcomes {
            let answer = self.answer_outcome(token, outcome);
            match ready.events.is_empty() {
                true => self.out.send_before_commit.extend(answer),
                false => self.out.send_after_commit.extend(answer),
            }
        }
        self.out.facts.extend(ready.facts);
        self.features.ttls.begin_walk(shard, &context!(self));
        self.features.locks.check_lines(shard, &mut context!(self));
        ready.events.into_iter().try_for_each(|event| self.event(shard, event, batch))?;
        // Do these steps last, because they may quarantine the replica. The group's output is already in the batch and
        // stays valid.
        for snapshot in snapshots {
            if let Err(to) = self.features.sending.begin(snapshot, batch.view(), &mut context!(self)) {
                self.end_snapshot(to, false);
            }
        }
        damage.into_iter().for_each(|why| self.quarantine(shard, why));
        Ok(())
    }

    /// Serves reads whose read index is confirmed. Returns the error message if a row is corrupt.
    ///
    /// `is_as_in_view` means that the replica has applied nothing in this batch, so its metadata need not be decoded
    /// from the view.
    fn answer_reads(
        &mut self,
        shard: ShardId,
        reads: Vec<u64>,
        view: &View,
        is_as_in_view: bool,
    ) -> Result<Option<String>, EngineError> {
        let (rows, mut damage) = (ShardView::new(view, shard), None);
        for token in reads {
            match self.answer_read(token, &rows, is_as_in_view) {
                Ok(answer) => self.out.send_before_commit.extend(answer),
                Err(EngineError::Damaged(why)) => damage = Some(why),
                Err(error) => return Err(error),
            }
        }
        Ok(damage)
    }

    /// Handles an applied command that affects the store itself, such as a split, a merge or a membership change. The
    /// resulting writes go into the same batch.
    fn event(&mut self, id: ShardId, event: Event, batch: &mut Batch) -> Result<(), EngineError> {
        match event {
            Event::DescriptorChanged { shard, removed } => {
                self.keys.hold(id, &shard.range);
                let group = self.replicas.group(id).expect("it has just applied something");
                let is_newest = group.machine().is_some_and(|machine| machine.shard().epoch == shard.epoch);
                let (replica, voters) = (group.replica(), is_newest.then(|| group.voters()));
                self.out.facts.push(Fact::Described { replica, shard, voters });
                removed.into_iter().for_each(|peer| self.applied_removal(id, peer));
                Ok(())
            }
            Event::Split { left, right } => self.split_off(left, *right, batch),
            Event::Frozen(shard) => {
                let replica = self.replicas.group(id).expect("it has just applied something").replica();
                self.out.facts.push(Fact::Frozen { replica, shard });
                Ok(())
            }
            Event::Absorbed { left, right, revision } => {
                self.grow(left, right, revision);
                Ok(())
            }
        }
    }

    /// Notifies the store that the batch of the last [`Self::ready`] is committed. Returns the messages that were
    /// waiting for that commit.
    pub fn advance(&mut self) -> Vec<Send> {
        let mut sends = Vec::new();
        let turned = std::mem::take(&mut self.turns.turned);
        for &shard in &turned {
            let Some((released, has_work)) = self.with_group(shard, |group| (group.advance(), group.has_work())) else {
                continue;
            };
            sends.extend(released.into_iter().map(send));
            if has_work {
                self.dirty.insert(shard);
            }
        }
        self.assert_invariants(&turned);
        self.go_on_sweeping();
        self.turns.last_turned = turned;
        sends
    }

    /// Advances like [`Self::advance`], for a batch whose sync the driver [need not wait for](Batch::must_wait).
    /// `batch` is the batch's number.
    ///
    /// The batch is visible in views, but is not durable until [`Self::synced`]. The caller must hold back the messages
    /// that depend on the commit until then.
    pub fn advance_staged(&mut self, batch: u64) -> Vec<Send> {
        for &shard in &self.turns.turned {
            let own_entries = self.replicas.group_mut(shard).and_then(Group::stage);
            self.turns.unsynced.extend(own_entries.map(|last| (batch, shard, last)));
        }
        self.advance()
    }

    /// Notifies the store that all batches up to and including number `batch` are durable.
    pub fn synced(&mut self, batch: u64) {
        while let Some((_, shard, last)) = self.turns.unsynced.pop_front_if(|(number, ..)| *number <= batch) {
            if self.with_group(shard, |group| group.synced(last)) == Some(true) {
                self.dirty.insert(shard);
            }
        }
    }
}

fn send(outgoing: Outgoing) -> Send {
    Send::Raft { to: outgoing.message.to.store, bulk: outgoing.bulk, message: outgoing.message }
}
