//! A store on a disk that is nearly full. A failed write would end the node, so clients' writes are refused before
//! that, while there is space for votes, membership changes and deletions. Reads go on.
//!
//! A leader's store refuses the writes, and Prophet moves its leaderships to stores with more space. Below half of the
//! reserve a store also refuses deletions, and drops entries of leaders as if the network had lost them. So a full
//! follower stops nothing while a majority has space. It misses the deletions too, so it asks for snapshots, and takes
//! those that are smaller than its replicas. Where [no majority has space](super::full_peers), the leader refuses.
//!
//! The [slack](crate::engine::Reclaimer) of the data files counts as free space. A pinned view keeps its part of the
//! slack from being used, so it is ended before clients' writes are refused for it.
//!
//! Limits:
//! - the slack is an estimate: scattered deletions leave half-full pages, and a long value cannot use redb's pages. So
//!   clients may use it only while the disk itself has five eighths of the reserve free. With a higher limit deletions
//!   could free nothing, since rows that waited in memory when the disk became short may take a quarter of the reserve;
//! - free space does not show the rows that wait in memory for the next flush: up to two segments of the journal, and a
//!   page or two for each row. The reserve must be larger than that.

use std::collections::BTreeMap;

use raft::eraftpb::{EntryType, Message, MessageType};

use super::{Send, Store};
use crate::{
    engine::Live,
    log, planted,
    probe::probe,
    raft::Group,
    shard::KvMachine,
    threshold::{Threshold, threshold},
    types::{Shard, ShardId},
    wire::{Fullness, Op, RaftMessage, RangeOp, Refusal},
};

/// A follower that drops entries asks for a snapshot of a shard once in so many election time-outs. Each question costs
/// its leader a chunk.
const ASK_AFTER_ELECTIONS: u64 = 3;
/// The rows of a snapshot are written to the journal, staged, and moved.
const SNAPSHOT_COPIES: u64 = 3;
/// A snapshot is tiny with at most this part of the reserve, and an append with this part of the free space.
const TINY_PART: u64 = 256;
/// An append of so many bytes that changes the members is taken on any disk. The journal has its space already.
const MEMBERS_BYTES: u64 = 4 << 10;
/// Views are ended if they keep this part of the reserve, while the disk has less than twice that part beyond it.
const PINNED_PART: u64 = 8;
/// Beside a very large reserve they are ended if they keep this many bytes.
const PINNED_BYTES: Threshold<u64> = threshold!("pinned-bytes", 1 << 30);

/// Free space in bytes. All is zero until the disk was measured.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    pub capacity: u64,
    /// Free bytes of the disk.
    available: u64,
    /// The slack of the data files.
    slack: u64,
    /// The least slack since no view was pinned. The rest is the cost of the views.
    slack_without_views: u64,
    live: Live,
    /// The free bytes that the next flush may need, if the driver has said so.
    flush_bytes: Option<u64>,
    /// Whether clients' writes are refused.
    is_full: bool,
    /// The last state that the other stores were told.
    announced: Fullness,
    /// The shards whose entries were dropped, each with the tick at which its replica asks for a snapshot.
    starved: BTreeMap<ShardId, u64>,
}

impl DiskSpace {
    /// Free bytes of the disk, if it was measured.
    pub fn available(&self) -> Option<u64> {
        (self.capacity > 0).then_some(self.available)
    }

    /// Free bytes of the disk, and of the data files if clients may use them.
    fn free(&self, reserve: u64) -> u64 {
        let is_low = self.available < reserve / 8 * 5;
        self.available + if is_low { 0 } else { self.slack }
    }

    /// Bytes that clients may still write; zero while their writes are refused.
    pub fn beyond(&self, reserve: u64) -> u64 {
        if self.is_full { 0 } else { self.free(reserve).saturating_sub(reserve) }
    }

    /// Whether clients' writes must be refused. Once they are, a little more must be free to take them again: otherwise
    /// the store would lose its leaderships with every few rows.
    fn is_short(&self, reserve: u64) -> bool {
        let enough = if self.is_full { reserve + reserve / 16 } else { reserve };
        self.capacity > 0 && self.free(reserve) < enough
    }

    /// Whether pinned views keep space that clients are about to need.
    fn are_views_too_dear(&self, reserve: u64) -> bool {
        let part = reserve / PINNED_PART;
        let keep_much = self.slack > self.slack_without_views + part.min(PINNED_BYTES.get());
        self.capacity > 0 && self.available < reserve + 2 * part && keep_much
    }
}

