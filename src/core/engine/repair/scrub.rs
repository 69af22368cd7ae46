//! Finds corruption that ordinary reads would not detect. redb serves reads from its cache, and the WAL is read only at
//! startup, so such corruption would stay hidden until a restart, when other nodes may be corrupt too. A scrub
//! therefore verifies every block of the redb file, and requests a [rewrite](crate::engine::tree::rewrite) if one is
//! corrupt. The rewrite repairs a block that is cached or free, and runs into any other corrupt block. A scrub also
//! requests a flush, so that no restart depends on old WAL records.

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
    engine::tree::backend::{BLOCK_BYTES, Backend, Unwritten},
    env::Disk,
    log,
    probe::probe,
};

/// The result of verifying a range of blocks in the redb file. The read bypasses redb, so an error does not stop the
/// engine.
#[derive(Debug)]
pub struct Blocks {
    /// The offset at which to continue, or `None` at the end of the file.
    pub next: Option<u64>,
    /// The first error with a [`ReadFault`](crate::env::ReadFault), if any. The affected block may be a free one.
    pub fault: Option<io::Error>,
}

impl Blocks {
    /// Reads and verifies about `bytes` of the file at `path`, starting at `offset`. Any read error is returned in
    /// `fault`, whether or not it indicates corruption.
    pub(in crate::engine) fn read<D: Disk>(disk: &D, path: &Path, offset: u64, bytes: u64) -> io::Result<Blocks> {
        let file = Backend::new(disk.open(path)?, Arc::default());
        let left = file.len()?.saturating_sub(offset);
        let mut blocks = vec![0; left.min(bytes.next_multiple_of(BLOCK_BYTES as u64)) as usize];
        let next = (left > blocks.len() as u64).then_some(offset + blocks.len() as u64);
        let read = file.read_blocks(offset as usize / BLOCK_BYTES, &mut blocks, Unwritten::AreSound);
        let fault = read.and_then(|()| if next.is_none() { file.check_length() } else { Ok(()) }).err();
        Ok(Blocks { next, fault })
    }
}

/// The repair work that a scrub requests. Each variant includes the work of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    None,
    Flush,
    Rewrite,
}

/// The pending repair work of an engine. A scrub requests it, and a shrink job performs it.
#[derive(Default)]
pub struct Remedies {
    due: AtomicU8,
    /// The free disk space in bytes that the pending repair is waiting for, or zero if it is not short of space.
    space_awaited: AtomicU64,
}

impl Remedies {
    pub fn due(&self) -> Remedy {
        [Remedy::None, Remedy::Flush, Remedy::Rewrite][usize::from(self.due.load(Ordering::Acquire))]
    }

    /// Handles the result of one scrub step on the file at `path`, and requests a repair if needed. Returns the next
    /// offset if there is more to check.
    pub fn judge(&self, Blocks { next, fault }: Blocks, path: &Path) -> Option<u64> {
        // A bad block does not prove data loss: a power failure during a flush also leaves torn free blocks.
        if let Some(error) = fault {
            probe!(Engine, "a scrub finds a wrong block, and has the file rewritten");
            let path = path.display();
            log::warn!(%path, %error, "a block is wrong: the file is rewritten");
            self.ask_for(Remedy::Rewrite);
            return None;
        }
        if next.is_none() {
            // The whole file is intact, so any block that an earlier scrub could not read has recovered or been
            // overwritten.
            self.end(Remedy::Rewrite);
            self.ask_for(Remedy::Flush);
        }
        next
    }

    fn ask_for(&self, remedy: Remedy) {
        self.due.fetch_max(remedy as u8, Ordering::AcqRel);
    }

    /// Clears the pending repair if it equals `done`. A stronger repair stays pending.
    pub fn end(&self, done: Remedy) {
        if self.due.compare_exchange(done as u8, Remedy::None as u8, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.await_space(0);
        }
    }

    pub fn space_awaited(&self) -> u64 {
        self.space_awaited.load(Ordering::Acquire)
    }

    pub fn await_space(&self, bytes: u64) {
        self.space_awaited.store(bytes, Ordering::Release);
    }
}
