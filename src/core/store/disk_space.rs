//! Handles a nearly full disk. A failed disk write would make the node exit, so client writes are rejected earlier,
//! while there is still space for votes, membership changes and deletions. Reads continue to work.
//!
//! When free space falls below the reserve, the store rejects writes to the shards that it leads, and Prophet moves its
//! leaderships to stores with more space. Below half of the reserve, the store also rejects deletions, and drops
//! entries from leaders as if the network had lost them. A full follower thus blocks nothing while a quorum has space.
//! Such a follower misses deletions too, so it requests snapshots, and accepts those that are smaller than its
//! replicas. If [no quorum has space](super::full_peers), the leader rejects the write.
//!
//! The [reusable space](crate::engine::Reclaimer) inside the data files, or *slack*, counts as free space. A pinned
//! view prevents part of the slack from being reused, so pinned views are released before they cause client writes to
//! be rejected.
//!
//! Limits:
//! - the slack is an estimate: scattered deletions leave half-full pages, and a long value cannot use redb's pages.
//!   Clients may therefore use the slack only while the disk itself has five eighths of the reserve free. If they could
//!   fill the disk further, deletions could free nothing, since rows that were still in memory when space ran short may
//!   take a quarter of the reserve;
//! - the free space does not account for rows that are waiting in memory for the next flush: up to two WAL segments,
//!   and a page or two for each row. The reserve must be larger than that.

use std::collections::BTreeMap;

use raft::eraftpb::{EntryType, Message, MessageType};

use super::{Send, Store};
use crate::{
    engine::LiveDataSize,
    log, planted,
    probe::probe,
    raft::Group,
    shard::KvMachine,
    threshold::{Threshold, threshold},
    types::{Shard, ShardId},
    wire::{Fullness, Op, RaftMessage, RangeOp, Refusal},
};

/// A follower that has dropped entries for lack of disk space asks for a snapshot of the shard, but at most once in
/// this many election timeouts. The rate is limited because each request makes the leader send at least one chunk.
const SNAPSHOT_RETRY_ELECTION_TIMEOUTS: u64 = 3;
/// How many times the rows of a snapshot are written to disk: to the WAL, to the staging table, and to the data table.
const SNAPSHOT_WRITE_AMPLIFICATION: u64 = 3;
/// Limits the size of the snapshots and membership changes that an almost full disk still accepts. A snapshot may be as
/// large as the disk reserve divided by this value. An append with a membership change may be as large as the free
/// space divided by this value.
const FULL_DISK_ALLOWANCE_DIVISOR: u64 = 256;
/// The size in bytes up to which a raft append with a membership change is accepted, however full the disk is. This is
/// safe because the WAL's space is already allocated.
const CONF_CHANGE_BYTES_MAX: u64 = 4 << 10;
/// On a nearly full disk, the pinned views of backups and snapshots are released if they keep more than `disk_reserve`
/// divided by this value from being reused. The disk counts as nearly full once its free space above `disk_reserve` is
/// less than twice that fraction.
const PINNED_SPACE_RESERVE_DIVISOR: u64 = 8;
/// An upper bound on the disk space in bytes that the read views of backups and snapshots may keep from being reused on
/// a nearly full disk. The limit is normally a fraction of `disk_reserve`, so this matters only if that setting is very
/// large.
const VIEW_PINNED_DISK_BYTES_MAX: Threshold<u64> = threshold!("pinned-bytes", 1 << 30);

/// The disk usage of a store, in bytes. All values are zero until the disk is first measured.
#[derive(Debug, Default)]
pub(super) struct DiskSpace {
    pub capacity_bytes: u64,
    /// The free space that the file system reports.
    available_bytes: u64,
    /// Reusable bytes inside the data files.
    reusable_file_bytes: u64,
    /// The part of `reusable_file_bytes` that is available while a backup or snapshot pins a read view: its minimum
    /// since the last time that no view was pinned. Bytes that were freed later are assumed to be still in use by the
    /// pinned views.
    reusable_bytes_despite_pinned_views: u64,
    live_data_size: LiveDataSize,
    /// The free disk space in bytes that the next memtable flush may need, or `None` until the driver has reported it.
    bytes_needed_for_flush: Option<u64>,
    /// Whether client writes are being rejected for lack of space.
    is_full: bool,
    /// How full this store's disk is, as last reported to the other stores.
    announced_disk_fullness: Fullness,
    /// The shards whose replica has dropped incoming raft entries for lack of disk space, each with the tick at which
    /// that replica will request a raft snapshot.
    snapshot_request_due_ticks: BTreeMap<ShardId, u64>,
}

