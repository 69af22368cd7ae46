//! Damage that no read meets. redb answers from its cache, and a journal is read only at a start, so such damage would
//! wait for a restart, when other nodes may have some too. A scrub therefore checks all blocks of redb's file, and has
//! the file [rewritten](super::rewrite) if one is wrong. That repairs a block that is cached or free, and meets any
//! other. The scrub also has the journal flushed, so that no start needs its old records.

use std::{io, path::Path, sync::atomic::Ordering};

use redb::StorageBackend as _;

use super::{
    Engine, EngineError,
    backend::{BLOCK_BYTES, Backend, Failure, Unwritten},
};
use crate::{
    env::{Disk, ReadFault},
    log,
    probe::probe,
};

/// The result of reading a part of redb's file past redb, so that no error ends the engine.
#[derive(Debug)]
pub struct Blocks {
    /// The offset of the next part, if there is one.
    pub next: Option<u64>,
    /// The error with the first [`ReadFault`]. Its block may be a free one.
    pub fault: Option<io::Error>,
}

/// The work that a scrub has asked for. Each includes the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Renewal {
    None,
    Flush,
    Rewrite,
}

impl Engine {
    /// Reads about `bytes` of the file at `path`, which is this one, from `offset` on. It blocks like [`Self::flush`].
    pub fn read_blocks<D: Disk>(&self, disk: &D, path: &Path, offset: u64, bytes: u64) -> Result<Blocks, EngineError> {
        let mut tree = self.tree();
        self.check()?;
        let file = Backend::new(disk.open(path).map_err(EngineError::disk)?, Failure::default());
        let left = file.len().map_err(EngineError::disk)?.saturating_sub(offset);
        let mut blocks = vec![0; left.min(bytes.next_multiple_of(BLOCK_BYTES as u64)) as usize];
        let next = Some(offset + blocks.len() as u64).filter(|_| left > blocks.len() as u64);
        let read = file.read_blocks(offset as usize / BLOCK_BYTES, &mut blocks, Unwritten::AreSound);
        match read.and_then(|()| if next.is_none() { file.check_length() } else { Ok(()) }) {
            Ok(()) => Ok(Blocks { next, fault: None }),
            // A flush writes blocks long before their checksums.
            Err(_) if self.under_way().is_some() => {
                while self.flush_part(&mut tree).inspect_err(|error| self.fail(error))? {}
                Ok(Blocks { next: Some(offset), fault: None })
            }
            Err(error) if ReadFault::of(&error).is_some() => Ok(Blocks { next, fault: Some(error) }),
            Err(error) => Err(EngineError::disk(error)),
        }
    }

    /// As [`Self::read_blocks`], for a scrub that has begun at offset zero. Gives the next offset, if there is more to
    /// check. The next looks of the [`super::Reclaimer`] act on the result.
    pub fn check_blocks<D: Disk>(
        &self,
        disk: &D,
        path: &Path,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<u64>, EngineError> {
        let Blocks { next, fault } = self.read_blocks(disk, path, offset, bytes)?;
        // A power cut leaves such blocks too, where a flush was writing.
        if let Some(error) = fault {
            probe!(Engine, "a scrub finds a wrong block, and has the file rewritten");
            log::warn!(path = %path.display(), %error, "a block is wrong: the file is rewritten");
            self.ask_for(Renewal::Rewrite);
            return Ok(None);
        }
        if next.is_none() {
            // A block that an earlier scrub could not read is readable again, or was overwritten.
            self.renewed(Renewal::Rewrite);
            self.ask_for(Renewal::Flush);
        }
        Ok(next)
    }

    /// Whether a wrong block waits for the rewrite of its file.
    pub fn is_rewrite_due(&self) -> bool {
        self.renewal() == Renewal::Rewrite
    }

    /// Whether the work that a scrub has asked for is not done yet, and the disk has space for it.
    pub fn is_renewing(&self) -> bool {
        self.renewal() != Renewal::None && self.space_awaited() == 0
    }

    /// The free bytes that the disk needs before a wrong block can be repaired; `None` if none waits for that.
    pub fn space_for_rewrite(&self) -> Option<u64> {
        Some(self.space_awaited()).filter(|bytes| *bytes > 0 && self.is_rewrite_due())
    }

    pub(super) fn space_awaited(&self) -> u64 {
        self.0.space_awaited.load(Ordering::Acquire)
    }

    /// The work that a scrub has asked for waits for so many free bytes.
    pub(super) fn await_space(&self, bytes: u64) {
        self.0.space_awaited.store(bytes, Ordering::Release);
    }

    fn ask_for(&self, renewal: Renewal) {
        self.0.renewal.fetch_max(renewal as u8, Ordering::AcqRel);
    }

    pub(super) fn renewal(&self) -> Renewal {
        [Renewal::None, Renewal::Flush, Renewal::Rewrite][usize::from(self.0.renewal.load(Ordering::Acquire))]
    }

    /// A shrinking has done this work.
    pub(super) fn renewed(&self, done: Renewal) {
        let (done, none) = (done as u8, Renewal::None as u8);
        if self.0.renewal.compare_exchange(done, none, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.await_space(0);
        }
    }
}