/// Whether a message adds commands to the log. The empty entry of a new term is not counted: without it no replica
/// could read from full disks.
pub(super) fn brings_commands(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppend && message.entries.iter().any(|entry| !entry.data.is_empty())
}

impl Store {
    /// Whether `message` brings commands for which there is no space. A change of the members passes all the same, or a
    /// shard with most of its replicas on full disks could never leave them.
    #[inline]
    pub(super) fn must_drop(&self, message: &Message) -> bool {
        if !self.has_no_space_for_entries() || !brings_commands(message) {
            return false;
        }
        let bytes: u64 = message.entries.iter().map(|entry| entry.data.len() as u64).sum();
        let changes_members = message.entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        // The writes that were under way when the disk became full stand before such a change.
        let is_tiny = bytes <= MEMBERS_BYTES.max(self.disk_space.available / TINY_PART);
        !(changes_members && is_tiny)
    }

    /// Refuses a write for which there may be no space.
    pub(super) fn check_disk_space(&self, op: &Op, shard: &Shard) -> Result<(), Refusal> {
        let is_harmless = matches!(op, Op::Txn(txn) if !txn.may_grow() && !op.is_read());
        let is_harmless = is_harmless
            || matches!(op, Op::Range(op) if matches!(**op, RangeOp::Absorb { .. } | RangeOp::RaiseGeneration { .. }));
        let leaves_row = match op {
            Op::Write(write) => write.id.is_some_and(|id| id.is_kept_in_row()),
            _ => op.may_repeat(),
        };
        let refused_from = if is_harmless || op.only_removes() && !leaves_row {
            // Deletions free space in the end, unless the key has to remember them.
            Fullness::DropsEntries
        } else if op.is_read() {
            return Ok(());
        } else {
            Fullness::Full
        };
        if self.fullness() >= refused_from {
            return Err(Refusal::disk_full(self.id, self.disk_space.available, self.config.disk_reserve));
        }
        if let Some(store) = self.full_peers.obstacle(shard, refused_from, &self.peers.lost) {
            probe!(DiskSpace, "a leader refuses a write since the disks of its followers are full");
            return Err(Refusal::follower_disk_full(store, shard.id));
        }
        Ok(())
    }

    fn fullness(&self) -> Fullness {
        if self.has_no_space_for_entries() {
            Fullness::DropsEntries
        } else if self.disk_space.is_full {
            Fullness::Full
        } else {
            Fullness::HasSpace
        }
    }

    /// Tells the stores that share shards with this one how full its disk is.
    fn announce_fullness(&mut self) {
        let fullness = self.fullness();
        self.disk_space.announced = fullness;
        self.out.send_before_commit.extend(self.peers.neighbours().map(|to| Send::Fullness { to, fullness }));
    }

    /// The data files have this slack.
    pub fn set_slack(&mut self, bytes: u64) {
        let space = &mut self.disk_space;
        let has_views = self.features.cuts.len() + self.features.exports.len() + self.features.sending.len() > 0;
        space.slack = bytes;
        space.slack_without_views = if has_views { space.slack_without_views.min(bytes) } else { bytes };
        self.judge_disk_space();
    }

    /// See [`crate::engine::Engine::flush_bytes`].
    pub fn set_flush_bytes(&mut self, bytes: u64) {
        self.disk_space.flush_bytes = Some(bytes);
    }

    /// The bytes of all rows and logs, as of the last tick.
    pub fn live_bytes(&self) -> Live {
        self.disk_space.live
    }

    /// The disk was measured.
    pub(super) fn set_disk_space(&mut self, capacity: u64, available: u64) {
        (self.disk_space.capacity, self.disk_space.available) = (capacity, available);
        self.judge_disk_space();
    }

    pub(super) fn tick_disk_space(&mut self) {
        let counted = self.replicas.groups().filter_map(|(_, group)| group.machine()).map(KvMachine::bytes).sum();
        // Rows without an open replica are not counted, so the sum must not fall while there are some.
        let is_all = self.replicas.are_all_active() && self.keys.garbage.is_empty() && self.keys.remnants.is_empty();
        let rows = if is_all { counted } else { self.disk_space.live.rows.max(counted) };
        self.disk_space.live = Live { rows, logs: self.limit_logs() };
        if self.disk_space.are_views_too_dear(self.config.disk_reserve) {
            self.end_views();
        }
        self.ask_for_smaller_snapshot();
        let (ticks, group) = (self.peers.ticks, &self.config.group);
        self.full_peers.forget_before(ticks.saturating_sub(group.election_ticks as u64));
        if self.disk_space.is_full && ticks.is_multiple_of(group.heartbeat_ticks as u64) {
            self.announce_fullness();
        }
    }