impl DiskSpace {
    /// Returns the free bytes on the disk, or `None` if the disk has not been measured yet.
    pub fn available_bytes(&self) -> Option<u64> {
        (self.capacity_bytes > 0).then_some(self.available_bytes)
    }

    /// Returns the free bytes on the disk, plus the reusable space inside the data files. The reusable space is only an
    /// estimate, so it is left out once the disk's free bytes fall below five eighths of `reserve`, the space that
    /// client writes must leave free.
    fn free_and_reusable_bytes(&self, reserve: u64) -> u64 {
        let is_low = self.available_bytes < reserve / 8 * 5;
        self.available_bytes + if is_low { 0 } else { self.reusable_file_bytes }
    }

    /// Returns the bytes that clients may still write before reaching `reserve`, or zero while writes are rejected.
    pub fn writable_bytes(&self, reserve: u64) -> u64 {
        if self.is_full { 0 } else { self.free_and_reusable_bytes(reserve).saturating_sub(reserve) }
    }

    /// Returns whether client writes must be rejected because less than `reserve` bytes are free. Once writes are
    /// rejected, slightly more than `reserve` must be free to accept them again. Otherwise the store would become full
    /// again every few rows, and each time Prophet would move its leaderships away.
    fn is_below_reserve(&self, reserve: u64) -> bool {
        let enough = if self.is_full { reserve + reserve / 16 } else { reserve };
        self.capacity_bytes > 0 && self.free_and_reusable_bytes(reserve) < enough
    }

    /// Returns whether pinned views retain disk space that client writes will soon need.
    fn should_release_pinned_views(&self, reserve: u64) -> bool {
        let part = reserve / PINNED_SPACE_RESERVE_DIVISOR;
        let views_retain_much = self.reusable_file_bytes
            > self.reusable_bytes_despite_pinned_views + part.min(VIEW_PINNED_DISK_BYTES_MAX.get());
        self.capacity_bytes > 0 && self.available_bytes < reserve + 2 * part && views_retain_much
    }
}

/// Returns whether `message` appends a non-empty entry to the log. The empty entry of a new term does not count: if
/// full disks dropped it, no replica could serve reads.
pub(super) fn appends_commands(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppend && message.entries.iter().any(|entry| !entry.data.is_empty())
}

impl Store {
    /// Returns whether `message` must be dropped because the disk has no space for its entries. A membership change is
    /// still accepted, or a shard with most of its replicas on full disks could never move off them.
    #[inline]
    pub(super) fn must_drop_append(&self, message: &Message) -> bool {
        if !self.has_no_space_for_entries() || !appends_commands(message) {
            return false;
        }
        let bytes: u64 = message.entries.iter().map(|entry| entry.data.len() as u64).sum();
        let changes_members = message.entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        // Accept an append with a membership change despite the full disk, even if it also carries a small amount of
        // data. Writes that were proposed before the disk filled up precede the change in the log, so they must be
        // appended too.
        let is_tiny =
            bytes <= CONF_CHANGE_BYTES_MAX.max(self.disk_state.space.available_bytes / FULL_DISK_ALLOWANCE_DIVISOR);
        !(changes_members && is_tiny)
    }

    /// Rejects a write if this store, or too many of the shard's voters, may lack the disk space for it.
    pub(super) fn check_disk_space(&self, op: &Op, shard: &Shard) -> Result<(), Refusal> {
        let is_harmless = matches!(op, Op::Txn(txn) if !txn.may_use_more_disk() && !op.is_read());
        let is_harmless = is_harmless
            || matches!(op, Op::Range(op) if matches!(**op, RangeOp::AbsorbRightNeighbour { .. } | RangeOp::RaiseKeyVersionGeneration { .. }));
        let leaves_dedup_row = match op {
            Op::Write(write) => write.id.is_some_and(|id| id.is_stored_in_key_row()),
            _ => op.is_idempotent(),
        };
        let refused_from = if is_harmless || op.only_deletes_keys() && !leaves_dedup_row {
            // Accept these operations on a full disk, until it is so full that the store drops raft entries. They
            // include deletions, which eventually free space, except those that leave a row behind to deduplicate their
            // retries.
            Fullness::DropsRaftEntries
        } else if op.is_read() {
            return Ok(());
        } else {
            Fullness::Full
        };
        if self.disk_fullness() >= refused_from {
            return Err(Refusal::disk_full(
                self.cx.store_id,
                self.disk_state.space.available_bytes,
                self.cx.config.disk_reserve,
            ));
        }
        if let Some(store) =
            self.peers.stores_low_on_disk.store_blocking_quorum(shard, refused_from, &self.peers.liveness.silent_stores)
        {
            probe!(DiskSpace, "a leader refuses a write since the disks of its followers are full");
            return Err(Refusal::follower_disk_full(store, shard.id));
        }
        Ok(())
    }

