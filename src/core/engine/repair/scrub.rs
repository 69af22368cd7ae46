//! Damage that no read meets. redb answers from its cache, and a journal is read only at a start, so such damage would
//! wait for a restart, when other nodes may have some too. A scrub therefore checks all blocks of redb's file, and has
//! the file [rewritten](crate::engine::tree::rewrite) if one is wrong. That repairs a block that is cached or free, and
//! meets any other. The scrub also has the journal flushed, so that no start needs its old records.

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

/// The result of reading a part of redb's file past redb, so that no error ends the engine.
#[derive(Debug)]
pub struct Blocks {
    /// The offset of the next part, if there is one.
    pub next: Option<u64>,
    /// The error with the first [`ReadFault`](crate::env::ReadFault). Its block may be a free one.
    pub fault: Option<io::Error>,
}

impl Blocks {
    /// Reads about `bytes` of the file at `path` from `offset` on. The fault may be any error of a read.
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

/// The work that a scrub has asked for. Each includes the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
    None,
    Flush,
    Rewrite,
}

/// The remedy that is due. The scrub asks for it, and a shrinking does it.
#[derive(Default)]
pub struct Remedies {
    due: AtomicU8,
    /// The free bytes that it waits for; zero unless it has found fewer.
    space_awaited: AtomicU64,
}

impl Remedies {
    pub fn due(&self) -> Remedy {
        [Remedy::None, Remedy::Flush, Remedy::Rewrite][usize::from(self.due.load(Ordering::Acquire))]
    }

    /// A scrub has read these blocks of the file at `path`. Gives the next offset, if there is more to check.
    pub fn judge(&self, Blocks { next, fault }: Blocks, path: &Path) -> Option<u64> {
        // A power cut leaves such blocks too, where a flush was writing.
        if let Some(error) = fault {
            probe!(Engine, "a scrub finds a wrong block, and has the file rewritten");
            let path = path.display();
            log::warn!(%path, %error, "a block is wrong: the file is rewritten");
            self.ask_for(Remedy::Rewrite);
            return None;
        }
        if next.is_none() {
            // A block that an earlier scrub could not read is readable again, or was overwritten.
            self.end(Remedy::Rewrite);
            self.ask_for(Remedy::Flush);
        }
        next
    }

    fn ask_for(&self, remedy: Remedy) {
        self.due.fetch_max(remedy as u8, Ordering::AcqRel);
    }

    /// This remedy is not needed any more. A stronger one stays due.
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
