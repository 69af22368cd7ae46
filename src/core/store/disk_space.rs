//! A store on a disk that is nearly full. A failed write would end the node, so clients' writes are refused before
//! that, while there is space for votes, membership changes and deletions. Reads go on.
//!
//! A leader's store refuses the writes, and Prophet moves its leaderships to stores with more space. Below half of the
//! reserve a store also refuses deletions, and drops entries and snapshots of leaders as if the network had lost them.
//! So a full follower stops nothing while a majority has space.
//!
//! redb reuses the pages of deleted rows, but never returns them to the disk. So the data file can take as many bytes
//! of rows as it ever held without growing, and that counts as free space. (redb could count its free pages, but it
//! would read the whole file, and its view would keep freed pages from being reused meanwhile.)
//! The driver flushes rows early while the disk is short, because pages are free only when redb knows the deletions.
//!
//! Limits:
//! - that count is an estimate: scattered deletions leave half-full pages, and a large value needs adjacent ones. So
//!   clients may use it only while the disk itself has five eighths of the reserve free. With a higher limit deletions
//!   could free nothing, since rows that waited in memory when the disk became short may take a quarter of the reserve;
//! - pages that were free before the node started count only if the disk was nearly full at that start. Otherwise they
//!   are not counted, since each start would take as long as reading the file;
//! - free space does not show the rows that wait in memory for the next flush: up to two segments of the journal, and a
//!   page or two for each row. The reserve must be larger than that.

use raft::eraftpb::{Message, MessageType};

use super::Store;
use crate::{
    engine::{EngineError, Table, View},
    log,
    probe::probe,
    raft::GroupRow,
    shard::KvMachine,
    wire::{Op, RangeOp, Refusal, decode},
};

/// Free space in bytes. All is zero until the disk was measured.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskSpace {
    pub capacity: u64,
    /// Free bytes of the disk.
    available: u64,
    /// Bytes of all rows.
    held: u64,
    /// The most bytes of rows that the data file ever held.
    paged: u64,
    /// Whether clients' writes are refused.
    is_full: bool,
}

impl DiskSpace {
    /// Free bytes of the disk, and of the data file if clients may use them.
    fn free(self, reserve: u64) -> u64 {
        let is_low = self.available < reserve / 8 * 5;
        self.available + if is_low { 0 } else { self.paged - self.held }
    }

    /// Bytes that clients may still write; zero while their writes are refused.
    pub fn beyond(self, reserve: u64) -> u64 {
        if self.is_full { 0 } else { self.free(reserve).saturating_sub(reserve) }
    }

    /// Whether clients' writes must be refused. Once they are, a little more must be free to take them again: otherwise
    /// the store would lose its leaderships with every few rows.
    fn is_short(self, reserve: u64) -> bool {
        let enough = if self.is_full { reserve + reserve / 16 } else { reserve };
        self.capacity > 0 && self.free(reserve) < enough
    }
}

/// Bytes of the rows of all replicas in `view` whose own row can be read.
pub fn bytes_held(view: &View) -> Result<u64, EngineError> {
    let mut bytes = 0;
    for row in view.scan(Table::Group, &[], &[])? {
        let group = decode::<GroupRow>(&row?.1).ok().filter(GroupRow::is_initialised);
        let machine = group.and_then(|group| decode::<KvMachine>(&group.machine).ok());
        bytes += machine.map_or(0, |machine| machine.bytes());
    }
    Ok(bytes)
}

/// Whether a message adds commands to the log. The empty entry of a new term is not counted: without it no replica
/// could read from full disks.
pub(super) fn brings_commands(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppend && message.entries.iter().any(|entry| !entry.data.is_empty())
}

impl Store {
    /// Refuses a write for which there may be no space.
    pub(super) fn check_disk_space(&self, op: &Op) -> Result<(), Refusal> {
        let is_harmless = matches!(op, Op::Txn(txn) if !txn.may_grow() && !op.is_read());
        let is_harmless = is_harmless || matches!(op, Op::Range(op) if matches!(**op, RangeOp::Absorb { .. }));
        let leaves_row = match op {
            Op::Write(write) => write.id.is_some_and(|id| id.is_kept_in_row()),
            _ => op.may_repeat(),
        };
        let is_refused = if is_harmless || op.only_removes() && !leaves_row {
            // Deletions free space in the end, unless the key has to remember them.
            self.has_no_space_for_entries()
        } else {
            !op.is_read() && self.disk_space.is_full
        };
        if !is_refused {
            return Ok(());
        }
        let (DiskSpace { available, .. }, reserve) = (self.disk_space, self.config.disk_reserve);
        let why = format!("the disk of {} has {available} bytes free; limits.disk-reserve is {reserve}", self.id);
        Err(Refusal::Overloaded(why))
    }

    /// The data file had this many free bytes when it was opened.
    pub fn has_free_pages(&mut self, bytes: u64) {
        self.count_rows();
        self.disk_space.paged += bytes;
    }

    /// The data file has no more free bytes than these, since the others went back to the disk.
    pub fn limit_free_pages(&mut self, bytes: u64) {
        let DiskSpace { held, paged, .. } = self.disk_space;
        self.set(DiskSpace { paged: paged.min(held.saturating_add(bytes)), ..self.disk_space });
    }

    /// Bytes of all keys and values, as of the last tick.
    pub fn bytes_of_rows(&self) -> u64 {
        self.disk_space.held
    }

    /// The disk was measured.
    pub(super) fn set_disk_space(&mut self, capacity: u64, available: u64) {
        self.set(DiskSpace { capacity, available, ..self.disk_space });
    }

    /// Counts the bytes of all rows. Rows without an open replica are not counted, so the sum must not fall while there
    /// are some.
    pub(super) fn count_rows(&mut self) {
        let counted = self.replicas.groups().filter_map(|(_, group)| group.machine()).map(KvMachine::bytes).sum();
        let is_all = self.replicas.are_all_active();
        let held = if is_all && self.keys.garbage.is_empty() { counted } else { self.disk_space.held.max(counted) };
        self.set(DiskSpace { held, paged: self.disk_space.paged.max(held), ..self.disk_space });
    }

    fn set(&mut self, space: DiskSpace) {
        let reserve = self.config.disk_reserve;
        let (was_full, is_full) = (self.disk_space.is_full, space.is_short(reserve));
        self.disk_space = DiskSpace { is_full, ..space };
        if was_full == is_full {
            return;
        }
        // Prophet learns at once that this store should give up its leaderships, or may have some again.
        self.due.store_heartbeat = self.now;
        let (available, free) = (space.available, space.free(reserve));
        if is_full {
            probe!("a store refuses writes since its disk is full");
            log::warn!(available, reserve, "the disk is full: writes are refused");
        } else {
            log::info!(available, free, "the disk has space again: writes are taken");
        }
    }

    /// Whether clients' writes are refused.
    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_space.is_full
    }

    /// Whether entries and snapshots of leaders are dropped.
    pub(super) fn has_no_space_for_entries(&self) -> bool {
        self.disk_space.capacity > 0 && self.disk_space.available < self.config.disk_reserve / 2
    }
}
