//! Finds corruption that ordinary reads would not detect. redb serves reads from its cache, and the WAL is read only at
//! startup, so such corruption would stay hidden until a restart, when other nodes may be corrupt too. A scrub
//! therefore verifies every block of the redb file, and requests a [rewrite](crate::engine::tree::rewrite) if one is
//! corrupt. The rewrite repairs a block that is cached or free. It fails on any other corrupt block, which exposes the
//! corruption. A scrub also requests a flush, so that no restart depends on old WAL records.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use redb::StorageBackend as _;

use crate::{
    engine::tree::backend::{BLOCK_BYTES, ChecksummedFileBackend, UnwrittenBlockPolicy},
    env::Disk,
    log,
    probe::probe,
};

/// The result of verifying a range of blocks in the redb file. The read bypasses redb, so an error does not stop the
/// engine.
#[derive(Debug)]
pub struct BlockCheckResult {
    /// The file offset at which the next call continues verifying blocks, or `None` if the end of the file was reached.
    pub next_offset: Option<u64>,
    /// The first error with a [`ReadFault`](crate::env::ReadFault), if any. The faulty block may be unused space in the
    /// file, and hold no live data.
    pub first_read_error: Option<io::Error>,
}

impl BlockCheckResult {
    /// Reads and verifies about `bytes` of the file at `path`, starting at `offset`. Any read error is returned in
    /// `first_read_error`, whether or not it indicates corruption.
    pub(in crate::engine) fn read(
        disk: &dyn Disk,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> io::Result<BlockCheckResult> {
        let file = ChecksummedFileBackend::new(disk.open(path)?, Arc::default());
        let remaining = file.len()?.saturating_sub(offset);
        let mut blocks = vec![0; remaining.min(bytes.next_multiple_of(BLOCK_BYTES as u64)) as usize];
        let next_offset = (remaining > blocks.len() as u64).then_some(offset + blocks.len() as u64);
        let read = file.read_blocks(offset as usize / BLOCK_BYTES, &mut blocks, UnwrittenBlockPolicy::Accept);
        let first_read_error =
            read.and_then(|()| if next_offset.is_none() { file.check_length() } else { Ok(()) }).err();
        Ok(BlockCheckResult { next_offset, first_read_error })
    }
}

/// The repair work that a scrub requests: nothing, a flush of the WAL, or a flush followed by a rewrite of the redb
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScrubRepairAction {
    None,
    FlushWal,
    RewriteFile,
}

/// The WAL flush or redb file rewrite that a scrub has requested to repair an engine's files, and that a shrink job has
/// yet to perform.
#[derive(Default)]
pub struct PendingScrubRepair {
    pending_repair: AtomicU8,
    /// The free disk space in bytes that the pending repair is waiting for, or zero if it is not short of space.
    required_free_bytes: AtomicU64,
}

impl PendingScrubRepair {
    pub fn action(&self) -> ScrubRepairAction {
        [ScrubRepairAction::None, ScrubRepairAction::FlushWal, ScrubRepairAction::RewriteFile]
            [usize::from(self.pending_repair.load(Ordering::Acquire))]
    }

    /// Handles the result of verifying one batch of blocks of the data file at `path` during a scrub, and requests a
    /// repair if needed. Returns the file offset at which the scrub continues, or `None` if it has reached the end of
    /// the file or a corrupt block.
    pub fn on_blocks_checked(
        &self,
        BlockCheckResult { next_offset, first_read_error }: BlockCheckResult,
        path: &Path,
    ) -> Option<u64> {
        // A block that fails its check does not prove data loss: it may be an unused block that a flush had only partly
        // written when the power failed. So request a rewrite of the file instead of failing.
        if let Some(error) = first_read_error {
            probe!(Engine, "a scrub finds a wrong block, and has the file rewritten");
            let path = path.display();
            log::warn!(%path, %error, "scrub found a corrupt block; the file will be rewritten");
            self.request(ScrubRepairAction::RewriteFile);
            return None;
        }
        if next_offset.is_none() {
            // The scrub has verified the whole file. If an earlier scrub requested a rewrite because of an unreadable
            // block, that block has since become readable or been overwritten, so cancel the request.
            self.mark_repair_done(ScrubRepairAction::RewriteFile);
            self.request(ScrubRepairAction::FlushWal);
        }
        next_offset
    }

    fn request(&self, repair: ScrubRepairAction) {
        self.pending_repair.fetch_max(repair as u8, Ordering::AcqRel);
    }

    /// Clears the pending repair if it equals `done`. If a more thorough one was requested meanwhile, such as a file
    /// rewrite after a WAL flush, it stays pending.
    pub fn mark_repair_done(&self, done: ScrubRepairAction) {
        if self
            .pending_repair
            .compare_exchange(done as u8, ScrubRepairAction::None as u8, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            self.set_required_free_bytes(0);
        }
    }

    pub fn required_free_bytes(&self) -> u64 {
        self.required_free_bytes.load(Ordering::Acquire)
    }

    pub fn set_required_free_bytes(&self, bytes: u64) {
        self.required_free_bytes.store(bytes, Ordering::Release);
    }
}