    fn disk_fullness(&self) -> Fullness {
        if self.has_no_space_for_entries() {
            Fullness::DropsRaftEntries
        } else if self.disk_state.space.is_full {
            Fullness::Full
        } else {
            Fullness::HasSpace
        }
    }

    /// Reports how full the disk is to all stores that share a shard with this one.
    fn announce_disk_fullness(&mut self) {
        let fullness = self.disk_fullness();
        self.disk_state.space.announced_disk_fullness = fullness;
        self.cx
            .pending_output
            .send_before_commit
            .extend(self.peers.liveness.stores_sharing_a_shard().map(|to| Send::DiskFullness { to, fullness }));
    }

    /// Records the reusable bytes inside the data files, and re-evaluates whether the disk is full.
    pub fn set_reusable_bytes(&mut self, bytes: u64) {
        let space = &mut self.disk_state.space;
        let has_views =
            self.jobs.consistent_snapshots.len() + self.jobs.exports.len() + self.jobs.outgoing_snapshots.len() > 0;
        space.reusable_file_bytes = bytes;
        space.reusable_bytes_despite_pinned_views =
            if has_views { space.reusable_bytes_despite_pinned_views.min(bytes) } else { bytes };
        self.update_disk_state();
    }

    /// Records the free bytes that the next flush may need. See [`crate::engine::Engine::space_needed_for_flush`].
    pub fn set_bytes_needed_for_flush(&mut self, bytes: u64) {
        self.disk_state.space.bytes_needed_for_flush = Some(bytes);
    }

    /// Returns the total size of all live rows and raft logs, as of the last tick.
    pub fn live_bytes(&self) -> LiveDataSize {
        self.disk_state.space.live_data_size
    }

    /// Records a new measurement of the disk, and re-evaluates whether it is full.
    pub(super) fn set_disk_space(&mut self, capacity: u64, available: u64) {
        (self.disk_state.space.capacity_bytes, self.disk_state.space.available_bytes) = (capacity, available);
        self.update_disk_state();
    }

    pub(super) fn tick_disk_space(&mut self) {
        let counted = self.replicas.groups().filter_map(|(_, group)| group.machine()).map(KvMachine::size_bytes).sum();
        // `counted` is the size of the active replicas' rows. It omits other rows that still occupy the disk, such as
        // those awaiting deletion or those of a quarantined replica. While such rows exist, `counted` is too low, so do
        // not let it reduce `live_data_size`.
        let is_all = self.replicas.are_all_active()
            && self.cx.key_space.garbage.is_empty()
            && self.cx.key_space.orphaned_ranges.is_empty();
        let user_data_bytes =
            if is_all { counted } else { self.disk_state.space.live_data_size.user_data_bytes.max(counted) };
        self.disk_state.space.live_data_size =
            LiveDataSize { user_data_bytes, raft_log_bytes: self.enforce_log_budget() };
        if self.disk_state.space.should_release_pinned_views(self.cx.config.disk_reserve) {
            self.release_pinned_views();
        }
        self.request_snapshot_to_free_space();
        let ticks = self.peers.liveness.ticks_since_start;
        let group = &self.cx.config.group;
        self.peers.stores_low_on_disk.expire_before(ticks.saturating_sub(group.election_ticks as u64));
        if self.disk_state.space.is_full && ticks.is_multiple_of(group.heartbeat_ticks as u64) {
            self.announce_disk_fullness();
        }
    }

    /// Releases all pinned views by aborting the consistent snapshots, exports and outgoing raft snapshots. Their
    /// initiators will retry.
    fn release_pinned_views(&mut self) {
        probe!(DiskSpace, "a store ends its pinned views, since they keep space that writes need");
        let pinned =
            self.disk_state.space.reusable_file_bytes - self.disk_state.space.reusable_bytes_despite_pinned_views;
        log::warn!(
            pinned,
            "aborting running backups and snapshots: the old rows that they retain are filling the disk"
        );
        self.disk_state.space.reusable_bytes_despite_pinned_views = self.disk_state.space.reusable_file_bytes;
        self.jobs.consistent_snapshots.release_all(&mut self.cx.pending_output);
        self.jobs.exports.release_all(&mut self.cx.pending_output);
        for to in self.jobs.outgoing_snapshots.receivers() {
            self.finish_outgoing_snapshot(to, false);
        }
    }

    /// Records that an entry of `shard` was dropped for lack of space, and schedules a snapshot request for that shard.
    pub(super) fn record_dropped_raft_entry(&mut self, shard: ShardId) {
        let due = self.peers.liveness.ticks_since_start
            + SNAPSHOT_RETRY_ELECTION_TIMEOUTS * self.cx.config.group.election_ticks as u64;
        self.disk_state.space.snapshot_request_due_ticks.entry(shard).or_insert(due);
    }