    /// Ends all cuts, exports and outgoing snapshots. Their owners begin again.
    fn end_views(&mut self) {
        probe!(DiskSpace, "a store ends its pinned views, since they keep space that writes need");
        let pinned = self.disk_space.slack - self.disk_space.slack_without_views;
        log::warn!(pinned, "backups and snapshots under way are ended: the old rows that they keep fill the disk");
        self.disk_space.slack_without_views = self.disk_space.slack;
        self.features.cuts.end_all(&mut self.out);
        self.features.exports.end_all(&mut self.out);
        for to in self.features.sending.receivers() {
            self.end_snapshot(to, false);
        }
    }

    /// An entry of `shard` was dropped for lack of space.
    pub(super) fn note_dropped_entry(&mut self, shard: ShardId) {
        let due = self.peers.ticks + ASK_AFTER_ELECTIONS * self.config.group.election_ticks as u64;
        self.disk_space.starved.entry(shard).or_insert(due);
    }

    /// One replica in a tick asks, the one that has waited longest.
    fn ask_for_smaller_snapshot(&mut self) {
        if !self.has_no_space_for_entries() {
            return self.disk_space.starved.clear();
        }
        let first = self.disk_space.starved.iter().map(|(shard, due)| (*due, *shard)).min();
        let Some((_, shard)) = first.filter(|(due, _)| *due <= self.peers.ticks) else { return };
        self.disk_space.starved.remove(&shard);
        if self.replicas.active(shard).is_some() {
            self.with_group(shard, Group::ask_for_snapshot);
            self.touch(shard);
        }
    }

    /// Whether there is space for the snapshot with this `head`. A full disk takes one that leaves it more space.
    pub(super) fn has_space_for_snapshot(&self, head: &RaftMessage) -> bool {
        if !self.has_no_space_for_entries() {
            return true;
        }
        let own = self.replicas.group(head.shard).and_then(Group::machine).map(KvMachine::bytes);
        let new = Group::<KvMachine>::machine_row_of(head).ok().and_then(|row| KvMachine::decode(&row).ok());
        let Some((own, new)) = own.zip(new.as_ref().map(KvMachine::bytes)) else { return false };
        // The rows of a snapshot that has begun are on the disk in part.
        let needed = if self.features.receiving.has(head.shard) { 0 } else { SNAPSHOT_COPIES * new };
        // Without holes their space may not return. So only a tiny one takes the space that an empty one would need.
        let (reserve, is_tiny) = (self.config.disk_reserve, new <= self.config.disk_reserve / TINY_PART);
        planted!(SnapshotTakesLastSpace, let is_tiny = true);
        // A flush may need a quarter. With no more than that left, the next few writes would forbid it for good.
        let kept = self.disk_space.flush_bytes.filter(|_| is_tiny).unwrap_or(reserve / 8 * 3);
        planted!(SnapshotLeavesOneFlush, let kept = kept.min(reserve / 4));
        planted!(OverrateFlush, let kept = reserve / 4);
        let frees = new < own && self.disk_space.available >= kept + needed;
        probe!(DiskSpace, frees, "a follower on a full disk takes a snapshot that frees space");
        frees
    }

    fn judge_disk_space(&mut self) {
        let reserve = self.config.disk_reserve;
        let is_full = self.disk_space.is_short(reserve);
        let was_full = std::mem::replace(&mut self.disk_space.is_full, is_full);
        if self.fullness() != self.disk_space.announced {
            self.announce_fullness();
        }
        if was_full == is_full {
            return;
        }
        // Prophet learns at once that this store should give up its leaderships, or may have some again.
        self.due.store_heartbeat = self.now;
        let (available, free) = (self.disk_space.available, self.disk_space.free(reserve));
        if is_full {
            probe!(DiskSpace, "a store refuses writes since its disk is full");
            log::warn!(available, reserve, "the disk is full: writes are refused");
        } else {
            log::info!(available, free, "the disk has space again: writes are taken");
        }
    }

    /// Whether clients' writes are refused.
    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_space.is_full
    }

    /// Whether entries of leaders are dropped.
    pub(super) fn has_no_space_for_entries(&self) -> bool {
        self.disk_space.capacity > 0 && self.disk_space.available < self.config.disk_reserve / 2
    }
}