    /// While the disk is too full for raft entries, requests a raft snapshot for a replica that has been dropping
    /// entries. The snapshot may be smaller than the data that it replaces, and so free space. Each tick requests at
    /// most one, for the replica that has waited longest.
    fn request_snapshot_to_free_space(&mut self) {
        if !self.has_no_space_for_entries() {
            return self.disk_state.space.snapshot_request_due_ticks.clear();
        }
        let first = self.disk_state.space.snapshot_request_due_ticks.iter().map(|(shard, due)| (*due, *shard)).min();
        let Some((_, shard)) = first.filter(|(due, _)| *due <= self.peers.liveness.ticks_since_start) else { return };
        self.disk_state.space.snapshot_request_due_ticks.remove(&shard);
        if self.replicas.active(shard).is_some() {
            self.with_group(shard, Group::request_snapshot);
            self.mark_dirty(shard);
        }
    }

    /// Returns whether there is space for the snapshot with the given `header`. A full disk accepts only a snapshot
    /// that is smaller than the replica it replaces.
    pub(super) fn has_space_for_snapshot(&self, header: &RaftMessage) -> bool {
        if !self.has_no_space_for_entries() {
            return true;
        }
        let own = self.replicas.group(header.shard).and_then(Group::machine).map(KvMachine::size_bytes);
        let new =
            Group::<KvMachine>::metadata_row_from_snapshot(header).ok().and_then(|row| KvMachine::decode(&row).ok());
        let Some((own, new)) = own.zip(new.as_ref().map(KvMachine::size_bytes)) else { return false };
        // If this raft snapshot is already being received, some of its rows are on disk and have used up free space. So
        // do not require space for the snapshot again.
        let needed = if self.jobs.incoming_snapshots.is_receiving(header.shard) {
            0
        } else {
            SNAPSHOT_WRITE_AMPLIFICATION * new
        };
        // Only a tiny snapshot may use the last free space on the disk. A file system that cannot punch holes may never
        // get back the space that a snapshot's rows took. A larger snapshot could therefore leave the disk so full that
        // not even an empty one could be installed.
        let reserve = self.cx.config.disk_reserve;
        let is_tiny = new <= reserve / FULL_DISK_ALLOWANCE_DIVISOR;
        planted!(SnapshotTakesLastSpace, let is_tiny = true);
        // Compute how much disk space must stay free after the snapshot is written. A tiny snapshot only has to leave
        // enough for a memtable flush, if that amount is known. Otherwise keep 3/8 of the disk reserve: a flush may
        // need up to a quarter, and without a margin, a few more writes would leave too little space to ever flush
        // again.
        let kept = self.disk_state.space.bytes_needed_for_flush.filter(|_| is_tiny).unwrap_or(reserve / 8 * 3);
        planted!(OverestimateFlushSpace, let kept = reserve / 4);
        let frees = new < own && self.disk_state.space.available_bytes >= kept + needed;
        probe!(DiskSpace, frees, "a follower on a full disk takes a snapshot that frees space");
        frees
    }

    /// Re-evaluates whether the disk is full, and reports any change to the other stores and to Prophet.
    fn update_disk_state(&mut self) {
        let reserve = self.cx.config.disk_reserve;
        let is_full = self.disk_state.space.is_below_reserve(reserve);
        let was_full = std::mem::replace(&mut self.disk_state.space.is_full, is_full);
        if self.disk_fullness() != self.disk_state.space.announced_disk_fullness {
            self.announce_disk_fullness();
        }
        if was_full == is_full {
            return;
        }
        // Send a heartbeat immediately, so that Prophet moves leaderships off this store if its disk is now full, or
        // may assign some again if it has space.
        self.status_reporting_state.timers.next_store_heartbeat_at = self.cx.now;
        let available = self.disk_state.space.available_bytes;
        let free = self.disk_state.space.free_and_reusable_bytes(reserve);
        if is_full {
            probe!(DiskSpace, "a store refuses writes since its disk is full");
            log::warn!(available, reserve, "the disk is full: writes are refused");
        } else {
            log::info!(available, free, "the disk has space again: accepting writes");
        }
    }

    /// Returns whether client writes are being rejected for lack of disk space.
    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_state.space.is_full
    }

    /// Returns whether the disk is so full that followers on this store drop the entries from their leaders.
    pub(super) fn has_no_space_for_entries(&self) -> bool {
        self.disk_state.space.capacity_bytes > 0
            && self.disk_state.space.available_bytes < self.cx.config.disk_reserve / 2
    }
}
